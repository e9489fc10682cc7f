"""Protects other TXT records, such as SPF, from providers that replace or delete all values of a name."""

from __future__ import annotations

import re
from collections.abc import Collection

from acme_manager.common.errors import DnsFailed
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.dns.plugin import PluginDnsProvider
from acme_manager.server.dns.providers import DnsProviderWithTiming

# A SHA-256 digest in base64url. After a restart, our own earlier challenges can be recognized only by this form.
_CHALLENGE_VALUE_PATTERN = re.compile(r"[A-Za-z0-9_-]{42}[AEIMQUYcgkosw048]")

FOREIGN_VALUES_REMEDY = (
    "point _acme-challenge with a CNAME record to a name without TXT records, or delete the other records if they are "
    "obsolete"
)


async def fetch_endangered_values(lookup: DnsLookup, provider: DnsProviderWithTiming, name: str) -> frozenset[str]:
    """Return the TXT values that the provider would delete with a change at this name. Raises DnsFailed."""
    if not isinstance(provider, PluginDnsProvider) or not provider.removes_all_values:
        return frozenset()
    if provider.max_values_per_name == 1:
        return frozenset()  # a dynamic DNS service, whose only value is a placeholder between challenges
    return await lookup.fetch_own_txt_values(name)


def has_foreign_values(values: Collection[str]) -> bool:
    """Return True if one of the TXT values is not the response to an ACME challenge."""
    return not all(map(_CHALLENGE_VALUE_PATTERN.fullmatch, values))


def describe_foreign_values(name: str, provider: str) -> str:
    """Return why a provider must not change the TXT records of a name."""
    return f"{name} has other TXT records, which the DNS provider '{provider}' would delete"


def make_foreign_values_error(name: str, provider: str, remedy: str) -> DnsFailed:
    """Return the error for a change that was refused to protect other records."""
    return DnsFailed(f"{describe_foreign_values(name, provider)}, so nothing was changed; {remedy}", cause="input")

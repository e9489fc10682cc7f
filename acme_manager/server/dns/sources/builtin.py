"""The DNS providers that run inside the server process: dynamic updates (RFC 2136)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from importlib.util import find_spec

import attrs
from typing_extensions import override

from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.dns.providers import (
    DnsProviderInfo,
    DnsProviderSource,
    DnsProviderWithTiming,
    ProviderSupportTier,
)
from acme_manager.server.dns.rfc2136 import Rfc2136DnsProvider, read_rfc2136_settings

ProviderFactory = Callable[[str, Mapping[str, str], DnsLookup], DnsProviderWithTiming]
"""Creates a provider from the name in the request and the variables. Raises ConfigInvalid."""


def _create_rfc2136_provider(name: str, environ: Mapping[str, str], lookup: DnsLookup) -> DnsProviderWithTiming:
    return Rfc2136DnsProvider(read_rfc2136_settings(environ, name), lookup.get_cached_zone_on_server, lookup.tcp_pool)


_RFC2136_VARIABLES = (
    *("RFC2136_NAMESERVER", "RFC2136_TSIG_KEY", "RFC2136_TSIG_SECRET", "RFC2136_TSIG_ALGORITHM", "RFC2136_TSIG_FILE"),
    *("RFC2136_TTL", "RFC2136_DNS_TIMEOUT", "RFC2136_POLLING_INTERVAL", "RFC2136_PROPAGATION_TIMEOUT"),
)
_DEFAULT_FACTORIES: Mapping[str, ProviderFactory] = {
    "rfc2136": _create_rfc2136_provider,
    "dnsupdate": _create_rfc2136_provider,
}


def find_gss_tsig_variable(environ: Mapping[str, str]) -> str:
    """Return the name of a GSS-TSIG variable in the environment, or an empty string if there is none."""
    return next((variable for variable in environ if "_TSIG_GSS_" in variable), "")


@attrs.frozen
class BuiltInProviderSource(DnsProviderSource):
    """The providers that run inside this process.

    They don't support GSS-TSIG, which Windows DNS requires. lego handles that case, if it is installed.
    """

    factories: Mapping[str, ProviderFactory] = _DEFAULT_FACTORIES
    name: str = "built in"

    @override
    def create_provider(self, name: str, environ: Mapping[str, str], lookup: DnsLookup) -> DnsProviderWithTiming | None:
        factory = self.factories.get(name)
        if find_gss_tsig_variable(environ) and find_spec("lego_bridge") is not None:
            return None
        return None if factory is None else factory(name, environ, lookup)

    @override
    def list_providers(self) -> Iterable[DnsProviderInfo]:
        for name in sorted(self.factories):
            yield DnsProviderInfo(
                name=name,
                tier=ProviderSupportTier.VERIFIED,
                source=self.name,
                summary="dynamic updates (RFC 2136): BIND, Knot, ...",
                variables=_RFC2136_VARIABLES,
                same_as="rfc2136" if name == "dnsupdate" else "",
            )

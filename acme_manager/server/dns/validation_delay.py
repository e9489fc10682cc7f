"""Decides how long an order waits between the propagation check and the CA's validation.

A hosted provider answers from many locations under the same addresses (anycast). The check reaches only the nearest
location, whereas the CA asks from several places, and usually only once.
"""

from __future__ import annotations

import re
from collections.abc import Collection

import trio
from cachetools import TTLCache

from acme_manager.common.errors import AcmeProblemDocument, DnsRecordMissed, DomainValidationFailed
from acme_manager.domain.text.sentences import append_sentence
from acme_manager.server.dns.challenge import TxtRecord
from acme_manager.server.dns.lego_providers import load_lego_providers
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.dns.sources.lexicon import load_lexicon_providers

# Route 53 documents that changes generally reach all of its name servers within this time.
HOSTED_DELAY_SECONDS = 60.0
_MAX_DELAY_SECONDS = 600.0
_RAISED_DELAY_TTL_SECONDS = 3 * 86400.0  # longer than the longest backoff of a renewal
_MAX_RAISED_DELAYS = 10_000

# Like plugins, these providers get a delay only after a CA has missed a record.
_SELF_HOSTED_PROVIDERS = frozenset(
    {
        "acme-dns",
        "acmedns",
        "bindman",
        "bluecat",
        "bluecatv2",
        "dnsupdate",
        "efficientip",
        "exec",
        "gravity",
        "httpreq",
        "infoblox",
        "mailinabox",
        "namesurfer",
        "pdns",
        "poweradmin",
        "rfc2136",
        "technitium",
        "vegadns",
        "vinyldns",
    }
)
# Each CA has its own words for a missing record, so every error about the record counts unless the lookup has failed.
_RECORD_PATTERN = re.compile(r"\bTXT\b|correct value not found", re.IGNORECASE)
_FAILED_LOOKUP_PATTERN = re.compile(r"SERVFAIL|refused|time(d )?out|DNSSEC|networking error", re.IGNORECASE)


class ValidationDelays:
    """The delay of each record: its provider's default, or longer after a CA has missed a record of that name."""

    def __init__(self) -> None:
        self._raised_delays = TTLCache[str, float](_MAX_RAISED_DELAYS, _RAISED_DELAY_TTL_SECONDS, trio.current_time)

    def get_seconds(self, records: Collection[TxtRecord], lookup: DnsLookup, *, only_after_miss: bool = False) -> float:
        """Return the delay for records that are validated together."""
        delays = [
            self._raised_delays.get(record.name) or (0.0 if only_after_miss else _get_default_delay(record.provider))
            for record in records
            if not _has_fixed_wait(record, lookup)
        ]
        return max(delays, default=0.0)

    def record_miss(
        self, records: Collection[TxtRecord], lookup: DnsLookup, error: DomainValidationFailed, waited_seconds: float
    ) -> DnsRecordMissed:
        """Double the delay of visible records that the CA has not found, and return the error that says so."""
        delay = min(max(2 * waited_seconds, HOSTED_DELAY_SECONDS), _MAX_DELAY_SECONDS)
        names = {record.name for record in records if not _has_fixed_wait(record, lookup)}
        for name in names:
            self._raised_delays[name] = delay
        explanation = "this server saw the TXT record in DNS, but the CA did not"
        if names:
            explanation += f", so the next attempt waits {delay:g} s for the record to spread"
        else:
            explanation += ", and the configured wait for the zone is not extended automatically"
        return DnsRecordMissed(append_sentence(error, explanation), error.problem)


def is_missing_record_problem(problem: AcmeProblemDocument | None) -> bool:
    """Return True if the CA has received an answer without the TXT value, as opposed to a timeout or SERVFAIL."""
    if problem is None:
        return False
    lacks_record = _RECORD_PATTERN.search(problem.detail) and not _FAILED_LOOKUP_PATTERN.search(problem.detail)
    if problem.code == "incorrectResponse" or lacks_record:
        return True
    return any(map(is_missing_record_problem, problem.subproblems))


def _has_fixed_wait(record: TxtRecord, lookup: DnsLookup) -> bool:
    return bool(lookup.get_query_settings(record.name).wait)


def _get_default_delay(provider: str) -> float:
    is_from_library = provider == "acmesh" or provider in load_lego_providers() or provider in load_lexicon_providers()
    return HOSTED_DELAY_SECONDS if is_from_library and provider not in _SELF_HOSTED_PROVIDERS else 0.0

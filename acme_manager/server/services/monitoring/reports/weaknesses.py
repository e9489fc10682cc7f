"""Weak keys and long lifetimes among discovered certificates, judged by the same limits as managed certificates."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.certificates.keys import encryption_to_key_type
from acme_manager.domain.discovery.discovered import DiscoveredCertificateStatus
from acme_manager.domain.times import SECONDS_PER_DAY
from acme_manager.server.services.features.discovery.inventory import DiscoveryEntry
from acme_manager.server.services.monitoring.catalogue.row import is_long_lifetime, is_short_rsa_key

_REPORTED_VERDICTS = frozenset(
    {DiscoveredCertificateStatus.UNMANAGED, DiscoveredCertificateStatus.IGNORED, DiscoveredCertificateStatus.OUTDATED}
)


def is_included_in_reports(certificate: DiscoveryEntry) -> bool:
    """Return False for a managed certificate, which reports count anyway, and for a replaced one that is not served."""
    return certificate.verdict in _REPORTED_VERDICTS


def list_weakness_codes(certificate: DiscoveryEntry) -> list[str]:
    """Return the codes of a discovered certificate's weaknesses, as in `WEAKNESSES` of the catalogue."""
    if not is_included_in_reports(certificate):
        return []
    details = certificate.about
    codes = []
    if is_short_rsa_key(encryption_to_key_type(details.encryption)):
        codes.append("short_rsa")
    if is_long_lifetime((details.not_after - details.not_before) / SECONDS_PER_DAY):
        codes.append("long_life")
    return codes


async def count_weaknesses(certificates: Iterable[DiscoveryEntry]) -> Mapping[str, int]:
    """Return how many of the discovered certificates have each weakness."""
    counts = Counter[str]()
    async for certificate in CooperativeIterator(certificates):
        counts.update(list_weakness_codes(certificate))
    return dict(counts)

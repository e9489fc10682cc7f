"""Weak keys and long lifetimes among discovered certificates, judged by the same limits as managed certificates."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

from acme_manager.domain.discovery import DAY, Verdict
from acme_manager.domain.keys import key_type_for
from acme_manager.services.catalogue.row import is_long_lifetime, is_short_rsa_key
from acme_manager.services.discovery.inventory import SeenCertificate
from acme_manager.util.concurrency import Gently

_REPORTED_VERDICTS = frozenset({Verdict.UNKNOWN, Verdict.KNOWN, Verdict.OLD})


def counts_in_reports(certificate: SeenCertificate) -> bool:
    """Return False for a managed certificate, which reports count anyway, and for a replaced one that is not served."""
    return certificate.verdict in _REPORTED_VERDICTS


def weaknesses_of(certificate: SeenCertificate) -> list[str]:
    """Return the codes of a discovered certificate's weaknesses, as in `WEAKNESSES` of the catalogue."""
    if not counts_in_reports(certificate):
        return []
    details = certificate.about
    codes = []
    if is_short_rsa_key(key_type_for(details.encryption)):
        codes.append("short_rsa")
    if is_long_lifetime((details.ends - details.begins) / DAY):
        codes.append("long_life")
    return codes


async def count_weaknesses(certificates: Iterable[SeenCertificate]) -> Mapping[str, int]:
    """Return how many of the discovered certificates have each weakness."""
    counts = Counter[str]()
    async for certificate in Gently(certificates):
        counts.update(weaknesses_of(certificate))
    return dict(counts)

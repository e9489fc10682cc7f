"""Finds what a new certificate would change for the users of a host's current certificate: the CA, key or profile."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress

import attrs
import trio
from cryptography import x509

from acme_manager.common.errors import AcmeManagerError
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.certificates.keys import find_x509_extension
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.domain.dane import HTTPS_PORT, SMTP_PORT, TlsaRecord, list_tlsa_record_names
from acme_manager.domain.hosts.migration import CurrentCa, HostProposal, ProposedCertificate
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.features.dane.tlsa_monitor import TlsaMonitor
from acme_manager.server.services.issuers.ca_identity import get_acme_host
from acme_manager.server.services.preflight.request import CHECK_TIMEOUT_SECONDS
from acme_manager.server.services.runtime.dependencies import NodeDeps

_MAX_CONCURRENT_TLSA_LOOKUPS = 16


@attrs.define(kw_only=True)
class _Facts:
    """What is known about an issuer and the proposed names. `tlsa_records` lacks the names whose lookup has failed."""

    issuer: str
    acme_host: str = ""
    ca_key_ids: frozenset[str] = frozenset()
    profiles: Mapping[str, str] | None = None  # None: the CA has not answered
    tlsa_records: dict[str, Sequence[TlsaRecord]] = attrs.field(factory=dict)

    def is_issuer_ca(self, ca: CurrentCa | None) -> bool:
        """Return True if the issuer is known to use this CA."""
        if ca is None:
            return False
        return ca.key_id in self.ca_key_ids or bool(self.acme_host and ca.acme_host == self.acme_host)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class MigrationChangeFinder:
    """Compares a host's current certificates with the certificates that an issuer would give the host."""

    deps: NodeDeps
    tlsa: TlsaMonitor

    async def add_unselected_reasons(self, proposal: HostProposal, issuer: str) -> HostProposal:
        """Return the proposal with the server's reasons after the host's. Takes CHECK_TIMEOUT_SECONDS at most."""
        facts = _Facts(issuer=issuer)
        ca = self.deps.issuers.find_ca(issuer)
        if ca is not None:
            facts.acme_host = get_acme_host(ca)
        with trio.move_on_after(CHECK_TIMEOUT_SECONDS):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._look_up_tlsa_records, proposal, facts)
                nursery.start_soon(self._fetch_issuer_facts, proposal, facts)
        certificates = []
        for proposed in proposal.certificates:
            reasons = filter(None, [proposed.unselected_reason, *self._list_changes(proposed, facts)])
            certificates.append(attrs.evolve(proposed, unselected_reason="; ".join(reasons), current_ca=None))
        return attrs.evolve(proposal, certificates=tuple(certificates))

    async def choose_profile(self, proposed: ProposedCertificate, issuer: str) -> str:
        """Return the profile to order: the old client's profile, unless the CA is known not to offer that profile."""
        if not proposed.profile:
            return ""
        metadata = await self.deps.issuers.try_fetch_info(issuer, CHECK_TIMEOUT_SECONDS)
        return proposed.profile if metadata is None or proposed.profile in metadata.profiles else ""

    async def _fetch_issuer_facts(self, proposal: HostProposal, facts: _Facts) -> None:
        issuers = self.deps.issuers
        if issuers.is_private_ca(facts.issuer):
            with suppress(AcmeManagerError, ValueError):  # the current certificates then count as another CA's
                bundle = await issuers.get(facts.issuer).fetch_trust_bundle()
                if bundle is not None:
                    facts.ca_key_ids = _list_key_ids(f"{bundle.roots}\n{bundle.intermediates}")
        if any(proposed.requires_profile for proposed in proposal.certificates):
            metadata = await issuers.try_fetch_info(facts.issuer, CHECK_TIMEOUT_SECONDS)
            facts.profiles = metadata.profiles if metadata else None

    async def _look_up_tlsa_records(self, proposal: HostProposal, facts: _Facts) -> None:
        """Look up the records, starting with the certificates that keep their key, and so are likely to have any."""
        certificates = sorted(proposal.certificates, key=lambda proposed: not proposed.reuse_key)
        ports = {name: port for proposed in certificates for name, port in self._list_tlsa_names(proposed).items()}

        async def look_up(name: str) -> None:
            records = await self.tlsa.resolve_tlsa_records(name)
            if records is not None:
                facts.tlsa_records[name] = [record for record in records if record.is_usable(ports[name])]

        await map_concurrently(look_up, list(ports), max_concurrency=_MAX_CONCURRENT_TLSA_LOOKUPS)

    def _list_tlsa_names(self, proposed: ProposedCertificate) -> Mapping[str, int]:
        if not self.deps.settings.common.tlsa_check:
            return {}
        return list_tlsa_record_names(map(parse_identifier, proposed.names), (SMTP_PORT, HTTPS_PORT))

    def _list_changes(self, proposed: ProposedCertificate, facts: _Facts) -> Iterator[str]:
        ca = proposed.current_ca
        if ca is not None and ca.is_private and not facts.is_issuer_ca(ca):
            yield (
                f"the certificate is from the private CA '{ca.name}', which the issuer '{facts.issuer}' is not known "
                "to use"
            )
        yield _explain_tlsa_conflict(proposed, list(self._list_tlsa_names(proposed)), facts)
        if proposed.requires_profile and facts.profiles is not None and proposed.profile not in facts.profiles:
            yield (
                f"the old client requires the profile '{proposed.profile}', but the issuer '{facts.issuer}' does not "
                "offer that profile, and would use its default profile"
            )


def _explain_tlsa_conflict(proposed: ProposedCertificate, tlsa_names: Sequence[str], facts: _Facts) -> str:
    """Return why DANE clients may refuse the new certificate; empty if there is no sign of that."""
    records = [(name, record) for name in tlsa_names for record in facts.tlsa_records.get(name, ())]
    pinning_key = sorted({name for name, record in records if not record.pins_ca})
    if pinning_key:
        return (
            f"a TLSA record at {format_truncated_name_list(pinning_key)} pins the key, so DANE clients would refuse "
            "the new key until you publish its record"
        )
    if records and not facts.is_issuer_ca(proposed.current_ca):
        pinning_ca = sorted({name for name, _ in records})
        return (
            f"a TLSA record at {format_truncated_name_list(pinning_ca)} pins the CA, so DANE clients would refuse a "
            f"certificate of another CA: check that the record matches the CA of the issuer '{facts.issuer}'"
        )
    failed = [name for name in tlsa_names if name not in facts.tlsa_records]
    if failed and proposed.reuse_key:  # a key that changes at each renewal is unlikely to be pinned
        return (
            f"the old client keeps the key, and the TLSA lookup of {format_truncated_name_list(failed)} has failed: "
            "check that no TLSA record pins the key"
        )
    return ""


def _list_key_ids(pem: str) -> frozenset[str]:
    certificates = x509.load_pem_x509_certificates(pem.encode())
    key_ids = (find_x509_extension(certificate, x509.SubjectKeyIdentifier) for certificate in certificates)
    return frozenset(key_id.digest.hex() for key_id in key_ids if key_id)

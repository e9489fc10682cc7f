"""Collects the roots with which the chains of endpoints are validated."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from contextlib import suppress
from datetime import datetime
from pathlib import Path

import msgspec
import structlog
import trio
from cryptography import x509

from acme_manager.common.errors import AcmeManagerError
from acme_manager.common.net.system_roots import read_system_roots
from acme_manager.common.net.tls import get_trust_store_fingerprint
from acme_manager.common.portable.pki_blocks import PkiFileError
from acme_manager.common.tls_probe.judge import CertificateJudge
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.common.util.pki_files import PkiFile
from acme_manager.domain.certificates.client_validation import TrustStore, validate_as_client
from acme_manager.domain.certificates.verdict import Verdict
from acme_manager.server.services.features.private_ca.administration import PrivateCaService
from acme_manager.server.services.runtime.dependencies import NodeDeps

_log = structlog.get_logger(__name__)

_PRIVATE_CA_REFRESH_SECONDS = 60.0
_PRIVATE_CA_TIMEOUT_SECONDS = 5.0


class EndpointTrust(msgspec.Struct, frozen=True, kw_only=True):
    """The system's and the configured roots, and the roots and CRLs of each private CA that could be read."""

    roots: TrustStore
    private_cas: Sequence[TrustStore]
    unreadable_issuers: Collection[str]

    def judge(self, pem: str, name: str, now: datetime, issued: Collection[LeafCertificate] = ()) -> Verdict:
        """Judge a served chain. `issued` is as for CertificateJudge. Raises one of UNREADABLE_X509."""
        completed_pem = pem + "".join(leaf.chain_pem for leaf in issued)
        trust = self._select_trust_store(x509.load_pem_x509_certificates(completed_pem.encode()), now)
        return CertificateJudge(trust, now, issued).judge(LeafCertificate.from_pem_chain(pem), name)

    def _select_trust_store(self, chain: Sequence[x509.Certificate], now: datetime) -> TrustStore:
        """Return the trust store of the private CA that has issued a chain, or else the other roots."""
        for trust in self.private_cas:
            if validate_as_client(chain, now, trust=trust).path[-1] in trust.roots | trust.retired_roots:
                return trust
        return self.roots


class EndpointTrustLoader:
    """Keeps the roots current. A private CA that can't be read keeps its last known roots."""

    def __init__(self, deps: NodeDeps, private_cas: PrivateCaService) -> None:
        self._deps = deps
        self._private_cas = private_cas
        self._lock = trio.Lock()
        self._roots = TrustStore(())
        self._roots_version: object = None
        self._trust_by_issuer: dict[str, TrustStore] = {}
        self._refresh_at = -math.inf

    async def load(self) -> EndpointTrust:
        """Return the current roots."""
        async with self._lock:
            ca_bundle = self._deps.settings.common.endpoint_ca_bundle
            version = (ca_bundle, get_trust_store_fingerprint(ca_bundle))
            if version != self._roots_version:
                self._roots = await trio.to_thread.run_sync(_read_roots, ca_bundle)
                self._roots_version = version
            issuers = set(filter(self._deps.issuers.is_private_ca, self._deps.issuers.names()))
            if trio.current_time() >= self._refresh_at:
                for issuer in issuers:
                    await self._read_private_ca(issuer)
                self._refresh_at = trio.current_time() + _PRIVATE_CA_REFRESH_SECONDS
        return EndpointTrust(
            roots=self._roots,
            private_cas=[trust for issuer, trust in self._trust_by_issuer.items() if issuer in issuers],
            unreadable_issuers=issuers - self._trust_by_issuer.keys(),
        )

    def expire_private_cas(self) -> None:
        """Make the next `load` read the private CAs again."""
        self._refresh_at = -math.inf

    async def _read_private_ca(self, issuer: str) -> None:
        # The issuer's own alert reports a failure.
        with trio.move_on_after(_PRIVATE_CA_TIMEOUT_SECONDS), suppress(AcmeManagerError):
            published = await self._private_cas.get(issuer).read_published()
            if published.trust_store.knows_roots:
                self._trust_by_issuer[issuer] = published.trust_store


def _read_roots(ca_bundle: Path | None) -> TrustStore:
    roots = list(read_system_roots())
    if ca_bundle is not None:
        try:
            roots += PkiFile.read(ca_bundle).require_certificates()
        except (OSError, PkiFileError) as error:
            _log.error(
                "common.endpoint_ca_bundle can't be read, so endpoint checks don't trust its roots. Fix the file",
                path=str(ca_bundle),
                error=str(error),
            )
    return TrustStore(roots)

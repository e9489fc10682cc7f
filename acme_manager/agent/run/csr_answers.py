"""Answers the server's requests for the CSRs of the certificates whose keys this host holds."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import attrs
import structlog
import trio

from acme_manager.agent.config.model import CommonSection, ListedCertificate
from acme_manager.agent.files.certificate_files import CertificateFiles
from acme_manager.agent.files.formats import build_base64_csr
from acme_manager.agent.files.host_keys import OfferedKeys, find_host_key
from acme_manager.agent.host.identity import get_reported_host_name, read_machine_id
from acme_manager.agent.server.client import ServerClient
from acme_manager.common.errors import AcmeManagerError, Conflict
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate
from acme_manager.domain.hosts.key_exchange import CsrRequest, HostCsrParams

_log = structlog.get_logger(__name__)

_MAX_CONCURRENT_ANSWERS = 4


def get_csr_request(certificate: Certificate | None) -> CsrRequest | None:
    """Return the CSR that the server's list asks this host for."""
    return certificate.csr_request if isinstance(certificate, ListedCertificate) else None


def build_csr(key: str, names: Sequence[str]) -> str:
    """Return a CSR for the API, with the first name as the primary name. Raises ValueError, InvalidRequest."""
    return build_base64_csr(key, names[0], ",".join(names[1:]))


@attrs.frozen(eq=False, repr=False)
class CsrSender:
    """Sends CSRs. `common.certificate_dir` must be set. Methods raise AcmeManagerError, OSError and ValueError."""

    _client: ServerClient
    _common: CommonSection

    @property
    def offered_keys(self) -> OfferedKeys:
        """The keys whose CSRs the server may still use."""
        assert self._common.certificate_dir is not None
        return OfferedKeys(self._common.certificate_dir)

    async def find_key(self, identity: str, certificate: Certificate) -> str:
        """Return the key with which this host may install a version; empty if the host has no such key."""
        files = CertificateFiles(common=self._common, identity=identity)
        return await trio.to_thread.run_sync(find_host_key, files, self.offered_keys, certificate)

    async def has_answered(self, certificate: Certificate, request: CsrRequest) -> bool:
        """Return True if the server has got this host's answer, and this host still has that key. Never raises."""
        if not request.supplied_key_hashes:
            return False
        try:
            return await trio.to_thread.run_sync(self.offered_keys.has_supplied_key, certificate, request)
        except OSError:  # the attempt to answer logs the error
            return False

    async def answer(self, identity: str, certificate: Certificate, request: CsrRequest) -> StoredCertificate | None:
        """Answer a request, and return the new version if an order has waited for the answer, and has succeeded."""
        current_key = await self.find_key(identity, certificate)
        has_current_key = bool(current_key) or certificate.is_key_on_server
        if request.keeps_key and not current_key:
            raise Conflict(
                "the server asks for a CSR with the certificate's current key, which this host doesn't have: cancel "
                "the certificate's order on the server, or copy the key from the machine that has the key"
            )
        key = current_key
        if not request.keeps_key:
            create_key = self.offered_keys.get_or_create_for_request
            key = await trio.to_thread.run_sync(create_key, certificate, request.id, request.key_type)
        csr = build_csr(key, request.names)
        subset_csrs = tuple(build_csr(key, names) for names in request.name_subsets)
        return await self.send(certificate, csr, request.id, subset_csrs, has_current_key=has_current_key)

    async def send(
        self,
        certificate: Certificate,
        csr: str,
        request_id: str = "",
        subset_csrs: tuple[str, ...] = (),
        *,
        has_current_key: bool = False,
    ) -> StoredCertificate | None:
        """Send a CSR. Without a `request_id`, the server orders a version for the CSR."""
        params = HostCsrParams(
            uid=certificate.ref.uid,
            serial=certificate.serial,
            request_id=request_id,
            csr=csr,
            subset_csrs=subset_csrs,
            has_current_key=has_current_key,
            host=get_reported_host_name(),
            machine_id=read_machine_id(),
        )
        return await self._client.send_host_csr(params)

    async def answer_all(self, certificates: Mapping[str, Certificate]) -> None:
        """Answer the requests for certificates, by identity. A failure is only logged, because the request stays."""

        async def answer_or_log(identity: str) -> None:
            request = get_csr_request(certificates[identity])
            assert request is not None
            try:
                await self.answer(identity, certificates[identity], request)
            except (AcmeManagerError, OSError, ValueError) as error:
                _log.info(
                    "the server has not confirmed the CSR for a certificate's next key; a later run sends the CSR "
                    "again. No action is needed, unless the reason field asks for it",
                    certificate=identity,
                    reason=str(error),
                )

        await map_concurrently(answer_or_log, list(certificates), max_concurrency=_MAX_CONCURRENT_ANSWERS)

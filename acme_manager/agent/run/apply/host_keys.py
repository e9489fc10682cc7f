"""Applies the steps for `install` entries whose key this host holds, or is about to hold."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cached_property

import attrs
import trio

from acme_manager.agent.config.model import ListedCertificate
from acme_manager.agent.context import RunContext
from acme_manager.agent.files.formats import key_matches_certificate
from acme_manager.agent.files.host_keys import has_replaced_key, record_host_key
from acme_manager.agent.run.apply.installer import CertificateInstaller, rotates_keys
from acme_manager.agent.run.apply.model import OrderRetryState, PlannedStepFailed
from acme_manager.agent.run.csr_answers import CsrSender, build_csr, get_csr_request
from acme_manager.agent.run.plan.model import PlannedStep
from acme_manager.agent.server.errors import KeyRefused, OrderFailed, ServerRejectedRequest
from acme_manager.common.errors import OrderInProgress
from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate
from acme_manager.domain.certificates.keys import parse_leaf_certificate
from acme_manager.domain.hosts.key_exchange import CsrRequest, resolve_key_type

_RECOVERY_REQUEST_ID = "recovery"
_MAX_ANSWERS_PER_RUN = 5  # for one certificate: each order that fails for a name is followed by an order without it


@attrs.frozen(kw_only=True)
class HostKeySteps:
    """Installs versions only with keys that this host has generated, and never returns to a replaced key."""

    context: RunContext
    installer: CertificateInstaller
    failed_orders: Mapping[str, OrderRetryState]

    @cached_property
    def sender(self) -> CsrSender:
        """Sends this run's CSRs."""
        return CsrSender(self.context.server_client, self.context.common)

    async def send_awaited_csr(self, step: PlannedStep) -> bool:
        """Send the CSR that an order waits for, and install the order's certificate. Return False if there is none."""
        certificate = step.server_certificate
        request = get_csr_request(certificate)
        assert certificate is not None
        for _ in range(_MAX_ANSWERS_PER_RUN):
            if request is None:
                break
            try:
                stored = await self.sender.answer(step.identity, certificate, request)
            except KeyRefused as error:
                raise PlannedStepFailed(str(error)) from error
            if stored is not None:
                await self.install(step, stored)
                return True
            request = await self._fetch_further_request(certificate, request)
        return False

    async def _fetch_further_request(self, certificate: Certificate, answered: CsrRequest) -> CsrRequest | None:
        """Return the request for fewer names that has followed an answered request."""
        for listed in await self.context.server_client.list_certificates():
            request = get_csr_request(listed)
            is_same_version = (listed.ref.uid, listed.serial) == (certificate.ref.uid, certificate.serial)
            if is_same_version and request and request.is_awaited and set(request.names) < set(answered.names):
                return request
        return None

    async def install(self, step: PlannedStep, stored: StoredCertificate) -> None:
        """Install a version that was ordered for one of this host's keys."""
        key = await self.sender.find_key(step.identity, stored.certificate)
        if not key:
            raise PlannedStepFailed("the new version is for a key of another machine: a later run tries again")
        await trio.to_thread.run_sync(record_host_key, self.context.certificate_files(step.identity))
        await self.installer.store_received_certificate(step, stored, key)
        await trio.to_thread.run_sync(self.sender.offered_keys.delete_superseded, stored.certificate)

    async def recover(self, step: PlannedStep, certificate: Certificate, *, is_server_behind: bool = False) -> None:
        """Get and install a successor of a version that this host can't use, after a restore of the host or server."""
        listed = step.server_certificate
        if not (isinstance(listed, ListedCertificate) and listed.is_key_holder):
            raise PlannedStepFailed(
                "another host holds the certificate's key, so this host needs a certificate of its own: run "
                "`sudo acme-manager-client sync`. If no site uses the certificate, run a new install command instead "
                "(`acme-manager host add`)"
            )
        self._fail_during_backoff(step)
        paths = self.context.certificate_files(step.identity).paths
        installed = await self.installer.read_installed_files(step)
        is_working = bool(installed.key) and key_matches_certificate(installed.key, installed.certificate)
        is_server_behind = is_server_behind or await trio.to_thread.run_sync(has_replaced_key, paths, certificate)
        if is_working and not is_server_behind:
            await self._fail_while_installed_version_lasts(step, certificate, installed.certificate)
        names = _choose_recovery_names(certificate, installed.certificate if is_server_behind else "")
        try:
            stored = None
            # A restored server may have forgotten that the installed key is compromised, so only a pinned key stays.
            if is_working and is_server_behind and not rotates_keys(step.configured, certificate):
                with suppress(KeyRefused):  # for example if the server wants another key type
                    stored = await self.sender.send(certificate, build_csr(installed.key, names))
            stored = stored or await self._order_with_new_key(certificate, names)
        except ServerRejectedRequest as error:  # starts the backoff
            raise OrderFailed(
                f"this host can't use the server's version, and gets no other version: {error}"
            ) from error
        if stored is None:
            raise OrderInProgress("the server has got another version meanwhile")
        await self.install(step, stored)

    async def _order_with_new_key(self, certificate: Certificate, names: Sequence[str]) -> StoredCertificate | None:
        offered = self.sender.offered_keys
        request = (certificate, _RECOVERY_REQUEST_ID, resolve_key_type(certificate.key_type))
        key = await trio.to_thread.run_sync(offered.get_or_create_for_request, *request)
        try:
            return await self.sender.send(certificate, build_csr(key, names))
        except KeyRefused as error:
            offered.discard_for_request(*request)
            raise OrderFailed(str(error)) from error

    def _fail_during_backoff(self, step: PlannedStep) -> None:
        retry_state = self.failed_orders.get(step.identity)
        if retry_state and not self.context.forced and retry_state.is_waiting(self.context.unix_now):
            raise PlannedStepFailed(retry_state.problem.removeprefix(f"{step.action} {step.identity}: "))

    async def _fail_while_installed_version_lasts(self, step: PlannedStep, certificate: Certificate, pem: str) -> None:
        """Raise PlannedStepFailed while the installed version is as good as the server's, and has a long life left.

        The server can't tell machines with the same name and machine ID apart. So that such machines don't keep
        replacing each other's key, each first uses its own version for half of that version's lifetime.
        """
        installed = parse_leaf_certificate(pem)
        half_lifetime_at = installed.not_before + (installed.not_after - installed.not_before) / 2
        if self.context.forced or self.context.clock.now() >= half_lifetime_at:
            return
        entry = self.context.state_file.entries.get(step.identity)
        if entry is None or set(installed.names) != set(certificate.issued_identifiers):
            return
        if not await self.context.server_client.is_version_revoked(entry, entry.fingerprint):
            raise PlannedStepFailed(
                "this host lacks the key of the server's version, possibly because this host was restored from a "
                f"backup. The installed version stays, and is replaced on {half_lifetime_at:%Y-%m-%d}, automatically. "
                "To replace it now, run: systemctl reload acme-manager-client"
            )


def _choose_recovery_names(certificate: Certificate, newer_pem: str) -> Sequence[str]:
    """Return the names of the server's version, or all names if they have returned in a version that it has lost."""
    identifiers = certificate.issued_identifiers
    with suppress(ValueError):  # this host has no newer version
        if set(parse_leaf_certificate(newer_pem).names).issuperset(certificate.identifiers):
            identifiers = certificate.identifiers
    return [str(identifier) for identifier in identifiers]

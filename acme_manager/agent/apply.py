"""Applies the steps of a plan independently: a failed step is reported and does not affect the others."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from datetime import timedelta
from functools import cached_property, partial
from typing import Any, TypeVar

import attrs
import httpx
import msgspec
import structlog
import trio
from msgspec.structs import replace

from acme_manager.agent.config.model import WantedCertificate
from acme_manager.agent.context import Tools
from acme_manager.agent.destinations import DestinationProgram, request_of
from acme_manager.agent.diff import DEFAULT_KEY_TYPE, differences, is_older, wish_of
from acme_manager.agent.files.backup import Backup
from acme_manager.agent.files.formats import asked_with, made_for, new_key, signing_request
from acme_manager.agent.files.install import InstallRefused, remove
from acme_manager.agent.files.key_copies import align_stored_copies
from acme_manager.agent.files.layout import clashes
from acme_manager.agent.hooks import can_revoke_later
from acme_manager.agent.planning import PlannedStep, StepKind
from acme_manager.agent.server.client import KeyRefused, ManagerRefused, OrderFailed, as_requested, params_of
from acme_manager.agent.server.report import listed_elsewhere
from acme_manager.agent.state.model import PAUSES, Delivery, KnownCertificate
from acme_manager.domain.certificate import AGENT_EDITS, Certificate, StoredCertificate
from acme_manager.domain.chain import Parts
from acme_manager.domain.clock_skew import waits
from acme_manager.domain.keys import describe, fingerprint
from acme_manager.domain.times import span
from acme_manager.errors import AcmeManagerError, OrderUnderWay
from acme_manager.plugin_runner import PluginRunner

T = TypeVar("T")
_log = structlog.get_logger(__name__)
_CA_AHEAD = 900.0
_ORDERS = frozenset({StepKind.CREATE, StepKind.REMAKE})
_PAUSES = replace(PAUSES, most=3600.0)  # after failed orders, since CAs rate-limit failures


class StepFailed(AcmeManagerError):
    """A planned step can't be applied; the message says how to fix the cause."""


class StepResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of applying a planned step. `problem` is empty unless the step failed."""

    step: PlannedStep
    problem: str = ""
    under_way: bool = False  # the CA is still issuing the certificate, which a later run fetches


class FailedOrder(msgspec.Struct, frozen=True):
    """The last error of a failed order, the number of consecutive failures, and the retry time in Unix seconds."""

    problem: str = ""
    tries: int = 0
    next_try: float = 0.0
    csr: str = ""  # a device's CSR, reused on retry: with a new key, the device could not use the pending certificate


@attrs.frozen(kw_only=True)
class StepRunner:
    """Applies planned steps. With `pull_only`, files are installed regardless of `certificate_deploy`."""

    tools: Tools
    backup: Backup | None = None
    pull: bool = False
    refused: Mapping[str, str] = attrs.field(factory=dict)  # by identity; these certificates are not ordered
    troubles: list[str] = attrs.field(factory=list)  # errors that did not make a step fail
    arrived: dict[str, Certificate] = attrs.field(factory=dict)  # from the server in this run, by identity
    failed: dict[str, FailedOrder] = attrs.field(factory=dict)  # by identity, including earlier runs

    def rests(self, step: PlannedStep) -> bool:
        """Return whether the step would repeat a failed order before that order's retry time."""
        retry_state = self.failed.get(step.identity, FailedOrder())
        return (
            step.action in _ORDERS
            and not self.tools.forced
            and waits(retry_state.next_try, self.tools.now, _PAUSES.most)
        )

    async def carry_out(self, step: PlannedStep) -> StepResult:
        """Apply one step. A failure is logged and returned in the result, not raised."""
        if self.rests(step):
            retry_state = self.failed[step.identity]
            retry_hint = f"the order is retried in {span(retry_state.next_try - self.tools.now)}. To retry now, run:"
            return StepResult(
                step=step, problem=f"{retry_state.problem}; {retry_hint} systemctl reload acme-manager-client"
            )
        log_fields = {"step": str(step.action), "certificate": step.identity}
        try:
            await self._with_key_retry(step)
        except OrderUnderWay as error:
            _log.info(
                "certificate is still being issued; a later agent run fetches it. No action is needed",
                **log_fields,
                reason=str(error),
            )
            self.tools.metrics.steps.labels(step.action, "under way").inc()
            return StepResult(step=step, under_way=True)
        except Exception as error:  # noqa: BLE001 an unexpected error must not stop the other steps
            traceback_fields = {} if isinstance(error, AcmeManagerError | OSError | ValueError) else {"exc_info": error}
            _log.error(
                "certificate operation failed; a later run retries. If this repeats, fix the cause in the err field",
                **log_fields,
                err=str(error),
                **traceback_fields,
                told="undone",
            )
            self.tools.metrics.steps.labels(step.action, "failed").inc()
            problem = f"{step.action} {step.identity}: {error}"
            if step.spared:
                problem += f"; {step.spared}"
            if isinstance(error, OrderFailed):
                attempts = self.failed.get(step.identity, FailedOrder()).tries
                self.failed[step.identity] = FailedOrder(
                    problem, attempts + 1, self.tools.now + _PAUSES.after(attempts)
                )
            elif isinstance(error, ManagerRefused):
                self.failed.pop(step.identity, None)
            return StepResult(step=step, problem=problem)
        self.failed.pop(step.identity, None)
        if step.action is not StepKind.KEEP:
            _log.info("certificate operation completed", **log_fields, reason=step.reason)
            self.tools.metrics.steps.labels(step.action, "success").inc()
        return StepResult(step=step)

    async def _with_key_retry(self, step: PlannedStep) -> None:
        """Apply a step. If its key is refused, for example after a revocation, order once more with a new key."""
        try:
            await self._actions[step.action](step)
        except KeyRefused as refusal:
            if self.tools.config.common.certificate_keyfile_no_generate:
                advice = (
                    "the agent can't generate a new key, because certificate_keyfile_no_generate is set: replace the "
                    "key file, then reload the agent"
                )
                refusal.args = (f"{refusal}; {advice}",)
                raise
            _log.info(
                "the CA or the ACME Manager server rejected the certificate's key (see the reason field), so the "
                "agent orders again with a new key",
                certificate=step.identity,
                reason=str(refusal),
            )
            refused_csr = refusal.csr
        else:
            return
        if step.identity in self.failed:  # a device has to generate a new key, too
            self.failed[step.identity] = replace(self.failed[step.identity], csr="")
        place_order = self._create if step.present is None else self._remake
        await place_order(replace(step, new_key=True, refused_csr=refused_csr))

    @property
    def _actions(self) -> Mapping[StepKind, Callable[[PlannedStep], Awaitable[None]]]:
        return {
            StepKind.KEEP: self._keep,
            StepKind.CREATE: self._create,
            StepKind.REMAKE: self._remake,
            StepKind.CHANGE: self._change,
            StepKind.FETCH: self._fetch,
            StepKind.RESTORE: self._fetch,
            StepKind.REPAIR: self._repair,
            StepKind.SCHEDULE: self._schedule,
            StepKind.DELETE: self._delete,
            StepKind.REMOVE: self._remove,
        }

    async def _keep(self, step: PlannedStep) -> None:
        if (
            self._deploys and step.identity in self.tools.state_file.record
        ):  # permissions may have been changed manually
            await trio.to_thread.run_sync(align_stored_copies, self.tools.files(step.identity).paths)
        if step.blocked:
            raise StepFailed(step.reason)
        if step.present is not None and (step.wanted is not None or self.pull):
            await self._recognize(step, step.present, step.present.fingerprint)

    async def _create(self, step: PlannedStep) -> None:
        configured = _wanted(step)
        key = await self._key(step)
        params = await self._params(configured, key)
        may_change_key = not (step.new_key or self.tools.config.common.certificate_keyfile_no_generate)
        try:
            stored = await self.tools.manager.create(params, refuse_revoked_key=may_change_key)
        except ManagerRefused as refusal:
            if refusal.status != httpx.codes.CONFLICT:
                raise
            stored, key = await self._made_meanwhile(step, refusal)
        await self.tools.state_file.claim(step.identity, stored.certificate)
        self.tools.metrics.operation(configured.issuer, "created")
        await self._arrived(step, stored, key)

    async def _made_meanwhile(self, step: PlannedStep, refusal: ManagerRefused) -> tuple[StoredCertificate, str]:
        """Return the certificate that another agent with this folder has requested since planning, and its key."""
        configured = _wanted(step)
        reference = KnownCertificate(issuer=configured.issuer, domain=configured.domain, name=configured.name)
        try:
            stored = await self.tools.manager.fetch(reference)
        except ManagerRefused:
            raise refusal from None
        key = await self._fitting(step, stored)
        if not key:
            raise refusal
        return stored, key

    async def _remake(self, step: PlannedStep) -> None:
        configured = _wanted(step)
        key = await self._key(step)
        revoke = self.tools.config.common.revoke_on_update and not step.spared
        if revoke and self._deploys and step.present:
            installed = (await self._installed(step)).certificate
            if installed:
                await self._recognize(step, step.present, fingerprint(installed))
        revoke = revoke and not await can_revoke_later(step.identity, self.tools)
        params = await self._params(configured, key)
        if revoke:
            params = params | {"revoke": True}
        stored = await self.tools.manager.update(params)
        if step.spared:
            _log.warning(
                "old certificate replaced, but not revoked, because it may still be in use; it stays valid until it "
                "expires. No action is needed unless its key is compromised; in that case, revoke it in the web UI",
                certificate=step.identity,
                reason=step.spared,
            )
        await self._arrived(step, stored, key)

    async def _change(self, step: PlannedStep) -> None:
        configured = _wanted(step)
        server_certificate = step.present
        assert server_certificate is not None
        settings = {name: getattr(configured, name) for name in AGENT_EDITS}
        stored = await self.tools.manager.update(params_of(server_certificate, csr=server_certificate.csr, **settings))
        if step.identity in self.tools.state_file.record:
            await self.tools.state_file.amend(step.identity, asked=wish_of(self.tools.config.common, configured))
        if not self._deploys or configured.device_key:
            return
        parts = await self._installed(step)
        entry = self.tools.state_file.record.get(step.identity)
        rolled_back_fingerprint = entry.given_up if entry else ""
        if stored.certificate.fingerprint not in {fingerprint(parts.certificate), rolled_back_fingerprint}:
            if await self._is_older(step, stored):
                await self._replace_older(step, stored)
            else:
                await self._arrived(step, stored, await self._fitting(step, stored))

    async def _fetch(self, step: PlannedStep) -> None:
        assert step.present is not None
        stored = await self.tools.manager.fetch(step.present)
        if await self._is_older(step, stored):
            await self._replace_older(step, stored)
            return
        key = await self._fitting(step, stored)
        if key:
            if step.action is StepKind.FETCH and self._deploys:
                await self._require_begun(step, stored)
            await self._arrived(step, stored, key)
            return
        if self.pull or step.wanted is None:
            raise StepFailed(
                "the certificate's private key is neither on this host nor in the backup. Copy the key file from the "
                "host that requested the certificate to the same place in this host's certificate_dir. If this host "
                "doesn't need the certificate, give the agent a token that excludes it, so that the agent skips it"
            )
        if step.action is StepKind.RESTORE:
            _log.info(
                "private key not found in the backup, requesting a new certificate with a new key",
                certificate=step.identity,
            )
            await self._remake(replace(step, new_key=True))
            return
        await self._replace_with_other_key(step, step.present)

    async def _replace_with_other_key(self, step: PlannedStep, present: Certificate) -> None:
        """Order a certificate for this host's key, for example after the host was restored from a backup.

        Fails if another host lists the same certificate. Hosts with the same host name can't be told apart. So that
        they don't keep replacing each other's certificate, each first uses its own for half of its lifetime.
        """
        mismatch = "the server's certificate does not match the key on this host"
        other_hosts = await listed_elsewhere(self.tools.manager, present)
        if other_hosts:
            key_holders = [host for host, installed in other_hosts.items() if installed == present.fingerprint]
            hosts = " or ".join(sorted(key_holders or other_hosts))
            raise StepFailed(
                f"{mismatch}, because {hosts} requests the same certificate with another key. Do one of these: copy "
                "the key file from that host; give the certificate a different 'name' on this host; or set "
                "certificate_backup on both hosts (needs storage.vault in each agent's configuration)"
            )
        installed = describe((await self._installed(step)).certificate)
        half_lifetime_at = installed.not_before + (installed.not_after - installed.not_before) / 2
        if self.tools.clock.now() < half_lifetime_at and not self.tools.forced:
            schedule_hint = (
                f"on {half_lifetime_at:%Y-%m-%d}, automatically. To order now, run: "
                "systemctl reload acme-manager-client"
            )
            raise StepFailed(
                f"{mismatch}, possibly because this host was restored from a backup. A new certificate for this host's "
                f"private key will be ordered {schedule_hint}"
            )
        await self._remake(
            replace(step, spared="another host with the same host name may still use the old certificate")
        )

    async def _is_older(self, step: PlannedStep, stored: StoredCertificate) -> bool:
        """Return whether this host has a newer version of the certificate than the server, and the matching key."""
        if not self._deploys:
            return False
        parts = await self._installed(step)
        entry = self.tools.state_file.record.get(step.identity)
        has_matching_key = bool(parts.key and parts.certificate) and made_for(parts.key, parts.certificate)
        return has_matching_key and is_older(stored, parts.certificate, entry, self.tools.clock.now())

    async def _replace_older(self, step: PlannedStep, stored: StoredCertificate) -> None:
        """Have the server reissue its older version for this host's key. The installed version stays until then."""
        if self.pull or step.wanted is None:
            raise StepFailed(
                "the server has an older version of the certificate than this host, for example after a restore, and "
                "that version may have been revoked. This host keeps the installed version. To fix this, renew the "
                "certificate on the server"
            )
        _log.info(
            "the server's copy of the certificate is older than the one on this host; requesting a new certificate",
            certificate=step.identity,
        )
        key = await self._key(replace(step, new_key=False))
        if not stored.certificate.csr or asked_with(key, stored.certificate.csr):
            renewed = await self.tools.manager.renew(stored.certificate)
        else:
            renewed = await self.tools.manager.update(await self._params(step.wanted, key))
        await self._arrived(step, renewed, await self._fitting(step, renewed))

    async def _require_begun(self, step: PlannedStep, stored: StoredCertificate) -> None:
        """Raise OrderUnderWay if the certificate only becomes valid in a few minutes, and the installed one lasts.

        A short wait means that the CA's clock is ahead. A longer wait would mean that this host's clock is behind.
        """
        now = self.tools.clock.now()
        valid_from = describe(stored.cert).not_before
        if now < valid_from <= now + timedelta(seconds=_CA_AHEAD):
            installed = (await self._installed(step)).certificate
            if installed and describe(installed).not_after > valid_from:
                raise OrderUnderWay(
                    f"the new certificate only becomes valid in {span((valid_from - now).total_seconds())}, so the "
                    "current certificate stays installed for now"
                )

    async def _repair(self, step: PlannedStep) -> None:
        parts = await self._installed(step)
        if step.present is not None:
            await self._install(step, parts, step.present)
            return
        # The certificate was imported, and is not on the server yet.
        previous_entry = self.tools.state_file.record[step.identity]
        configured = _wanted(step)
        metadata = Certificate(
            issuer=configured.issuer, domain=configured.domain, name=configured.name, bundle=configured.bundle
        )
        await self._install(step, parts, metadata)
        await self.tools.state_file.amend(step.identity, imported=previous_entry.imported)

    async def _schedule(self, step: PlannedStep) -> None:
        await self.tools.state_file.amend(step.identity, delete_from=step.at)

    async def _delete(self, step: PlannedStep) -> None:
        assert step.present is not None
        await self.tools.manager.delete(step.present, revoke=self.tools.config.common.revoke_on_delete)
        self.tools.metrics.operation(step.present.issuer, "deleted")
        await self._remove(step)

    async def _remove(self, step: PlannedStep) -> None:
        if self._deploys:
            await self._change_files(step, partial(remove, self.tools.files(step.identity).paths))
        await self.tools.state_file.note(step.identity, None)

    async def _arrived(self, step: PlannedStep, stored: StoredCertificate, key: str) -> None:
        """Store a certificate from the server in the backup, on this host, or both, as configured."""
        metadata = stored.certificate
        self.arrived[step.identity] = metadata
        differs = metadata.fingerprint != fingerprint(stored.cert)
        self.tools.metrics.listed.differ[step.identity] = differs
        if differs:
            _log.warning(
                "the certificate from the server does not have the fingerprint that the server lists for it. The "
                "agent uses the certificate that it received. No action is needed unless this "
                "repeats; in that case, renew the certificate on the server",
                certificate=step.identity,
            )
        on_device = step.wanted is not None and step.wanted.device_key  # `destinations` delivers the certificate
        backed_up = on_device or await self._back_up(step, stored, key)
        if on_device or not self._deploys:
            await self._remember(step, metadata, metadata.fingerprint, ())
            if backed_up and self.tools.config.common.certificate_dir is not None:
                pending_key_path = self.tools.files(step.identity).paths.pending
                await trio.to_thread.run_sync(partial(pending_key_path.unlink, missing_ok=True))
        else:
            parts = Parts(certificate=stored.cert, chain=stored.ca_issuer, key=key)
            installed = await self._installed(step)
            if parts == installed or not await self._install(step, parts, metadata, installed.certificate):
                await self._recognize(step, metadata, fingerprint(parts.certificate))
        if step.identity in self.tools.state_file.record:
            await self.tools.state_file.amend(step.identity, unsaved=not backed_up)

    async def _back_up(self, step: PlannedStep, stored: StoredCertificate, key: str) -> bool:
        """Back up a certificate and its key. Return False if the backup is still outstanding.

        The certificate is installed in either case, and backed up by the next run that can.
        """
        if self.pull:
            return True
        if self.backup is None:
            return False
        try:
            await self.backup.save(stored, key)
        except AcmeManagerError as error:
            _log.error(
                "backup to Vault failed, the next run retries. If this repeats, fix the cause in the err field",
                certificate=step.identity,
                err=str(error),
                told="undone",
            )
            self.troubles.append(f"{step.identity} could not be backed up: {error}")
            return False
        return True

    async def _install(self, step: PlannedStep, parts: Parts, told: Certificate, before: str | None = None) -> bool:
        """Install a certificate's files and update the state file. Return whether any files were installed."""
        install = partial(self.tools.files(step.identity).install, bundle=told.bundle, before=before)
        files = await self._change_files(step, partial(install, parts, self.tools.clock.now()))
        if files:
            self.tools.metrics.installed.inc()
            await self._remember(step, told, fingerprint(parts.certificate), files)
        return bool(files)

    async def _change_files(self, step: PlannedStep, change: Callable[[], T]) -> T:
        """Change a certificate's files. The pending deployment is recorded first, so that a crash can't lose it."""
        previous_deployment = self.tools.state_file.notes.deliveries.get(step.identity)
        await self.tools.state_file.change(lambda state: state.with_deliveries({step.identity: Delivery()}))
        try:
            return await trio.to_thread.run_sync(change)
        except InstallRefused:  # nothing has changed
            # Without this reset, the post-deployment commands would run needlessly.
            await self.tools.state_file.change(
                lambda state: state.with_deliveries({step.identity: previous_deployment})
            )  # noqa: ASYNC120
            raise

    async def _recognize(self, step: PlannedStep, told: Certificate, seen: str) -> None:
        """Record a version that is already in use, although this run did not install it.

        The state file may have been lost, the agent may have died before recording the installation, or the server may
        have renewed a device's certificate.
        """
        entry = self.tools.state_file.record.get(step.identity)
        on_device = step.wanted and step.wanted.device_key
        if entry is None or entry.fingerprint != seen:
            with suppress(OSError, ValueError):
                await self.tools.state_file.reread()
            if self.tools.state_file.record.get(step.identity) != entry:
                return  # another host with this folder has installed the version meanwhile
            list_existing_files = self.tools.files(step.identity).there  # services may not have loaded these files
            files = await self._change_files(step, list_existing_files) if self._deploys and not on_device else ()
            await self._remember(step, told, seen, files)

    async def _remember(self, step: PlannedStep, told: Certificate, seen: str, files: tuple[str, ...]) -> None:
        previous_entry = self.tools.state_file.record.get(step.identity)
        common = self.tools.config.common
        settings_digest = "" if previous_entry is None else previous_entry.asked
        if step.wanted is not None and not differences(common, step.wanted, told):
            settings_digest = wish_of(common, step.wanted)
        entry = KnownCertificate(
            issuer=told.issuer,
            domain=told.domain,
            name=told.name,
            ours=not self.pull and previous_entry is not None and previous_entry.ours,
            asked=settings_digest,
            doomed="" if previous_entry is None else previous_entry.doomed,
            fingerprint=seen,
            issued_at=told.issued_at,
            files=files,
            installed_at=self.tools.now if files else 0.0,
        )
        await self.tools.state_file.note(step.identity, entry)

    async def _key(self, step: PlannedStep) -> str:
        """Return the private key for an order: the existing key if it may be reused, otherwise a new key.

        Returns an empty string if a device generates the key. This method runs before every order, so it also refuses
        certificates that could not be installed afterwards.
        """
        configured = _wanted(step)
        common = self.tools.config.common
        if configured.device_key:
            return ""
        if self._deploys:
            await trio.to_thread.run_sync(
                partial(self.tools.files(step.identity).rehearse, self._objections.get(step.identity, ""))
            )
        if not step.new_key or common.certificate_keyfile_no_generate:
            key = ""
            if common.certificate_dir is not None:
                key = (await self._installed(step)).key
            if not key and self.backup is not None and step.present is not None:
                key = await self.backup.load(step.present) or ""
            if key:
                return key
            if common.certificate_keyfile_no_generate:
                raise StepFailed(
                    "there is no key file, and certificate_keyfile_no_generate is set: put the private key into "
                    "certificate_dir, named like the certificate file but with the key extension "
                    "(certificate_keyfile_ext), or remove certificate_keyfile_no_generate"
                )
        key_type = configured.key_type or DEFAULT_KEY_TYPE
        previous_csr = step.present.csr if step.new_key and step.present is not None else ""
        generate_and_store = partial(self.tools.files(step.identity).new_key, used=step.refused_csr or previous_csr)
        generate = new_key if common.certificate_dir is None else generate_and_store
        return await trio.to_thread.run_sync(generate, key_type)

    async def _fitting(self, step: PlannedStep, stored: StoredCertificate) -> str:
        """Return a certificate's private key from this host, the server or the backup; empty if none has it."""
        keys = [*await trio.to_thread.run_sync(self.tools.files(step.identity).keys), stored.private_key]
        matching_key = next((key for key in keys if key and made_for(key, stored.cert)), "")
        if not matching_key and self.backup is not None:
            backup_key = await self.backup.load(stored.certificate)
            matching_key = backup_key if backup_key and made_for(backup_key, stored.cert) else ""
        return matching_key

    @cached_property
    def _objections(self) -> Mapping[str, str]:
        """The reasons why certificates can't be installed, by identity."""
        return {**clashes(self.tools.config.common, self.tools.config.wanted), **self.refused}

    @property
    def _deploys(self) -> bool:
        common = self.tools.config.common
        return common.certificate_dir is not None and (self.pull or common.certificate_deploy)

    async def _installed(self, step: PlannedStep) -> Parts:
        return await trio.to_thread.run_sync(self.tools.files(step.identity).installed)

    async def _params(self, wanted: WantedCertificate, key: str) -> dict[str, Any]:
        if wanted.device_key:
            retry_state = self.failed.get(wanted.identity, FailedOrder())
            (destination_name,) = wanted.destinations
            runner = PluginRunner(self.tools.metrics.programs, self.tools.clock)
            program = DestinationProgram(self.tools.config.destinations[destination_name], runner)
            csr = retry_state.csr or await request_of(program, wanted)
            self.failed[wanted.identity] = replace(retry_state, csr=csr)
        else:
            csr = signing_request(key, wanted.domain, wanted.san)
        return as_requested(wanted, self.tools.config.common, csr)


def _wanted(step: PlannedStep) -> WantedCertificate:
    """Return the step's configuration entry. Only steps for unconfigured certificates lack an entry."""
    assert step.wanted is not None
    return step.wanted

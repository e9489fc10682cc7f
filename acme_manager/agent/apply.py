"""Carry out the steps of a plan independently: one that fails is reported and does not affect the others."""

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
_CA_AHEAD = 900.0  # seconds by which the clock of a CA may be ahead
_ORDERS = frozenset({StepKind.CREATE, StepKind.REMAKE})
_PAUSES = replace(PAUSES, most=3600.0)  # after orders that have failed, since CAs count them


class StepFailed(AcmeManagerError):
    """A step can't be carried out; the message says what to do about it."""


class StepResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a step."""

    step: PlannedStep
    problem: str = ""
    under_way: bool = False  # the CA is still working on its certificate, which a later run fetches


class FailedOrder(msgspec.Struct, frozen=True):
    """Why an order has failed, how often in a row, and when to try again, in Unix seconds."""

    problem: str = ""
    tries: int = 0
    next_try: float = 0.0
    csr: str = ""  # a device's, whose order may go on: if it made another key, it could not use the certificate


@attrs.frozen(kw_only=True)
class StepRunner:
    """Carries out steps. With `pull` (pull mode), files are installed whatever `certificate_deploy` says."""

    tools: Tools
    backup: Backup | None = None
    pull: bool = False
    refused: Mapping[str, str] = attrs.field(factory=dict)  # certificates that are not ordered, by identity, and why
    troubles: list[str] = attrs.field(factory=list)  # problems that did not make a step fail
    arrived: dict[str, Certificate] = attrs.field(factory=dict)  # what the server has by now, by identity
    failed: dict[str, FailedOrder] = attrs.field(factory=dict)  # by identity, also in earlier runs

    def rests(self, step: PlannedStep) -> bool:
        """Return whether a step would repeat an order that has failed, and whose next try is yet to come."""
        last = self.failed.get(step.identity, FailedOrder())
        return step.action in _ORDERS and not self.tools.forced and waits(last.next_try, self.tools.now, _PAUSES.most)

    async def carry_out(self, step: PlannedStep) -> StepResult:
        """Carry out one step."""
        if self.rests(step):
            last = self.failed[step.identity]
            again = f"the order is retried in {span(last.next_try - self.tools.now)}. To retry now, run:"
            return StepResult(step=step, problem=f"{last.problem}; {again} systemctl reload acme-manager-client")
        what = {"step": str(step.action), "certificate": step.identity}
        try:
            await self._with_key_retry(step)
        except OrderUnderWay as error:
            _log.info(
                "certificate is still being issued; a later agent run fetches it. No action is needed",
                **what,
                reason=str(error),
            )
            self.tools.metrics.steps.labels(step.action, "under way").inc()
            return StepResult(step=step, under_way=True)
        except Exception as error:  # noqa: BLE001 an unexpected error must not stop the other steps
            trace = {} if isinstance(error, AcmeManagerError | OSError | ValueError) else {"exc_info": error}
            _log.error(
                "certificate operation failed; a later run retries. If this repeats, fix the cause in the err field",
                **what,
                err=str(error),
                **trace,
                told="undone",
            )
            self.tools.metrics.steps.labels(step.action, "failed").inc()
            problem = f"{step.action} {step.identity}: {error}{step.spared and '; '}{step.spared}"
            if isinstance(error, OrderFailed):
                tries = self.failed.get(step.identity, FailedOrder()).tries
                self.failed[step.identity] = FailedOrder(problem, tries + 1, self.tools.now + _PAUSES.after(tries))
            elif isinstance(error, ManagerRefused):
                self.failed.pop(step.identity, None)
            return StepResult(step=step, problem=problem)
        self.failed.pop(step.identity, None)
        if step.action is not StepKind.KEEP:
            _log.info("certificate operation completed", **what, reason=step.reason)
            self.tools.metrics.steps.labels(step.action, "success").inc()
        return StepResult(step=step)

    async def _with_key_retry(self, step: PlannedStep) -> None:
        """Carry out a step. If its key is refused, for example after a revocation, order once more with a new key."""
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
        order = self._create if step.present is None else self._remake
        await order(replace(step, new_key=True, refused_csr=refused_csr))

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
        if self._deploys and step.identity in self.tools.state_file.record:  # rights may have been changed manually
            await trio.to_thread.run_sync(align_stored_copies, self.tools.files(step.identity).paths)
        if step.blocked:
            raise StepFailed(step.reason)
        if step.present is not None and (step.wanted is not None or self.pull):
            await self._recognize(step, step.present, step.present.fingerprint)

    async def _create(self, step: PlannedStep) -> None:
        wanted = _wanted(step)
        key = await self._key(step)
        params = await self._params(wanted, key)
        may_change_key = not (step.new_key or self.tools.config.common.certificate_keyfile_no_generate)
        try:
            stored = await self.tools.manager.create(params, refuse_revoked_key=may_change_key)
        except ManagerRefused as refusal:
            if refusal.status != httpx.codes.CONFLICT:
                raise
            stored, key = await self._made_meanwhile(step, refusal)
        await self.tools.state_file.claim(step.identity, stored.certificate)
        self.tools.metrics.operation(wanted.issuer, "created")
        await self._arrived(step, stored, key)

    async def _made_meanwhile(self, step: PlannedStep, refusal: ManagerRefused) -> tuple[StoredCertificate, str]:
        """Return what another agent with this folder has requested since the plan was made, and its key."""
        wanted = _wanted(step)
        named = KnownCertificate(issuer=wanted.issuer, domain=wanted.domain, name=wanted.name)
        try:
            stored = await self.tools.manager.fetch(named)
        except ManagerRefused:
            raise refusal from None
        if not (key := await self._fitting(step, stored)):
            raise refusal
        return stored, key

    async def _remake(self, step: PlannedStep) -> None:
        wanted = _wanted(step)
        key = await self._key(step)
        revoke = self.tools.config.common.revoke_on_update and not step.spared
        if revoke and self._deploys and step.present and (installed := (await self._installed(step)).certificate):
            await self._recognize(step, step.present, fingerprint(installed))
        revoke = revoke and not await can_revoke_later(step.identity, self.tools)
        stored = await self.tools.manager.update(await self._params(wanted, key) | ({"revoke": True} if revoke else {}))
        if step.spared:
            _log.warning(
                "old certificate replaced, but not revoked, because it may still be in use; it stays valid until it "
                "expires. No action is needed unless its key is compromised; in that case, revoke it in the web UI",
                certificate=step.identity,
                reason=step.spared,
            )
        await self._arrived(step, stored, key)

    async def _change(self, step: PlannedStep) -> None:
        wanted, present = _wanted(step), step.present
        assert present is not None
        facts = {name: getattr(wanted, name) for name in AGENT_EDITS}
        stored = await self.tools.manager.update(params_of(present, csr=present.csr, **facts))
        if step.identity in self.tools.state_file.record:
            await self.tools.state_file.amend(step.identity, asked=wish_of(self.tools.config.common, wanted))
        if not self._deploys or wanted.device_key:
            return
        parts = await self._installed(step)
        entry = self.tools.state_file.record.get(step.identity)
        if stored.certificate.fingerprint not in {fingerprint(parts.certificate), entry.given_up if entry else ""}:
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
        """Order a certificate for the key of this host, unless another host has the server's: this one was restored.

        Hosts with one name can't be told apart. Lest they order in turns, each first uses its own for half of its life.
        """
        wrong = "the server's certificate does not match the key on this host"
        others = await listed_elsewhere(self.tools.manager, present)
        if others:
            key_holders = [host for host, installed in others.items() if installed == present.fingerprint]
            hosts = " or ".join(sorted(key_holders or others))
            raise StepFailed(
                f"{wrong}, because {hosts} requests the same certificate with another key. Do one of these: copy "
                "the key file from that host; give the certificate a different 'name' on this host; or set "
                "certificate_backup on both hosts (needs storage.vault in each agent's configuration)"
            )
        installed = describe((await self._installed(step)).certificate)
        due = installed.not_before + (installed.not_after - installed.not_before) / 2
        if self.tools.clock.now() < due and not self.tools.forced:
            when = f"on {due:%Y-%m-%d}, automatically. To order now, run: systemctl reload acme-manager-client"
            raise StepFailed(
                f"{wrong}, possibly because this host was restored from a backup. A new certificate for this host's "
                f"private key will be ordered {when}"
            )
        await self._remake(
            replace(step, spared="another host with the same host name may still use the old certificate")
        )

    async def _is_older(self, step: PlannedStep, stored: StoredCertificate) -> bool:
        """Return whether this host has a newer version than the server, with its key."""
        if not self._deploys:
            return False
        parts = await self._installed(step)
        entry = self.tools.state_file.record.get(step.identity)
        whole = bool(parts.key and parts.certificate) and made_for(parts.key, parts.certificate)
        return whole and is_older(stored, parts.certificate, entry, self.tools.clock.now())

    async def _replace_older(self, step: PlannedStep, stored: StoredCertificate) -> None:
        """Have the server replace its version by one for the key of this host, which keeps its own until then."""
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
        """Raise OrderUnderWay for a certificate that is not valid for some minutes yet, if the old one still is.

        Its CA's clock is ahead then. If it would take longer, this host's clock is behind.
        """
        now, begins = self.tools.clock.now(), describe(stored.cert).not_before
        if now < begins <= now + timedelta(seconds=_CA_AHEAD):
            installed = (await self._installed(step)).certificate
            if installed and describe(installed).not_after > begins:
                raise OrderUnderWay(
                    f"the new certificate only becomes valid in {span((begins - now).total_seconds())}, so the current "
                    "certificate stays installed for now"
                )

    async def _repair(self, step: PlannedStep) -> None:
        parts = await self._installed(step)
        if step.present is not None:
            await self._install(step, parts, step.present)
            return
        before, wanted = self.tools.state_file.record[step.identity], _wanted(step)  # imported, not yet on the server
        told = Certificate(issuer=wanted.issuer, domain=wanted.domain, name=wanted.name, bundle=wanted.bundle)
        await self._install(step, parts, told)
        await self.tools.state_file.amend(step.identity, imported=before.imported)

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
        """Store a certificate from the server where it belongs: in the backup, on this host, or both."""
        told = self.arrived[step.identity] = stored.certificate
        self.tools.metrics.listed.differ[step.identity] = differs = told.fingerprint != fingerprint(stored.cert)
        if differs:
            _log.warning(
                "the certificate from the server does not have the fingerprint that the server lists for it. The "
                "agent uses the certificate that it received. No action is needed unless this "
                "repeats; in that case, renew the certificate on the server",
                certificate=step.identity,
            )
        on_device = step.wanted is not None and step.wanted.device_key  # client/destinations brings it there
        saved = on_device or await self._back_up(step, stored, key)
        if on_device or not self._deploys:
            await self._remember(step, told, told.fingerprint, ())
            if saved and self.tools.config.common.certificate_dir is not None:
                pending = self.tools.files(step.identity).paths.pending
                await trio.to_thread.run_sync(partial(pending.unlink, missing_ok=True))
        else:
            parts = Parts(certificate=stored.cert, chain=stored.ca_issuer, key=key)
            there = await self._installed(step)
            if parts == there or not await self._install(step, parts, told, there.certificate):
                await self._recognize(step, told, fingerprint(parts.certificate))
        if step.identity in self.tools.state_file.record:
            await self.tools.state_file.amend(step.identity, unsaved=not saved)

    async def _back_up(self, step: PlannedStep, stored: StoredCertificate, key: str) -> bool:
        """Back up a certificate; false unless it is: it is installed anyway, and backed up by the next run that can."""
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
        install = partial(self.tools.files(step.identity).install, bundle=told.bundle, before=before)
        if files := await self._change_files(step, partial(install, parts, self.tools.clock.now())):
            self.tools.metrics.installed.inc()
            await self._remember(step, told, fingerprint(parts.certificate), files)
        return bool(files)

    async def _change_files(self, step: PlannedStep, change: Callable[[], T]) -> T:
        """Change a certificate's files. Record before that they are to be delivered: a crash must not lose that."""
        before = self.tools.state_file.notes.deliveries.get(step.identity)
        await self.tools.state_file.change(lambda notes: notes.with_deliveries({step.identity: Delivery()}))
        try:
            return await trio.to_thread.run_sync(change)
        except InstallRefused:  # nothing has changed
            # Otherwise commands would run once too often.
            await self.tools.state_file.change(lambda notes: notes.with_deliveries({step.identity: before}))  # noqa: ASYNC120
            raise

    async def _recognize(self, step: PlannedStep, told: Certificate, seen: str) -> None:
        """Note what is in use without our having installed it now.

        The record may have been lost, or the agent have died before it could note that. A device's was renewed.
        """
        entry, on_device = self.tools.state_file.record.get(step.identity), step.wanted and step.wanted.device_key
        if entry is None or entry.fingerprint != seen:
            with suppress(OSError, ValueError):
                await self.tools.state_file.reread()
            if self.tools.state_file.record.get(step.identity) != entry:
                return  # another host with this folder has installed it meanwhile
            there = self.tools.files(step.identity).there  # nobody knows whether services have got them
            files = await self._change_files(step, there) if self._deploys and not on_device else ()
            await self._remember(step, told, seen, files)

    async def _remember(self, step: PlannedStep, told: Certificate, seen: str, files: tuple[str, ...]) -> None:
        before, common = self.tools.state_file.record.get(step.identity), self.tools.config.common
        asked = "" if before is None else before.asked
        if step.wanted is not None and not differences(common, step.wanted, told):
            asked = wish_of(common, step.wanted)
        entry = KnownCertificate(
            issuer=told.issuer,
            domain=told.domain,
            name=told.name,
            ours=not self.pull and before is not None and before.ours,
            asked=asked,
            doomed="" if before is None else before.doomed,
            fingerprint=seen,
            issued_at=told.issued_at,
            files=files,
            installed_at=self.tools.now if files else 0.0,
        )
        await self.tools.state_file.note(step.identity, entry)

    async def _key(self, step: PlannedStep) -> str:
        """Return the key for the certificate request: the existing one if it may be used, otherwise a new one.

        It is empty if a device makes it. This comes before every order, so it refuses what could not be installed
        afterwards.
        """
        wanted, common = _wanted(step), self.tools.config.common
        if wanted.device_key:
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
        kind = wanted.key_type or DEFAULT_KEY_TYPE
        used = step.present.csr if step.new_key and step.present is not None else ""
        keep = partial(self.tools.files(step.identity).new_key, used=step.refused_csr or used)
        return await trio.to_thread.run_sync(new_key if common.certificate_dir is None else keep, kind)

    async def _fitting(self, step: PlannedStep, stored: StoredCertificate) -> str:
        """Return the key that a certificate was issued for, wherever it is; empty if it can't be found."""
        keys = [*await trio.to_thread.run_sync(self.tools.files(step.identity).keys), stored.private_key]
        found = next((key for key in keys if key and made_for(key, stored.cert)), "")
        if not found and self.backup is not None:
            backed = await self.backup.load(stored.certificate)
            found = backed if backed and made_for(backed, stored.cert) else ""
        return found

    @cached_property
    def _objections(self) -> Mapping[str, str]:
        return {**clashes(self.tools.config.common, self.tools.config.wanted), **self.refused}

    @property
    def _deploys(self) -> bool:
        common = self.tools.config.common
        return common.certificate_dir is not None and (self.pull or common.certificate_deploy)

    async def _installed(self, step: PlannedStep) -> Parts:
        return await trio.to_thread.run_sync(self.tools.files(step.identity).installed)

    async def _params(self, wanted: WantedCertificate, key: str) -> dict[str, Any]:
        if wanted.device_key:
            last, (name,) = self.failed.get(wanted.identity, FailedOrder()), wanted.destinations
            runner = PluginRunner(self.tools.metrics.programs, self.tools.clock)
            program = DestinationProgram(self.tools.config.destinations[name], runner)
            csr = last.csr or await request_of(program, wanted)
            self.failed[wanted.identity] = replace(last, csr=csr)
        else:
            csr = signing_request(key, wanted.domain, wanted.san)
        return as_requested(wanted, self.tools.config.common, csr)


def _wanted(step: PlannedStep) -> WantedCertificate:
    """Return what the configuration lists. Only steps for other certificates have nothing there."""
    assert step.wanted is not None
    return step.wanted

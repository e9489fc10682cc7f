"""Commands around a run: before anything changes on the server, and after files have changed on this host.

After one has failed, a host goes back to earlier versions, and forward if it fails with these, too. So what was
replaced is revoked only once the new version is served everywhere.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial

import attrs
import structlog
import trio

from acme_manager.agent.commands import Command, run_command
from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.context import Tools
from acme_manager.agent.files.install import InstallRefused, roll_back
from acme_manager.agent.planning import GIVEN_UP_FOR, PlannedStep, StepKind
from acme_manager.agent.server.client import ManagerUnavailable, params_of
from acme_manager.agent.server.report import this_host
from acme_manager.agent.state.model import After, Deliveries, Delivery, KnownCertificate, Stage, calls, due, looked
from acme_manager.agent.state.state_file import reported
from acme_manager.domain.chain import Parts
from acme_manager.domain.keys import describe, fingerprint
from acme_manager.errors import AcmeManagerError

_log = structlog.get_logger(__name__)
_ON_SERVER = frozenset({StepKind.CREATE, StepKind.REMAKE, StepKind.CHANGE, StepKind.DELETE})


@attrs.frozen(kw_only=True)
class CommandHooks:
    """Runs the commands. `before` and `after` return what went wrong."""

    tools: Tools
    environ: Mapping[str, str] = attrs.field(repr=False)
    troubles: list[str] = attrs.field(factory=list)  # problems that did not make a command fail

    @property
    def common(self) -> CommonSection:
        """The settings of the commands."""
        return self.tools.config.common

    @property
    def due(self) -> Deliveries:
        """What `after` delivers. While commands are configured and not enabled, their certificates wait for them."""
        found = due(self.tools.state_file.notes.deliveries, self.tools.now, forced=self.tools.forced)
        return {
            identity: one
            for identity, one in found.items()
            if self.common.cmd_enabled or not (self._own.get(identity) or self.common.post_cmd_run)
        }

    async def before(self, steps: Iterable[PlannedStep]) -> list[str]:
        """Run `pre_cmd_run`, if anything is about to change on the server."""
        changing = [step.identity for step in steps if step.action in _ON_SERVER]
        return await self._run(self._command(self.common.pre_cmd_run, self.common.pre_cmd_timeout), changing)

    async def after(self) -> list[str]:
        """Run the commands that are due: the certificates' own, then the common one.

        If one fails, certificates with `rollback` return to their previous version, and it runs again. If it fails with
        that, too, the new version is not to blame: it comes back, and from then on only the command is repeated.
        """
        problems: list[str] = []
        deliveries = self.due
        await self._note(deliveries)
        for text, delivered in calls(deliveries, self._own, self.common.post_cmd_run).items():
            command = self._command(text, self.common.post_cmd_timeout)
            failed = await self._try(command, delivered)
            problems += failed + (await self._try_previous(command, delivered) if failed else [])
        return problems

    async def settle(self, shown: Mapping[str, str], others: Collection[str]) -> dict[str, str]:
        """Note what services show, as `looked` takes it; return why and when commands will run again."""
        await self._note(looked(self.tools.state_file.notes.deliveries, shown, others))
        ours = "; check the service's log, and that its configuration uses the new file"
        return {
            identity: f"{one.why}{ours if identity in others else ''}; post_cmd_run is retried after "
            f"{datetime.fromtimestamp(one.next_try, UTC):%H:%M} UTC"
            for identity, one in self.tools.state_file.notes.deliveries.items()
            if not one.served
            and one.waits(self.tools.now)
            and not one.may_be_running(self.tools.now, self.common.post_cmd_timeout)
            and self._command(self._own.get(identity, "") or self.common.post_cmd_run, 0)
        }

    async def _try(self, command: Command | None, delivered: Mapping[str, frozenset[After]]) -> list[str]:
        """Run a command, and note before that it has begun: it may end this agent."""
        before = {identity: self.tools.state_file.notes.deliveries[identity] for identity in delivered}
        if command is not None:
            await self._note({identity: one.begun(self.tools.now) for identity, one in before.items()})
        failed = await self._run(command, list(delivered))
        after = {identity: one.without(delivered[identity], self.tools.now) for identity, one in before.items()}
        if failed:
            what = failed[0].partition(": ")[0]  # its output may have secrets, and this goes to the server
            why = (
                f"services may still use an earlier version of the certificate, because {what}: see the agent's log "
                "for the command's output"
            )
            after = {identity: attrs.evolve(one, why=why) for identity, one in before.items()}
        await self._note(after)
        return failed

    async def _try_previous(self, command: Command | None, delivered: Mapping[str, frozenset[After]]) -> list[str]:
        """Try a command that has failed with the previous versions; return what has become of them."""
        known = self.tools.state_file.notes.deliveries
        suspects = [identity for identity in delivered if not known[identity].blameless]
        newer = {identity: parts for identity in suspects if (parts := await go_back(identity, self.tools))}
        if not newer:
            return []
        if await self._try(command, {identity: delivered[identity] for identity in newer}):
            for identity, parts in newer.items():
                await go_forward(identity, parts, self.tools)
            deliveries = self.tools.state_file.notes.deliveries
            await self._note({identity: attrs.evolve(deliveries[identity], blameless=True) for identity in newer})
            return []
        with reported(self.troubles):
            for identity, parts in newer.items():
                await give_up(identity, parts, self.tools)
        return [f"rolled back to the previous version: {', '.join(newer)}"]

    @property
    def _own(self) -> Mapping[str, str]:
        return {identity: one.post_cmd_run for identity, one in self.tools.config.wanted.items()}

    async def _note(self, deliveries: Mapping[str, Delivery | None]) -> None:
        await self.tools.state_file.change(lambda notes: notes.with_deliveries(deliveries), self.troubles)

    def _command(self, text: str, timeout: float) -> Command | None:
        if not (self.common.cmd_enabled and text.strip()):
            return None
        return Command(text=text, timeout=timeout, shell=self.common.cmd_shell)

    async def _run(self, command: Command | None, changed: Sequence[str]) -> list[str]:
        if command is None or not changed:
            return []
        problem = await run_command(command, changed, self.environ)
        self.tools.metrics.command(command.program, succeeded=not problem)
        if problem:
            _log.error(
                "pre_cmd_run or post_cmd_run command failed: fix the cause shown in the err field",
                command=command.program,
                err=problem,
                told="undone",
            )
        return [problem] if problem else []


async def why_unfit(previous: str, entry: KnownCertificate, tools: Tools) -> str:
    """Return why a host can't use a previous certificate (PEM) until the new one is tried again; empty if it can."""
    try:
        ends = describe(previous).not_after
    except ValueError:
        return "can't be read"
    if (ends - max(filter(None, (tools.clock.now(), tools.manager.date)))).total_seconds() <= GIVEN_UP_FOR:
        return "has expired, or will expire before the new version is retried"
    revoked = None
    with suppress(ManagerUnavailable):
        revoked = await tools.manager.has_revoked(entry, fingerprint(previous))
    return "is revoked" if revoked or (revoked is None and tools.config.common.revoke_on_update) else ""


async def go_back(identity: str, tools: Tools) -> Parts | None:
    """Install the previous version, and return the one that was installed until now; None if nothing has changed.

    That needs `rollback`, and a previous version that will be good until the new one is tried again.
    """
    wanted, entry = tools.config.wanted.get(identity), tools.state_file.record.get(identity)
    files = tools.files(identity)
    if wanted is None or not wanted.rollback or entry is None:
        return None
    try:
        present = await trio.to_thread.run_sync(files.installed)
        previous = await trio.to_thread.run_sync(files.previous)
        differs = previous and fingerprint(previous) != fingerprint(present.certificate)
        if differs and (why := await why_unfit(previous, entry, tools)):
            _log.warning(
                "post_cmd_run failed, but the certificate was not rolled back, because the previous version "
                f"{why}. The new certificate stays installed: check the command's output in this log",
                certificate=identity,
            )
            return None
        return present if await trio.to_thread.run_sync(roll_back, files.paths) else None
    except InstallRefused as error:
        _log.error(
            "rollback to the previous certificate failed after post_cmd_run failed: fix the cause shown in "
            "the err field, and check the services that use the certificate",
            certificate=identity,
            err=str(error),
        )
        return None


async def go_forward(identity: str, newer: Parts, tools: Tools) -> None:
    """Install the newer version again, as it is not to blame. If that fails, the next run fetches it."""
    try:
        await trio.to_thread.run_sync(partial(tools.files(identity).install, newer, tools.clock.now(), bundle=False))
    except InstallRefused as error:
        _log.error(
            "the rollback did not help, and the new certificate could not be put back, so the previous certificate "
            "stays installed. The next run tries again; if this repeats, fix the cause in the err field",
            certificate=identity,
            err=str(error),
        )


async def give_up(identity: str, newer: Parts, tools: Tools) -> None:
    """Stay with the previous version, and note that the newer one is to blame. Raises OSError."""
    # Not from the record: if the agent died after the installation, it does not know this version yet.
    given_up = fingerprint(newer.certificate)
    present = fingerprint((await trio.to_thread.run_sync(tools.files(identity).installed)).certificate)
    if present == given_up:  # only other files had changed
        return
    _log.warning(
        "rolled back to the previous version of the certificate, because post_cmd_run failed with the "
        "new certificate. Check the command's output in this log; the agent retries the new certificate "
        "later",
        certificate=identity,
    )
    tools.metrics.rollbacks.inc()
    times = {"issued_at": 0, "installed_at": tools.now, "given_up_at": tools.now}
    await tools.state_file.amend(identity, fingerprint=present, given_up=given_up, files=(), **times)


async def can_revoke_later(identity: str, tools: Tools) -> bool:
    """Note that the installed version is to be revoked once the next one has proved itself, if the server can."""
    entry = tools.state_file.record.get(identity)
    if entry is None or not entry.fingerprint or await tools.manager.has_revoked(entry, entry.fingerprint) is None:
        return False
    await tools.state_file.amend(identity, doomed=entry.fingerprint)
    return True


async def revoke_replaced(tools: Tools, shown: Collection[str]) -> list[str]:
    """Have revoked what was kept until now, where another version is installed and served.

    Of those in `shown`, a service on this host still shows an earlier version.

    Return what went wrong. Raises OSError.
    """
    problems: list[str] = []
    manager, state_file = tools.manager, tools.state_file
    for identity, entry in state_file.record.items() if tools.config.common.revoke_on_update else ():
        delivery = state_file.notes.deliveries.get(identity)
        if entry.fingerprint == entry.doomed or not entry.doomed or (delivery and not delivery.served):
            continue
        if identity in shown or _is_on_its_way(identity, entry, tools):
            continue
        try:
            if (await manager.listed_on(entry, old=True)).keys() - {this_host()}:
                continue
            present = (await manager.fetch(entry)).certificate
            if present.fingerprint == entry.fingerprint:  # otherwise that would be revoked, too
                await manager.update(params_of(present, csr=present.csr, revoke=True))
                await state_file.amend(identity, doomed="")
        except AcmeManagerError as error:
            problems.append(f"{identity}: the old certificate is not revoked yet: {error}")
    return problems


def _is_on_its_way(identity: str, entry: KnownCertificate, tools: Tools) -> bool:
    """Return whether a destination, or another host with this folder, may still have an earlier version."""
    wanted, notes = tools.config.wanted.get(identity), tools.state_file.notes
    found = [notes.handover(name, identity) for name in (wanted.destinations if wanted else ())]
    others = (identity in one["commands"] for one in notes.others.values() if one.get("next_by", 0.0) > tools.now)
    return any(others) or not all(one.stage is Stage.SERVED and one.version == entry.fingerprint for one in found)

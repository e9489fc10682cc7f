"""Runs the hooks of a run: before anything changes on the server, and after files have changed on this host.

If `post_cmd_run` fails, the host rolls back to the previous versions, and forward again if the command fails with those
too. So a replaced version is revoked only once the new version is served everywhere.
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
    """Runs `pre_cmd_run` and `post_cmd_run`, and rolls back certificates that make `post_cmd_run` fail."""

    tools: Tools
    environ: Mapping[str, str] = attrs.field(repr=False)
    troubles: list[str] = attrs.field(factory=list)  # errors that did not make a command fail

    @property
    def common(self) -> CommonSection:
        """The `common` section of the configuration, which has the hook settings."""
        return self.tools.config.common

    @property
    def due(self) -> Deliveries:
        """The deployments to attempt now. A deployment waits while its command is configured but not enabled."""
        deployments = due(self.tools.state_file.notes.deliveries, self.tools.now, forced=self.tools.forced)
        return {
            identity: deployment
            for identity, deployment in deployments.items()
            if self.common.cmd_enabled or not (self._own.get(identity) or self.common.post_cmd_run)
        }

    async def before(self, steps: Iterable[PlannedStep]) -> list[str]:
        """Run `pre_cmd_run` if anything is about to change on the server, and return its errors."""
        changing = [step.identity for step in steps if step.action in _ON_SERVER]
        return await self._run(self._command(self.common.pre_cmd_run, self.common.pre_cmd_timeout), changing)

    async def after(self) -> list[str]:
        """Run the due `post_cmd_run` commands, the certificates' own before the common one, and return the errors.

        If a command fails, certificates with `rollback` return to their previous version, and the command runs again.
        If it fails again, the new version is not the cause: that version is reinstalled, and from then on only the
        command is retried.
        """
        problems: list[str] = []
        deployments = self.due
        await self._note(deployments)
        for command_line, hooks_by_identity in calls(deployments, self._own, self.common.post_cmd_run).items():
            command = self._command(command_line, self.common.post_cmd_timeout)
            errors = await self._try(command, hooks_by_identity)
            problems += errors
            if errors:
                problems += await self._try_previous(command, hooks_by_identity)
        return problems

    async def settle(self, shown: Mapping[str, str], others: Collection[str]) -> dict[str, str]:
        """Record what services serve, and return by identity why and when `post_cmd_run` will be retried.

        The arguments are those of `update_deployments_after_verification`.
        """
        await self._note(looked(self.tools.state_file.notes.deliveries, shown, others))
        advice = "; check the service's log, and that its configuration uses the new file"
        return {
            identity: f"{deployment.why}{advice if identity in others else ''}; post_cmd_run is retried after "
            f"{datetime.fromtimestamp(deployment.next_try, UTC):%H:%M} UTC"
            for identity, deployment in self.tools.state_file.notes.deliveries.items()
            if not deployment.served
            and deployment.waits(self.tools.now)
            and not deployment.may_be_running(self.tools.now, self.common.post_cmd_timeout)
            and self._command(self._own.get(identity, "") or self.common.post_cmd_run, 0)
        }

    async def _try(self, command: Command | None, delivered: Mapping[str, frozenset[After]]) -> list[str]:
        """Run a command and return its errors. The attempt is recorded first, as the command may stop this agent."""
        previous = {identity: self.tools.state_file.notes.deliveries[identity] for identity in delivered}
        if command is not None:
            await self._note({identity: deployment.begun(self.tools.now) for identity, deployment in previous.items()})
        errors = await self._run(command, list(delivered))
        updated = {
            identity: deployment.without(delivered[identity], self.tools.now)
            for identity, deployment in previous.items()
        }
        if errors:
            summary = errors[0].partition(": ")[0]  # the output may contain secrets, and the server gets this text
            reason = (
                f"services may still use an earlier version of the certificate, because {summary}: see the agent's log "
                "for the command's output"
            )
            updated = {identity: attrs.evolve(deployment, why=reason) for identity, deployment in previous.items()}
        await self._note(updated)
        return errors

    async def _try_previous(self, command: Command | None, delivered: Mapping[str, frozenset[After]]) -> list[str]:
        """Retry a failed command with the previous versions, and return a message if the rollback stays in place."""
        deployments = self.tools.state_file.notes.deliveries
        suspects = [identity for identity in delivered if not deployments[identity].blameless]
        rolled_back: dict[str, Parts] = {}
        for identity in suspects:
            replaced_parts = await go_back(identity, self.tools)
            if replaced_parts:
                rolled_back[identity] = replaced_parts
        if not rolled_back:
            return []
        if await self._try(command, {identity: delivered[identity] for identity in rolled_back}):
            for identity, parts in rolled_back.items():
                await go_forward(identity, parts, self.tools)
            deployments = self.tools.state_file.notes.deliveries
            await self._note(
                {identity: attrs.evolve(deployments[identity], blameless=True) for identity in rolled_back}
            )
            return []
        with reported(self.troubles):
            for identity, parts in rolled_back.items():
                await give_up(identity, parts, self.tools)
        return [f"rolled back to the previous version: {', '.join(rolled_back)}"]

    @property
    def _own(self) -> Mapping[str, str]:
        return {identity: configured.post_cmd_run for identity, configured in self.tools.config.wanted.items()}

    async def _note(self, deliveries: Mapping[str, Delivery | None]) -> None:
        await self.tools.state_file.change(lambda state: state.with_deliveries(deliveries), self.troubles)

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
    """Return why a previous version can't be used until the new version is retried; empty if it can."""
    try:
        expires_at = describe(previous).not_after
    except ValueError:
        return "can't be read"
    latest_now = max(filter(None, (tools.clock.now(), tools.manager.date)))
    if (expires_at - latest_now).total_seconds() <= GIVEN_UP_FOR:
        return "has expired, or will expire before the new version is retried"
    revoked = None
    with suppress(ManagerUnavailable):
        revoked = await tools.manager.has_revoked(entry, fingerprint(previous))
    return "is revoked" if revoked or (revoked is None and tools.config.common.revoke_on_update) else ""


async def go_back(identity: str, tools: Tools) -> Parts | None:
    """Install the previous version, and return the version that it replaces; None if nothing was changed.

    A rollback needs the `rollback` setting, and a previous version that stays usable until the new one is retried.
    """
    configured = tools.config.wanted.get(identity)
    entry = tools.state_file.record.get(identity)
    files = tools.files(identity)
    if configured is None or not configured.rollback or entry is None:
        return None
    try:
        current = await trio.to_thread.run_sync(files.installed)
        previous = await trio.to_thread.run_sync(files.previous)
        differs = previous and fingerprint(previous) != fingerprint(current.certificate)
        unusable_reason = await why_unfit(previous, entry, tools) if differs else ""
        if unusable_reason:
            _log.warning(
                "post_cmd_run failed, but the certificate was not rolled back, because the previous version "
                f"{unusable_reason}. The new certificate stays installed: check the command's output in this log",
                certificate=identity,
            )
            return None
        return current if await trio.to_thread.run_sync(roll_back, files.paths) else None
    except InstallRefused as error:
        _log.error(
            "rollback to the previous certificate failed after post_cmd_run failed: fix the cause shown in "
            "the err field, and check the services that use the certificate",
            certificate=identity,
            err=str(error),
        )
        return None


async def go_forward(identity: str, newer: Parts, tools: Tools) -> None:
    """Reinstall the newer version, which did not cause the failure. If that fails, the next run fetches it."""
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
    """Record that the previous version stays, because the newer version made the command fail. Raises OSError."""
    # Not from the state file, which lacks this version if the agent died right after installing it.
    rejected_fingerprint = fingerprint(newer.certificate)
    installed = await trio.to_thread.run_sync(tools.files(identity).installed)
    installed_fingerprint = fingerprint(installed.certificate)
    if installed_fingerprint == rejected_fingerprint:  # only other files had changed
        return
    _log.warning(
        "rolled back to the previous version of the certificate, because post_cmd_run failed with the "
        "new certificate. Check the command's output in this log; the agent retries the new certificate "
        "later",
        certificate=identity,
    )
    tools.metrics.rollbacks.inc()
    times = {"issued_at": 0, "installed_at": tools.now, "given_up_at": tools.now}
    await tools.state_file.amend(
        identity, fingerprint=installed_fingerprint, given_up=rejected_fingerprint, files=(), **times
    )


async def can_revoke_later(identity: str, tools: Tools) -> bool:
    """Mark the installed version for revocation once its successor is verified. Return whether that worked.

    Returns False if no version is installed, or if the server does not support a later revocation.
    """
    entry = tools.state_file.record.get(identity)
    if entry is None or not entry.fingerprint or await tools.manager.has_revoked(entry, entry.fingerprint) is None:
        return False
    await tools.state_file.amend(identity, doomed=entry.fingerprint)
    return True


async def revoke_replaced(tools: Tools, shown: Collection[str]) -> list[str]:
    """Perform the deferred revocations of certificates whose new version is installed and served.

    `still_served` has the identities for which a service on this host still presents an earlier version. Returns the
    errors. Raises OSError.
    """
    problems: list[str] = []
    server_client = tools.manager
    state_file = tools.state_file
    if not tools.config.common.revoke_on_update:
        return problems
    for identity, entry in state_file.record.items():
        deployment = state_file.notes.deliveries.get(identity)
        if entry.fingerprint == entry.doomed or not entry.doomed or (deployment and not deployment.served):
            continue
        if identity in shown or _is_on_its_way(identity, entry, tools):
            continue
        try:
            if (await server_client.listed_on(entry, old=True)).keys() - {this_host()}:
                continue
            server_certificate = (await server_client.fetch(entry)).certificate
            if (
                server_certificate.fingerprint == entry.fingerprint
            ):  # otherwise the installed version would be revoked too
                await server_client.update(params_of(server_certificate, csr=server_certificate.csr, revoke=True))
                await state_file.amend(identity, doomed="")
        except AcmeManagerError as error:
            problems.append(f"{identity}: the old certificate is not revoked yet: {error}")
    return problems


def _is_on_its_way(identity: str, entry: KnownCertificate, tools: Tools) -> bool:
    """Return whether a destination, or another host with this folder, may still have an earlier version."""
    configured = tools.config.wanted.get(identity)
    state = tools.state_file.notes
    destinations = configured.destinations if configured else ()
    deliveries = [state.handover(name, identity) for name in destinations]
    active_hosts = (section for section in state.others.values() if section.get("next_by", 0.0) > tools.now)
    if any(identity in section["commands"] for section in active_hosts):
        return True
    return not all(delivery.stage is Stage.SERVED and delivery.version == entry.fingerprint for delivery in deliveries)

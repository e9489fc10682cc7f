"""Runs the hooks of a run: before anything changes on the server, and after files have changed on this host.

If `post_cmd_run` fails, the host rolls back to the previous versions, and forward again if the command fails with those
too. So a replaced version is revoked only once the new version is served everywhere.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial

import attrs
import structlog
import trio

from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.config.services import LocalService, list_local_services
from acme_manager.agent.context import RunContext
from acme_manager.agent.files.install import InstallRefused, roll_back_to_previous_version
from acme_manager.agent.hooks.command import HookCommand, run_hook_command
from acme_manager.agent.hooks.reload_advice import describe_failed_reload, read_failed_unit_log
from acme_manager.agent.host.identity import get_reported_host_name
from acme_manager.agent.run.plan.model import PlannedStep, StepAction
from acme_manager.agent.run.plan.safety_checks import ROLLBACK_RETRY_DELAY_SECONDS
from acme_manager.agent.server.client import build_request_params
from acme_manager.agent.server.errors import ServerUnavailable
from acme_manager.agent.state.local_deployments import (
    LocalDeployments,
    LocalDeploymentState,
    PostDeployHook,
    group_deployments_by_command,
    is_export_key,
    select_due_deployments,
)
from acme_manager.agent.state.model import CertificateStateEntry, DeliveryStage
from acme_manager.agent.state.state_file import collecting_state_write_errors
from acme_manager.common.errors import AcmeManagerError
from acme_manager.domain.certificates.chain import PemBundle
from acme_manager.domain.certificates.keys import hash_pem_text, parse_leaf_certificate
from acme_manager.domain.certificates.version import is_same_version
from acme_manager.domain.hosts.report_phrases import FAILED_RELOAD_ERROR
from acme_manager.domain.targets.restart_hooks import is_restart_hook

_log = structlog.get_logger(__name__)
_SERVER_ACTIONS = frozenset({StepAction.CREATE, StepAction.REISSUE, StepAction.CHANGE, StepAction.DELETE})
_TIMEOUT_ADVICE = "If the service needs more time, increase post_cmd_timeout in 'common'"


@attrs.frozen
class _PostCommandError:
    """The error of a command that ran for the services with these `keys`."""

    message: str
    keys: Collection[str]
    is_timeout: bool = False
    unit_log: str = ""


@attrs.define(kw_only=True, eq=False)
class HookRunner:
    """Runs `pre_cmd_run` and `post_cmd_run`, and rolls back certificates that make `post_cmd_run` fail."""

    context: RunContext
    environ: Mapping[str, str] = attrs.field(repr=False)
    nonfatal_errors: list[str] = attrs.field(factory=list)  # errors that did not make a command fail
    attempted: set[str] = attrs.field(factory=set)  # the keys of the services that this run has deployed
    answering: Collection[str] = ()  # the keys of the services that have answered this run's latest verification
    _errors: list[_PostCommandError] = attrs.field(factory=list)

    @cached_property
    def services(self) -> Mapping[str, LocalService]:
        """The configured services, by key."""
        return {service.key: service for service in list_local_services(self.context.config)}

    @cached_property
    def own_commands(self) -> Mapping[str, str]:
        """The hook of each service by key, including the services that check client certificates."""
        commands = {key: service.hook for key, service in self.services.items()}
        return commands | {export.key: export.post_cmd_run for export in self.context.config.trust_exports}

    @property
    def common(self) -> CommonSection:
        """The `common` section of the configuration, which has the hook settings."""
        return self.context.common

    @property
    def due_deployments(self) -> LocalDeployments:
        """The deployments to attempt now. A deployment waits while its entry is refused, or its command is disabled."""
        return {
            key: deployment
            for key, deployment in self.select_deployments_past_backoff().items()
            if (self.common.cmd_enabled or not self._get_first_command_line(key))
            and not (self.is_result_pending(key) or self.get_refusal(key))
        }

    def select_deployments_past_backoff(self) -> LocalDeployments:
        """Return the incomplete deployments whose backoff has ended, or is ignored in this run."""
        context = self.context
        due = select_due_deployments(context.state.deployments, context.unix_now)
        candidates = select_due_deployments(context.state.deployments, context.unix_now, forced=context.forced)
        return {
            key: deployment
            for key, deployment in candidates.items()
            if key in due or key not in context.unforced_services
        }

    def get_identity(self, key: str) -> str:
        """Return the identity of a service's certificate. Files without an entry have their identity as the key."""
        service = self.services.get(key) or self.context.config.trust_exports_by_key.get(key)
        return service.identity if service else key

    def get_refusal(self, key: str) -> str:
        """Return why a service's files and hooks are left alone; empty if the service's settings are valid."""
        refused = self.context.config.refused
        if key in self.context.config.trust_exports_by_key:
            return refused.exports.get(key, "")
        return refused.exports.get(key) or refused.get_certificate_reason(self.get_identity(key))

    def has_command(self, key: str) -> bool:
        """Return whether deploying a service runs any command."""
        return self.common.cmd_enabled and bool(self._get_first_command_line(key).strip())

    def has_hooks_left(self, key: str) -> bool:
        """Return whether a hook of a service has yet to succeed."""
        deployment = self.context.state.deployments.get(key)
        return bool(deployment and deployment.pending_hooks)

    def is_result_pending(self, key: str) -> bool:
        """Return whether a service has not answered since its hook, and still has time to start."""
        return key not in self.answering and self.context.state.deployments[key].may_be_starting(self.context.unix_now)

    def list_post_command_errors(self, key: str = "") -> list[str]:
        """Return this run's errors, for one service or for all. A timeout is no error if the command has worked."""
        return [
            error.message
            for error in self._errors
            if (not key or key in error.keys) and (not error.is_timeout or any(map(self.has_hooks_left, error.keys)))
        ]

    async def run_pre_command(self, steps: Iterable[PlannedStep]) -> list[str]:
        """Run `pre_cmd_run` if anything is about to change on the server, and return its errors."""
        changing = [step.identity for step in steps if step.action in _SERVER_ACTIONS]
        return await self._run_and_log_command(
            self._build_command_if_enabled(self.common.pre_cmd_run, self.common.pre_cmd_timeout), changing
        )

    async def run_post_commands(self, written_exports: Collection[str] = ()) -> None:
        """Run the due `post_cmd_run` commands of the entries and of the `written_exports`, once in each run.

        If a command fails, certificates with `rollback` return to their previous version, and the command runs again.
        If it fails again, the new version is not the cause: that version is reinstalled, and from then on only the
        command is retried.
        """
        deployments = {
            key: deployment
            for key, deployment in self.due_deployments.items()
            if key not in self.attempted and (key in written_exports or not is_export_key(key))
        }
        self.attempted.update(deployments)
        await self.save_deployments(deployments)
        hooks_by_command = group_deployments_by_command(deployments, self.own_commands, self.common.post_cmd_run)
        for command_line, hooks_by_key in hooks_by_command.items():
            command = self._build_command_if_enabled(command_line, self.common.post_cmd_timeout)
            error = await self._run_and_record_post_command(command, hooks_by_key)
            if error:
                self._errors.append(error)
                await self._roll_back_and_retry_command(command, hooks_by_key)

    async def _run_and_record_post_command(
        self, command: HookCommand | None, hooks_by_key: Mapping[str, frozenset[PostDeployHook]]
    ) -> _PostCommandError | None:
        """Run a command and return its error. The attempt is recorded first, as the command may stop this agent."""
        previous = {key: self.context.state.deployments[key] for key in hooks_by_key}
        unix_now = self.context.unix_now
        if command is None:
            await self.save_deployments(
                {key: previous[key].without(hooks, unix_now) for key, hooks in hooks_by_key.items()}
            )
            return None
        await self.save_deployments(
            {
                key: attrs.evolve(deployment.with_attempt_started(unix_now), hook_ran_at=unix_now)
                for key, deployment in previous.items()
            }
        )
        errors = await self._run_and_log_command(command, list(dict.fromkeys(map(self.get_identity, hooks_by_key))))
        error = None
        if errors:
            is_timeout = errors[0].startswith(command.timeout_message)
            message = f"{errors[0]}. {_TIMEOUT_ADVICE}" if is_timeout else errors[0]
            error = _PostCommandError(message, hooks_by_key.keys(), is_timeout, await read_failed_unit_log(message))
        await self.save_deployments(
            {key: self._conclude_attempt(previous[key], hooks, command, error) for key, hooks in hooks_by_key.items()}
        )
        return error

    def _conclude_attempt(
        self,
        deployment: LocalDeploymentState,
        hooks: frozenset[PostDeployHook],
        command: HookCommand,
        error: _PostCommandError | None,
    ) -> LocalDeploymentState:
        """Return a service's state after the command for these hooks has ended."""
        unix_now = self.context.unix_now
        if error is None:
            return attrs.evolve(deployment.without(hooks, unix_now), hook_ran_at=unix_now)
        if error.is_timeout:
            cause = describe_failed_reload(command.text, command.timeout_message)
            return deployment.with_timeout(
                hooks, f"{FAILED_RELOAD_ERROR}, because {cause}. {_TIMEOUT_ADVICE}", unix_now
            )
        cause = describe_failed_reload(command.text, error.message, error.unit_log)
        reason = f"{FAILED_RELOAD_ERROR}, because {cause}"
        return deployment.with_failure(reason, unix_now, back_off=is_restart_hook(command.text))

    async def _roll_back_and_retry_command(
        self, command: HookCommand | None, hooks_by_key: Mapping[str, frozenset[PostDeployHook]]
    ) -> None:
        """Retry a failed command with the previous versions. An export never causes a rollback."""
        deployments = self.context.state.deployments
        suspects = [
            key for key in hooks_by_key if not (is_export_key(key) or deployments[key].fails_with_previous_version)
        ]
        rolled_back: dict[str, PemBundle] = {}
        for identity in suspects:
            replaced_parts = await roll_back_certificate(identity, self.context)
            if replaced_parts:
                rolled_back[identity] = replaced_parts
        if not rolled_back:
            return
        if await self._run_and_record_post_command(
            command, {identity: hooks_by_key[identity] for identity in rolled_back}
        ):
            for identity, parts in rolled_back.items():
                await undo_rollback(identity, parts, self.context)
            deployments = self.context.state.deployments
            await self.save_deployments(
                {
                    identity: attrs.evolve(deployments[identity], fails_with_previous_version=True)
                    for identity in rolled_back
                }
            )
            return
        with collecting_state_write_errors(self.nonfatal_errors):
            for identity, parts in rolled_back.items():
                await record_rollback(identity, parts, self.context)
        message = f"rolled back to the previous version: {', '.join(rolled_back)}"
        self._errors.append(_PostCommandError(message, rolled_back.keys()))

    def _get_first_command_line(self, key: str) -> str:
        own_command = self.own_commands.get(key, "")
        return own_command if own_command or is_export_key(key) else self.common.post_cmd_run

    async def save_deployments(self, deployments: Mapping[str, LocalDeploymentState | None]) -> None:
        """Store the state of these services; None removes a state. A failed write is among the `nonfatal_errors`."""
        await self.context.state_file.apply_change(
            lambda state: state.with_deployments(deployments), self.nonfatal_errors
        )

    def _build_command_if_enabled(self, command_line: str, timeout: float) -> HookCommand | None:
        if not (self.common.cmd_enabled and command_line.strip()):
            return None
        return HookCommand(text=command_line, timeout=timeout, shell=self.common.cmd_shell)

    async def _run_and_log_command(self, command: HookCommand | None, changed_identities: Sequence[str]) -> list[str]:
        if command is None or not changed_identities:
            return []
        problem = await run_hook_command(command, changed_identities, self.environ)
        self.context.metrics.count_command_run(command.program, succeeded=not problem)
        if problem:
            _log.error(
                "pre_cmd_run or post_cmd_run command failed: fix the cause shown in the err field",
                command=command.program,
                err=problem,
                alerted_as="undone",
            )
        return [problem] if problem else []


async def explain_unusable_rollback_target(previous_pem: str, entry: CertificateStateEntry, context: RunContext) -> str:
    """Return why a previous version can't be used until the new version is retried; empty if it can."""
    try:
        expires_at = parse_leaf_certificate(previous_pem).not_after
    except ValueError:
        return "can't be read"
    latest_now = max(filter(None, (context.clock.now(), context.server_client.server_time)))
    if (expires_at - latest_now).total_seconds() <= ROLLBACK_RETRY_DELAY_SECONDS:
        return "has expired, or will expire before the new version is retried"
    revoked = None
    with suppress(ServerUnavailable):
        revoked = await context.server_client.is_version_revoked(entry, hash_pem_text(previous_pem))
    return "is revoked" if revoked or (revoked is None and context.common.revoke_on_update) else ""


async def roll_back_certificate(identity: str, context: RunContext) -> PemBundle | None:
    """Install the previous version, and return the version that it replaces; None if nothing was changed.

    A rollback needs the `rollback` setting, and a previous version that stays usable until the new one is retried.
    """
    configured = context.config.certificates_by_identity.get(identity)
    entry = context.state_file.entries.get(identity)
    files = context.certificate_files(identity)
    if configured is None or not configured.rollback or entry is None:
        return None
    try:
        current = await trio.to_thread.run_sync(files.read_installed)
        previous = await trio.to_thread.run_sync(files.read_previous_certificate)
        differs = previous and hash_pem_text(previous) != hash_pem_text(current.certificate)
        unusable_reason = await explain_unusable_rollback_target(previous, entry, context) if differs else ""
        if unusable_reason:
            _log.warning(
                "post_cmd_run failed, but the certificate was not rolled back, because the previous version "
                f"{unusable_reason}. The new certificate stays installed: check the command's output in this log",
                certificate=identity,
            )
            return None
        return current if await trio.to_thread.run_sync(roll_back_to_previous_version, files.paths) else None
    except InstallRefused as error:
        _log.error(
            "rollback to the previous certificate failed after post_cmd_run failed: fix the cause shown in "
            "the err field, and check the services that use the certificate",
            certificate=identity,
            err=str(error),
        )
        return None


async def undo_rollback(identity: str, newer_version: PemBundle, context: RunContext) -> None:
    """Reinstall the newer version, which did not cause the failure. If that fails, the next run fetches it."""
    try:
        await trio.to_thread.run_sync(
            partial(context.certificate_files(identity).install, newer_version, context.clock.now(), bundle=False)
        )
    except InstallRefused as error:
        _log.error(
            "the rollback did not help, and the new certificate could not be put back, so the previous certificate "
            "stays installed. The next run tries again; if this repeats, fix the cause in the err field",
            certificate=identity,
            err=str(error),
        )


async def record_rollback(identity: str, newer_version: PemBundle, context: RunContext) -> None:
    """Record that the previous version stays, because the newer version made the command fail. Raises OSError."""
    # Not from the state file, which lacks this version if the agent died right after installing it.
    rejected_fingerprint = hash_pem_text(newer_version.certificate)
    installed = await trio.to_thread.run_sync(context.certificate_files(identity).read_installed)
    installed_fingerprint = hash_pem_text(installed.certificate)
    if installed_fingerprint == rejected_fingerprint:  # only other files had changed
        return
    _log.warning(
        "rolled back to the previous version of the certificate, because post_cmd_run failed with the "
        "new certificate. Check the command's output in this log; the agent retries the new certificate "
        "later",
        certificate=identity,
    )
    context.metrics.rollbacks.inc()
    times = {"issued_at": 0, "installed_at": context.unix_now, "rolled_back_at": context.unix_now}
    await context.state_file.update_entry(
        identity, fingerprint=installed_fingerprint, rolled_back_fingerprint=rejected_fingerprint, files=(), **times
    )


async def try_defer_revocation(identity: str, context: RunContext) -> bool:
    """Mark the installed version for revocation once its successor is verified. Return whether that worked.

    Returns False if no version is installed, or if the server does not support a later revocation.
    """
    entry = context.state_file.entries.get(identity)
    if (
        entry is None
        or not entry.fingerprint
        or await context.server_client.is_version_revoked(entry, entry.fingerprint) is None
    ):
        return False
    await context.state_file.update_entry(identity, fingerprint_to_revoke=entry.fingerprint)
    return True


async def revoke_replaced_versions(
    context: RunContext, still_served: Collection[str], not_seen: Collection[str]
) -> list[str]:
    """Perform the deferred revocations of certificates whose new version is installed and served.

    `still_served` has the identities for which a service on this host may still present an earlier version, and
    `not_seen` the identities whose new version no service has presented. Returns the errors. Raises OSError.
    """
    problems: list[str] = []
    server_client = context.server_client
    state_file = context.state_file
    if not context.common.revoke_on_update:
        return problems
    for identity, entry in state_file.entries.items():
        if entry.fingerprint == entry.fingerprint_to_revoke or not entry.fingerprint_to_revoke:
            continue
        if identity in still_served or _is_rollout_in_progress(identity, entry, context):
            continue
        configured = context.config.certificates_by_identity.get(identity)
        if identity in not_seen and not (configured and configured.destinations):
            _log.warning(
                "the replaced certificate is not revoked, because the agent has found no service that serves the new "
                "certificate. Add 'check: host:port' to the certificate's entry. To revoke without verification, set "
                "'verify: false' in 'common'",
                certificate=identity,
            )
            continue
        try:
            if (await server_client.list_hosts_using_certificate(entry, outdated=True)).keys() - {
                get_reported_host_name()
            }:
                continue
            server_certificate = (await server_client.fetch_certificate(entry)).certificate
            # Otherwise the installed version would be revoked too.
            if is_same_version(entry.fingerprint, server_certificate):
                await server_client.update_certificate(
                    build_request_params(server_certificate, csr=server_certificate.csr, revoke=True)
                )
                await state_file.update_entry(identity, fingerprint_to_revoke="")
        except AcmeManagerError as error:
            problems.append(f"{identity}: the old certificate is not revoked yet: {error}")
    return problems


def _is_rollout_in_progress(identity: str, entry: CertificateStateEntry, context: RunContext) -> bool:
    """Return whether a destination, or another host with this folder, may still have an earlier version."""
    configured = context.config.certificates_by_identity.get(identity)
    state = context.state
    destinations = configured.destinations if configured else ()
    deliveries = [state.get_destination_delivery(name, identity) for name in destinations]
    active_hosts = (section for section in state.other_hosts.values() if section.get("next_by", 0.0) > context.unix_now)
    if any(identity in section["commands"] for section in active_hosts):
        return True
    return not all(
        delivery.stage is DeliveryStage.SERVED and is_same_version(entry.fingerprint, delivery.received)
        for delivery in deliveries
    )

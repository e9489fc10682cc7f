"""The retry state of each service on this host, and the rules for when its hooks run. Does no I/O.

The stored names of fields must not change.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Mapping
from typing import Annotated

import attrs
from cattrs import override

from acme_manager.common.util.backoff import Backoff
from acme_manager.domain.clock_skew import should_wait_until

START_GRACE_SECONDS = 600.0  # for a service to answer again, for example after its hook or a boot
DEPLOYMENT_BACKOFF = Backoff(240.0, 86400.0)  # at the default interval, the first delay ends before the next run


class PostDeployHook(enum.StrEnum):
    """The kinds of command that run after a certificate's files have changed."""

    OWN = "own"  # the service's `post_cmd_run`
    COMMON = "common"  # the `post_cmd_run` in `common`, which exports don't have


@attrs.frozen(kw_only=True)
class LocalDeploymentState:
    """The progress of deploying a certificate's new files to one service on this host.

    A deployment is due once files have changed, delivered once its commands have succeeded, and served while the
    service presents the certificate. Otherwise it is retried: in every run if a reload exits with an error, and with
    backoff in all other cases. A restart may do harm each time, and so may a command that times out, succeeds without
    effect, or stops the agent. Times are Unix seconds.
    """

    # commands that have not succeeded yet
    pending_hooks: Annotated[frozenset[PostDeployHook], override(rename="left")] = frozenset(PostDeployHook)
    attempts: Annotated[int, override(rename="tries")] = 0  # unsuccessful attempts
    next_attempt_at: Annotated[float, override(rename="next_try")] = 0.0
    # why the last attempt was unsuccessful; if `next_attempt_at` is 0, a command has failed
    error: Annotated[str, override(rename="why")] = ""
    served: bool = False  # at the last verification
    # the commands fail with the previous version, too
    fails_with_previous_version: Annotated[bool, override(rename="blameless")] = False
    failed_with_backoff: bool = False  # a command has failed, although `next_attempt_at` is set
    timed_out: tuple[PostDeployHook, ...] = ()  # those of `pending_hooks` that may have worked nevertheless
    hook_ran_at: float = 0.0  # when a command last started, succeeded or timed out

    @property
    def has_failed(self) -> bool:
        """Whether a command of the last attempt exited with an error or timed out."""
        return self.failed_with_backoff or (bool(self.error) and not self.next_attempt_at)

    @property
    def depends_on_verification(self) -> bool:
        """Whether only the served certificate can show if the last attempt has worked."""
        return bool(self.timed_out) or not self.pending_hooks

    @property
    def start_deadline(self) -> float:
        """Until when the service may take to answer after its hook."""
        return self.hook_ran_at + START_GRACE_SECONDS

    def may_be_starting(self, unix_now: float) -> bool:
        """Return whether the last attempt may have worked, and the service still has time to start."""
        return self.depends_on_verification and should_wait_until(self.start_deadline, unix_now, START_GRACE_SECONDS)

    def with_failure(self, reason: str, unix_now: float, *, back_off: bool) -> LocalDeploymentState:
        """Return the state after a command has exited with an error."""
        if back_off and not self.failed_with_backoff:
            return attrs.evolve(self.with_attempt_started(unix_now), error=reason, failed_with_backoff=True)
        return attrs.evolve(self, error=reason)

    def with_timeout(self, hooks: frozenset[PostDeployHook], reason: str, unix_now: float) -> LocalDeploymentState:
        """Return the state after the command for these hooks has timed out."""
        failed = self.with_failure(reason, unix_now, back_off=True)
        return attrs.evolve(failed, timed_out=tuple(sorted(hooks.union(self.timed_out))), hook_ran_at=unix_now)

    def without_failure(self) -> LocalDeploymentState:
        """Return the state without the outcome of the last attempt."""
        return attrs.evolve(self, error="", failed_with_backoff=False, timed_out=())

    def with_attempt_started(self, unix_now: float) -> LocalDeploymentState:
        """Return the state to store while a command runs, which remains if the agent is stopped meanwhile."""
        reason = "the agent was stopped while post_cmd_run was running"
        return attrs.evolve(
            self,
            attempts=self.attempts + 1,
            next_attempt_at=unix_now + DEPLOYMENT_BACKOFF.get_delay(self.attempts),
            error=reason,
        )

    def without(self, succeeded: frozenset[PostDeployHook], unix_now: float) -> LocalDeploymentState:
        """Return the state after commands have succeeded. After the last, the service has until the next attempt."""
        remaining = self.pending_hooks - succeeded
        return attrs.evolve(
            self if remaining else self.without_failure().with_attempt_started(unix_now), pending_hooks=remaining
        )

    def may_hook_be_running(self, unix_now: float, timeout: float) -> bool:
        """Return whether a started command may still be running, for example in another agent with this folder."""
        if self.has_failed:
            return False
        started_at = self.next_attempt_at - DEPLOYMENT_BACKOFF.get_delay(self.attempts - 1)
        return bool(self.pending_hooks and self.next_attempt_at) and should_wait_until(
            started_at + timeout, unix_now, timeout
        )

    def is_in_backoff(self, unix_now: float) -> bool:
        """Return whether the time of the next attempt has not come yet."""
        return should_wait_until(self.next_attempt_at, unix_now, DEPLOYMENT_BACKOFF.max_delay)


LocalDeployments = Mapping[str, LocalDeploymentState]  # by `LocalService.key`


def is_export_key(key: str) -> bool:
    """Return whether a service's key is the folder of an export, rather than the identity of a certificate."""
    return key.startswith("/")


def build_due_deployment(key: str) -> LocalDeploymentState:
    """Return the state of a service whose files have just changed."""
    return LocalDeploymentState(pending_hooks=_list_hooks(key))


def _list_hooks(key: str) -> frozenset[PostDeployHook]:
    return frozenset({PostDeployHook.OWN} if is_export_key(key) else PostDeployHook)


def select_due_deployments(deployments: LocalDeployments, unix_now: float, *, forced: bool = False) -> LocalDeployments:
    """Return the deployments to attempt now; `forced` ignores the backoff.

    A deployment whose commands all succeeded without effect starts again with the first command.
    """
    return {
        key: attrs.evolve(
            deployment.without_failure(),
            pending_hooks=deployment.pending_hooks or _list_hooks(key),
            next_attempt_at=0.0,
        )
        for key, deployment in deployments.items()
        if not deployment.served and (forced or not deployment.is_in_backoff(unix_now))
    }


def group_deployments_by_command(
    deployments: LocalDeployments, own_commands: Mapping[str, str], common_command: str
) -> Mapping[str, Mapping[str, frozenset[PostDeployHook]]]:
    """Return the commands to run, in order, each with the hooks that it fulfills for each service.

    Identical commands run once. The entries' commands come first, then the common command, then those of exports.
    """
    hooks_by_command: dict[str, dict[str, frozenset[PostDeployHook]]] = {}
    for key, deployment in deployments.items():
        if PostDeployHook.OWN in deployment.pending_hooks:
            hooks_by_command.setdefault(own_commands.get(key, ""), {})[key] = frozenset({PostDeployHook.OWN})
    common_hooks = hooks_by_command.pop(common_command, {})
    for key, deployment in deployments.items():
        if PostDeployHook.COMMON in deployment.pending_hooks:
            common_hooks[key] = common_hooks.get(key, frozenset()) | {PostDeployHook.COMMON}
    of_entries = {command: hooks for command, hooks in hooks_by_command.items() if not all(map(is_export_key, hooks))}
    return {**of_entries, common_command: common_hooks, **hooks_by_command}


def update_deployments_after_verification(
    deployments: LocalDeployments, faults: Mapping[str, str], serving_other_certificate: Collection[str]
) -> Mapping[str, LocalDeploymentState | None]:
    """Return the deployments that verification has changed; None ends a deployment that can't be verified.

    `faults` has, by service key, the problem with the certificate that a service presents; empty: no problem.
    `serving_other_certificate` has the keys of the services that present a different certificate.
    """
    changed: dict[str, LocalDeploymentState | None] = {}
    for key, deployment in deployments.items():
        fault = faults.get(key, "")
        is_served = key in faults and not fault
        # A command that stops the agent every time is never recorded as successful.
        command_stops_agent = deployment.next_attempt_at and deployment.attempts > 1 and not deployment.has_failed
        left = deployment.pending_hooks
        if is_served:
            left = frozenset() if command_stops_agent else left.difference(deployment.timed_out)
        if left:
            if left != deployment.pending_hooks:
                changed[key] = attrs.evolve(deployment, pending_hooks=left, timed_out=())
        elif not fault:
            served = attrs.evolve(deployment.without_failure(), pending_hooks=left, served=True)
            changed[key] = served if key in faults else None
        elif key in serving_other_certificate or not deployment.served:
            # A service that served the certificate before may just be stopped.
            changed[key] = attrs.evolve(deployment, served=False, error=fault)
    return changed

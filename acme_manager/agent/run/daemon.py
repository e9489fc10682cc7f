"""The agent as a service: runs at an interval, on signals and on configuration changes, until it is stopped.

The service also waits for the server's events, to run right after a change instead of at the next interval. Nothing
depends on that: if the server has no change events or is unavailable, the interval still applies.
"""

from __future__ import annotations

import os
import random
import signal
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from pathlib import Path

import attrs
import httpx
import msgspec
import structlog
import trio
from prometheus_client import CollectorRegistry

from acme_manager.agent.config_file.load import compute_file_sha256
from acme_manager.agent.monitoring.metrics_server import serve_metrics
from acme_manager.agent.monitoring.optional_work import REPORT_TIMEOUT_SECONDS, OptionalTask, isolate_optional_task
from acme_manager.agent.run.endpoint_checks import AgentEndpointChecker
from acme_manager.agent.run.runner import INVALID, UNREACHABLE, AgentRunner, AgentRunResult
from acme_manager.agent.run.sync_trigger import AutomaticSyncTrigger
from acme_manager.agent.server.client import CertificateChangeEvent
from acme_manager.agent.server.errors import ServerRejectedRequest
from acme_manager.agent.server.list_tracker import ServerListTracker
from acme_manager.common.errors import AcmeManagerError, ConfigInvalid
from acme_manager.common.observability.logs import log_config_errors
from acme_manager.common.util.backoff import Backoff
from acme_manager.common.util.concurrency import WakeupEvent, run_in_background
from acme_manager.common.util.files import get_file_fingerprints
from acme_manager.common.util.systemd import SystemdNotifier
from acme_manager.domain.hosts.event_stream import HEARTBEAT_INTERVAL_SECONDS

_log = structlog.get_logger(__name__)

STOP_TIMEOUT_SECONDS = 25.0  # for a run to finish after SIGTERM
_CONFIG_POLL_INTERVAL_SECONDS = 1.0
_FIRST_RETRY_DELAY_SECONDS = 5.0
_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGCHLD)


async def run_agent_service(runner: AgentRunner, registry: CollectorRegistry) -> None:
    """Manage the host's certificates until SIGTERM or SIGINT. Starts even if no server is available.

    Raises ConfigInvalid if the configuration can't be used at startup; later, an invalid configuration is only logged.
    """
    flags = runner.flags
    await trio.to_thread.run_sync(runner.load_config)
    agent = AgentService(runner=runner)
    with trio.open_signal_receiver(*_SIGNALS) as signals:
        async with run_in_background(agent.watch_config_files) as nursery:
            runner.keep_resources_between_runs(nursery)
            nursery.start_soon(serve_metrics, flags, registry, runner.metrics.http_requests)
            nursery.start_soon(
                watch_server_for_changes, runner.wait_for_server_change, runner.list_tracker, agent.request_run
            )
            nursery.start_soon(runner.verifier.monitor_file_reads, agent.request_run)
            nursery.start_soon(runner.verifier.monitor_web_servers, agent.request_run)
            nursery.start_soon(AgentEndpointChecker(runner).check_periodically)
            nursery.start_soon(agent.sync_trigger.start_runs_when_due)
            if flags.cleanup_enabled:
                nursery.start_soon(agent.request_cleanup_periodically)
            nursery.start_soon(agent.handle_signals, signals)
            await agent.run_until_stopped()
    with suppress(AcmeManagerError, OSError):
        await runner.record_service_stopped()
    _log.info("stopped")


async def run_agent_once(runner: AgentRunner) -> int:
    """Perform one run and return its exit code. Raises ConfigInvalid."""
    result = await runner.plan_and_apply(cleanup=runner.flags.cleanup_enabled)
    for problem in result.problems:
        _log.error("agent run incomplete; fix the problem in the err field", err=problem, alerted_as="undone")
    for unverified in result.unverified:
        _log.warning(
            "the agent could not confirm that a device or service listed in 'destinations' uses the new certificate; "
            "check this on that system",
            what=unverified,
            alerted_as="unseen",
        )
    await AgentEndpointChecker(runner).check_due_endpoints()
    return result.exit_code


@attrs.define(kw_only=True, eq=False)
class AgentService:
    """The service's run loop and its triggers. Only this loop starts runs, so runs never overlap."""

    runner: AgentRunner
    stopping: trio.Event = attrs.field(factory=trio.Event)
    wakeup: WakeupEvent = attrs.field(factory=WakeupEvent)
    systemd: SystemdNotifier = attrs.field(factory=SystemdNotifier)
    sync_trigger: AutomaticSyncTrigger = attrs.field(
        default=attrs.Factory(lambda self: AutomaticSyncTrigger(self.runner, self.request_run), takes_self=True)
    )
    _next_run_forced: bool = False
    _reload_requested: bool = False  # by a signal, which concerns all services, unlike an edit of the configuration
    _cleanup_due: bool = False
    _random: random.Random = attrs.field(factory=random.Random)
    _current_run_scope: trio.CancelScope | None = None
    _config_digest: str = ""  # SHA-256 of the configuration for which a run was last started

    def request_run(self, *, forced: bool = False) -> None:
        """Start a run now, or right after the current one; `forced` also retries versions that were rolled back."""
        self._next_run_forced = self._next_run_forced or forced
        self.wakeup.notify()

    async def run_until_stopped(self) -> None:
        """Perform runs until the service stops; a run in progress then has STOP_TIMEOUT_SECONDS to finish."""
        failures = 0
        forced_run_missed = False
        periodic = False
        self.systemd.notify_running("the first run is in progress")
        while not self.stopping.is_set():
            forced = self._next_run_forced
            cleanup = self._cleanup_due
            self._next_run_forced = False
            self._cleanup_due = False
            with trio.CancelScope() as self._current_run_scope:
                result = await self._run_and_log_errors(forced=forced, cleanup=cleanup, periodic=periodic)
                # A failed step is retried only at the interval: it may have cost an order that counts towards a CA's
                # rate limits.
                failures = failures + 1 if result.exit_code == UNREACHABLE else 0
                if forced_run_missed and not failures:  # a forced run was requested while no server responded
                    self.request_run(forced=True)
                forced_run_missed = failures > 0 and (forced_run_missed or forced)
            self._current_run_scope = None
            _reap_zombie_processes()
            if self.stopping.is_set():
                return
            self.sync_trigger.notice_verification()
            pending_orders = (
                f"{step_result.step.identity}: the CA is still issuing the certificate"
                for step_result in result.step_results
                if step_result.order_pending
            )
            summary = "; ".join((*result.problems, *result.unverified, *pending_orders)) or "no problems"
            self.systemd.notify_running(f"last run: {summary}")
            with trio.move_on_after(self.compute_next_run_delay(failures)) as interval:
                await self.wakeup.wait()
            is_interval_long = self.runner.flags.check_config_interval > HEARTBEAT_INTERVAL_SECONDS
            periodic = interval.cancelled_caught and is_interval_long  # heartbeats can't replace more frequent checks

    def compute_next_run_delay(self, failures: int) -> float:
        """Return the seconds until the next run; far fewer than the interval while no server responds.

        The delay has jitter, since agents that were started together would otherwise stay in step forever.
        """
        interval = self.runner.flags.check_config_interval
        if not failures:
            return interval * self._random.uniform(0.9, 1)
        return Backoff(_FIRST_RETRY_DELAY_SECONDS, interval).get_delay(failures - 1) * self._random.uniform(0.5, 1)

    async def _run_and_log_errors(self, *, forced: bool, cleanup: bool, periodic: bool = False) -> AgentRunResult:
        is_reload = self._reload_requested
        self._reload_requested = False
        try:
            result = await self.runner.plan_and_apply(
                forced=forced, forces_all_hooks=is_reload, cleanup=cleanup, periodic=periodic
            )
        except ConfigInvalid as error:
            log_config_errors(_log, error)
            return AgentRunResult(problems=["invalid configuration"], exit_code=INVALID)
        except Exception as error:  # noqa: BLE001 the next run may succeed, and certificates must be renewed
            expected = isinstance(error, AcmeManagerError | OSError)
            description = str(error) if expected else f"{type(error).__name__}: {error}"
            _log.error(
                "agent run failed and will be retried; if this repeats, fix the cause in the err field",
                err=description,
                alerted_as="undone",
                **({} if expected else {"exc_info": error}),
            )
            with isolate_optional_task(OptionalTask.REPORTING, self.runner.metrics, REPORT_TIMEOUT_SECONDS):
                await self.runner.report_failed_run(description)
            return AgentRunResult(problems=[str(error)], exit_code=INVALID)
        for problem in result.problems:
            _log.error("agent run incomplete; fix the problem in the err field", err=problem, alerted_as="undone")
        return result

    async def handle_signals(self, signals: AsyncIterator[int]) -> None:
        """Start a run on SIGUSR1 and SIGHUP, stop on SIGTERM and SIGINT."""
        async for signal_number in signals:
            if signal_number == signal.SIGCHLD:
                if self._current_run_scope is None:  # a run waits for its processes itself
                    _reap_zombie_processes()
                continue
            if signal_number in {signal.SIGUSR1, signal.SIGHUP}:
                _log.info(
                    "signal received; the agent rereads its configuration and checks its certificates",
                    signal=signal.Signals(signal_number).name,
                )
                self.systemd.notify_reloading()
                self._config_digest = await compute_file_sha256(Path(self.runner.flags.config_path))
                self._reload_requested = True
                self.request_run(forced=True)  # each run reads the configuration
                self.sync_trigger.request_check()
                self.systemd.notify_reloaded()
                continue
            _log.info("stopping", signal=signal.Signals(signal_number).name)
            self.stopping.set()
            self.systemd.notify_stopping()
            self.wakeup.notify()
            if self._current_run_scope is not None:
                self._current_run_scope.deadline = trio.current_time() + STOP_TIMEOUT_SECONDS

    async def watch_config_files(self) -> None:
        """Start a run when the configuration changes, or a file that it refers to, such as a password file.

        Polling detects every way of replacing a file. Automatic sync polls here too, which saves the cost of a timer.
        """
        path = Path(self.runner.flags.config_path)
        referenced_states = dict[Path, tuple[object, ...]]()
        config_state = get_file_fingerprints(path)
        self._config_digest = await compute_file_sha256(path)
        digest = self._config_digest
        while True:
            await trio.sleep(_CONFIG_POLL_INTERVAL_SECONDS)
            self.sync_trigger.poll()
            previous_states = referenced_states
            referenced_states = {
                file: get_file_fingerprints(file) for file in self.runner.last_configuration.destination_secret_files
            }
            if any(
                previous_states.get(file, file_state) != file_state for file, file_state in referenced_states.items()
            ):
                self.request_run()
            previous_config_state = config_state
            config_state = get_file_fingerprints(path)
            if config_state == previous_config_state and digest == self._config_digest:
                continue
            previous_digest = digest
            digest = await compute_file_sha256(path)
            # A digest that keeps changing means a write in progress.
            if digest and digest != self._config_digest and digest == previous_digest:
                _log.info("configuration file changed; the agent reloads it now", path=str(path))
                self.request_run(forced=True)
                self._config_digest = digest

    async def request_cleanup_periodically(self) -> None:
        """Start a run with cleanup at every `cleanup_interval`."""
        while True:
            await trio.sleep(self.runner.flags.cleanup_interval)
            self._cleanup_due = True
            self.wakeup.notify()


def _reap_zombie_processes() -> None:
    """Reap processes that commands left running and that have since exited.

    If the agent is process 1 of a container, such processes become its children, and would remain as zombies.
    """
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


PollServer = Callable[[str, float], Awaitable[CertificateChangeEvent]]
"""Waits for a change event from the server. Takes the last known digest, and the timeout in seconds."""


class LongPollTimings(msgspec.Struct, frozen=True, kw_only=True):
    """The timeouts and delays for long-polling the server, in seconds."""

    poll_timeout: float = HEARTBEAT_INTERVAL_SECONDS  # for a long poll, and for each event of a stream
    min_poll_interval: float = 1.0  # between two requests without an event
    first_retry_delay: float = 1.0  # after an error; doubled each time
    max_retry_delay: float = 60.0
    max_jitter: float = 0.5  # so that the agents of an owner don't all fetch the list at once
    min_wake_interval: float = 30.0  # between two changes that wake the agent: renewals often come in series
    list_read_timeout: float = 300.0  # for the woken agent to read the list: it may be waiting for a CA
    unsupported_retry_delay: float = 3600.0  # until a server without change events is polled again

    def compute_retry_delay(self, attempts: int) -> float:
        """Return an exponentially growing delay with jitter."""
        return random.uniform(0.5, 1) * Backoff(self.first_retry_delay, self.max_retry_delay).get_delay(attempts - 1)  # noqa: S311


async def watch_server_for_changes(
    poll_server: PollServer,
    list_tracker: ServerListTracker,
    wake: Callable[[], None],
    timings: LongPollTimings | None = None,
) -> None:
    """Call `wake` whenever the server's certificates change, or it asks for a redelivery or a CSR.

    The agent may read the list from a different node than the one that reported the change, and that node may not know
    about the change yet. So the agent is woken again, with backoff, until its list matches the reported digest. The
    function never returns.
    """
    timings = timings or LongPollTimings()
    failures = 0
    repeats = 0
    last_digest = ""
    next_wake = 0.0
    while True:
        started_at = trio.current_time()
        followed_at_request = list_tracker.followed
        try:
            event = await poll_server(list_tracker.digest, timings.poll_timeout)
        except (AcmeManagerError, OSError) as error:
            failures += 1
            without_events = isinstance(error, ServerRejectedRequest) and error.status == httpx.codes.NOT_FOUND
            retry_delay = timings.unsupported_retry_delay if without_events else timings.compute_retry_delay(failures)
            _log.debug(
                "can't subscribe to the server's change events, polling at the regular interval instead",
                err=str(error),
                retry_in=round(retry_delay, 1),
            )
            await trio.sleep(retry_delay)
            continue
        failures = 0
        if event.redeliver or event.is_csr_awaited:
            wake()
        if not event.changed:
            repeats = 0
            last_digest = ""
            # A node that is stopping answers immediately.
            await trio.sleep_until(started_at + timings.min_poll_interval)
            continue
        if followed_at_request != list_tracker.followed:
            continue  # the response is about other certificates than those that are followed now
        repeats = repeats + 1 if event.digest == last_digest else 0
        last_digest = event.digest
        await trio.sleep(timings.compute_retry_delay(repeats) if repeats else random.uniform(0, timings.max_jitter))  # noqa: S311
        if not repeats and trio.current_time() < next_wake:
            with trio.move_on_at(next_wake):
                await _wait_for_server_request(poll_server, event.digest, timings)
                wake()
        if list_tracker.digest != event.digest:  # the agent may have read the list on its own meanwhile
            list_read = list_tracker.next_read
            next_wake = trio.current_time() + timings.min_wake_interval
            wake()
            with trio.move_on_after(timings.list_read_timeout):
                await list_read.wait()


async def _wait_for_server_request(poll_server: PollServer, digest: str, timings: LongPollTimings) -> None:
    """Return when the server asks for a redelivery or a CSR, whatever changes after `digest`. The caller cancels."""
    while True:
        started_at = trio.current_time()
        try:
            event = await poll_server(digest, timings.poll_timeout)
        except (AcmeManagerError, OSError):  # the caller's next poll handles the error
            await trio.sleep_forever()
        if event.redeliver or event.is_csr_awaited:
            return
        digest = event.digest
        await trio.sleep_until(started_at + timings.min_poll_interval)

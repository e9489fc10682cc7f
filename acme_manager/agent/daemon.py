"""The agent as a service: runs at an interval, on signals and on configuration changes, until it is stopped.

The service also long-polls the server, in order to run right after a change instead of at the next interval. Nothing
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

from acme_manager.agent.config.load import file_digest
from acme_manager.agent.metrics import serve_metrics
from acme_manager.agent.optional_work import REPORT_TIMEOUT_SECONDS, OptionalTask, isolated
from acme_manager.agent.run import INVALID, UNREACHABLE, LastList, Runner, RunResult
from acme_manager.agent.server.client import Event, ManagerRefused
from acme_manager.errors import AcmeManagerError, ConfigInvalid
from acme_manager.observability.logs import log_complaints
from acme_manager.util.backoff import Pauses
from acme_manager.util.concurrency import Bell, background
from acme_manager.util.files import state_of_files
from acme_manager.util.systemd import Systemd

_log = structlog.get_logger(__name__)

STOP_BUDGET = 25.0  # for a run to finish after SIGTERM
_LOOK = 1.0
_FIRST_RETRY = 5.0
_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGCHLD)


async def serve(runner: Runner, registry: CollectorRegistry) -> None:
    """Manage the host's certificates until SIGTERM or SIGINT. Starts even if no server is available.

    Raises ConfigInvalid if the configuration can't be used at startup; later, an invalid configuration is only logged.
    """
    flags = runner.flags
    await trio.to_thread.run_sync(runner.load)
    agent = Agent(runner=runner)
    with trio.open_signal_receiver(*_SIGNALS) as signals:
        async with background(agent.watch_files) as nursery:
            runner.keep_open(nursery)
            nursery.start_soon(serve_metrics, flags, registry, runner.metrics.http_requests)
            nursery.start_soon(follow, runner.events, runner.last_list, agent.wake)
            nursery.start_soon(runner.verifier.listen, agent.wake)
            if flags.cleanup_enabled:
                nursery.start_soon(agent.call_for_cleanup)
            nursery.start_soon(agent.obey, signals)
            await agent.make_runs()
    with suppress(AcmeManagerError, OSError):
        await runner.note_end()
    _log.info("stopped")


async def run_once(runner: Runner) -> int:
    """Perform one run and return its exit code. Raises ConfigInvalid."""
    result = await runner.run(cleanup=runner.flags.cleanup_enabled)
    for problem in result.problems:
        _log.error("agent run incomplete; fix the problem in the err field", err=problem, told="undone")
    for unverified in result.unseen:
        _log.warning(
            "the agent could not confirm that a device or service listed in 'destinations' uses the new certificate; "
            "check this on that system",
            what=unverified,
            told="unseen",
        )
    return result.code


@attrs.define(kw_only=True, eq=False)
class Agent:
    """The service's run loop and its triggers. Only this loop starts runs, so runs never overlap."""

    runner: Runner
    stopping: trio.Event = attrs.field(factory=trio.Event)
    bell: Bell = attrs.field(factory=Bell)
    systemd: Systemd = attrs.field(factory=Systemd)
    _forced: bool = False
    _cleanup: bool = False
    _random: random.Random = attrs.field(factory=random.Random)
    _running: trio.CancelScope | None = None
    _known: str = ""  # SHA-256 of the configuration for which a run was last started

    def wake(self, *, forced: bool = False) -> None:
        """Start a run now, or right after the current one; `forced` also retries versions that were rolled back."""
        self._forced = self._forced or forced
        self.bell.ring()

    async def make_runs(self) -> None:
        """Perform runs until the service stops; a run in progress then has STOP_TIMEOUT_SECONDS to finish."""
        failures = 0
        forced_run_missed = False
        self.systemd.running("the first run is in progress")
        while not self.stopping.is_set():
            forced = self._forced
            cleanup = self._cleanup
            self._forced = False
            self._cleanup = False
            with trio.CancelScope() as self._running:
                result = await self._run(forced=forced, cleanup=cleanup)
                # A failed step is retried only at the interval: it may have cost an order that counts towards a CA's
                # rate limits.
                failures = failures + 1 if result.code == UNREACHABLE else 0
                if forced_run_missed and not failures:  # a forced run was requested while no server responded
                    self.wake(forced=True)
                forced_run_missed = failures > 0 and (forced_run_missed or forced)
            self._running = None
            _collect_orphans()
            if self.stopping.is_set():
                return
            pending_orders = (
                f"{step_result.step.identity}: the CA is still issuing the certificate"
                for step_result in result.done
                if step_result.under_way
            )
            summary = "; ".join((*result.problems, *result.unseen, *pending_orders)) or "no problems"
            self.systemd.running(f"last run: {summary}")
            with trio.move_on_after(self.pause(failures)):
                await self.bell.wait()

    def pause(self, failures: int) -> float:
        """Return the seconds until the next run; far fewer than the interval while no server responds.

        The delay has jitter, since agents that were started together would otherwise stay in step forever.
        """
        interval = self.runner.flags.check_config_interval
        if not failures:
            return interval * self._random.uniform(0.9, 1)
        return Pauses(_FIRST_RETRY, interval).after(failures - 1) * self._random.uniform(0.5, 1)

    async def _run(self, *, forced: bool, cleanup: bool) -> RunResult:
        try:
            result = await self.runner.run(forced=forced, cleanup=cleanup)
        except ConfigInvalid as error:
            log_complaints(_log, error)
            return RunResult(problems=["invalid configuration"], code=INVALID)
        except Exception as error:  # noqa: BLE001 the next run may succeed, and certificates must be renewed
            expected = isinstance(error, AcmeManagerError | OSError)
            description = str(error) if expected else f"{type(error).__name__}: {error}"
            _log.error(
                "agent run failed and will be retried; if this repeats, fix the cause in the err field",
                err=description,
                told="undone",
                **({} if expected else {"exc_info": error}),
            )
            with isolated(OptionalTask.REPORTING, self.runner.metrics, REPORT_TIMEOUT_SECONDS):
                await self.runner.report_failure(description)
            return RunResult(problems=[str(error)], code=INVALID)
        for problem in result.problems:
            _log.error("agent run incomplete; fix the problem in the err field", err=problem, told="undone")
        return result

    async def obey(self, signals: AsyncIterator[int]) -> None:
        """Start a run on SIGUSR1 and SIGHUP, stop on SIGTERM and SIGINT."""
        async for signal_number in signals:
            if signal_number == signal.SIGCHLD:
                if self._running is None:  # a run waits for its processes itself
                    _collect_orphans()
                continue
            if signal_number in {signal.SIGUSR1, signal.SIGHUP}:
                _log.info(
                    "signal received; the agent rereads its configuration and checks its certificates",
                    signal=signal.Signals(signal_number).name,
                )
                self.systemd.reloading()
                self._known = await file_digest(Path(self.runner.flags.config_path))
                self.wake(forced=True)  # each run reads the configuration
                self.systemd.reloaded()
                continue
            _log.info("stopping", signal=signal.Signals(signal_number).name)
            self.stopping.set()
            self.systemd.stopping()
            self.bell.ring()
            if self._running is not None:
                self._running.deadline = trio.current_time() + STOP_BUDGET

    async def watch_files(self) -> None:
        """Start a run when the configuration changes, or a file that it refers to, such as a password file.

        Polling detects every way of replacing a file.
        """
        path = Path(self.runner.flags.config_path)
        referenced_states = dict[Path, tuple[object, ...]]()
        config_state = state_of_files(path)
        self._known = await file_digest(path)
        digest = self._known
        while True:
            await trio.sleep(_LOOK)
            previous_states = referenced_states
            referenced_states = {file: state_of_files(file) for file in self.runner.last_configuration.named}
            if any(
                previous_states.get(file, file_state) != file_state for file, file_state in referenced_states.items()
            ):
                self.wake()
            previous_config_state = config_state
            config_state = state_of_files(path)
            if config_state == previous_config_state and digest == self._known:
                continue
            previous_digest = digest
            digest = await file_digest(path)
            if (
                digest and digest != self._known and digest == previous_digest
            ):  # a digest that keeps changing means a write in progress
                _log.info("configuration file changed; the agent reloads it now", path=str(path))
                self.wake(forced=True)
                self._known = digest

    async def call_for_cleanup(self) -> None:
        """Start a run with cleanup at every `cleanup_interval`."""
        while True:
            await trio.sleep(self.runner.flags.cleanup_interval)
            self._cleanup = True
            self.bell.ring()


def _collect_orphans() -> None:
    """Reap processes that commands left running and that have since exited.

    If the agent is process 1 of a container, such processes become its children, and would remain as zombies.
    """
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


Ask = Callable[[str, float], Awaitable[Event]]
"""Long-polls the server for a change event. Takes the last known digest, and the timeout in seconds."""


class Intervals(msgspec.Struct, frozen=True, kw_only=True):
    """The timeouts and delays for long-polling the server, in seconds."""

    wait: float = 50.0  # common proxies time out after 60
    least: float = 1.0  # between two requests without an event
    first: float = 1.0  # after an error; doubled each time
    most: float = 60.0
    spread: float = 0.5  # so that the agents of an owner don't all fetch the list at once
    gather: float = 30.0  # between two changes that wake the agent: renewals often come in series
    look: float = 300.0  # for the woken agent to read the list: it may be waiting for a CA
    missing: float = 3600.0  # until a server without change events is polled again

    def pause(self, times: int) -> float:
        """Return an exponentially growing delay with jitter."""
        return random.uniform(0.5, 1) * Pauses(self.first, self.most).after(times - 1)  # noqa: S311


async def follow(ask: Ask, last_list: LastList, wake: Callable[[], None], intervals: Intervals | None = None) -> None:
    """Call `wake` whenever the server's certificates change, or a redelivery is requested. Never returns.

    The agent may read the list from a different node than the one that reported the change, and that node may not know
    about the change yet. So the agent is woken again, with backoff, until its list matches the reported digest.
    """
    intervals = intervals or Intervals()
    failures = 0
    repeats = 0
    last_digest = ""
    next_wake = 0.0
    while True:
        started_at = trio.current_time()
        followed_at_request = last_list.followed
        try:
            event = await ask(last_list.digest, intervals.wait)
        except (AcmeManagerError, OSError) as error:
            failures += 1
            without_events = isinstance(error, ManagerRefused) and error.status == httpx.codes.NOT_FOUND
            retry_delay = intervals.missing if without_events else intervals.pause(failures)
            _log.debug(
                "can't subscribe to the server's change events, polling at the regular interval instead",
                err=str(error),
                retry_in=round(retry_delay, 1),
            )
            await trio.sleep(retry_delay)
            continue
        failures = 0
        if event.redeliver:
            wake()
        if not event.changed:
            repeats = 0
            last_digest = ""
            await trio.sleep_until(started_at + intervals.least)  # a node that is stopping answers immediately
            continue
        if followed_at_request != last_list.followed or last_list.compares_all(event.digest):
            continue  # the response is about other certificates than those that are followed now
        repeats = repeats + 1 if event.digest == last_digest else 0
        last_digest = event.digest
        await trio.sleep(intervals.pause(repeats) if repeats else random.uniform(0, intervals.spread))  # noqa: S311
        if not repeats:
            await trio.sleep_until(next_wake)
        if last_list.digest != event.digest:  # the agent may have read the list on its own meanwhile
            list_read = last_list.looked
            next_wake = trio.current_time() + intervals.gather
            wake()
            with trio.move_on_after(intervals.look):
                await list_read.wait()

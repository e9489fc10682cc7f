"""The agent as a service: runs at an interval, on signals and when its configuration changes, until it is stopped.

It also follows the server, to run within a moment of a change, instead of at the next interval. Nothing depends on
that. If it does not work (the server has no events, or is unavailable), the interval remains.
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

STOP_BUDGET = 25.0  # seconds for a run to finish after SIGTERM
_LOOK = 1.0  # seconds between checks of the configuration file
_FIRST_RETRY = 5.0
_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGCHLD)


async def serve(runner: Runner, registry: CollectorRegistry) -> None:
    """Look after the host's certificates until SIGTERM or SIGINT. Starts whatever state the servers are in.

    Raises ConfigInvalid if the configuration can't be used at startup; later that is only logged.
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
    """Make one run and return its exit code. Raises ConfigInvalid."""
    outcome = await runner.run(cleanup=runner.flags.cleanup_enabled)
    for problem in outcome.problems:
        _log.error("agent run incomplete; fix the problem in the err field", err=problem, told="undone")
    for unseen in outcome.unseen:
        _log.warning(
            "the agent could not confirm that a device or service listed in 'destinations' uses the new certificate; "
            "check this on that system",
            what=unseen,
            told="unseen",
        )
    return outcome.code


@attrs.define(kw_only=True, eq=False)
class Agent:
    """Wakes the single loop that makes runs. Nothing else makes them, so there is never more than one at a time."""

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
        """Make runs until stopping; a run in progress then has STOP_BUDGET seconds to finish."""
        failures, missed = 0, False
        self.systemd.running("the first run is in progress")
        while not self.stopping.is_set():
            forced, cleanup = self._forced, self._cleanup
            self._forced = self._cleanup = False
            with trio.CancelScope() as self._running:
                outcome = await self._run(forced=forced, cleanup=cleanup)
                # A failed step is retried only at the interval: it may have cost an order that counts towards a CA's
                # rate limits.
                failures = failures + 1 if outcome.code == UNREACHABLE else 0
                if missed and not failures:  # somebody wanted that while no server answered
                    self.wake(forced=True)
                missed = failures > 0 and (missed or forced)
            self._running = None
            _collect_orphans()
            if self.stopping.is_set():
                return
            awaited = (
                f"{one.step.identity}: the CA is still issuing the certificate" for one in outcome.done if one.under_way
            )
            left = "; ".join((*outcome.problems, *outcome.unseen, *awaited)) or "no problems"
            self.systemd.running(f"last run: {left}")
            with trio.move_on_after(self.pause(failures)):
                await self.bell.wait()

    def pause(self, failures: int) -> float:
        """Return the seconds until the next run; without a server, far fewer than the interval.

        They are randomised, since agents that were started together would otherwise all come at once for ever.
        """
        interval = self.runner.flags.check_config_interval
        if not failures:
            return interval * self._random.uniform(0.9, 1)
        return Pauses(_FIRST_RETRY, interval).after(failures - 1) * self._random.uniform(0.5, 1)

    async def _run(self, *, forced: bool, cleanup: bool) -> RunResult:
        try:
            outcome = await self.runner.run(forced=forced, cleanup=cleanup)
        except ConfigInvalid as error:
            log_complaints(_log, error)
            return RunResult(problems=["invalid configuration"], code=INVALID)
        except Exception as error:  # noqa: BLE001 the next run may succeed, and certificates must be looked after
            foreseen = isinstance(error, AcmeManagerError | OSError)
            what = str(error) if foreseen else f"{type(error).__name__}: {error}"
            _log.error(
                "agent run failed and will be retried; if this repeats, fix the cause in the err field",
                err=what,
                told="undone",
                **({} if foreseen else {"exc_info": error}),
            )
            with isolated(OptionalTask.REPORTING, self.runner.metrics, REPORT_TIMEOUT_SECONDS):
                await self.runner.report_failure(what)
            return RunResult(problems=[str(error)], code=INVALID)
        for problem in outcome.problems:
            _log.error("agent run incomplete; fix the problem in the err field", err=problem, told="undone")
        return outcome

    async def obey(self, signals: AsyncIterator[int]) -> None:
        """Start a run on SIGUSR1 and SIGHUP, stop on SIGTERM and SIGINT."""
        async for number in signals:
            if number == signal.SIGCHLD:
                if self._running is None:  # a run waits for its processes itself
                    _collect_orphans()
                continue
            if number in {signal.SIGUSR1, signal.SIGHUP}:
                _log.info(
                    "signal received; the agent rereads its configuration and checks its certificates",
                    signal=signal.Signals(number).name,
                )
                self.systemd.reloading()
                self._known = await file_digest(Path(self.runner.flags.config_path))
                self.wake(forced=True)  # each run reads the configuration
                self.systemd.reloaded()
                continue
            _log.info("stopping", signal=signal.Signals(number).name)
            self.stopping.set()
            self.systemd.stopping()
            self.bell.ring()
            if self._running is not None:
                self._running.deadline = trio.current_time() + STOP_BUDGET

    async def watch_files(self) -> None:
        """Start a run when the configuration has changed, or a file that it names, such as one with a password.

        Polling detects every way of replacing a file.
        """
        path, named = Path(self.runner.flags.config_path), dict[Path, tuple[object, ...]]()
        state, self._known = state_of_files(path), await file_digest(path)
        seen = self._known
        while True:
            await trio.sleep(_LOOK)
            before, named = named, {one: state_of_files(one) for one in self.runner.last_configuration.named}
            if any(before.get(one, now) != now for one, now in named.items()):
                self.wake()
            if state == (state := state_of_files(path)) and seen == self._known:
                continue
            last, seen = seen, await file_digest(path)
            if seen and seen != self._known and seen == last:  # while it differs each time, it is being written
                _log.info("configuration file changed; the agent reloads it now", path=str(path))
                self.wake(forced=True)
                self._known = seen

    async def call_for_cleanup(self) -> None:
        """Start a run with clean-up at every `cleanup_interval`."""
        while True:
            await trio.sleep(self.runner.flags.cleanup_interval)
            self._cleanup = True
            self.bell.ring()


def _collect_orphans() -> None:
    """Let go of processes that commands have left running, and that have ended.

    They become our children if we are process 1 of a container, and would stay as zombies.
    """
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


Ask = Callable[[str, float], Awaitable[Event]]
"""`Manager.events`, or a function that opens a manager for it: takes the known digest, and the seconds to wait."""


class Intervals(msgspec.Struct, frozen=True, kw_only=True):
    """Intervals, in seconds."""

    wait: float = 50.0  # for an answer; common proxies time out after 60
    least: float = 1.0  # minimum between two requests without an event
    first: float = 1.0  # after an error; doubled each time
    most: float = 60.0
    spread: float = 0.5  # maximum random delay, so that the agents of an owner don't all fetch the list at once
    gather: float = 30.0  # minimum between two changes that wake the agent: renewals often come one after the other
    look: float = 300.0  # for the agent to read the list once woken: it may be waiting for a CA
    missing: float = 3600.0  # until a server without events is asked again

    def pause(self, times: int) -> float:
        """Return a random pause, longer each time."""
        return random.uniform(0.5, 1) * Pauses(self.first, self.most).after(times - 1)  # noqa: S311


async def follow(ask: Ask, last_list: LastList, wake: Callable[[], None], intervals: Intervals | None = None) -> None:
    """Call `wake` whenever the server's certificates differ from what the agent has seen, or people want something.

    Never returns.

    The agent may read the list from a different node than the one that reported the change, and that node may not know
    about it yet. So the agent is woken again, less and less often, until it has seen what the server reports.
    """
    intervals, failures, repeats, last, next_wake = intervals or Intervals(), 0, 0, "", 0.0
    while True:
        began, asked = trio.current_time(), last_list.followed
        try:
            event = await ask(last_list.digest, intervals.wait)
        except (AcmeManagerError, OSError) as error:
            failures += 1
            without_events = isinstance(error, ManagerRefused) and error.status == httpx.codes.NOT_FOUND
            pause = intervals.missing if without_events else intervals.pause(failures)
            _log.debug(
                "can't subscribe to the server's change events, polling at the regular interval instead",
                err=str(error),
                retry_in=round(pause, 1),
            )
            await trio.sleep(pause)
            continue
        failures = 0
        if event.redeliver:
            wake()
        if not event.changed:
            repeats, last = 0, ""
            await trio.sleep_until(began + intervals.least)  # a node that is stopping answers immediately
            continue
        if asked != last_list.followed or last_list.compares_all(event.digest):
            continue  # the answer is about other certificates than those that are followed now
        repeats, last = (repeats + 1 if event.digest == last else 0), event.digest
        await trio.sleep(intervals.pause(repeats) if repeats else random.uniform(0, intervals.spread))  # noqa: S311
        if not repeats:
            await trio.sleep_until(next_wake)
        if last_list.digest != event.digest:  # it may have read the list on its own meanwhile
            looked, next_wake = last_list.looked, trio.current_time() + intervals.gather
            wake()
            with trio.move_on_after(intervals.look):
                await looked.wait()

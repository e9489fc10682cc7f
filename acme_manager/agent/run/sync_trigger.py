"""Starts the unit of automatic sync when a run is due. The agent's service itself never edits a site.

A run is due after a web server has loaded a change, after an upgrade of the agent, when the server's verification of a
waiting name has another result, when the server has lost a name or found a redirect loop, when a person has decided a
proposal, and when the time for a retry has come.
"""

from __future__ import annotations

import math
import subprocess
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import httpx
import structlog
import trio

from acme_manager import __version__
from acme_manager.agent.automatic_sync.reloads import RunningWebServers, observe_web_servers
from acme_manager.agent.automatic_sync.settings import AUTOMATIC_SYNC_UNIT, get_settings_path, load_settings
from acme_manager.agent.automatic_sync.state import AutomaticSyncState, get_state_path, load_state
from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.monitoring.optional_work import OptionalTask, isolate_optional_task
from acme_manager.agent.relay.name_verification import request_name_verification
from acme_manager.agent.relay.settings import SETTINGS_FILE
from acme_manager.agent.run.runner import AgentRunner
from acme_manager.agent.server.client import ServerClient
from acme_manager.agent.server.errors import ServerRejectedRequest
from acme_manager.agent.verification.web_servers import WebServerConfigCache
from acme_manager.common.errors import AcmeManagerError, Conflict
from acme_manager.common.installation.host_commands import SYSTEMD_RUNTIME_DIR
from acme_manager.common.util.backoff import Backoff
from acme_manager.common.util.concurrency import WakeupEvent, run_folder_io_in_thread
from acme_manager.common.util.files import get_file_fingerprints
from acme_manager.domain.hosts.migration import MigrationCredentials, MigrationState, MigrationStatusParams
from acme_manager.domain.hosts.sync import NameVerificationParams

_log = structlog.get_logger(__name__)

_CHECK_TIMEOUT_SECONDS = 4 * 3600.0  # outlasts the unit's own timeout
_OBSERVATION_TIMEOUT_SECONDS = 60.0
_SETTLING_DELAYS_SECONDS = (0.3, 1.0, 3.0)  # in which a reload may end, or the old workers close their sockets
_PROPOSAL_POLL_INTERVAL_SECONDS = 15.0
_MIN_NAME_POLL_INTERVAL_SECONDS = 30.0
_MAX_NAME_POLL_INTERVAL_SECONDS = 900.0
_NAME_POLL_SHARE_OF_WAIT = 0.1  # a name that has waited for an hour is verified every six minutes
_STOPPED_BACKOFF = Backoff(1.0, 60.0)  # while no web server runs, which may be a restart
_IDLE_POLL_INTERVAL_SECONDS = 3600.0
_RERUN_BACKOFF = Backoff(0.1, 60.0)  # between runs that each find the next run due, as on a host that keeps reloading
_ERROR_BACKOFF = Backoff(15.0, 1800.0)


class AutomaticSyncTrigger:
    """Runs beside the agent's runs. `request_report` starts such a run, which reports the new status."""

    def __init__(self, runner: AgentRunner, request_report: Callable[[], None]) -> None:
        self._runner = runner
        self._request_report = request_report
        self._config_file = Path(runner.flags.config_path)
        self._configs = WebServerConfigCache()
        self._wakeup = WakeupEvent()
        self._watched_files: Sequence[Path] = [get_settings_path(self._config_file)]
        self._watched_lists: Sequence[Path] = ()  # of child processes, which have no time of modification
        self._signals = self._read_signals()
        self._web_servers: RunningWebServers | None = None  # None: has to be observed again
        self._verified_web_servers: object = None
        self._lost_names = frozenset[str]()  # as of the agent's last run
        self._loop_seen_at = 0  # the latest announcement of a redirect loop
        self._is_run_requested = False
        self._has_started_run = False  # a package may be newer than this process, whose version then never matches
        self._next_name_poll = 0.0  # on Trio's clock
        self._last_status: object = None
        self._consecutive_run_count = 0
        self._stopped_delays = iter(_STOPPED_BACKOFF)

    def poll(self) -> None:
        """Notice a reload, a redirect loop, and a command's change of the settings or the state. Takes microseconds."""
        loop_seen_at = self._runner.event_streams.loop_seen_at
        if loop_seen_at not in {0, self._loop_seen_at}:
            self._loop_seen_at = loop_seen_at
            self._request_run()
        signals = self._read_signals()
        if signals != self._signals:
            self._signals = signals
            self._observe_soon()

    def notice_verification(self) -> None:
        """Notice the edits, the started web servers and the lost names that the agent's last run has seen."""
        if not self._lost_names.issuperset(self._runner.lost_names):
            self._request_run()
        self._lost_names = frozenset(self._runner.lost_names)
        web_servers = self._runner.verifier.prober.local_web_servers
        has_drafts = self._web_servers and self._web_servers.list_unloaded()  # a rejected reload sends no signal
        if has_drafts or web_servers != self._verified_web_servers:
            self._verified_web_servers = web_servers
            self._observe_soon()

    def request_check(self) -> None:
        """Check everything now, also the waiting names."""
        self._next_name_poll = 0.0
        self._observe_soon()

    async def start_runs_when_due(self) -> None:
        """Check whether a run is due, after each signal and each delay. Never returns."""
        failure_count = 0
        delay_seconds = math.inf  # until the agent's first run, which loads the configuration
        while True:
            with trio.move_on_after(delay_seconds) as waiting:
                await self._wakeup.wait()
            if waiting.cancelled_caught and delay_seconds >= _IDLE_POLL_INTERVAL_SECONDS:
                self._web_servers = None
            metrics = self._runner.metrics
            with isolate_optional_task(OptionalTask.AUTOMATIC_SYNC, metrics, _CHECK_TIMEOUT_SECONDS) as outcome:
                delay_seconds = await self._check()
            if self._runner.automatic_sync.record_service_error(outcome.failure, self._unix_now):
                self._request_report()
            if outcome.failure:
                delay_seconds = _ERROR_BACKOFF.get_delay(failure_count)
            failure_count = failure_count + 1 if outcome.failure else 0

    @property
    def _unix_now(self) -> float:
        return self._runner.clock.now().timestamp()

    def _request_run(self) -> None:
        self._is_run_requested = True
        self._wakeup.notify()

    def _observe_soon(self) -> None:
        self._web_servers = None
        self._wakeup.notify()

    def _read_signals(self) -> object:
        process_lists = []
        for path in self._watched_lists:
            with suppress(OSError), path.open("rb", buffering=0) as stream:
                process_lists.append(stream.read())
        return get_file_fingerprints(*self._watched_files), process_lists

    def _watch(self, files: Sequence[Path]) -> None:
        """Have `poll` watch the settings and these files. A change of the list causes one more check."""
        self._watched_lists = [path for path in files if path.is_relative_to("/proc")]
        self._watched_files = [get_settings_path(self._config_file), *sorted(set(files) - set(self._watched_lists))]

    async def _check(self) -> float:
        """Start a run if one is due, and return the seconds until the next check."""
        common = self._runner.last_configuration.common
        folder = common.certificate_dir
        settings = await run_folder_io_in_thread(self._config_file.parent, load_settings, self._config_file)
        if settings is None or folder is None:
            self._watch(())
            self._report_if_changed(None)
            return math.inf
        web_servers = self._web_servers or await self._observe(folder)
        state = await run_folder_io_in_thread(folder, load_state, folder)
        unloaded = web_servers.list_unloaded()
        rejections = [reload.rejection for reload in web_servers.reloads.values()]
        self._report_if_changed((settings, unloaded, rejections, state.error, state.names, state.changes))
        if not web_servers.reloads:
            self._web_servers = None
            return next(self._stopped_delays)
        self._stopped_delays = iter(_STOPPED_BACKOFF)
        if unloaded or not SYSTEMD_RUNTIME_DIR.is_dir():  # without systemd, cron starts the runs
            return _IDLE_POLL_INTERVAL_SECONDS
        is_upgraded = state.agent_version != __version__ and not self._has_started_run
        has_change = web_servers.digest != state.examined_digest or is_upgraded or self._is_run_requested
        if has_change or state.is_retry_due(self._unix_now) or await self._has_server_news(common, state):
            self._is_run_requested = False
            self._has_started_run = True
            await self._run_unit(folder, state)
            await trio.sleep(_RERUN_BACKOFF.get_delay(self._consecutive_run_count))
            self._consecutive_run_count += 1
            self._web_servers = None
            return 0
        self._consecutive_run_count = 0
        return self._compute_delay(state)

    async def _observe(self, folder: Path) -> RunningWebServers:
        wakeup_count = self._wakeup.notify_count
        observe = partial(observe_web_servers, folder, self._configs)
        web_servers = await run_folder_io_in_thread(folder, observe, timeout=_OBSERVATION_TIMEOUT_SECONDS)
        for delay_seconds in _SETTLING_DELAYS_SECONDS:
            if not web_servers.list_unloaded():
                break
            await trio.sleep(delay_seconds)
            web_servers = await run_folder_io_in_thread(folder, observe, timeout=_OBSERVATION_TIMEOUT_SECONDS)
        self._watch([get_state_path(folder), *web_servers.reload_signals])
        if wakeup_count == self._wakeup.notify_count:  # or else the observation may already be outdated
            self._web_servers = web_servers
        return web_servers

    def _report_if_changed(self, status: object) -> None:
        if status != self._last_status:
            self._last_status = status
            self._request_report()

    def _compute_delay(self, state: AutomaticSyncState) -> float:
        delays = [_IDLE_POLL_INTERVAL_SECONDS]
        if state.next_run_at:
            delays.append(state.next_run_at - self._unix_now)
        if state.proposal:
            delays.append(_PROPOSAL_POLL_INTERVAL_SECONDS)
        if any(record.last_status for record in state.names.values()):
            delays.append(self._next_name_poll - trio.current_time())
        return max(min(delays), 0)

    async def _has_server_news(self, common: CommonSection, state: AutomaticSyncState) -> bool:
        """Return True if the proposal is decided, or a waiting name leads elsewhere than at the last run."""
        watched = {name: record for name, record in state.names.items() if record.last_status}
        are_names_due = bool(watched) and trio.current_time() >= self._next_name_poll
        if are_names_due:
            shortest_wait = self._unix_now - max(record.since for record in watched.values())
            interval = max(shortest_wait * _NAME_POLL_SHARE_OF_WAIT, _MIN_NAME_POLL_INTERVAL_SECONDS)
            self._next_name_poll = trio.current_time() + min(interval, _MAX_NAME_POLL_INTERVAL_SECONDS)
        elif not state.proposal:
            return False
        try:
            async with self._runner.open_server_client(common) as server_client:
                if state.proposal and await _has_proposal_ended(server_client, state.proposal):
                    return True
                if not are_names_due:
                    return False
                params = NameVerificationParams(names=tuple(watched), only_presence=True)
                relay_folder = SETTINGS_FILE.parent if SETTINGS_FILE.exists() else None
                results = await request_name_verification(server_client, params, relay_folder)
        except AcmeManagerError as error:  # the agent's runs report a server that is down or refuses this host
            _log.debug("the server could not be asked about the names that wait", err=str(error))
            return False
        return any(record.has_news(results[name]) for name, record in watched.items() if name in results)

    async def _run_unit(self, folder: Path, before: AutomaticSyncState) -> None:
        """Run the unit to its end. Raises Conflict if the run has stored no result."""
        _log.info("starting automatic sync", unit=AUTOMATIC_SYNC_UNIT)
        self._next_name_poll = trio.current_time() + _MIN_NAME_POLL_INTERVAL_SECONDS
        command = ["systemctl", "start", AUTOMATIC_SYNC_UNIT]
        result = await trio.run_process(command, stdout=subprocess.DEVNULL, capture_stderr=True, check=False)
        after = await run_folder_io_in_thread(folder, load_state, folder)
        if after.last_run_at == before.last_run_at and get_settings_path(self._config_file).exists():
            reason = result.stderr.decode(errors="replace").partition("\n")[0] or "the run has stored no result."
            raise Conflict(f"{reason} See `journalctl -u {AUTOMATIC_SYNC_UNIT}`")


async def _has_proposal_ended(server_client: ServerClient, proposal: MigrationCredentials) -> bool:
    params = MigrationStatusParams(id=proposal.id, secret=proposal.secret)
    try:
        status = await server_client.send_migration_request("/status", params)
    except ServerRejectedRequest as error:
        if error.status not in {httpx.codes.FORBIDDEN, httpx.codes.NOT_FOUND}:
            raise
        return True
    return status.state is not MigrationState.PROPOSED

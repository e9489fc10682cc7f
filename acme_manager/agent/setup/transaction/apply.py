"""The transaction in which the install command and its undo change a web server."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path

import attrs
import trio

from acme_manager.agent.host.listeners import is_process_running
from acme_manager.agent.setup.transaction.comparison import RELOAD_TIMEOUT_SECONDS, ComparisonResult, SiteComparison
from acme_manager.agent.setup.transaction.drafts import (
    UnloadedEdits,
    forget_own_change,
    observe_last_reload,
    record_own_change,
    report_unloaded_rollback,
    require_no_drafts,
)
from acme_manager.agent.setup.transaction.edited_files import EditedFiles
from acme_manager.agent.setup.transaction.interruption import Interruption
from acme_manager.agent.setup.transaction.scope import select_outcomes_to_compare
from acme_manager.agent.setup.web_servers.apache_modules import (
    disable_apache_modules,
    has_apache_tls_site,
    list_enabled_apache_modules,
)
from acme_manager.agent.setup.web_servers.change import (
    RELOAD_IF_RUNNING,
    WebServerConfigChange,
    WebServerDriver,
)
from acme_manager.agent.setup.web_servers.processes import (
    explain_ignored_reload,
    has_unloaded_edits,
    list_accepting_workers,
    list_listening_addresses,
)
from acme_manager.common.errors import AcmeManagerError, Conflict
from acme_manager.common.installation.host_commands import HostCommandFailed, run_host_command
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.certificates.client_validation import TrustStore

_WORKER_POLL_INTERVAL_SECONDS = 0.01
_WORKER_POLLS_PER_SOCKET_SEARCH = 25  # a worker with open connections closes its sockets long before it exits
_RELOAD_TIME_PER_TEST_TIME = 3  # the main process reads a large configuration as slowly as the test does


class ChangeRolledBack(AcmeManagerError):
    """A change has failed. The message has the cause, and says whether the previous state is back."""


@attrs.frozen(kw_only=True, eq=False)
class WebServerTransaction:
    """One change of a web server. `SiteComparison` explains `new_files` and `accepts_rejection`."""

    server: WebServerDriver
    change: WebServerConfigChange
    trust: TrustStore
    interruption: Interruption
    new_files: Sequence[Path] = ()
    accepts_rejection: bool = False
    stays_stopped: bool = False  # the web server is not running, and reads its files when it starts
    unused_modules: Sequence[str] = ()  # of Apache, to disable unless a site uses TLS
    compares_all_sites: bool = True  # False for edits that stay inside the blocks of sites
    loads_earlier_edits: bool = False  # before the baseline, so that the user's own edits are no losses of the change

    def run(self) -> ComparisonResult:
        """Make a change that needs no further step. Raises the errors of `begin`."""
        with self.begin() as result:
            return result

    @contextmanager
    def begin(self) -> Iterator[ComparisonResult]:
        """Make the change, and compare what clients get before and after. An error in the block also rolls back.

        Raises ChangeRolledBack after any loss, error or interruption, and other errors before anything has changed.
        A file is written or restored only while the file is exactly as this command has read or written it. Under
        automatic sync, a draft stops the change, and no reload loads the draft.
        """
        loaded_paths = self.server.require_safe_to_run(self.change.edits).loaded_paths
        files = EditedFiles(self.server, self.change.edits, loaded_paths, self.interruption)
        listening = list_listening_addresses(self.server.process_names)
        was_listening = bool(listening)
        if self.loads_earlier_edits and has_unloaded_edits(self.server, self._ports):
            with suppress(HostCommandFailed):  # the change either repairs the files, or fails with the same error
                self._load_files(RELOAD_IF_RUNNING)
            listening = list_listening_addresses(self.server.process_names)
        outcomes = self.change.outcomes
        if not self.compares_all_sites:
            outcomes = select_outcomes_to_compare(self.server, self.change, frozenset(self.new_files))
        comparison = SiteComparison(
            outcomes,
            listening,
            self.trust,
            self.interruption,
            new_files=self.new_files,
            accepts_rejection=self.accepts_rejection,
        )
        trio.run(comparison.record_baseline)
        files.require_unchanged()
        modules = list_enabled_apache_modules()
        with self._noticing_drafts():
            record_own_change(self.server, self.change.edits, sorted(set(self.change.modules) - modules))
        is_loaded = False
        try:
            self._apply(files)
            is_loaded = True
            result = trio.run(comparison.compare)
            self._require_success(result, was_listening=was_listening)
            yield result
        except BaseException as error:
            self.interruption.ignore()
            try:
                report = self._roll_back(files, comparison, modules, was_listening=was_listening)
            except UnloadedEdits:
                report = (
                    f"The agent's edits of {self.server.kind.name} are reverted, except in files that have changed."
                )
                if is_loaded:
                    report += " The failed change stays loaded until you reload, which also loads your unloaded edits."
                    report_unloaded_rollback(f"{error}\n{report}")
            if isinstance(error, AcmeManagerError | OSError):
                raise ChangeRolledBack(f"{error}\n{report}") from None  # noqa: ASYNC104 not for a cancellation
            error.add_note(report)
            raise
        forget_own_change(self.server)

    @contextmanager
    def _noticing_drafts(self) -> Iterator[None]:
        """Have a draft end the command instead of only this step."""
        try:
            yield
        except UnloadedEdits:
            self.interruption.record_edit()
            raise

    @property
    def _ports(self) -> Collection[int]:
        """The ports of the sites, which tell the web server from its other instances."""
        return {outcome.address[1] for outcome in self.change.outcomes}

    def _apply(self, files: EditedFiles) -> None:
        files.write()
        if self.change.modules:
            run_host_command(["a2enmod", "-q", *self.change.modules])
        if self.unused_modules and not has_apache_tls_site():
            disable_apache_modules(self.unused_modules)
        self._load_files(RELOAD_IF_RUNNING)

    def _load_files(self, systemctl_verb: str) -> None:
        """Reload, and wait until the old workers accept no connections. A reload command only sends a signal.

        Raises HostCommandFailed, also if the web server keeps all its old workers, and UnloadedEdits.
        """
        if self.stays_stopped:
            self.server.test_configuration()
            return
        old_workers = list_accepting_workers(self.server, self._ports)
        reload_unix_time = SystemClock().now().timestamp()
        with self._noticing_drafts():
            require_no_drafts(self.server)  # also before the test, whose failure a draft may cause
            start_time = time.monotonic()
            self.server.test_and_reload(systemctl_verb, partial(require_no_drafts, self.server))
        timeout_seconds = RELOAD_TIMEOUT_SECONDS + _RELOAD_TIME_PER_TEST_TIME * (time.monotonic() - start_time)
        if old_workers and self._wait_for_workers(old_workers, timeout_seconds) == old_workers:
            raise HostCommandFailed(explain_ignored_reload(self.server, self._ports, reload_unix_time))
        observe_last_reload()

    def _wait_for_workers(self, workers: set[tuple[int, int]], timeout_seconds: float) -> set[tuple[int, int]]:
        """Wait until some workers accept no connections. Return the workers that still do at the timeout."""
        deadline = time.monotonic() + timeout_seconds
        for number in count(1):
            if not workers or time.monotonic() >= deadline:
                break
            self.interruption.check()
            time.sleep(_WORKER_POLL_INTERVAL_SECONDS)
            workers = {worker for worker in workers if is_process_running(*worker)}
            if workers and number % _WORKER_POLLS_PER_SOCKET_SEARCH == 0:
                workers &= list_accepting_workers(self.server, self._ports)
        return workers

    def _require_success(self, result: ComparisonResult, *, was_listening: bool) -> None:
        self.interruption.check()
        name = self.server.kind.name
        if was_listening and not self.server.is_running:
            raise Conflict(f"{name} has exited after the reload: see its log")
        if result.losses:
            raise Conflict("\n  - ".join([f"the change to {name} has failed:", *result.losses]))

    def _roll_back(
        self, files: EditedFiles, comparison: SiteComparison, modules: set[str], *, was_listening: bool
    ) -> str:
        """Restore as much as possible, and return what the user needs to know about the result.

        Raises UnloadedEdits if the files are restored, but a draft prevents the reload.
        """
        name = self.server.kind.name
        observe_last_reload()  # which may be a person's
        changed_paths, problems = files.restore()
        if problems:
            return "\n  - ".join(
                [f"These files could not be restored. Revert the changes above, and reload {name}:", *problems]
            )
        try:
            if not changed_paths:  # a changed file may still have the lines that need the new modules
                disable_apache_modules(list_enabled_apache_modules() - modules)
            for module in sorted(modules - list_enabled_apache_modules()):
                run_host_command(["a2enmod", "-q", module])
            has_exited = was_listening and not list_listening_addresses(self.server.process_names)
            self._load_files("reload-or-restart" if has_exited else RELOAD_IF_RUNNING)
            forget_own_change(self.server)
        except (HostCommandFailed, OSError) as error:
            problems.append(str(error))
        if changed_paths:  # the sites may answer differently because of that change
            listed = ", ".join(map(str, changed_paths))
            summary = (
                f"A person or another program has changed {listed} in the meantime, which may be the cause. That "
                f"change is kept, with any lines of the agent in it. The other files of {name} are restored"
            )
            return "\n  - ".join([f"{summary}, but there are problems:", *problems]) if problems else f"{summary}."
        problems += trio.run(comparison.find_unrestored_sites)
        restored = f"The previous configuration of {name} is restored"
        if problems:
            advice = "Check its log, and whether its files had earlier changes that were not loaded"
            return "\n  - ".join([f"{restored}, but there are problems. {advice}:", *problems])
        return f"{restored}, and its sites answer as before."

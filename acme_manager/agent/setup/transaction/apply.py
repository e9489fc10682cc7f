"""The transaction in which the install command and its undo change a web server."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

import attrs
import trio

from acme_manager.agent.host.listeners import is_process_running
from acme_manager.agent.setup.transaction.comparison import RELOAD_TIMEOUT_SECONDS, ComparisonResult, SiteComparison
from acme_manager.agent.setup.transaction.interruption import Interruption
from acme_manager.agent.setup.transaction.scope import select_outcomes_to_compare
from acme_manager.agent.setup.web_servers.apache_modules import (
    disable_apache_modules,
    has_apache_tls_site,
    list_enabled_apache_modules,
)
from acme_manager.agent.setup.web_servers.change import (
    RELOAD_IF_RUNNING,
    ConfigFileEdit,
    WebServerConfigChange,
    WebServerDriver,
    read_text_losslessly,
)
from acme_manager.agent.setup.web_servers.processes import (
    has_unloaded_edits,
    list_accepting_workers,
    list_listening_addresses,
)
from acme_manager.agent.setup.web_servers.redirect_files import is_redirect_file
from acme_manager.common.config.writing import write_config_file_atomically
from acme_manager.common.errors import AcmeManagerError, Conflict
from acme_manager.common.installation.host_commands import HostCommandFailed, run_host_command
from acme_manager.domain.certificates.client_validation import TrustStore

_WORKER_POLL_INTERVAL_SECONDS = 0.01
_WORKER_POLLS_PER_SOCKET_SEARCH = 25  # a worker with open connections closes its sockets long before it exits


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
        """
        self.server.require_safe_to_run(self.change.edits)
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
        for edit in self.change.edits:
            if _read_file(edit.path) != edit.before:
                raise Conflict(f"{edit.path} has changed since the plan was made, so the web server was not changed")
        modules = list_enabled_apache_modules()
        try:
            self._apply()
            result = trio.run(comparison.compare)
            self._require_success(result, was_listening=was_listening)
            yield result
        except BaseException as error:
            self.interruption.ignore()
            report = self._roll_back(comparison, modules, was_listening=was_listening)
            if isinstance(error, AcmeManagerError | OSError):
                raise ChangeRolledBack(f"{error}\n{report}") from None  # noqa: ASYNC104 not for a cancellation
            error.add_note(report)
            raise

    @property
    def _ordered_edits(self) -> Sequence[ConfigFileEdit]:
        """The edits with new files first and deletions last, so that no site names a missing file after a kill."""
        return sorted(self.change.edits, key=lambda edit: (bool(edit.before), not edit.after))

    @property
    def _ports(self) -> Collection[int]:
        """The ports of the sites, which tell the web server from its other instances."""
        return {outcome.address[1] for outcome in self.change.outcomes}

    def _apply(self) -> None:
        for edit in self._ordered_edits:
            _write_or_remove_file(edit, edit.after)
        if self.change.modules:
            run_host_command(["a2enmod", "-q", *self.change.modules])
        if self.unused_modules and not has_apache_tls_site():
            disable_apache_modules(self.unused_modules)
        self._load_files(RELOAD_IF_RUNNING)

    def _load_files(self, systemctl_verb: str) -> None:
        """Reload, and wait until the old workers accept no connections. A reload command only sends a signal."""
        if self.stays_stopped:
            self.server.test_configuration()
            return
        old_workers = list_accepting_workers(self.server, self._ports)
        self.server.test_and_reload(systemctl_verb)
        deadline = time.monotonic() + RELOAD_TIMEOUT_SECONDS
        for number in count(1):
            if not old_workers or time.monotonic() >= deadline:
                return
            self.interruption.check()
            time.sleep(_WORKER_POLL_INTERVAL_SECONDS)
            old_workers = {worker for worker in old_workers if is_process_running(*worker)}
            if old_workers and number % _WORKER_POLLS_PER_SOCKET_SEARCH == 0:
                old_workers &= list_accepting_workers(self.server, self._ports)

    def _require_success(self, result: ComparisonResult, *, was_listening: bool) -> None:
        self.interruption.check()
        name = self.server.kind.name
        if was_listening and not self.server.is_running:
            raise Conflict(f"{name} has exited after the reload: see its log")
        if result.losses:
            raise Conflict("\n  - ".join([f"the change to {name} has failed:", *result.losses]))

    def _roll_back(self, comparison: SiteComparison, modules: set[str], *, was_listening: bool) -> str:
        """Restore as much as possible, and return what the user needs to know about the result."""
        name = self.server.kind.name
        problems = []
        for edit in reversed(self._ordered_edits):
            try:
                if _read_file(edit.path) != edit.before:
                    _write_or_remove_file(edit, edit.before)
            except OSError as error:
                problems.append(f"{edit.path}: {error.strerror}")
        if problems:
            return "\n  - ".join(
                [f"These files could not be restored. Revert the changes above, and reload {name}:", *problems]
            )
        try:
            disable_apache_modules(list_enabled_apache_modules() - modules)
            for module in sorted(modules - list_enabled_apache_modules()):
                run_host_command(["a2enmod", "-q", module])
            self._load_files("reload-or-restart" if was_listening else RELOAD_IF_RUNNING)
        except HostCommandFailed as error:
            problems.append(str(error))
        problems += trio.run(comparison.find_unrestored_sites)
        restored = f"The previous configuration of {name} is restored"
        if problems:
            advice = "Check its log, and whether its files had earlier changes that were not loaded"
            return "\n  - ".join([f"{restored}, but there are problems. {advice}:", *problems])
        return f"{restored}, and its sites answer as before."


def _read_file(path: Path) -> str:
    return read_text_losslessly(path) if path.exists() else ""


def _write_or_remove_file(edit: ConfigFileEdit, text: str) -> None:
    path = edit.path
    if not text:
        path.unlink(missing_ok=True)
        if is_redirect_file(path):
            with suppress(OSError):  # a person may have added files
                path.parent.rmdir()
        return
    is_new = not path.exists()
    for folder in reversed(path.parents):
        if not folder.exists():
            folder.mkdir()
            folder.chmod(0o755)
    write_config_file_atomically(path, text.encode("utf-8", "surrogateescape"))
    if is_new:
        path.chmod(edit.mode)

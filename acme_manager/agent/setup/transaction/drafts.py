"""Keeps automatic sync from loading drafts: the files that a person has saved since the last reload.

A person's own command loads the files as they are, so the functions here do nothing outside `protecting_drafts`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path

from acme_manager.agent.automatic_sync.own_changes import OwnChange, OwnEdit, load_own_changes, save_own_changes
from acme_manager.agent.automatic_sync.reloads import RunningWebServers, observe_web_servers
from acme_manager.agent.setup.transaction.interruption import InterruptedByEdit
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit, WebServerDriver
from acme_manager.agent.setup.web_servers.detection import get_web_server_name
from acme_manager.agent.verification.web_servers import RUNNING_CONFIGS
from acme_manager.common.util.clock import SystemClock

_FILE_CLOCK_TICK_SECONDS = 0.01  # the kernel rounds a file's times down


class UnloadedEdits(InterruptedByEdit):
    """A web server's files have edits that a person has not reloaded, and that automatic sync must not load."""


class DraftProtection:
    """The protection during one run. `folder` is the agent's certificate folder."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.has_found_drafts = False  # also in a step that has only printed a warning
        self.unloaded_rollback = ""  # the report about a failed change that the web server still serves

    def observe_loaded_files(self, only_name: str = "") -> RunningWebServers:
        """Return the running web servers. Raises OSError, and UnloadedEdits if any or the named one has drafts."""
        web_servers = observe_web_servers(self.folder, RUNNING_CONFIGS)
        unloaded = " and ".join(name for name in web_servers.list_unloaded() if only_name in {"", name})
        if unloaded:
            self.has_found_drafts = True
            raise UnloadedEdits(f"Automatic sync waits until you reload {unloaded}, whose files have unloaded edits.")
        return web_servers


_PROTECTION = ContextVar[DraftProtection | None]("draft_protection", default=None)


@contextmanager
def protecting_drafts(protection: DraftProtection) -> Iterator[None]:
    """Protect the drafts from every transaction in the block."""
    token = _PROTECTION.set(protection)
    try:
        yield
    finally:
        _PROTECTION.reset(token)


def require_no_drafts(server: WebServerDriver | None = None) -> None:
    """Raise UnloadedEdits if this web server has drafts, or by default any web server. Raises OSError."""
    protection = _PROTECTION.get()
    if protection:
        protection.observe_loaded_files(get_web_server_name(server))


def observe_last_reload() -> None:
    """Store what the web servers have loaded, which the times of their files show only until the next edit."""
    protection = _PROTECTION.get()
    if protection:
        with suppress(OSError):  # the check before the next reload fails too
            observe_web_servers(protection.folder, RUNNING_CONFIGS)


def record_own_change(server: WebServerDriver, edits: Sequence[ConfigFileEdit], new_modules: Sequence[str]) -> None:
    """Record a change that is about to be written. Raises UnloadedEdits and OSError."""
    protection = _PROTECTION.get()
    if protection is None:
        return
    started_at = SystemClock().now().timestamp() - _FILE_CLOCK_TICK_SECONDS
    require_no_drafts(server)
    own_edits = [
        OwnEdit(path=bytes(edit.path), before=_encode(edit.before), after=_encode(edit.after)) for edit in edits
    ]
    changes = load_own_changes(protection.folder)
    changes[get_web_server_name(server)] = OwnChange(started_at=started_at, edits=own_edits, new_modules=new_modules)
    save_own_changes(protection.folder, changes)


def forget_own_change(server: WebServerDriver) -> None:
    """Delete the record of a change, after the web server has loaded the change or its rollback. Raises OSError."""
    protection = _PROTECTION.get()
    if protection:
        changes = load_own_changes(protection.folder)
        changes.pop(get_web_server_name(server), None)
        save_own_changes(protection.folder, changes)


def report_unloaded_rollback(report: str) -> None:
    """Have the run report that a web server keeps serving a failed change until a person reloads."""
    protection = _PROTECTION.get()
    if protection:
        protection.unloaded_rollback = report


def _encode(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")

"""Reverts what a killed run has written but not loaded, so that the next plan starts from the loaded files.

Loading those edits instead would skip the comparison of the sites, and the run may have written only some of them.
"""

from __future__ import annotations

import os
import time
from pathlib import Path

from acme_manager.agent.automatic_sync.own_changes import OwnChange, load_own_changes
from acme_manager.agent.setup.transaction.drafts import DraftProtection, forget_own_change
from acme_manager.agent.setup.transaction.edited_files import EditedFiles
from acme_manager.agent.setup.transaction.interruption import Interruption
from acme_manager.agent.setup.web_servers.apache_modules import disable_apache_modules
from acme_manager.agent.setup.web_servers.change import RELOAD_IF_RUNNING, ConfigFileEdit, WebServerDriver
from acme_manager.agent.setup.web_servers.detection import WEB_SERVERS
from acme_manager.common.errors import Conflict

_RELOAD_TIMEOUT_SECONDS = 60.0
_POLL_INTERVAL_SECONDS = 0.1


def revert_unloaded_changes(protection: DraftProtection) -> None:
    """Leave no unfinished change. A change that the web server has loaded stays. Raises AcmeManagerError, OSError."""
    for name, change in load_own_changes(protection.folder).items():
        server = WEB_SERVERS[name]
        if _has_own_edits(protection, name):
            _restore_files(server, change)
        if _has_own_edits(protection, name):  # the run was killed in a rollback
            _reload(protection, name)
        forget_own_change(server)


def _has_own_edits(protection: DraftProtection, name: str) -> bool:
    reloads = protection.observe_loaded_files().reloads.values()
    return any(reload.web_server == name and reload.has_own_edits for reload in reloads)


def _restore_files(server: WebServerDriver, change: OwnChange) -> None:
    edits = [
        ConfigFileEdit(path=Path(os.fsdecode(edit.path)), before=_decode(edit.before), after=_decode(edit.after))
        for edit in change.edits
    ]
    server.require_safe_to_run(edits)
    files = EditedFiles(server, edits, [edit.path for edit in edits], Interruption())
    files.assume_written()
    changed_paths, problems = files.restore()
    if problems:
        raise Conflict("\n  - ".join(["the edits of an interrupted run could not be reverted:", *problems]))
    if not changed_paths:  # a changed file may still have the lines that need the new modules
        disable_apache_modules(change.new_modules)


def _reload(protection: DraftProtection, name: str) -> None:
    server = WEB_SERVERS[name]
    server.test_and_reload(RELOAD_IF_RUNNING, protection.observe_loaded_files)
    deadline = time.monotonic() + _RELOAD_TIMEOUT_SECONDS
    while _has_own_edits(protection, name):
        if time.monotonic() >= deadline:
            raise Conflict(f"{server.kind.name} has not loaded the rollback of an interrupted run: see its log")
        time.sleep(_POLL_INTERVAL_SECONDS)


def _decode(content: bytes) -> str:
    return content.decode("utf-8", "surrogateescape")

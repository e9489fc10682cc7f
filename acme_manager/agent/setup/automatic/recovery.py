"""Reverts what an interrupted run has written but not loaded, so that the next plan starts from the loaded files.

Loading those edits instead would skip the comparison of the sites, and the run may have written only some of them.
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from pathlib import Path

from acme_manager.agent.automatic_sync.own_changes import OwnChange, load_own_changes
from acme_manager.agent.automatic_sync.reloads import WebServerReload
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
        if any(reload.has_own_edits for reload in _observe(protection, name)):
            _restore_files(server, change)
        _reload(protection, name)
        forget_own_change(server)


def _observe(protection: DraftProtection, name: str) -> Sequence[WebServerReload]:
    """Return the last reload of each running instance of a web server."""
    return [reload for reload in protection.observe_loaded_files().reloads.values() if reload.web_server == name]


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
    """Reload a running web server even if its files count as loaded, as after a write in the middle of a reload."""
    generations = {reload.generation for reload in _observe(protection, name)}
    if not generations:
        return
    server = WEB_SERVERS[name]
    server.require_safe_to_run(())
    server.test_and_reload(RELOAD_IF_RUNNING, protection.observe_loaded_files)
    deadline = time.monotonic() + _RELOAD_TIMEOUT_SECONDS
    while all(reload.generation in generations for reload in _observe(protection, name)):
        if time.monotonic() >= deadline:
            raise Conflict(f"{server.kind.name} has ignored the reload that ends an interrupted change: see its log")
        time.sleep(_POLL_INTERVAL_SECONDS)


def _decode(content: bytes) -> str:
    return content.decode("utf-8", "surrogateescape")

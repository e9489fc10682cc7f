"""Reads what the restoration of sites needs: a web server's present files, and the copies in the undo records."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from acme_manager.agent.setup.journal.changes import ChangeRecord
from acme_manager.agent.setup.sites.originals import SavedFiles, SiteOriginals, derive_originals
from acme_manager.agent.setup.sites.restore import SiteFacts
from acme_manager.agent.setup.web_servers.change import WebServerRefused, read_text_losslessly
from acme_manager.agent.setup.web_servers.detection import WEB_SERVERS
from acme_manager.agent.setup.web_servers.key_types import NewCertificate, read_leaf_certificate
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.model import WebConfigUnreadable


def read_originals(setup: ChangeRecord) -> SiteOriginals:
    """Return the original state of the sites that a recorded command has changed."""
    return derive_originals(setup.metadata.web_server, _read_saved_files(setup))


def read_site_facts(web_server: str, commands: Sequence[SiteOriginals], retired_files: Collection[Path]) -> SiteFacts:
    """Return the facts for reverting these commands in an installed web server. Raises AcmeManagerError."""
    originals = [change.original for command in commands for change in command.changed if change.original]
    certificate_names = {}
    for file in {file for original in originals for file in original.certificates}:
        leaf = read_leaf_certificate(Path(file)) if Path(file).is_absolute() else None
        if leaf:
            certificate_names[file] = [str(name) for name in leaf.names]
    return SiteFacts(
        web_server=web_server,
        texts=_read_texts(web_server, [path for command in commands for path in command.saved.before]),
        certificate_names=certificate_names,
        retired_files={str(file) for file in retired_files},
    )


def select_setups_to_revert(
    setups: Sequence[ChangeRecord], removed_files: Collection[str], remaining_files: Collection[str]
) -> Sequence[ChangeRecord]:
    """Return the setups that have given a removed service's files to the web servers that still name those files.

    The result includes earlier setups, so that no site goes back to the certificate of a service that is gone too.
    """
    selected = []
    for name, server in WEB_SERVERS.items():
        candidates = [
            setup
            for setup in setups
            if setup.metadata.web_server == name and setup.metadata.edited
            if set(setup.metadata.uses).isdisjoint(remaining_files)
        ]
        used_files = {file for setup in candidates for file in setup.metadata.uses}
        if used_files.isdisjoint(removed_files) or not server.is_installed:
            continue
        recorded_files = [Path(file) for setup in candidates for file in setup.metadata.edited]
        texts = _read_texts(name, recorded_files).values()
        named_files = {file for file in removed_files if any(file in text for text in texts)}
        for setup in candidates:
            if named_files.intersection(setup.metadata.uses):
                selected.append(setup)
                texts = _read_saved_files(setup).before.values()
                named_files.update(file for file in used_files if any(file in text for text in texts))
    return selected


def _read_saved_files(setup: ChangeRecord) -> SavedFiles:
    copies = {path: setup.read_saved_copies(path) for path in map(Path, setup.metadata.edited)}
    return SavedFiles(
        before={path: before or "" for path, (before, _) in copies.items()},
        after={path: after or "" for path, (_, after) in copies.items()} if setup.is_complete else None,
        agent_files=setup.metadata.uses,
    )


def _read_texts(web_server: str, recorded_files: Sequence[Path]) -> Mapping[Path, str]:
    """Return the files that a web server loads, and the recorded files that it no longer loads. Links count once."""
    files = ConfigFiles()
    with suppress(WebConfigUnreadable, WebServerRefused):  # the undo may be what repairs the configuration
        server = WEB_SERVERS[web_server]
        server.require_safe_to_run(())  # nginx is run to locate its files
        list(server.list_code_files(files))
        server.read_listeners(files, NewCertificate(names=(), paths=[os.devnull]))  # also reads HAProxy's lists
    texts = files.texts
    for path in recorded_files:
        if path not in texts and path.is_file():
            texts[path] = read_text_losslessly(path)
    paths_by_target = {path.resolve(): path for path in reversed(texts)}
    return {path: text for path, text in texts.items() if paths_by_target[path.resolve()] == path}

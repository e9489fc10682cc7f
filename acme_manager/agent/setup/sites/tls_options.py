"""Switches the sites that already have the agent's certificates to copies of another client's TLS options.

The change corrects what release 0.5.0 has left. It becomes a part of the recorded changes, and has no undo of its own.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.transaction.apply import WebServerTransaction
from acme_manager.agent.setup.transaction.interruption import defer_interruption
from acme_manager.agent.setup.web_servers.change import (
    ConfigFileEdit,
    WebServerConfigChange,
    WebServerDriver,
    read_text_losslessly,
)
from acme_manager.agent.setup.web_servers.detection import WEB_SERVERS, detect_web_servers
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from acme_manager.agent.setup.web_servers.option_copies import plan_option_copies
from acme_manager.agent.setup.web_servers.processes import require_main_file_in_use
from acme_manager.agent.trust.trust_store import read_trusted_roots
from acme_manager.agent.web_config.model import WebConfigUnreadable
from acme_manager.common.config.writing import write_config_file_atomically
from acme_manager.domain.certificates.client_validation import TrustStore


def plan_tls_option_copies(places: AgentInstallation) -> Mapping[str, WebServerConfigChange]:
    """Return the change of each web server that can include files, by name. Raises AcmeManagerError."""
    is_managed = _build_managed_file_check(places)
    return {
        name: _plan_change(server, is_managed) for name, server in detect_web_servers().items() if server.read_sites
    }


def apply_tls_option_copies(places: AgentInstallation, name: str, change: WebServerConfigChange) -> Sequence[str]:
    """Change one web server, and return what differs from the plan. Raises AcmeManagerError and OSError."""
    server = WEB_SERVERS[name]
    with defer_interruption() as interruption:
        transaction = WebServerTransaction(
            server=server,
            change=change,
            trust=TrustStore(read_trusted_roots(places.get_certificate_dir())),
            interruption=interruption,
            stays_stopped=not server.is_running,
        )
        comparison = transaction.run()
        for record in Journal(places).list_changes():
            if record.metadata.web_server == name:
                for saved_copies in record.list_saved_web_server_files():
                    _update_saved_copies(server, saved_copies, _build_managed_file_check(places))
    return list(comparison.describe())


def _build_managed_file_check(places: AgentInstallation) -> Callable[[Path], bool]:
    certificate_dir = places.get_certificate_dir()
    return lambda file: file.is_relative_to(certificate_dir)


def _plan_change(server: WebServerDriver, is_managed: Callable[[Path], bool]) -> WebServerConfigChange:
    server.require_safe_to_run(())
    require_main_file_in_use(server)
    change = plan_option_copies(server, is_managed)
    if not change.edits:
        return change
    return replace(change, outcomes=server.predict_outcomes(change.edits, NewCertificate(names=(), paths=[os.devnull])))


def _update_saved_copies(
    server: WebServerDriver, saved_copies: Mapping[Path, Path], is_managed: Callable[[Path], bool]
) -> None:
    """Make the same change in the journal's copies, as if their command had made the change.

    An undo would otherwise keep the changed lines as later edits of the user.
    """
    saved_state = [
        ConfigFileEdit(path=path, before="", after=read_text_losslessly(copy)) for path, copy in saved_copies.items()
    ]
    with suppress(WebConfigUnreadable):  # the saved files may include files that no longer exist
        for edit in plan_option_copies(server, is_managed, saved_state).edits:
            if edit.path in saved_copies:
                write_config_file_atomically(saved_copies[edit.path], edit.after.encode("utf-8", "surrogateescape"))

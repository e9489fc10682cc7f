"""`setup --copy-tls-options`: switches the sites that already have the agent's certificates to copied TLS options."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from acme_manager.agent.cli.setup_dialogue import confirm, describe_comparison, describe_edits, print_lines
from acme_manager.agent.cli.setup_flags import SetupFlags
from acme_manager.agent.cli.setup_session import EXIT_NOT_SERVED
from acme_manager.agent.setup.agent_files import AgentInstallation, list_undoable_setups
from acme_manager.agent.setup.enroller import HostEnroller
from acme_manager.agent.setup.sites.switching import require_main_file_in_use
from acme_manager.agent.setup.transaction.apply import WebServerTransaction
from acme_manager.agent.setup.transaction.interruption import defer_interruption
from acme_manager.agent.setup.web_servers.change import (
    ConfigFileEdit,
    WebServerConfigChange,
    WebServerDriver,
    read_text_losslessly,
)
from acme_manager.agent.setup.web_servers.detection import detect_web_servers, get_web_server_name
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from acme_manager.agent.setup.web_servers.option_copies import plan_option_copies
from acme_manager.agent.trust.trust_store import read_trusted_roots
from acme_manager.agent.web_config.model import WebConfigUnreadable
from acme_manager.common.cli.prompts import SettingPrompter
from acme_manager.common.config.writing import write_config_file_atomically
from acme_manager.domain.certificates.client_validation import TrustStore


def copy_tls_options(places: AgentInstallation, prompter: SettingPrompter, flags: SetupFlags) -> int:
    """Change the web servers after the user confirms, and return the exit code. Raises AcmeManagerError."""
    certificate_dir = places.get_certificate_dir()

    def is_managed(file: Path) -> bool:
        return file.is_relative_to(certificate_dir)

    servers = {name: server for name, server in detect_web_servers().items() if server.read_sites}
    changes = {name: _plan_change(server, is_managed) for name, server in servers.items()}
    warnings = [warning for change in changes.values() for warning in change.warnings]
    changes = {name: change for name, change in changes.items() if change.edits}
    print_lines([*describe_edits([edit for change in changes.values() for edit in change.edits]), *warnings])
    if changes:
        server_names = " and ".join(servers[name].kind.name for name in changes)
        question = f"Apply these changes and reload {server_names}?"
        if flags.dry_run or not confirm(prompter, question, assume_yes=flags.yes):
            print("Nothing was changed.")
            return 0 if flags.dry_run else 1
        for name, change in changes.items():
            _apply_change(places, servers[name], change, is_managed)
        HostEnroller.for_enrolled_host(places).run_agent_once()  # ends the warning, also on the server
    if warnings:
        return EXIT_NOT_SERVED
    print("\nNo site with a certificate of the agent needs TLS options from another ACME client's folder.")
    return 0


def _plan_change(server: WebServerDriver, is_managed: Callable[[Path], bool]) -> WebServerConfigChange:
    server.require_safe_to_run(())
    require_main_file_in_use(server)
    change = plan_option_copies(server, is_managed)
    if not change.edits:
        return change
    return replace(change, outcomes=server.predict_outcomes(change.edits, NewCertificate(names=(), paths=[os.devnull])))


def _apply_change(
    places: AgentInstallation,
    server: WebServerDriver,
    change: WebServerConfigChange,
    is_managed: Callable[[Path], bool],
) -> None:
    with defer_interruption() as interruption:
        transaction = WebServerTransaction(
            server=server,
            change=change,
            trust=TrustStore(read_trusted_roots(places.get_certificate_dir())),
            interruption=interruption,
            stays_stopped=not server.is_running,
        )
        print_lines(describe_comparison(transaction.run()))
        for setup in list_undoable_setups(places.undo_records):
            if setup.metadata.web_server == get_web_server_name(server):
                for saved_copies in setup.list_saved_web_server_files():
                    _update_saved_copies(server, saved_copies, is_managed)


def _update_saved_copies(
    server: WebServerDriver, saved_copies: Mapping[Path, Path], is_managed: Callable[[Path], bool]
) -> None:
    """Make the same change in an undo record, as if its setup had made the change.

    An undo would otherwise keep the changed lines as somebody's later edits.
    """
    saved_state = [
        ConfigFileEdit(path=path, before="", after=read_text_losslessly(copy)) for path, copy in saved_copies.items()
    ]
    with suppress(WebConfigUnreadable):  # the saved files may include files that no longer exist
        for edit in plan_option_copies(server, is_managed, saved_state).edits:
            if edit.path in saved_copies:
                write_config_file_atomically(saved_copies[edit.path], edit.after.encode("utf-8", "surrogateescape"))

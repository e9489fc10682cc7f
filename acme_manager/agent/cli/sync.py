"""`acme-manager-client sync`: makes this host's certificates follow its sites."""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from contextlib import nullcontext, redirect_stdout
from functools import partial
from pathlib import Path

import attrs

from acme_manager.agent.cli.commands import AGENT
from acme_manager.agent.cli.setup_dialogue import (
    EXIT_NOT_SERVED,
    lock_setup,
)
from acme_manager.agent.cli.sync_flags import SyncFlags
from acme_manager.agent.cli.sync_output import (
    convert_to_json,
)
from acme_manager.agent.cli.sync_steps import sync_host
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.installation.agent_service import require_root_agent
from acme_manager.agent.setup.left_out import forget_undone_names
from acme_manager.agent.setup.sync.model import SyncOptions
from acme_manager.agent.setup.sync.runner import HostSync
from acme_manager.common.cli.commands import ParsedCommandLine, parse_command_line
from acme_manager.common.cli.goflags import exit_with_usage_error, parse_flags_or_exit, split_arguments_and_flags
from acme_manager.common.cli.prompts import run_and_print_errors
from acme_manager.common.errors import Conflict
from acme_manager.domain.certificates.names import normalize_name

_SHARED_FLAGS = ("yes", "dry-run", "json")
_FLAGS_BY_AUTOMATIC_COMMAND = {
    "automatic": ("files-only", "no-redirect", "no-wait"),
    "no-automatic": (),
    "automatic-run": (),
}


def main(invocation: ParsedCommandLine | None = None) -> int:
    """Run the command, by default with the program's arguments, and return its exit code."""
    invocation = invocation or parse_command_line(AGENT, sys.argv[1:])
    names, words = split_arguments_and_flags(SyncFlags, invocation.words)
    flags = parse_flags_or_exit(SyncFlags, invocation.title, words)
    _reject_flags_beside_automatic(flags, names)
    options = SyncOptions(
        site_names=[normalize_name(name) for name in names],
        may_drop=flags.prune or not flags.yes,
        redirects_to_https=not flags.no_redirect,
        keeps_site_files=flags.files_only,
        always_proposes=flags.propose,
        waits_for_confirmation=not flags.no_wait,
    )
    return run_and_print_errors(partial(_run_command, flags, options))


def _reject_flags_beside_automatic(flags: SyncFlags, names: Sequence[str]) -> None:
    given = {field.name.replace("_", "-") for field in attrs.fields(SyncFlags) if getattr(flags, field.name) is True}
    for command, own_flags in _FLAGS_BY_AUTOMATIC_COMMAND.items():
        surplus = [*(f"--{name}" for name in sorted(given - {command, *_SHARED_FLAGS, *own_flags})), *names]
        if command in given and surplus:
            exit_with_usage_error(
                f"acme-manager-client sync: --{command} applies to all sites, and can't be combined with {surplus[0]}: "
                f"remove {surplus[0]}"
            )


def _run_command(flags: SyncFlags, options: SyncOptions) -> int:
    places = AgentInstallation(Path(flags.root))
    places.require_writable()
    require_root_agent(places)
    if not places.config.exists():
        raise Conflict(
            f"this host is not enrolled, because {places.config} does not exist: run the install command from "
            "`acme-manager host add`, or from the Hosts page of the web UI"
        )
    with (
        lock_setup(places, is_dry_run=flags.dry_run) as unlock,
        redirect_stdout(sys.stderr) if flags.json else nullcontext(),
    ):
        host = HostEnroller.for_enrolled_host(places)
        if flags.automatic or flags.no_automatic or flags.automatic_run or places.has_automatic_sync:
            from acme_manager.agent.cli.sync_automatic import run_automatic_command  # other hosts start faster

            result = run_automatic_command(host, flags, options, unlock)
        else:
            result = sync_host(host, flags, unlock, options, partial(HostSync, host, options))
        if not flags.dry_run:
            forget_undone_names(places, result.finished_names)
    if flags.json:
        print(json.dumps(convert_to_json(result), indent=2))
    return 0 if result.is_complete else EXIT_NOT_SERVED

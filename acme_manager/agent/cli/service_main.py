"""`acme-manager-client service`: lists, changes and removes this host's services and destinations."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import TypeVar

from acme_manager.agent.cli.service_change import change_service
from acme_manager.agent.cli.service_flags import (
    ServiceChangeFlags,
    ServiceEditFlags,
    ServiceFlags,
    ServiceListFlags,
    ServiceRemoveFlags,
)
from acme_manager.agent.cli.service_list import list_services
from acme_manager.agent.cli.service_remove import remove_service
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.installation.agent_service import require_root_agent
from acme_manager.common.cli.commands import ParsedCommandLine
from acme_manager.common.cli.goflags import (
    exit_with_usage_error,
    parse_flags,
    parse_flags_or_exit,
    split_arguments_and_flags,
)
from acme_manager.common.cli.prompts import run_and_print_errors
from acme_manager.common.errors import Conflict

FlagsT = TypeVar("FlagsT", bound=ServiceFlags)


def main(invocation: ParsedCommandLine) -> int:
    """Run the subcommand, and return its exit code."""
    return run_and_print_errors(partial(_run_subcommand, invocation))


def _run_subcommand(invocation: ParsedCommandLine) -> int:
    names = invocation.arguments
    match invocation.path[-1].name:
        case "list":
            list_flags = _parse_flags(ServiceListFlags, invocation)
            return list_services(_find_installation(list_flags), names, as_json=list_flags.json)
        case "update":
            change_flags = _parse_flags(ServiceChangeFlags, invocation)
            return change_service(_find_installation(change_flags), names[0], change_flags)
        case _:
            remove_flags = _parse_flags(ServiceRemoveFlags, invocation)
            return remove_service(_find_installation(remove_flags), names[0], remove_flags)


def _parse_flags(flags_class: type[FlagsT], invocation: ParsedCommandLine) -> FlagsT:
    _, words = split_arguments_and_flags(flags_class, invocation.words)
    for name, value in parse_flags(invocation.declared_flags, words).items():
        if value == "":
            exit_with_usage_error(f"{invocation.title}: --{name} is empty: give a value, or 'none' to clear an answer")
    return parse_flags_or_exit(flags_class, invocation.title, words)


def _find_installation(flags: ServiceFlags) -> AgentInstallation:
    places = AgentInstallation(Path(flags.root))
    if isinstance(flags, ServiceEditFlags):
        places.require_writable()
        require_root_agent(places)
    if not places.config.exists():
        raise Conflict(f"this host has no services, because {places.config} does not exist: run an install command")
    return places

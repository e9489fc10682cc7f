"""`acme-manager-client delete`: gives the subcommand the search for readers that undos and removals use."""

from __future__ import annotations

import os
from collections.abc import Collection, Sequence
from functools import partial
from pathlib import Path

import trio

from acme_manager.agent.cli.subcommands import AgentSubcommands
from acme_manager.agent.run.runner import AgentRunner
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.inventory.survey import HostSurvey

_HOST_ROOT = Path("/")


def delete_certificates(runner: AgentRunner, names: Sequence[str]) -> int:
    """Delete the named certificates, and return the exit code. Raises AcmeManagerError."""
    list_uses = partial(list_possible_uses, _HOST_ROOT, Path(runner.flags.config_path))
    return trio.run(AgentSubcommands(runner=runner).delete, names, list_uses)


def list_possible_uses(root: Path, agent_config: Path, paths: Collection[Path]) -> Sequence[str]:
    """Return the readers that would fail without the existing files, and a timeout of the search.

    For a web server whose sites can't be read, the text search has to suffice, because `delete` has no `--force`.
    """
    survey = HostSurvey(AgentInstallation(root), agent_config)
    search = survey.find_readers(list(filter(os.path.exists, paths)), only_direct=True)
    return [*search.readers, *search.timeouts]

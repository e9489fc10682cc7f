"""The parts that the dry runs of the server's commands share."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from prometheus_client import CollectorRegistry

from acme_manager.common.cli.server_user import use_invoker_privileges
from acme_manager.common.config.model import Config, Flags
from acme_manager.common.errors import make_flag_error
from acme_manager.common.ports.storage import Storage
from acme_manager.common.util.files import is_replaced_when_written
from acme_manager.server.services.runtime.storage import must_start_embedded_storage, open_storage
from acme_manager.server.setup.config_diff import describe_config_changes

DRY_RUN_SUMMARY = "Dry run: nothing was changed."


def describe_file_write(file: Path) -> str:
    """Return the line of a dry run for an output file."""
    with use_invoker_privileges():
        is_overwritten = is_replaced_when_written(file)
    return f"Would overwrite {file}" if is_overwritten else f"Would write {file}"


def print_config_changes(old_text: str, new_text: str) -> None:
    """Print the settings that would change, below the line that names `config.yml`."""
    for change in describe_config_changes(old_text, new_text):
        print(f"  {change}")


@asynccontextmanager
async def open_storage_for_dry_run(config: Config, flags: Flags) -> AsyncIterator[Storage]:
    """Open existing storage. Raises ConfigInvalid if that would force a new cluster, which can't be undone."""
    if flags.ring_force_new_cluster and await must_start_embedded_storage(config):
        raise make_flag_error(
            "--ring.force-new-cluster",
            "would remove the other nodes from the storage cluster, so a dry run can't use the flag. Repeat the dry "
            "run without the flag, while the nodes are running",
        )
    async with open_storage(config, flags, CollectorRegistry()) as storage:
        yield storage

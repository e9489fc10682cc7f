"""Tells automatic sync what a person's commands have done. The functions need the journal's lock, and raise OSError."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path

from msgspec.structs import replace

from acme_manager.agent.automatic_sync.state import load_state, save_state
from acme_manager.common.errors import AcmeManagerError
from acme_manager.common.util.clock import SystemClock


@contextmanager
def leaving_out(folder: Path, names: Collection[str]) -> Iterator[None]:
    """Leave out the names whose changes the block undoes. They are stored first, because a kill may end the block."""
    state = load_state(folder)
    unix_now = SystemClock().now().timestamp()
    save_state(folder, replace(state, undone_names=state.undone_names.union(names), next_run_at=unix_now))
    try:
        yield
    except AcmeManagerError:  # the sites were rolled back
        save_state(folder, state)
        raise


def record_manual_sync(folder: Path, finished_names: Collection[str]) -> None:
    """Forget the past of the names that a person's `sync` has served, and have the other names examined again."""
    state = load_state(folder)
    updated = replace(
        state,
        names={name: record for name, record in state.names.items() if name not in finished_names},
        repair_times={name: times for name, times in state.repair_times.items() if name not in finished_names},
        undone_names=state.undone_names.difference(finished_names),
        next_run_at=SystemClock().now().timestamp() if state.error or state.names else state.next_run_at,
    )
    if updated != state:
        save_state(folder, updated)

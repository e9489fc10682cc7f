"""What the runs of automatic sync remember. Times are Unix seconds. Reading and writing block.

Only a command that holds the journal's lock writes the state. Each host has its own file, because hosts can share a
`certificate_dir`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

import msgspec

from acme_manager.agent.files.folders import write_text_durably
from acme_manager.agent.files.layout import AUTOMATIC_SYNC_STATE_FILE_PREFIX
from acme_manager.agent.host.identity import get_reported_host_name
from acme_manager.domain.clock_skew import should_wait_until
from acme_manager.domain.hosts.automatic_sync import AutomaticChange, PendingNameState
from acme_manager.domain.hosts.migration import MigrationCredentials
from acme_manager.domain.hosts.sync import NameResult, NameStatus

MAX_RETRY_DELAY_SECONDS = 86400.0


class PendingNameRecord(msgspec.Struct, frozen=True, kw_only=True):
    """Why a name has no managed certificate yet, and when automatic sync tries again."""

    state: PendingNameState
    detail: str = ""
    since: float = 0
    failure_count: int = 0  # of the attempts for this name
    retry_at: float = 0
    held_site_digest: str = ""  # unless the name's site changes, no attempt precedes `retry_at`
    last_status: NameStatus | None = None  # of the server's verification; None: the agent's service does not repeat it

    def has_news(self, result: NameResult) -> bool:
        """Return True if a new verification calls for a run. A record without a retry was not ready for an order."""
        return result.status is not self.last_status or (result.is_ready and not self.retry_at)


class AutomaticSyncState(msgspec.Struct, frozen=True, kw_only=True):
    """The result of the earlier runs."""

    last_run_at: float = 0
    agent_version: str = ""  # of the last run
    examined_digest: str = ""  # of the web servers' files at the start of the last run
    next_run_at: float = 0  # 0: only a change starts a run
    error: str = ""  # that has stopped the last run
    error_since: float = 0
    error_count: int = 0  # in a row
    names: Mapping[str, PendingNameRecord] = {}
    proposal: MigrationCredentials | None = None  # that waits for a person
    repair_times: Mapping[str, Sequence[float]] = {}  # when each name's site has got lost lines back
    changes: Sequence[AutomaticChange] = ()
    older_site_names: frozenset[str] | None = None  # of the plain sites from before automatic sync; None: unknown yet

    def is_retry_due(self, unix_now: float) -> bool:
        """Return True if the time of the next run has come."""
        return bool(self.next_run_at) and not should_wait_until(self.next_run_at, unix_now, MAX_RETRY_DELAY_SECONDS)


def get_state_path(folder: Path) -> Path:
    """Return this host's file in the agent's certificate folder."""
    return folder / f"{AUTOMATIC_SYNC_STATE_FILE_PREFIX}{get_reported_host_name()}.json"


def load_state(folder: Path) -> AutomaticSyncState:
    """Return the stored state; empty if the file is missing or damaged. Raises OSError."""
    try:
        return msgspec.json.decode(get_state_path(folder).read_bytes(), type=AutomaticSyncState)
    except (FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError):
        return AutomaticSyncState()


def record_manual_sync(folder: Path, finished_names: Collection[str], unix_now: float) -> None:
    """Forget the past of the names that a person's `sync` has served, and have the other names examined again."""
    state = load_state(folder)
    updated = msgspec.structs.replace(
        state,
        names={name: record for name, record in state.names.items() if name not in finished_names},
        repair_times={name: times for name, times in state.repair_times.items() if name not in finished_names},
        next_run_at=unix_now if state.error or state.names else state.next_run_at,
    )
    if updated != state:
        save_state(folder, updated)


def save_state(folder: Path, state: AutomaticSyncState) -> None:
    """Store the state, which only root can read because of the proposal's secret. Raises OSError."""
    write_text_durably(get_state_path(folder), msgspec.json.encode(state, order="deterministic").decode())

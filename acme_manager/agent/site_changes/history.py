"""Stores which names the sites of each certificate have had, so that `sync` can tell a removed name from any other.

Each host has its own file, because hosts can share a `certificate_dir`. Without a
readable file, no name counts as removed. Reading and writing block.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from pathlib import Path

import msgspec
from msgspec.structs import replace

from acme_manager.agent.files.folders import lock_folder, write_text_durably
from acme_manager.agent.files.layout import SITE_HISTORY_FILE_PREFIX
from acme_manager.agent.host.identity import get_reported_host_name
from acme_manager.agent.site_changes.model import SiteBlock, SiteHistory
from acme_manager.agent.site_changes.names import select_site_names
from acme_manager.domain.certificates.wildcards import is_name_covered

MAX_HISTORY_NAMES = 20_000


def add_to_history(history: SiteHistory, blocks: Iterable[SiteBlock], identities: Collection[str]) -> SiteHistory:
    """Return the history with the names that the blocks' managed certificates cover.

    Certificates that are not among the installed `identities` stay, because an undo can bring them back. They are the
    first to go from a full history. A certificate that does not fit never loses a name.
    """
    site_names = {identity: set(names) for identity, names in history.site_names.items()}
    sources = dict(history.sources)
    for block in sorted(blocks, key=lambda block: block.is_editable):  # the last source of a name counts
        for name in select_site_names(block.names) if block.identities else ():
            for file in block.certificates:
                if file.identity and is_name_covered(file.names, name):
                    site_names.setdefault(file.identity, set()).add(name)
                    sources[name] = block.source
    kept = {}
    free_count = MAX_HISTORY_NAMES
    for identity in sorted(site_names, key=lambda identity: (identity not in identities, identity)):
        if len(site_names[identity]) <= free_count:
            kept[identity] = frozenset(site_names[identity])
            free_count -= len(kept[identity])
    kept_sources = {name: sources[name] for names in kept.values() for name in names if name in sources}
    return replace(history, site_names=kept, sources=kept_sources)


def get_history_path(folder: Path) -> Path:
    """Return this host's file in the agent's certificate folder."""
    return folder / f"{SITE_HISTORY_FILE_PREFIX}{get_reported_host_name()}.json"


def load_history(folder: Path) -> SiteHistory:
    """Return the stored history; empty if the file is missing, unreadable or damaged."""
    return _read_file(folder) or SiteHistory()


def is_history_damaged(folder: Path) -> bool:
    """Return True if the file exists, but is unreadable or damaged."""
    return _read_file(folder) is None


def _read_file(folder: Path) -> SiteHistory | None:
    try:
        return msgspec.json.decode(get_history_path(folder).read_bytes(), type=SiteHistory)
    except FileNotFoundError:
        return SiteHistory()
    except (OSError, msgspec.DecodeError, UnicodeDecodeError):
        return None


def update_history(
    folder: Path,
    blocks: Collection[SiteBlock],
    identities: Collection[str],
    left_out_names: Collection[str] | None = None,
) -> SiteHistory:
    """Add the blocks' names to the stored history, and return the result. Writes only a change. Raises OSError.

    `left_out_names` replace the stored names, unless they are None.
    """

    def update(stored: SiteHistory) -> SiteHistory:
        history = add_to_history(stored, blocks, identities)
        return history if left_out_names is None else replace(history, left_out_names=frozenset(left_out_names))

    history = load_history(folder)
    if update(history) == history:
        return history
    with lock_folder(folder):  # the agent's service and a setup command may write at the same time
        history = update(load_history(folder))
        write_text_durably(get_history_path(folder), msgspec.json.encode(history, order="deterministic").decode())
    return history

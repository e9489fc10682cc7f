"""Finds the entries whose host keys belong to a token that this host has lost, or has copied from another machine."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import cache

import trio
from msgspec.structs import replace

from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.inventory.host import HostInventory
from acme_manager.agent.setup.inventory.model import Candidate
from acme_manager.agent.setup.site_observation import index_renamed_sites
from acme_manager.agent.setup.web_servers.key_types import read_leaf_certificate
from acme_manager.agent.state.state_file import open_state_file
from acme_manager.domain.certificates.keys import encryption_to_key_type


def add_stranded_entries(inventory: HostInventory, facts: HostFacts, held_uids: Collection[str]) -> HostInventory:
    """Return the inventory with a candidate for each entry with a host key that gets no further version.

    `held_uids` are the certificates whose keys stay with this host's token. Raises AcmeManagerError and OSError.
    """
    stranded = _list_stranded_entries(facts, held_uids)
    taken_names = {name for candidate in stranded if candidate.former_names for name in candidate.names}
    others = []
    for candidate in inventory.candidates:
        names = [name for name in candidate.names if candidate.file or name not in taken_names]
        if names:
            others.append(replace(candidate, names=names))
    return replace(inventory, candidates=[*stranded, *others])


def _list_stranded_entries(facts: HostFacts, held_uids: Collection[str]) -> Sequence[Candidate]:
    """Return the entries' candidates. If an entry's sites were renamed, as on a staging copy, it gets their names."""
    config = facts.config
    if config is None:
        return []
    entries = trio.run(lambda: open_state_file(config.common, read_only=True)).entries
    read_renamed_sites = cache(lambda: index_renamed_sites(facts))
    candidates = []
    for identity in config.certificates_by_identity:
        entry = entries.get(identity)
        paths = get_certificate_paths(facts.common, identity)
        if entry is None or entry.uid in held_uids or not paths.host_key_marker.exists():
            continue
        leaf = read_leaf_certificate(paths.certificate)
        users = facts.list_users(facts.find_readers(paths.list_public_paths()).references)
        names = list(dict.fromkeys(filter(None, (entry.domain, *entry.san.split(",")))))
        site_names = read_renamed_sites().get(identity) if all(user.web_server for user in users) else None
        candidates.append(
            Candidate(
                names=site_names or names,
                users=[user for user in users if user.web_server],
                key_type=encryption_to_key_type(leaf.encryption) if leaf else "",
                replaced_uid=entry.uid,
                former_names=names if site_names else (),
            )
        )
    return candidates

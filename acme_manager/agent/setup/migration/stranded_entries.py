"""Finds the entries whose host keys belong to a token that this host has lost, or has copied from another machine."""

from __future__ import annotations

from collections.abc import Collection, Sequence

import trio

from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.inventory.model import Candidate
from acme_manager.agent.setup.web_servers.key_types import read_leaf_certificate
from acme_manager.agent.state.state_file import open_state_file
from acme_manager.domain.certificates.keys import encryption_to_key_type


def list_stranded_entries(facts: HostFacts, held_uids: Collection[str]) -> Sequence[Candidate]:
    """Return a candidate for each entry with a host key that gets no further version. Raises AcmeManagerError.

    `held_uids` are the certificates whose keys stay with this host's token.
    """
    config = facts.config
    if config is None:
        return []
    entries = trio.run(lambda: open_state_file(config.common, read_only=True)).entries
    candidates = []
    for identity in config.certificates_by_identity:
        entry = entries.get(identity)
        paths = get_certificate_paths(facts.common, identity)
        if entry is None or entry.uid in held_uids or not paths.host_key_marker.exists():
            continue
        leaf = read_leaf_certificate(paths.certificate)
        users = facts.list_users(facts.find_readers(paths.list_public_paths()).references)
        candidates.append(
            Candidate(
                names=list(dict.fromkeys(filter(None, (entry.domain, *entry.san.split(","))))),
                users=[user for user in users if user.web_server],
                key_type=encryption_to_key_type(leaf.encryption) if leaf else "",
                replaced_uid=entry.uid,
            )
        )
    return candidates

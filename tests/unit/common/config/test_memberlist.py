"""Flags of the gossip library that existing unit files may have."""

from __future__ import annotations

import pytest

from acme_manager.common.config.flags import list_ineffective_flags
from acme_manager.common.config.model import Flags
from acme_manager.common.errors import ConfigInvalid


def test_ineffective_flags_are_reported_when_set() -> None:
    given = Flags().ring_memberlist
    assert list_ineffective_flags(given) == []
    changed = {**given, "abort-if-join-fails": True, "gossip-nodes": 5}
    assert list_ineffective_flags(changed) == ["--ring.memberlist.abort-if-join-fails"]


def test_unencrypted_gossip_is_not_presented_as_encrypted() -> None:
    with pytest.raises(ConfigInvalid, match=r"common\.ring_keys"):
        list_ineffective_flags({**Flags().ring_memberlist, "tls-enabled": True})

from __future__ import annotations

from typing import Any

import pytest

from acme_manager.common.config.flags import Flags
from acme_manager.server.ring.config import RingConfig


def test_unset_flags_use_defaults() -> None:
    assert RingConfig.from_flags(Flags()) == RingConfig()


def test_flags_are_obeyed() -> None:
    flags = Flags()
    given = dict(flags.ring_memberlist) | {
        "cluster-label": "prod",
        "cluster-label-verification-disabled": True,
        "delegate-version": 5,
        "gossip-interval": 0.5,
        "pullpush-interval": 0.0,
        "rejoin-interval": 7.0,
        "dead-node-reclaim-time": 8.0,
    }
    config = RingConfig.from_flags(Flags(ring_memberlist=given))
    assert config == RingConfig(
        label="prod",
        verify_label=False,
        delegate_version=5,
        gossip_interval=0.5,
        push_pull_interval=0.0,
        rejoin_interval=7.0,
        dead_reclaim=8.0,
    )


@pytest.mark.parametrize(
    ("knobs", "room"),
    [({}, 1371), ({"label": "prod"}, 1365), ({"label": "ä"}, 1367)],
)
def test_envelope_overhead_reduces_packet_budget(knobs: dict[str, Any], room: int) -> None:
    assert RingConfig(**knobs).payload_budget == room


@pytest.mark.parametrize(
    ("members", "times"), [(1, 8), (9, 8), (10, 8), (99, 8), (100, 12), (999, 12), (1000, 16), (9999, 16)]
)
def test_a_message_is_sent_more_often_in_a_larger_ring_and_eight_times_at_least(members: int, times: int) -> None:
    assert RingConfig().transmit_limit(members) == times


@pytest.mark.parametrize(("version", "vsn"), [(0, (1, 5, 2, 0, 0, 0)), (5, (1, 5, 2, 2, 5, 5))])
def test_version_vector_has_six_entries(version: int, vsn: tuple[int, ...]) -> None:
    assert RingConfig(delegate_version=version).vsn == bytes(vsn)

"""Keeps a destination's target, such as its ARN and its known keys, when the destination gets another certificate."""

from __future__ import annotations

from functools import partial

import attrs

from acme_manager.agent.config.model import AgentConfig
from acme_manager.agent.setup.targets.remote.existing import list_delivered_entries
from acme_manager.agent.state.model import AgentState, destination_delivery_key
from acme_manager.agent.state.state_file import open_state_file


def move_target(name: str, old_identity: str, new_identity: str, state: AgentState) -> AgentState:
    """Return the state in which a destination's target and its last delivery belong to another entry."""
    targets = dict(state.targets.get(name, {}))
    if old_identity not in targets:
        return state
    targets[new_identity] = targets.pop(old_identity)
    deliveries = dict(state.destination_deliveries)
    old_key = destination_delivery_key(name, old_identity)
    if old_key in deliveries:
        deliveries[destination_delivery_key(name, new_identity)] = deliveries.pop(old_key)
    return attrs.evolve(state, targets={**state.targets, name: targets}, destination_deliveries=deliveries)


async def follow_moved_destinations(before: AgentConfig, after: AgentConfig) -> None:
    """Move the target of each destination whose only certificate differs between two configurations. Raises OSError."""
    for name in after.destinations:
        match list_delivered_entries(before, name), list_delivered_entries(after, name):
            case [old], [new] if old.identity != new.identity:
                move = partial(move_target, name, old.identity, new.identity)
                await (await open_state_file(after.common)).apply_change(move)

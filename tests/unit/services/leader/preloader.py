"""Builds the state preloader of a test node."""

from __future__ import annotations

from acme_manager.services.leader.preload import StatePreloader
from tests.unit.services.harness import World


def preload(world: World) -> StatePreloader:
    return StatePreloader(deps=world.base, snapshot=world.reconciler.snapshot)

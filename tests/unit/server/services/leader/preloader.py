"""Builds the state preloader of a test node."""

from __future__ import annotations

from acme_manager.server.services.leader.preload import StatePreloader
from tests.unit.server.services.harness import Harness


def preload(harness: Harness) -> StatePreloader:
    return StatePreloader(deps=harness.base, snapshot=harness.reconciler.snapshot)

"""Creates the inventory of discovered certificates, and registers the background tasks."""

from __future__ import annotations

from functools import partial

from acme_manager.services.discovery.inventory import IGNORED_PREFIX, Sightings
from acme_manager.services.runtime.dependencies import Base

# Runs without a change do nothing.
_TELL_INTERVAL = 300.0
_SAVE_INTERVAL = 10.0


def make_sightings(base: Base) -> Sightings:
    """Build the inventory of discovered certificates, and register its background tasks."""
    tasks = base.duties
    inventory = Sightings(base)
    tasks.follow(inventory.following)
    tasks.always.run(tasks.once_loaded(tasks.always.worker(_TELL_INTERVAL, "news of certificates", inventory.tell)))
    tasks.leading.run(partial(inventory.lasting, tasks.leading.worker(_SAVE_INTERVAL, "sightings", inventory.save)))
    tasks.upkeep.append(inventory.tidy)
    tasks.kept.append(IGNORED_PREFIX)
    return inventory

"""Creates the inventory of discovered certificates, and registers the background tasks."""

from __future__ import annotations

from functools import partial

from acme_manager.services.discovery.inventory import IGNORED_PREFIX, Sightings
from acme_manager.services.runtime.dependencies import Base

_TELL_INTERVAL, _SAVE_INTERVAL = 300.0, 10.0  # seconds; runs without a change do nothing


def make_sightings(base: Base) -> Sightings:
    """Make the table of it."""
    duties, sightings = base.duties, Sightings(base)
    duties.follow(sightings.following)
    duties.always.run(duties.once_loaded(duties.always.worker(_TELL_INTERVAL, "news of certificates", sightings.tell)))
    duties.leading.run(partial(sightings.lasting, duties.leading.worker(_SAVE_INTERVAL, "sightings", sightings.save)))
    duties.upkeep.append(sightings.tidy)
    duties.kept.append(IGNORED_PREFIX)
    return sightings

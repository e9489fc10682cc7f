"""Opens the web UI to anonymous viewers."""

from __future__ import annotations

import attrs

from acme_manager.server.services.settings import Settings


def enable_public_read(settings: Settings) -> None:
    settings.apply_config(attrs.evolve(settings.config, ui=attrs.evolve(settings.config.ui, public_read=True)))

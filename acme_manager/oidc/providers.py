"""Caches the client for the configured OpenID Connect provider."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

import httpx

from acme_manager.config.ui import OidcConfig
from acme_manager.ports.clock import Clock

if TYPE_CHECKING:
    from acme_manager.oidc.provider import OpenIdProvider


class OpenIdProviders:
    """Holds the client for the current configuration, so that its cached metadata and keys are reused."""

    def __init__(self, clock: Clock, wire: httpx.AsyncBaseTransport | None = None) -> None:
        self._clock = clock
        self._wire = wire
        self._last: tuple[Mapping[str, str], OpenIdProvider] | None = None

    def of(self, config: OidcConfig, environ: Mapping[str, str]) -> OpenIdProvider:
        """Return the cached client, or a new one if the configuration or environment has changed."""
        from acme_manager.oidc.provider import OpenIdProvider  # noqa: PLC0415 few need it and its libraries

        if self._last is None or self._last[0] != environ or self._last[1].config != config:
            self._last = environ, OpenIdProvider(config, environ, self._clock, self._wire)
        return self._last[1]

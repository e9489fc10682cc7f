"""Caches the client for the configured OpenID Connect provider."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

import httpx

from acme_manager.common.config.ui import OidcConfig
from acme_manager.common.ports.clock import Clock

if TYPE_CHECKING:
    from acme_manager.server.oidc.provider import OidcClient


class OidcClientCache:
    """Holds the client for the current configuration, so that its cached metadata and keys are reused."""

    def __init__(self, clock: Clock, http_transport: httpx.AsyncBaseTransport | None = None) -> None:
        self._clock = clock
        self._http_transport = http_transport
        self._cached: tuple[Mapping[str, str], OidcClient] | None = None

    def get_client(self, config: OidcConfig, environ: Mapping[str, str]) -> OidcClient:
        """Return the cached client, or a new one if the configuration or environment has changed."""
        from acme_manager.server.oidc.provider import OidcClient  # noqa: PLC0415 few need it and its libraries

        if self._cached is None or self._cached[0] != environ or self._cached[1].config != config:
            self._cached = environ, OidcClient(config, environ, self._clock, self._http_transport)
        return self._cached[1]

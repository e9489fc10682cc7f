"""The client for the supervisor's administrative requests to OpenBao, which use the AppRole `keeper`."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any, Self

import msgspec
import trio
from hvac.api.auth_methods import AppRole

from acme_manager.common.config.model import VaultConfig
from acme_manager.common.errors import EmbeddedStorageFailed
from acme_manager.common.storage.errors import VaultNoResponseError, VaultResponseError
from acme_manager.common.storage.transport import VaultTransport
from acme_manager.common.util.concurrency import raise_on_timeout
from acme_manager.server.embedded_storage.folder import is_storage_folder_locked
from acme_manager.server.embedded_storage.timeouts import REQUEST_TIMEOUT_SECONDS, RESTART_TIMEOUT_SECONDS

_RESTART_POLL_SECONDS = 0.1


class BaoHealth(msgspec.Struct, frozen=True, kw_only=True):
    """OpenBao's unauthenticated health report. `standby` is also true if the cluster has no active node."""

    initialized: bool
    sealed: bool
    standby: bool
    version: str
    cluster_id: str = ""
    server_time_utc: int = 0


class BaoAdminClient:
    """Sends administrative requests to an OpenBao: the local one by its socket, or another node's over mutual TLS."""

    def __init__(self, config: VaultConfig) -> None:
        self._transport = VaultTransport(config, io_timeout=REQUEST_TIMEOUT_SECONDS, max_connections=2)
        method = AppRole(self._transport.adapter)
        self._login = partial(
            method.login, config.role_id, config.secret_id, use_token=False, mount_point=config.mount_path
        )

    @property
    def token(self) -> str:
        """The token of the last login."""
        return self._transport.adapter.token or ""

    async def fetch_health(self) -> BaoHealth:
        """Return OpenBao's health report, which needs no login. Raises NoResponse."""
        report = await self._transport.get_unauthenticated("sys/health")
        try:
            return msgspec.convert(report, BaoHealth)
        except msgspec.ValidationError:  # the response has only errors, for example while a snapshot is restored
            raise VaultNoResponseError(f"does not report its health: {report.get('errors')}") from None

    async def is_responding(self) -> bool:
        """Return True if OpenBao responds at all."""
        try:
            await self.fetch_health()
        except VaultNoResponseError:
            return False
        return True

    async def wait_for_running_server(self, folder: Path) -> bool:
        """Return True once the local OpenBao responds, or False if no server uses the storage in `folder`.

        A server keeps the folder locked while it restarts OpenBao. Raises EmbeddedStorageFailed if OpenBao stays down.
        """
        down_error = EmbeddedStorageFailed(
            f"the server is running, but its embedded storage in {folder} is down: see the server log"
        )
        was_down = False
        with raise_on_timeout(RESTART_TIMEOUT_SECONDS, down_error):
            while not await self.is_responding():
                if not is_storage_folder_locked(folder):
                    return False
                was_down = True
                await trio.sleep(_RESTART_POLL_SECONDS)
        if was_down:
            await self._wait_for_active_node()
        return True

    async def _wait_for_active_node(self) -> None:
        """Give a restarted OpenBao time to unseal and elect. If that fails, the command's own request reports why."""
        with trio.move_on_after(RESTART_TIMEOUT_SECONDS):
            while True:
                try:
                    await self.log_in()
                except (VaultNoResponseError, VaultResponseError):
                    await trio.sleep(_RESTART_POLL_SECONDS)
                else:
                    return

    async def log_in(self) -> None:
        """Log in. That is a write, so it succeeds only if the whole cluster works. Raises NoResponse, ErrorResponse."""
        response = await self._transport.send_request(self._login, abandon_on_cancel=True)
        self._transport.adapter.token = response["auth"]["client_token"]

    async def send_request(self, method: str, path: str, body: Mapping[str, Any] | None = None) -> dict[str, Any]:
        """Send a request below `/v1/`, and log in for it if necessary. Raises NoResponse, ErrorResponse."""
        request = partial(self._transport.adapter.request, method, f"/v1/{path}", json=body)
        if self._transport.adapter.token is not None:
            try:
                return await self._transport.send_request(request, abandon_on_cancel=True)
            except VaultResponseError as refusal:
                if refusal.status != 403:  # otherwise the token may have expired
                    raise
        await self.log_in()
        return await self._transport.send_request(request, abandon_on_cancel=True)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        """Close the client's connections. The token expires automatically."""
        with trio.move_on_after(1, shield=True):
            await self._transport.close()

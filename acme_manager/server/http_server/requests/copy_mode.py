"""Limits a test copy of a backup to logins and reads."""

from __future__ import annotations

from acme_manager.common.errors import Conflict, Unavailable
from acme_manager.domain.cluster.copy_mode import TEST_COPY_NOTICE
from acme_manager.server.http_server.requests.request import ApiRequest

_READ_METHODS = frozenset({"GET", "HEAD", "OPTIONS"})
_LOGIN_AND_DOWNLOAD_PATHS = frozenset(
    {
        "/ui/login",
        "/ui/login-owner",
        "/ui/logout",
        "/ui/certificate-key",
        "/api/v1/certificates/key",
        "/api/v1/certificates/pkcs12",
    }
)


def refuse_changes_and_agents(request: ApiRequest) -> None:
    """Raise Conflict for a change, and Unavailable for an agent, which then keeps its files."""
    message = f"{TEST_COPY_NOTICE}. Use the production server"
    if request.headers.get("User-Agent", "").startswith("acme-manager-client/"):
        raise Unavailable(message)
    if request.method not in _READ_METHODS and request.path not in _LOGIN_AND_DOWNLOAD_PATHS:
        raise Conflict(message)

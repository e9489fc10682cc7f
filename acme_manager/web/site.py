"""The ASGI application that combines the API, the web UI and the ACME server."""

from __future__ import annotations

from quart import Blueprint, Response
from werkzeug.exceptions import HTTPException
from werkzeug.wrappers import Response as WerkzeugResponse

from acme_manager.acme_server.api import ROUTES as ACME_ROUTES
from acme_manager.acme_server.server import APP_EXTENSION_KEY, AcmeServer
from acme_manager.api.app import ApiApplication, ApiLimits
from acme_manager.api.endpoint import TLS_EXTENSION
from acme_manager.api.forward import LeaderForwarder
from acme_manager.api.request import ApiRequest, current_request
from acme_manager.api.tls import ServerTlsManager
from acme_manager.services.wiring import Services
from acme_manager.web import (
    acme_clients,
    approvals,
    assets,
    audit,
    bulk_operations,
    certificate,
    certificate_changes,
    certificates,
    cluster,
    compliance,
    deleted_certificates,
    discovery,
    dns,
    heatmap,
    hosts,
    install_scripts,
    inventory,
    issuers,
    key_compromise,
    legacy,
    live,
    login,
    manual,
    notifications,
    offboarding,
    overview,
    private_ca,
    search,
    teams,
    token_list,
    tokens,
)
from acme_manager.web.page import render_error_page, wants_json

# Forbid resources from other hosts, inline scripts and styles, and framing.
SECURITY_HEADERS = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "connect-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
    "Referrer-Policy": "same-origin",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Permissions-Policy": "camera=(), geolocation=(), microphone=()",
    "Cache-Control": "no-store",
}

UI_BLUEPRINTS: tuple[Blueprint, ...] = (
    assets.routes,
    live.routes,
    inventory.routes,
    heatmap.routes,
    login.routes,
    overview.routes,
    search.routes,
    token_list.routes,
    tokens.routes,
    teams.routes,
    offboarding.routes,
    approvals.routes,
    acme_clients.routes,
    issuers.routes,
    private_ca.routes,
    audit.routes,
    dns.routes,
    hosts.routes,
    install_scripts.routes,
    certificates.routes,
    certificate.routes,
    deleted_certificates.routes,
    certificate_changes.routes,
    key_compromise.routes,
    discovery.routes,
    cluster.routes,
    bulk_operations.routes,
    notifications.routes,
    legacy.routes,
    compliance.routes,
    manual.routes,
)


class WebApplication(ApiApplication):
    """The ASGI application that serves the API, the web UI and ACME clients.

    It starts no tasks and opens no connections. `tls` is the TLS setup of its listener.
    """

    def __init__(
        self,
        services: Services,
        settings: ApiLimits,
        forwarder: LeaderForwarder,
        acme: AcmeServer | None = None,
        tls: ServerTlsManager | None = None,
    ) -> None:
        super().__init__(services, settings, forwarder, (*UI_BLUEPRINTS, *ACME_ROUTES))
        self.extensions |= {
            APP_EXTENSION_KEY: acme,
            TLS_EXTENSION: tls,
            login.EXTENSION: login.LoginThrottleAndMetrics(services.registry),
        }

    async def handle_request(self, request: ApiRequest) -> Response | WerkzeugResponse:  # type: ignore[override]
        """Add security headers to every response below `/ui`: pages, JSON, files and errors."""
        response = await super().handle_request(request)
        if request.path == "/ui" or request.path.startswith("/ui/"):
            for name, value in SECURITY_HEADERS.items():
                response.headers.setdefault(name, value)
        return response

    async def handle_user_exception(self, error: Exception | BaseExceptionGroup) -> Response | HTTPException:
        """Return errors below `/ui/` as a page, unless the caller wants JSON."""
        response = await super().handle_user_exception(error)
        is_page = current_request().path.startswith("/ui/") and not wants_json()
        if is_page and isinstance(response, Response) and response.status_code >= 400:
            return await render_error_page(error, response)
        return response

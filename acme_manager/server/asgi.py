"""The ASGI application that combines the API, the web UI and the ACME server."""

from __future__ import annotations

from quart import Response
from werkzeug.exceptions import HTTPException
from werkzeug.wrappers import Response as WerkzeugResponse

from acme_manager.server.acme_server.api import ROUTES as ACME_ROUTES
from acme_manager.server.acme_server.server import APP_EXTENSION_KEY, AcmeServer
from acme_manager.server.api.routes import API_BLUEPRINTS
from acme_manager.server.http_server.app import ApiApplication, ApiLimits
from acme_manager.server.http_server.endpoint import TLS_EXTENSION
from acme_manager.server.http_server.forwarding.forward import LeaderForwarder
from acme_manager.server.http_server.requests.request import ApiRequest, current_request
from acme_manager.server.http_server.tls.contexts import ServerTlsManager
from acme_manager.server.services.wiring import Services
from acme_manager.server.web.access import login
from acme_manager.server.web.certificates.renamed import redirect_to_renamed_certificate
from acme_manager.server.web.rendering.page import render_error_page, wants_json
from acme_manager.server.web.routes import UI_BLUEPRINTS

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
        super().__init__(services, settings, forwarder, (*API_BLUEPRINTS, *UI_BLUEPRINTS, *ACME_ROUTES))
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
        is_ui = current_request().path.startswith("/ui/")
        redirect = await redirect_to_renamed_certificate(error) if is_ui else None
        if redirect is not None:
            return redirect
        response = await super().handle_user_exception(error)
        is_page = is_ui and not wants_json()
        if is_page and isinstance(response, Response) and response.status_code >= 400:
            return await render_error_page(error, response)
        return response

"""Status routes: health, forecast, metrics, plugins, workers, and the OpenAPI document with Swagger UI."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Annotated, Literal

import flask_swagger_ui
import msgspec
import trio
from msgspec import Meta
from prometheus_client import exposition
from quart import Blueprint, Response, abort, current_app

from acme_manager.actions.cluster import WorkerRunResponse, describe_worker_runs
from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.times import format_rfc3339
from acme_manager.errors import InvalidRequest
from acme_manager.http_server.forwarding.forward import runs_on_leader
from acme_manager.http_server.openapi import API_KEY_SCHEME, BEARER_SCHEME, Text, build_openapi_document, describe_route
from acme_manager.http_server.requests.auth import describe_admin_route, require_token_or_api_key
from acme_manager.http_server.requests.query import parse_query
from acme_manager.http_server.requests.request import current_request, current_services
from acme_manager.http_server.responses.json import build_chunked_response, build_struct_from_attributes, json_response
from acme_manager.http_server.responses.problem_kinds import ALL_PROBLEM_KINDS
from acme_manager.services.alerts.system import compute_system_alerts
from acme_manager.services.health.checks import PluginStatus
from acme_manager.services.health.rollout import is_rollout_exempt_from_isolation
from acme_manager.services.limits.ca_budgets import report_issuer_budgets
from acme_manager.services.runtime.readiness import HealthResults
from acme_manager.util.gzip_parts import compress_with_gzip

routes = Blueprint("system", __name__)

_READINESS_TIMEOUT_SECONDS = 0.7  # by default, Kubernetes waits 1 s and HAProxy 2 s
_COMPRESSION_LIMITER = trio.CapacityLimiter(1)
plugin_routes = Blueprint("plugins", __name__)
worker_routes = Blueprint("workers", __name__, url_prefix="/api/v1/workers")
swagger_routes = Blueprint("swagger", __name__, url_prefix="/swagger")

_OPENAPI_EXTENSION = "acme_manager.openapi"
_SWAGGER_DIRECTORY = trio.Path(flask_swagger_ui.__file__).with_name("dist")

# An allow-list, so that no path from a request reaches the file system.
_SWAGGER_ASSET_TYPES = {
    "swagger-ui.css": "text/css; charset=utf-8",
    "swagger-ui-bundle.js": "text/javascript; charset=utf-8",
    "favicon-16x16.png": "image/png",
    "favicon-32x32.png": "image/png",
}

_SWAGGER_PAGE = """<!doctype html>
<html lang=en>
<meta charset=utf-8>
<title>ACME Manager: API</title>
<link rel=stylesheet href=swagger-ui.css>
<link rel=icon type=image/png href=favicon-32x32.png>
<div id=swagger-ui></div>
<script src=swagger-ui-bundle.js></script>
<script src=start.js></script>
</html>
"""

_SWAGGER_START_SCRIPT = (
    'SwaggerUIBundle({url: "doc.json", dom_id: "#swagger-ui", deepLinking: true, validatorUrl: null});\n'
)

# The UI sets style attributes and has its icons in data URLs; everything else comes from this server.
_SWAGGER_SECURITY_HEADERS = {
    "X-Content-Type-Options": "nosniff",
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; "
    "img-src 'self' data:; connect-src 'self'; frame-ancestors 'none'; base-uri 'none'",
}
forecast_routes = Blueprint("forecast", __name__, url_prefix="/api/v1/forecast")


WorkerRunListResponse = list[WorkerRunResponse]


class PluginRunResponse(msgspec.Struct, frozen=True, kw_only=True):
    """One execution of a plugin.

    `action` is `present`, `cleanup`, `describe` or `hook`, and `at` is the start time (RFC 3339). `outcome` is the exit
    code, or `timeout`, `refused`, `output` (too much output) or `cancelled`.
    """

    action: str
    at: str
    seconds: float
    outcome: str


class PluginResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A configured plugin.

    `verified` is true if the plugin has a checksum, which is checked before each run. `variables` are the names of the
    environment variables in its `env`. `summary` is the plugin's own description. `timeout` is in seconds.
    """

    name: str
    type: str
    path: str
    verified: bool
    timeout: float
    user: str
    variables: list[str]
    summary: str
    last_run: PluginRunResponse | msgspec.UnsetType = msgspec.UNSET


class ReadinessResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The result of the readiness probe. `parts` maps each component to `ok` or to an error message."""

    ready: bool
    parts: dict[str, str]


class OutageForecastResponse(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The first predicted outage: the certificate error that clients will see if nobody intervenes.

    - `until`: when the outage begins (RFC 3339).
    - `certificate`, `host`: the affected certificate and host.
    - `crl_issuer`: replaces `certificate` if the outage is the expiry of this issuer's CRL on `host`.
    - `reason`, `advice`: the cause and the fix.
    - `unseen`: the number of certificates whose deployment was not verified within the last day. For these
      certificates, the forecast only covers renewal on the server.
    """

    until: str = ""
    certificate: dict[str, str] = {}
    crl_issuer: str = ""
    host: str = ""
    reason: str = ""
    advice: str = ""
    unseen: int = 0


class MetricsQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of GET `/metrics`."""

    certificates: Annotated[
        Literal["all", "due"],
        Meta(
            description=(
                "Which certificates get their own time series: `all`, or only those with a `due` or failing renewal"
            )
        ),
    ] = "all"
    tokens: Annotated[
        Literal["all", "due"],
        Meta(description="Which tokens get their own time series: `all`, or only those `due` to expire within 14 days"),
    ] = "all"


@routes.get("/health", endpoint="health")
@describe_route({200: Text}, security=())
async def show_health() -> Response:
    """Check that the server is running (liveness probe).

    Does not check storage or other dependencies: use `/ready` for that.
    """
    return _plain_text_response("Server is healthy")


@routes.get("/ready", endpoint="ready")
@describe_route({200: ReadinessResponse, 503: ReadinessResponse}, security=())
async def show_readiness() -> Response:
    """Check that the node is ready to serve requests (readiness probe).

    Returns the status of each component. The HTTP status is 503 if a component that this node needs has failed, or
    if this node is cut off from the rest of the cluster (component `isolation`).
    """
    isolation = current_services().health.isolation
    return await _build_readiness_response({}, isolation.explain_missing_leader() or isolation.explain_blocked_port())


@routes.get("/ready/rollout")
@describe_route({200: ReadinessResponse, 503: ReadinessResponse}, security=())
async def ready_for_rollout() -> Response:
    """Check that the node has fully joined its cluster, so that a rolling restart can stop the next node.

    Like `/ready`, with the additional component `rollout`. That component fails after a start until the node votes in
    leader elections, and its embedded storage is a healthy member that all other nodes reach. It never fails again
    afterwards. It also passes while the whole cluster has had no leader for a minute.
    """
    services = current_services()
    is_exempt = is_rollout_exempt_from_isolation(services.cluster)
    isolation_error = None if is_exempt else services.health.isolation.explain_missing_leader()
    return await _build_readiness_response({"rollout": services.health.checker.rollout_error}, isolation_error)


async def _build_readiness_response(additional_checks: HealthResults, isolation_error: str | None) -> Response:
    health_checker = current_services().health.checker
    required_checks = {**await health_checker.check_required_components(), **additional_checks}
    if health_checker.is_stopping:
        required_checks["shutdown"] = "this node is stopping"
    optional_checks = await health_checker.check_optional_components(_READINESS_TIMEOUT_SECONDS)
    if isolation_error:
        required_checks["isolation"] = isolation_error
    is_ready = not any(required_checks.values())
    parts = {part: error or "ok" for part, error in {**required_checks, **optional_checks}.items()}
    return json_response(ReadinessResponse(ready=is_ready, parts=parts), 200 if is_ready else 503)


@routes.get("/.well-known/acme-challenge", defaults={"token": ""}, endpoint="challenge")
@routes.get("/.well-known/acme-challenge/", defaults={"token": ""}, endpoint="challenge")
@routes.get("/.well-known/acme-challenge/<token>", endpoint="challenge")
@describe_route({200: Text}, security=(), problems=(400, 404))
async def answer_http01_challenge(token: str) -> Response:
    """Serve the response to an HTTP-01 challenge.

    CAs call this route to validate a domain (RFC 8555 section 8.3).
    """
    if not token:
        raise InvalidRequest("the URL lacks the challenge token: use /.well-known/acme-challenge/TOKEN", "token")
    return _plain_text_response(await current_services().challenges.get_key_authorization(token))


@routes.get("/metrics", endpoint="metrics")
@describe_route({200: Text}, query=MetricsQuery, security=(), problems=(400,))
async def show_metrics() -> Response:
    """Return Prometheus metrics.

    The `Accept` header selects the format. With `certificates=due`, only certificates whose renewal is due or failing
    get their own time series. Totals by issuer and owner always cover all certificates. With `tokens=due`, only tokens
    that expire within 14 days get a time series, which keeps the response small if each of many hosts has a token.
    """
    headers = current_request().headers
    query = parse_query(MetricsQuery)
    encoder, content_type = exposition.choose_encoder(headers.get("Accept", ""))
    openmetrics = content_type.startswith("application/openmetrics-text")
    eof_marker = b"# EOF\n" if openmetrics else b""
    certificates = await current_services().catalogue.certificate_metrics.render_metrics(
        openmetrics=openmetrics,
        due_only=query.certificates == "due",
        due_tokens_only=query.tokens == "due",
        forecast=current_services().alerts.forecasts.forecast_certificates,
    )
    parts = (encoder(current_services().registry).removesuffix(eof_marker), *certificates, eof_marker)
    if "gzip" not in headers.get("Accept-Encoding", ""):
        return build_chunked_response(parts, {}, content_type)
    # With many certificates, the response has megabytes and compresses to a fiftieth.
    compressed = await trio.to_thread.run_sync(compress_with_gzip, parts, limiter=_COMPRESSION_LIMITER)
    return Response(compressed, content_type=content_type, headers={"Content-Encoding": "gzip"})


@routes.get("/problems", endpoint="problems")
@describe_route({200: Text}, security=())
async def list_problem_types() -> Response:
    """List all API error types with their explanations."""
    return _plain_text_response(
        "\n".join(f"{kind.slug} ({kind.status})\n  {kind.title}.\n  {kind.explanation}\n" for kind in ALL_PROBLEM_KINDS)
    )


@routes.get("/problems/<slug>", endpoint="problem")
@describe_route({200: Text}, security=(), problems=(404,))
async def show_problem_type(slug: str) -> Response:
    """Explain an API error type.

    The `type` field of an error response (RFC 9457) links to this route.
    """
    kind = next((candidate for candidate in ALL_PROBLEM_KINDS if candidate.slug == slug), None)
    if kind is None:
        abort(404)
    return _plain_text_response(f"{kind.title} ({kind.status})\n\n{kind.explanation}\n")


def _plain_text_response(text: str) -> Response:
    return Response(text, content_type="text/plain; charset=utf-8")


@plugin_routes.get("/api/v1/plugins", endpoint="plugins")
@runs_on_leader()
@describe_admin_route({200: list[PluginResponse]}, problems=(401, 503))
async def list_plugins() -> Response:
    """List plugins.

    Returns the plugins in the order of the configuration, each with its latest run. Plugins run only on the leader.
    """
    return json_response(list(map(_build_plugin_response, current_services().health.plugins.list_statuses())))


def _build_plugin_response(status: PluginStatus) -> PluginResponse:
    plugin = status.plugin
    last_run = status.last_run
    return build_struct_from_attributes(
        PluginResponse,
        plugin,
        path=str(plugin.path),
        verified=bool(plugin.checksum),
        variables=sorted(plugin.env),
        summary=status.description.summary if status.description else "",
        last_run=last_run
        and build_struct_from_attributes(PluginRunResponse, last_run, seconds=round(last_run.seconds, 3)),
    )


@worker_routes.get("")
@describe_admin_route({200: WorkerRunListResponse}, problems=(401, 503))
async def list_workers() -> Response:
    """List the background workers and their latest runs.

    Returns the workers that run only on the leader, and the workers of the node that answers.
    """
    return json_response(describe_worker_runs())


@swagger_routes.get("", defaults={"folder": "swagger/"}, endpoint="start")
@swagger_routes.get("/", defaults={"folder": ""}, endpoint="start")
async def redirect_to_swagger_ui(folder: str) -> Response:
    """Redirect to the Swagger UI. The URL is relative, so that it works under any path prefix."""
    return Response(b"", 302, headers={"Location": f"{folder}index.html"})


@swagger_routes.get("/index.html", endpoint="page")
async def show_swagger_ui() -> Response:
    """Return the Swagger UI."""
    return Response(_SWAGGER_PAGE, headers=_SWAGGER_SECURITY_HEADERS, content_type="text/html; charset=utf-8")


@swagger_routes.get("/doc.json", endpoint="openapi")
async def show_openapi_document() -> Response:
    """Return the OpenAPI document."""
    # Without `servers`, routes are relative to the host. Not all clients resolve a relative URL in `servers`.
    may_have_prefix = current_request().may_have_proxy_path_prefix(current_services().settings.config.ui.external_url)
    extensions = current_app.extensions
    if _OPENAPI_EXTENSION not in extensions:  # building it blocks the event loop, and anyone may request it
        extensions[_OPENAPI_EXTENSION] = build_openapi_document(current_app)
    return json_response(extensions[_OPENAPI_EXTENSION] | ({"servers": [{"url": ".."}]} if may_have_prefix else {}))


@swagger_routes.get("/<file>", endpoint="asset")
async def serve_swagger_asset(file: str) -> Response:
    """Return a file of the Swagger UI."""
    if file == "start.js":
        return Response(_SWAGGER_START_SCRIPT, content_type="text/javascript; charset=utf-8")
    if file not in _SWAGGER_ASSET_TYPES:
        abort(404)
    content = await (_SWAGGER_DIRECTORY / file).read_bytes()
    return Response(content, headers={"Cache-Control": "max-age=86400"}, content_type=_SWAGGER_ASSET_TYPES[file])


@forecast_routes.get("")
@describe_route({200: OutageForecastResponse}, security=(API_KEY_SCHEME, BEARER_SCHEME), problems=(401, 503))
async def read_forecast() -> Response:
    """Get the outage forecast.

    The response field `until` is the time at which TLS clients will first see a certificate error, such as an expired
    certificate, if the current failures are not fixed. `until` is in the past if clients already see an error, and is
    omitted if no error is expected within 90 days. With a token, the forecast covers the certificates that the token
    can see.
    """
    node_services = current_services()
    caller = require_token_or_api_key()
    is_admin = caller is None
    forecast = await node_services.alerts.forecasts.forecast_visible_certificates(
        caller.read_access if caller else ALL_CERTIFICATES
    )
    body = OutageForecastResponse(unseen=forecast.unseen)
    outage = forecast.first
    if outage is not None:
        alerts = compute_system_alerts(
            node_services.alerts.context,
            report_issuer_budgets(node_services.limits.budgets),
            sees_all=is_admin,
            is_admin=is_admin,
        )
        explanation = await node_services.alerts.forecasts.explain_outage(outage, alerts)
        id_fields = msgspec.structs.asdict(CertificateId.from_key(outage.certificate)) if outage.certificate else {}
        body = msgspec.structs.replace(
            body,
            until=format_rfc3339(datetime.fromtimestamp(outage.at, UTC)),
            certificate={name: text for name, text in id_fields.items() if text},
            crl_issuer=outage.crl_issuer,
            host=outage.host,
            reason=explanation.title,
            advice=explanation.detail,
        )
    return json_response(body)

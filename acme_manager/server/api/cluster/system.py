"""The routes that every node serves outside `/api`: health probes, metrics, HTTP-01 responses and error types."""

from __future__ import annotations

import gzip
from typing import Annotated, Literal

import msgspec
import trio
from msgspec import Meta
from prometheus_client import exposition
from quart import Blueprint, Response, abort

from acme_manager.common.errors import InvalidRequest, StillStarting
from acme_manager.domain.alerts.visibility import Reader
from acme_manager.server.http_server.openapi import Text, describe_route
from acme_manager.server.http_server.requests.auth import authenticate_metrics_reader
from acme_manager.server.http_server.requests.query import parse_query
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.http_server.responses.json import build_chunked_response, json_response
from acme_manager.server.http_server.responses.problem_kinds import ALL_PROBLEM_KINDS
from acme_manager.server.services.monitoring.alerts.health.forecasts import build_forecast
from acme_manager.server.services.monitoring.catalogue.certificate_metrics import Health
from acme_manager.server.services.node_checks.rollout import is_rollout_exempt_from_isolation
from acme_manager.server.services.runtime.readiness import HealthResults

routes = Blueprint("system", __name__)

_READINESS_TIMEOUT_SECONDS = 0.7  # by default, Kubernetes waits 1 s and HAProxy 2 s
_COMPRESSION_LIMITER = trio.CapacityLimiter(1)


class ReadinessResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The result of the readiness probe. `parts` maps each component to `ok` or to an error message."""

    ready: bool
    parts: dict[str, str]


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


@routes.get("/health")
@describe_route({200: Text}, security=())
async def show_health() -> Response:
    """Check that the server is running (liveness probe).

    Does not check storage or other dependencies: use `/ready` for that.
    """
    return _plain_text_response("Server is healthy")


@routes.get("/ready")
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


@routes.get("/.well-known/acme-challenge", defaults={"token": ""})
@routes.get("/.well-known/acme-challenge/", defaults={"token": ""})
@routes.get("/.well-known/acme-challenge/<token>")
@describe_route({200: Text}, security=(), problems=(400, 404))
async def answer_http01_challenge(token: str) -> Response:
    """Serve the response to an HTTP-01 challenge.

    CAs call this route to validate a domain (RFC 8555 section 8.3).
    """
    if not token:
        raise InvalidRequest("the URL lacks the challenge token: use /.well-known/acme-challenge/TOKEN", "token")
    return _plain_text_response(await current_services().challenges.get_key_authorization(token))


@routes.get("/metrics")
@describe_route({200: Text}, query=MetricsQuery, security=(), problems=(400, 401, 429, 503))
async def show_metrics() -> Response:
    """Return Prometheus metrics.

    Needs no credential, but then has opaque IDs instead of private names, and no tokens or custom labels. To get
    everything, send a read-only admin API key in `X-API-Key`, or as `Authorization: Bearer KEY`.

    The `Accept` header selects the format. With `certificates=due`, only certificates whose renewal is due or failing
    get their own time series. Totals by issuer and owner always cover all certificates. With `tokens=due`, only tokens
    that expire within 14 days get a time series, which keeps the response small if each of many hosts has a token.
    """
    headers = current_request().headers
    query = parse_query(MetricsQuery)
    views = current_services().monitoring.catalogue.metrics
    view = views.complete if await authenticate_metrics_reader() else await views.get_redacted()
    encoder, content_type = exposition.choose_encoder(headers.get("Accept", ""))
    parts = await view.render(
        encoder,
        openmetrics=content_type.startswith("application/openmetrics-text"),
        due_only=query.certificates == "due",
        due_tokens_only=query.tokens == "due",
        health=await _collect_health(),
    )
    if "gzip" not in headers.get("Accept-Encoding", ""):
        return build_chunked_response(parts, {}, content_type)
    # With many certificates, the response has megabytes and compresses to a fiftieth.
    compressed = await trio.to_thread.run_sync(
        lambda: gzip.compress(b"".join(parts), compresslevel=1), limiter=_COMPRESSION_LIMITER
    )
    return Response(compressed, content_type=content_type, headers={"Content-Encoding": "gzip"})


async def _collect_health() -> Health | None:
    monitoring = current_services().monitoring
    collector = monitoring.alerts.collector
    try:
        if monitoring.catalogue.certificates.is_rebuilding():  # waiting could time out the whole scrape
            return None
        health = await collector.report_health(Reader())
        if not health.is_complete:
            return None
        return health.totals, await build_forecast(collector, health)
    except StillStarting:  # zeros would claim that all is well
        return None


@routes.get("/problems")
@describe_route({200: Text}, security=())
async def list_problem_types() -> Response:
    """List all API error types with their explanations."""
    return _plain_text_response(
        "\n".join(f"{kind.slug} ({kind.status})\n  {kind.title}.\n  {kind.explanation}\n" for kind in ALL_PROBLEM_KINDS)
    )


@routes.get("/problems/<slug>")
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

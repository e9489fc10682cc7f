"""`/api/v1/forecast`: when clients will get the first TLS error if nobody acts."""

from __future__ import annotations

from datetime import UTC, datetime

import msgspec
from quart import Blueprint, Response

from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.forecast import PredictedOutage
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.times import format_rfc3339
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.alerts import build_reader, collect_visible_alerts, find_outage_cause
from acme_manager.server.actions.health import report_visible_health
from acme_manager.server.http_server.openapi import API_KEY_SCHEME, BEARER_SCHEME, describe_route
from acme_manager.server.http_server.requests.auth import require_api_key, require_token_or_api_key
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.http_server.responses.json import json_response
from acme_manager.server.services.monitoring.alerts.health.forecasts import build_forecast, explain_outage

routes = Blueprint("forecast", __name__, url_prefix="/api/v1/forecast")


class OutageForecastResponse(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The first predicted outage: the certificate error that clients will see if nobody intervenes.

    - `until`: when the outage begins (RFC 3339).
    - `certificate`, `host`: the affected certificate and host.
    - `crl_issuer`: replaces `certificate` if the outage is the expiry of this issuer's CRL on `host`.
    - `subject`: replaces `certificate` with the name of something unmanaged, such as a discovered certificate.
    - `reason`, `advice`: the cause and the fix.
    - `unseen`: the number of certificates whose deployment was not verified within the last day. For these
      certificates, the forecast only covers renewal on the server.
    """

    until: str = ""
    certificate: dict[str, str] = {}
    crl_issuer: str = ""
    subject: str = ""
    host: str = ""
    reason: str = ""
    advice: str = ""
    unseen: int = 0


@routes.get("")
@describe_route({200: OutageForecastResponse}, security=(API_KEY_SCHEME, BEARER_SCHEME), problems=(401, 503))
async def read_forecast() -> Response:
    """Get the outage forecast.

    The response field `until` is the time at which TLS clients will first see a certificate error, such as an expired
    certificate, if the current failures are not fixed. `until` is in the past if clients already see an error, and is
    omitted if no error is expected within 90 days. With a token, the forecast covers the certificates that the token
    can see.
    """
    collector = current_services().monitoring.alerts.collector
    caller = require_token_or_api_key()
    viewer = Viewer.from_token(caller) if caller else Viewer.from_api_key(require_api_key())
    forecast = await build_forecast(collector, await report_visible_health(viewer))
    body = OutageForecastResponse(unseen=forecast.unverified_count)
    outage = forecast.first
    if outage is not None:
        explanation = await _explain(viewer, outage)
        id_fields = msgspec.structs.asdict(CertificateId.from_key(outage.certificate)) if outage.certificate else {}
        body = msgspec.structs.replace(
            body,
            until=format_rfc3339(datetime.fromtimestamp(outage.at, UTC)),
            certificate={name: text for name, text in id_fields.items() if text},
            crl_issuer=outage.crl_issuer,
            subject=outage.unmanaged.title if outage.unmanaged else "",
            host=outage.host,
            reason=explanation.title,
            advice=explanation.detail,
        )
    return json_response(body)


async def _explain(viewer: Viewer, outage: PredictedOutage) -> Alert:
    """Return an outage's cause. Alerts take another pass over all certificates, so they are built only if needed."""
    services = current_services().monitoring.alerts
    if outage.crl_issuer or (outage.obstacle and not services.obstacles.is_active(outage.obstacle)):
        overview = await current_services().monitoring.catalogue.certificates.build_overview(viewer.read_access)
        return await find_outage_cause(viewer, await collect_visible_alerts(viewer, overview), outage)
    return await explain_outage(services.collector, services.obstacles, outage, (), build_reader(viewer))

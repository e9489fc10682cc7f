"""Calls the URL of a heartbeat monitor, such as Healthchecks or Uptime Kuma. Errors never contain the secret URL."""

from __future__ import annotations

from collections.abc import Mapping

from acme_manager.common.net.transport import read_response_body
from acme_manager.server.notifiers.send import (
    HTTP_ERRORS,
    NotificationFailed,
    describe_http_error,
    mask_url_secrets,
    open_http_client,
)

_MAX_READ_BYTES = 64
# Healthchecks.io responds with status 200 even if it has ignored the request.
_ERRORS_BY_RESPONSE = {
    b"OK (not found)": "the monitor has no check with this URL",
    b"OK (rate limited)": "the monitor has ignored the heartbeat, because the URL is called too often",
}


async def send_heartbeat(url: str, environ: Mapping[str, str]) -> None:
    """Send a GET request to the URL. Raises NotificationFailed.

    Redirects are errors, because a proxy's redirect to its login page would look like a success.
    """
    try:
        async with open_http_client(environ) as client:
            request = client.build_request("GET", url, headers={"Accept-Encoding": "identity"})
            response = await client.send(request, stream=True)
            body = await read_response_body(response, _MAX_READ_BYTES) or b""
    except HTTP_ERRORS as error:
        raise NotificationFailed(mask_url_secrets(describe_http_error(error, "the monitor"), url)) from None
    if not response.is_success:
        raise NotificationFailed(f"the monitor responded with status {response.status_code}")
    rejection = _ERRORS_BY_RESPONSE.get(body.strip())
    if rejection:
        raise NotificationFailed(rejection)

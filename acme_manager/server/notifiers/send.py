"""Sends notifications, each with a timeout. Errors never contain a part of a URL that may be a secret."""

from __future__ import annotations

import base64
import hashlib
import hmac
import json
import os
import re
import sys
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager
from datetime import datetime
from pathlib import Path
from subprocess import CompletedProcess
from urllib.parse import unquote, urlsplit

import httpx
import msgspec
import trio
from msgspec.structs import replace

from acme_manager import __version__
from acme_manager.common.errors import AcmeManagerError, Unavailable
from acme_manager.common.net.errors import describe_error_with_system_trust_advice, iter_error_chain
from acme_manager.common.net.proxy_transport import record_proxy_rejection_from_output, strip_rejected_proxy_password
from acme_manager.common.net.tls import get_shared_tls_context
from acme_manager.common.net.transport import ProxyAwareHttpTransport
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.notifications.messages import Notification
from acme_manager.domain.text.encoding import decode_base64_or_empty
from acme_manager.domain.times import format_rfc3339

_APPRISE_PROGRAM = Path(__file__).with_name("apprise_program.py")
_APPRISE_TIMEOUT_SECONDS = 90.0  # the subprocess starts no new target after a third of this
_WEBHOOK_TIMEOUT_SECONDS = 30.0
HTTP_ERRORS = (httpx.HTTPError, httpx.InvalidURL, OSError, trio.TooSlowError)
_SCHEMES_WITH_HOSTNAME = frozenset(
    {
        *("http", "https", "mailto", "mailtos", "json", "jsons", "xml", "xmls", "form", "forms"),
        *("gotify", "gotifys", "mmost", "mmosts", "rocket", "rockets"),
    }
)
_NTFY_SCHEMES = frozenset({"ntfy", "ntfys"})  # followed by a host or by a topic, which is a secret without dots
_SMTP_OPTION = re.compile(r"(?:^|[&;])smtp=([^&;]+)")
_APPRISE_TYPES = {Severity.BAD: "failure", Severity.WARN: "warning", Severity.BUSY: "info", Severity.GOOD: "success"}
_MIN_MASKED_LENGTH = 4  # masking shorter parts would leave nothing to read
_MAX_REASON_LENGTH = 300
SIGNING_SECRET_PREFIX = "whsec_"  # noqa: S105 begins a secret, as in Standard Webhooks
_INCIDENT_ID_ATTRIBUTES = {
    **dict.fromkeys(("pagerduty", "squadcast", "incidentio", "firehydrant", "ilert"), "dedup"),
    **dict.fromkeys(("goalert", "goalerts", "opsimate", "opsimates"), "dedup"),
    **dict.fromkeys(("opsgenie", "jira"), "alias"),
    **dict.fromkeys(("splunk", "victorops"), "entity_id"),
    "pagertree": "thirdparty",
    "signl4": "external_id",
}
"""For each incident management service, by URL scheme: the Apprise attribute with the ID that resolves an incident."""
# The subprocess inherits only what it needs to reach the network: the environment has DNS providers' secrets.
_INHERITED_VARIABLES = re.compile(
    r"PATH|HOME|LANG|LC_\w+|TZ|SSL_CERT_FILE|SSL_CERT_DIR|REQUESTS_CA_BUNDLE|(https?|all|no)_proxy", re.IGNORECASE
)
_EMAIL_OR_PHONE = re.compile(r"[^@\s:/]+@[^@\s:/]+|\+?[0-9]{7,15}")  # safe to show; other targets may be keys
# Apprise misreads two things that users type into URLs: an @ in a password, and a ; between two values.
_URL_USER_AND_PASSWORD = re.compile(r"(?<=://)([^:/?#@]*:)([^/?#]*)(?=@[^@/?#]*(?:[/?#]|$))")
_SEMICOLON_IN_VALUE = re.compile(r"(?<=[^?&;]);(?=[^&;=]*(?:[&;]|$))")
# Notifications are plain text. Sent as Markdown, names with an underscore make services reject them.
_MARKDOWN_OPTION = re.compile(r"(?:^|(?<=&))format=markdown(?:&|$)", re.IGNORECASE)


class NotificationFailed(AcmeManagerError):
    """No recipient of a URL has accepted a notification. The message gives the reason, without secrets.

    `refused` means that the rejection is permanent. `unsure` means that the notification may have arrived anyway.
    """

    def __init__(self, text: str, *, refused: bool = False, unsure: bool = False) -> None:
        super().__init__(text)
        self.refused = refused
        self.unsure = unsure


class RecipientDeliveryFailure(msgspec.Struct, frozen=True):
    """The reason that one target did not get a notification.

    `refused` means that the rejection is permanent. `unsure` means that the notification may have arrived anyway.
    """

    name: str
    reason: str = msgspec.field(name="why")
    refused: bool = False
    unsure: bool = False


class NotificationDeliveryReport(msgspec.Struct, frozen=True):
    """The result of a notification that at least one target has accepted, with the failures by target ID."""

    reached: bool = True
    failed: Mapping[str, RecipientDeliveryFailure] = {}
    in_clear: bool = False  # a password has crossed the network without TLS, and the URL does not allow that


def is_incident_service(url: str) -> bool:
    """Return whether a service opens an incident for one notification, and resolves it with another."""
    return url.partition("://")[0].lower() in _INCIDENT_ID_ATTRIBUTES


async def send_via_apprise(
    url: str,
    message: Notification,
    environ: Mapping[str, str],
    *,
    helo_name: str = "",
    only_target: str = "",
    skipped_targets: Iterable[str] = (),
    restricted: bool = False,
) -> NotificationDeliveryReport:
    """Send a notification to an Apprise URL, and report the targets that failed. Raises NotificationFailed.

    `only_target` and `skipped_targets` are target IDs from an earlier report. `helo_name` is this server's name for
    mail servers, if the host has no fully qualified name. `restricted` is for URLs that are not from `config.yml`: only
    allowed services and options work (domain/notifications/receiver_urls.py), and errors quote nothing that the service
    has sent.
    """
    request = {
        "url": normalize_apprise_url(url),
        "title": f"ACME Manager: {message.title}",
        "text": message.text,
        "type": _APPRISE_TYPES[message.severity],
        "greeting": helo_name,
        "only": only_target,
        "but": [*skipped_targets],
        "restricted": restricted,
        "incident": message.incident_id,
        "incident_key": _INCIDENT_ID_ATTRIBUTES.get(url.partition("://")[0].lower(), ""),
    }
    child_environ = strip_rejected_proxy_password(
        {name: value for name, value in environ.items() if _INHERITED_VARIABLES.fullmatch(name)}
    )
    if restricted:
        child_environ = {**child_environ, "NETRC": os.devnull}  # else requests sends the passwords in ~/.netrc
    with trio.move_on_after(_APPRISE_TIMEOUT_SECONDS) as timeout_scope:
        process = await _run_apprise_program(request, child_environ)
    if timeout_scope.cancelled_caught:
        raise NotificationFailed(
            f"the notification service did not respond within {_APPRISE_TIMEOUT_SECONDS:g} s"
            "; check that this server can reach the service",
            unsure=True,
        )
    if process.returncode:
        last_line = process.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        if restricted:
            last_line = ""
        raise NotificationFailed(
            mask_url_secrets(f"the notification library Apprise failed: {last_line or process.returncode}", url)
        )
    report = msgspec.json.decode(process.stdout, type=NotificationDeliveryReport)
    record_proxy_rejection_from_output(child_environ, format_delivery_failures(report.failed.values()))
    anonymous_name = "one of the recipients" if report.reached else ""
    failed = {
        target: replace(
            failure,
            name=failure.name if _EMAIL_OR_PHONE.fullmatch(failure.name) else anonymous_name,
            reason=mask_url_secrets(failure.reason, url),
        )
        for target, failure in report.failed.items()
    }
    if not report.reached:
        refused = all(failure.refused for failure in failed.values())
        unsure = any(failure.unsure for failure in failed.values())
        raise NotificationFailed(format_delivery_failures(failed.values()), refused=refused, unsure=unsure)
    return replace(report, failed=failed, in_clear=report.in_clear and "mode=insecure" not in url)


async def is_usable_apprise_url(url: str) -> bool:
    """Return whether Apprise accepts a restricted URL and all its recipients. Sends nothing. Raises Unavailable."""
    with trio.move_on_after(_APPRISE_TIMEOUT_SECONDS):
        process = await _run_apprise_program({"check_url": normalize_apprise_url(url)}, {})
        if not process.returncode:
            return msgspec.json.decode(process.stdout, type=bool)
    raise Unavailable(
        "the receiver's URL can't be checked, because the notification library Apprise failed or timed out: try "
        "again. If the error persists, check the leader's load and free memory"
    )


async def _run_apprise_program(request: Mapping[str, object], environ: Mapping[str, str]) -> CompletedProcess[bytes]:
    return await trio.run_process(
        [sys.executable, "-P", str(_APPRISE_PROGRAM)],
        stdin=json.dumps(request).encode(),
        capture_stdout=True,
        capture_stderr=True,
        check=False,
        env=environ,
    )


def normalize_apprise_url(url: str) -> str:
    """Percent-encode the characters in a URL that Apprise would misread, and remove options not meant for it."""
    escaped_url = _URL_USER_AND_PASSWORD.sub(lambda match: match[1] + match[2].replace("@", "%40"), url)
    base_url, _, options = escaped_url.partition("?")
    options = _MARKDOWN_OPTION.sub("", _SEMICOLON_IN_VALUE.sub("%3B", options))
    if not base_url.startswith("mailto"):
        options = options.replace("mode=insecure", "")  # for other schemes, only this module reads the option
    return f"{base_url}?{options}" if options else base_url


def format_delivery_failures(failures: Iterable[RecipientDeliveryFailure]) -> str:
    """Return the failed targets and their reasons as one line."""
    return "; ".join(f"{failure.name}: {failure.reason}" if failure.name else failure.reason for failure in failures)


def mask_url_secrets(text: str, url: str) -> str:
    """Mask every part of a URL in a text, except its scheme, and its host unless the host is a token."""
    secrets = re.sub(r"(?<=[?&;])[\w+-]+=", "", url.partition("://")[2])
    parts = {part for variant in (secrets, unquote(secrets)) for part in re.split(r"[/:@?&=#,;+\s]+", variant)}
    parts |= {unquote(match[2]) for match in _URL_USER_AND_PASSWORD.finditer(url)}
    hosts = _list_non_secret_hostnames(url)
    masked_parts = {part for part in parts if len(part) >= _MIN_MASKED_LENGTH}
    # The longest match wins, so a host stays readable even if it contains the domain of an email address.
    pattern = "|".join(map(re.escape, sorted(masked_parts | hosts, key=len, reverse=True)))
    if pattern:
        text = re.sub(pattern, lambda match: match[0] if match[0] in hosts else "***", text)
    return text[:_MAX_REASON_LENGTH]


def _list_non_secret_hostnames(url: str) -> set[str]:
    try:
        parts = urlsplit(normalize_apprise_url(url))
    except ValueError:
        return set()
    host = parts.hostname or ""
    has_hostname = parts.scheme in _SCHEMES_WITH_HOSTNAME or (parts.scheme in _NTFY_SCHEMES and "." in host)
    if not has_hostname or "@" in parts.path:
        return set()
    mail_servers = _SMTP_OPTION.findall(parts.query) if parts.scheme.startswith("mailto") else []
    return {host, *(unquote(server).strip("[]").lower() for server in mail_servers)} - {""}


async def send_webhook(url: str, secret: str, message: Notification, at: datetime, environ: Mapping[str, str]) -> None:
    """Post a message as JSON, signed as Standard Webhooks specifies. Raises NotificationFailed."""
    data = {"id": message.id, "kind": message.kind, "title": message.title, "text": message.text}
    body = json.dumps({"type": f"acme-manager.{message.kind}", "timestamp": format_rfc3339(at), "data": data}).encode()
    headers = {
        "Content-Type": "application/json",
        "webhook-id": message.id,
        "webhook-timestamp": str(int(at.timestamp())),
        "webhook-signature": compute_webhook_signature(secret, message.id, int(at.timestamp()), body),
    }
    service = " at ".join(["the webhook", *_list_non_secret_hostnames(url)])
    try:
        async with open_http_client(environ) as client:
            request = client.build_request("POST", url, content=body, headers=headers)
            response = await client.send(request, stream=True)
            await response.aclose()  # the body is not needed, and may be endless
    except HTTP_ERRORS as error:
        maybe_delivered = isinstance(error, httpx.ReadTimeout | httpx.RemoteProtocolError | trio.TooSlowError)
        # Drop the original error, which contains the URL.
        raise NotificationFailed(
            mask_url_secrets(describe_http_error(error, service), url), unsure=maybe_delivered
        ) from None
    if not response.is_success:
        raise NotificationFailed(
            f"{service} responded with status {response.status_code}; check the webhook URL and the receiver's log",
            refused=response.is_client_error,
        )


@asynccontextmanager
async def open_http_client(environ: Mapping[str, str]) -> AsyncIterator[httpx.AsyncClient]:
    """Yield a client for one request, which follows no redirects. The block has a timeout. Raises HTTP_ERRORS."""
    transport = ProxyAwareHttpTransport(get_shared_tls_context(None), environ, max_connections=1, idle_timeout=0)
    headers = {"User-Agent": f"acme-manager/{__version__}"}
    with trio.fail_after(_WEBHOOK_TIMEOUT_SECONDS):
        async with httpx.AsyncClient(transport=transport, headers=headers, timeout=_WEBHOOK_TIMEOUT_SECONDS) as client:
            yield client


def describe_http_error(error: Exception, service: str) -> str:
    """Return why a request to a service has failed. The caller masks the URL's secrets."""
    if isinstance(error, httpx.TimeoutException | trio.TooSlowError):
        return f"{service} did not respond within {_WEBHOOK_TIMEOUT_SECONDS:g} s"
    if isinstance(error, httpx.ProxyError):
        return f"{service} can't be reached: {error}"
    if isinstance(error, httpx.RemoteProtocolError):
        return f"{service} closed the connection without a valid HTTP response: check its URL and its log"
    os_error = next((cause for cause in iter_error_chain(error) if isinstance(cause, OSError)), None)
    return (
        f"{service} can't be reached: "
        f"{describe_error_with_system_trust_advice(os_error) if os_error else type(error).__name__}"
    )


def compute_webhook_signature(secret: str, message_id: str, timestamp: int, body: bytes) -> str:
    """Return the value of the header `webhook-signature`. Raises NotificationFailed if the secret is not base64."""
    key = decode_base64_or_empty(secret.removeprefix(SIGNING_SECRET_PREFIX))
    if not key:
        raise NotificationFailed("signing_secret is not base64; create one with: echo whsec_$(openssl rand -base64 32)")
    digest = hmac.digest(key, b".".join((message_id.encode(), str(timestamp).encode(), body)), hashlib.sha256)
    return f"v1,{base64.b64encode(digest).decode()}"

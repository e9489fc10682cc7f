"""Sends notifications, each with a timeout. Errors never contain a part of a URL that may be a secret."""

from __future__ import annotations

import base64
import hashlib
import hmac
import json
import re
import sys
from collections.abc import Iterable, Mapping
from datetime import datetime
from pathlib import Path
from urllib.parse import unquote, urlsplit

import httpx
import msgspec
import trio
from msgspec.structs import replace

from acme_manager import __version__
from acme_manager.domain.alerts import Message
from acme_manager.domain.condition import Tone
from acme_manager.domain.encoding import from_base64
from acme_manager.domain.times import rfc3339
from acme_manager.errors import AcmeManagerError
from acme_manager.net.errors import causes, reason_by_system
from acme_manager.net.pool import Connections
from acme_manager.net.proxy_transport import for_program, learn_from_program
from acme_manager.net.tls import client_tls

_PROGRAM = Path(__file__).with_name("apprise_program.py")
_PATIENCE = 90.0  # the subprocess starts no new target after a third of this
_WEBHOOK_PATIENCE = 30.0
_WITH_HOSTS = frozenset({"http", "https", "mailto", "mailtos", "json", "jsons", "xml", "xmls", "form", "forms"})
_TYPES = {Tone.BAD: "failure", Tone.WARN: "warning", Tone.BUSY: "info", Tone.GOOD: "success"}
_SHORTEST_SECRET = 4  # masking shorter parts would leave nothing to read
_LONGEST_REASON = 300
_SECRET = "whsec_"  # noqa: S105 begins a secret, as in Standard Webhooks
_INCIDENTS = {
    **dict.fromkeys(("pagerduty", "squadcast", "incidentio", "firehydrant", "ilert"), "dedup"),
    **dict.fromkeys(("goalert", "goalerts", "opsimate", "opsimates"), "dedup"),
    **dict.fromkeys(("opsgenie", "jira"), "alias"),
    **dict.fromkeys(("splunk", "victorops"), "entity_id"),
    "pagertree": "thirdparty",
    "signl4": "external_id",
}
"""For each incident management service, by URL scheme: the Apprise attribute with the ID that resolves an incident."""
# The subprocess inherits only what it needs to reach the network: the environment has DNS providers' secrets.
_PASSED = re.compile(
    r"PATH|HOME|LANG|LC_\w+|TZ|SSL_CERT_FILE|SSL_CERT_DIR|REQUESTS_CA_BUNDLE|(https?|all|no)_proxy", re.IGNORECASE
)
_PEOPLE = re.compile(r"[^@\s:/]+@[^@\s:/]+|\+?[0-9]{7,15}")  # safe to show; other targets may be keys
# Apprise misreads two things that users type into URLs: an @ in a password, and a ; between two values.
_IN_PASSWORD = re.compile(r"(?<=://)([^:/?#@]*:)([^/?#]*)(?=@[^@/?#]*(?:[/?#]|$))")
_BETWEEN_VALUES = re.compile(r"(?<=[^?&;]);(?=[^&;=]*(?:[&;]|$))")
# Notifications are plain text. Sent as Markdown, names with an underscore make services reject them.
_AS_MARKDOWN = re.compile(r"(?:^|(?<=&))format=markdown(?:&|$)", re.IGNORECASE)


class MessageFailed(AcmeManagerError):
    """No recipient of a URL has accepted a notification. The message gives the reason, without secrets.

    `refused` means that the rejection is permanent. `unsure` means that the notification may have arrived anyway.
    """

    def __init__(self, text: str, *, refused: bool = False, unsure: bool = False) -> None:
        super().__init__(text)
        self.refused = refused
        self.unsure = unsure


class Lack(msgspec.Struct, frozen=True):
    """The reason (`why`) that one target did not get a notification.

    `refused` means that the rejection is permanent. `unsure` means that the notification may have arrived anyway.
    """

    name: str
    why: str
    refused: bool = False
    unsure: bool = False


class SendReport(msgspec.Struct, frozen=True):
    """The result of a notification that at least one target has accepted, with the failures by target ID."""

    reached: bool = True
    failed: Mapping[str, Lack] = {}
    in_clear: bool = False  # a password has crossed the network without TLS, and the URL does not allow that


def keeps_incidents(url: str) -> bool:
    """Return whether a service opens an incident for one notification, and resolves it with another."""
    return url.partition("://")[0].lower() in _INCIDENTS


async def send_by_apprise(
    url: str,
    message: Message,
    environ: Mapping[str, str],
    *,
    greeting: str = "",
    only: str = "",
    but: Iterable[str] = (),
) -> SendReport:
    """Send a notification to an Apprise URL, and report the targets that failed. Raises NotificationFailed.

    `only_target` and `skipped_targets` are target IDs from an earlier report. `helo_name` is this server's name for
    mail servers, if the host has no fully qualified name.
    """
    request = {
        "url": typed(url),
        "title": f"ACME Manager: {message.title}",
        "text": message.text,
        "type": _TYPES[message.tone],
        "greeting": greeting,
        "only": only,
        "but": [*but],
        "incident": message.id.partition("-")[0],
        "incident_key": _INCIDENTS.get(url.partition("://")[0].lower(), ""),
    }
    child_environ = for_program({name: value for name, value in environ.items() if _PASSED.fullmatch(name)})
    with trio.move_on_after(_PATIENCE) as timeout_scope:
        process = await trio.run_process(
            [sys.executable, "-P", str(_PROGRAM)],
            stdin=json.dumps(request).encode(),
            capture_stdout=True,
            capture_stderr=True,
            check=False,
            env=child_environ,
        )
    if timeout_scope.cancelled_caught:
        raise MessageFailed(
            f"the notification service did not respond within {_PATIENCE:g} s"
            "; check that this server can reach the service",
            unsure=True,
        )
    if process.returncode:
        last_line = process.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise MessageFailed(masked(f"the notification library Apprise failed: {last_line or process.returncode}", url))
    report = msgspec.json.decode(process.stdout, type=SendReport)
    learn_from_program(child_environ, in_words(report.failed.values()))
    anonymous_name = "one of the recipients" if report.reached else ""
    failed = {
        target: replace(
            failure,
            name=failure.name if _PEOPLE.fullmatch(failure.name) else anonymous_name,
            why=masked(failure.why, url),
        )
        for target, failure in report.failed.items()
    }
    if not report.reached:
        refused = all(failure.refused for failure in failed.values())
        unsure = any(failure.unsure for failure in failed.values())
        raise MessageFailed(in_words(failed.values()), refused=refused, unsure=unsure)
    return replace(report, failed=failed, in_clear=report.in_clear and "mode=insecure" not in url)


def typed(url: str) -> str:
    """Percent-encode the characters in a URL that Apprise would misread, and remove options not meant for it."""
    escaped_url = _IN_PASSWORD.sub(lambda match: match[1] + match[2].replace("@", "%40"), url)
    base_url, _, options = escaped_url.partition("?")
    options = _AS_MARKDOWN.sub("", _BETWEEN_VALUES.sub("%3B", options))
    if not base_url.startswith("mailto"):
        options = options.replace("mode=insecure", "")  # for other schemes, only this module reads the option
    return f"{base_url}?{options}" if options else base_url


def in_words(lacks: Iterable[Lack]) -> str:
    """Return the failed targets and their reasons as one line."""
    return "; ".join(f"{failure.name}: {failure.why}" if failure.name else failure.why for failure in lacks)


def masked(text: str, url: str) -> str:
    """Mask every part of a URL in a text, except its scheme, and its host unless the host is a token."""
    host = _host(url)
    secrets = re.sub(r"(?<=[?&;])[\w+-]+=", "", url.partition("://")[2])
    parts = {part for variant in (secrets, unquote(secrets)) for part in re.split(r"[/:@?&=#,;+\s]+", variant)}
    parts |= {unquote(match[2]) for match in _IN_PASSWORD.finditer(url)}
    for part in sorted(parts - {host}, key=len, reverse=True):
        if len(part) >= _SHORTEST_SECRET:
            text = text.replace(part, "***")
    return text[:_LONGEST_REASON]


def _host(url: str) -> str:
    try:
        parts = urlsplit(typed(url))
        return (parts.hostname or "") if parts.scheme in _WITH_HOSTS and "@" not in parts.path else ""
    except ValueError:
        return ""


async def send_webhook(url: str, secret: str, message: Message, at: datetime, environ: Mapping[str, str]) -> None:
    """Post a message as JSON, signed as Standard Webhooks specifies. Raises MessageFailed."""
    data = {"id": message.id, "kind": message.kind, "title": message.title, "text": message.text}
    body = json.dumps({"type": f"acme-manager.{message.kind}", "timestamp": rfc3339(at), "data": data}).encode()
    headers = {
        "User-Agent": f"acme-manager/{__version__}",
        "Content-Type": "application/json",
        "webhook-id": message.id,
        "webhook-timestamp": str(int(at.timestamp())),
        "webhook-signature": signature(secret, message.id, int(at.timestamp()), body),
    }
    transport = Connections(client_tls(), environ, most=1, idle=0)
    try:
        with trio.fail_after(_WEBHOOK_PATIENCE):
            async with httpx.AsyncClient(transport=transport, timeout=_WEBHOOK_PATIENCE) as client:
                response = await client.post(url, content=body, headers=headers, follow_redirects=False)
    except (httpx.HTTPError, httpx.InvalidURL, OSError, trio.TooSlowError) as error:
        maybe_delivered = isinstance(error, httpx.ReadTimeout | httpx.RemoteProtocolError | trio.TooSlowError)
        raise MessageFailed(
            masked(_plain(error), url), unsure=maybe_delivered
        ) from None  # the original error has the URL
    if not response.is_success:
        raise MessageFailed(
            f"the webhook responded with status {response.status_code}; check the webhook URL and the receiver's log",
            refused=response.is_client_error,
        )


def _plain(error: Exception) -> str:
    if isinstance(error, httpx.TimeoutException | trio.TooSlowError):
        return f"the webhook did not respond within {_WEBHOOK_PATIENCE:g} s"
    if isinstance(error, httpx.ProxyError):
        return f"the webhook can't be reached: {error}"
    os_error = next((cause for cause in causes(error) if isinstance(cause, OSError)), None)
    return f"the webhook can't be reached: {reason_by_system(os_error) if os_error else type(error).__name__}"


def signature(secret: str, id: str, at: int, body: bytes) -> str:
    """Return the value of the header `webhook-signature`. Raises NotificationFailed if the secret is not base64."""
    key = from_base64(secret.removeprefix(_SECRET))
    if not key:
        raise MessageFailed("signing_secret is not base64; create one with: echo whsec_$(openssl rand -base64 32)")
    digest = hmac.digest(key, b".".join((id.encode(), str(at).encode(), body)), hashlib.sha256)
    return f"v1,{base64.b64encode(digest).decode()}"

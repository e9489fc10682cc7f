"""Sends messages, each within a time limit. Errors never have any part of an address that may be a secret."""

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
_PATIENCE = 90.0  # seconds; the program begins nothing after a third of them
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
"""What services that keep incidents call the ID by which we end one, in Apprise, by the scheme of their addresses."""
# What a program needs to reach the network as we do, and nothing else: the environment has secrets of DNS providers.
_PASSED = re.compile(
    r"PATH|HOME|LANG|LC_\w+|TZ|SSL_CERT_FILE|SSL_CERT_DIR|REQUESTS_CA_BUNDLE|(https?|all|no)_proxy", re.IGNORECASE
)
_PEOPLE = re.compile(r"[^@\s:/]+@[^@\s:/]+|\+?[0-9]{7,15}")  # targets that are no secrets: others may be keys
# What people type into addresses, and Apprise misunderstands: an @ in a password, and a ; between two values
_IN_PASSWORD = re.compile(r"(?<=://)([^:/?#@]*:)([^/?#]*)(?=@[^@/?#]*(?:[/?#]|$))")
_BETWEEN_VALUES = re.compile(r"(?<=[^?&;]);(?=[^&;=]*(?:[&;]|$))")
# Messages are plain text. As Markdown, names with an underscore make services refuse them.
_AS_MARKDOWN = re.compile(r"(?:^|(?<=&))format=markdown(?:&|$)", re.IGNORECASE)


class MessageFailed(AcmeManagerError):
    """Nobody at an address has accepted a message. The text says why, without secrets."""

    def __init__(self, text: str, *, refused: bool = False, unsure: bool = False) -> None:
        super().__init__(text)
        self.refused = refused
        self.unsure = unsure


class Lack(msgspec.Struct, frozen=True):
    """Why a target lacks a message; `refused`: it never takes it, `unsure`: it may have it in spite of that."""

    name: str
    why: str
    refused: bool = False
    unsure: bool = False


class SendReport(msgspec.Struct, frozen=True):
    """What has become of a message that somebody has accepted: who lacks it, by target."""

    reached: bool = True
    failed: Mapping[str, Lack] = {}
    in_clear: bool = False  # a password has crossed the network without TLS, and the address does not allow that


def keeps_incidents(url: str) -> bool:
    """Return whether a service opens an incident for a message, and ends it with another."""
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
    """Send a message to an Apprise URL, and return who lacks it. Raises MessageFailed.

    `only` and `but` are targets as in an earlier report; `greeting` is our name for mail servers, if the host has none.
    """
    asked = {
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
    passed = for_program({name: value for name, value in environ.items() if _PASSED.fullmatch(name)})
    with trio.move_on_after(_PATIENCE) as limit:
        done = await trio.run_process(
            [sys.executable, "-P", str(_PROGRAM)],
            stdin=json.dumps(asked).encode(),
            capture_stdout=True,
            capture_stderr=True,
            check=False,
            env=passed,
        )
    if limit.cancelled_caught:
        raise MessageFailed(
            f"the notification service did not respond within {_PATIENCE:g} s"
            "; check that this server can reach the service",
            unsure=True,
        )
    if done.returncode:
        last = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise MessageFailed(masked(f"the notification library Apprise failed: {last or done.returncode}", url))
    report = msgspec.json.decode(done.stdout, type=SendReport)
    learn_from_program(passed, in_words(report.failed.values()))
    other = "one of the recipients" if report.reached else ""
    failed = {
        target: replace(one, name=one.name if _PEOPLE.fullmatch(one.name) else other, why=masked(one.why, url))
        for target, one in report.failed.items()
    }
    if not report.reached:
        refused = all(one.refused for one in failed.values())
        unsure = any(one.unsure for one in failed.values())
        raise MessageFailed(in_words(failed.values()), refused=refused, unsure=unsure)
    return replace(report, failed=failed, in_clear=report.in_clear and "mode=insecure" not in url)


def typed(url: str) -> str:
    """Return an address as Apprise understands it: people don't quote what they type."""
    before, _, options = _IN_PASSWORD.sub(lambda it: it[1] + it[2].replace("@", "%40"), url).partition("?")
    options = _AS_MARKDOWN.sub("", _BETWEEN_VALUES.sub("%3B", options))
    options = options if before.startswith("mailto") else options.replace("mode=insecure", "")  # it is ours
    return f"{before}?{options}" if options else before


def in_words(lacks: Iterable[Lack]) -> str:
    """Return who lacks a message, and why."""
    return "; ".join(f"{one.name}: {one.why}" if one.name else one.why for one in lacks)


def masked(text: str, url: str) -> str:
    """Return a text without any part of an address but its scheme, and its host unless that is a token."""
    host = _host(url)
    secrets = re.sub(r"(?<=[?&;])[\w+-]+=", "", url.partition("://")[2])
    parts = {part for one in (secrets, unquote(secrets)) for part in re.split(r"[/:@?&=#,;+\s]+", one)}
    parts |= {unquote(found[2]) for found in _IN_PASSWORD.finditer(url)}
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
    about = {"id": message.id, "kind": message.kind, "title": message.title, "text": message.text}
    body = json.dumps({"type": f"acme-manager.{message.kind}", "timestamp": rfc3339(at), "data": about}).encode()
    headers = {
        "User-Agent": f"acme-manager/{__version__}",
        "Content-Type": "application/json",
        "webhook-id": message.id,
        "webhook-timestamp": str(int(at.timestamp())),
        "webhook-signature": signature(secret, message.id, int(at.timestamp()), body),
    }
    wire = Connections(client_tls(), environ, most=1, idle=0)
    try:
        with trio.fail_after(_WEBHOOK_PATIENCE):
            async with httpx.AsyncClient(transport=wire, timeout=_WEBHOOK_PATIENCE) as client:
                answer = await client.post(url, content=body, headers=headers, follow_redirects=False)
    except (httpx.HTTPError, httpx.InvalidURL, OSError, trio.TooSlowError) as error:
        lost = isinstance(error, httpx.ReadTimeout | httpx.RemoteProtocolError | trio.TooSlowError)
        raise MessageFailed(masked(_plain(error), url), unsure=lost) from None  # the original error has the address
    if not answer.is_success:
        raise MessageFailed(
            f"the webhook responded with status {answer.status_code}; check the webhook URL and the receiver's log",
            refused=answer.is_client_error,
        )


def _plain(error: Exception) -> str:
    if isinstance(error, httpx.TimeoutException | trio.TooSlowError):
        return f"the webhook did not respond within {_WEBHOOK_PATIENCE:g} s"
    if isinstance(error, httpx.ProxyError):
        return f"the webhook can't be reached: {error}"
    system = next((cause for cause in causes(error) if isinstance(cause, OSError)), None)
    return f"the webhook can't be reached: {reason_by_system(system) if system else type(error).__name__}"


def signature(secret: str, id: str, at: int, body: bytes) -> str:
    """Return the header `webhook-signature`. Raises MessageFailed if the secret is not one."""
    key = from_base64(secret.removeprefix(_SECRET))
    if not key:
        raise MessageFailed("signing_secret is not base64; create one with: echo whsec_$(openssl rand -base64 32)")
    digest = hmac.digest(key, b".".join((id.encode(), str(at).encode(), body)), hashlib.sha256)
    return f"v1,{base64.b64encode(digest).decode()}"

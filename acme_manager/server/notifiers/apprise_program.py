"""Sends one notification through Apprise, in a subprocess.

Apprise takes more than a second to load, and as much memory as the rest of the server. It waits for services in threads
that can't be cancelled, and some of its plugins load system libraries. None of that belongs in a server that leads a
cluster.

Standard input is the JSON request from `send_via_apprise`. Standard output is the JSON report of
`AppriseDeliveryTracker`. The request from `is_usable_apprise_url` sends nothing, and is answered with a boolean.

Notifications contain untrusted names, and some services interpret plain text as markup. The text is therefore escaped,
so that nothing in it becomes a link, a mention or formatting.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
import re
import smtplib
import socket
import ssl
import sys
import time
from collections.abc import Callable
from html import escape
from importlib import import_module
from types import SimpleNamespace
from typing import Any, ClassVar
from urllib.parse import urlsplit

import requests

from acme_manager.common.net.errors import describe_error_with_system_trust_advice, iter_error_chain
from acme_manager.common.net.tls import create_client_tls_context, normalize_verify_flags
from acme_manager.common.portable.no_proxy import is_loopback
from acme_manager.domain.notifications.email_settings import (
    describe_invalid_recipient,
    list_url_recipients,
)
from acme_manager.domain.notifications.receiver_urls import ALLOWED_SCHEMES, are_options_allowed
from acme_manager.shipped_plugin import with_quick_first_attempt

# Apprise does not escape Markdown for these services.
_IMPLICIT_MARKDOWN_SERVICES = frozenset({"Discord", "Fluxer", "Guilded", "Mattermost"})
_MENTION_TAG_OR_LINK_START = re.compile(r"(?<!\w)@(?=[\w*&!{])|<(?=[^\s\d])|](?=\()")
_URL_OR_MARKDOWN_CHARACTER = re.compile(r"(?P<url>https?://[^\s|<>]+)|[\\`*_~|\[\]]|^[#>+-]", re.MULTILINE)
_URL = re.compile(r"(?P<page>https?://[^\s|<>()?]*[^\s|<>()?.,;:!])(\?[^\s|<>()]*[^\s|<>().,;:!?])?")
_TEAMS_SCHEME = "workflows"
_MAX_TEAMS_CARD_LENGTH = 10_000  # else Apprise sends a new card after every 1,000 characters
# Services with a limit this short charge per message part, so they get about three parts.
_SHORT_MESSAGE_LENGTH = 500
_MAX_SHORT_MESSAGE_PARTS = 3
SERVICE_TIMEOUT_SECONDS = 30.0  # for each response; no further target is started after this time
_LOGGED_HTTP_STATUS = re.compile(r"\berror=(\d{3})\b")
_LOGGED_DROPPED_TARGET = re.compile(r"(?:Dropp|Ignor)(?:ed|ing) .*?\(([^()]+)\)")
_LOGGED_RESPONSE_BODY = re.compile(r"Response Details:\s+b['\"]([^<].*)['\"]")  # except HTML pages
_MESSAGE_REJECTED_STATUSES = frozenset({400, 413, 414, 415, 422})  # caused by the message, not by the URL
_SMTP_AUTHENTICATION_CODES = frozenset({530, 534, 535})
_REDIRECT_ADVICE = "The service responded with a redirect. If it requires TLS, use the URL scheme that ends in s."
_ADVICE_BY_HOST_AND_STATUS = {
    ("login.microsoftonline.com", 400): "Check the tenant ID and the client ID.",
    ("login.microsoftonline.com", 401): "The client secret is wrong or has expired. Enter a new secret's value.",
    ("graph.microsoft.com", 403): "Give the application Mail.Send for the sender's mailbox, or its admin consent.",
    ("graph.microsoft.com", 404): "Check that the sender has a mailbox in Exchange Online.",
}
_NOT_ACCEPTED_REASON = "The service did not accept the notification."
_NO_CURRENT_TARGET = object()
_SKIPPED_REASON = "Skipped, because the service was too slow for the earlier recipients."


class AppriseDeliveryTracker(logging.Handler):
    """Tracks which targets of one Apprise URL have received the notification, and why the others have not.

    Apprise calls a service's `is_delivered` before it sends to a target, and `mark_delivered` once the target has
    accepted the notification; its own retries rely on this. Anything that Apprise logs in between concerns that target.

    If the URL is `restricted`, reasons have only status codes and local errors. Whoever chose the URL could otherwise
    read the responses of any service that this node can reach.
    """

    def __init__(self, only_target: str, skipped_targets: list[str], *, restricted: bool = False) -> None:
        super().__init__(logging.DEBUG)
        self._restricted = restricted
        self.reached = False
        self.in_clear = False  # a password has crossed the network without TLS
        self.failed: dict[str, dict[str, Any]] = {}  # by target ID; the empty ID stands for the whole URL
        self._only_target = only_target
        self._skipped_targets = skipped_targets
        self._deadline = time.monotonic() + SERVICE_TIMEOUT_SECONDS
        self._current_key: Any = _NO_CURRENT_TARGET  # Apprise's key for the current target
        self._current_target_id = ""
        self._has_started_target = False  # stays False for services without separate targets
        self._host = ""

    def attach_to_service(self, service: Any) -> None:
        """Replace a service's delivery callbacks with those of this tracker."""
        self._host = getattr(service, "smtp_host", "").lower() or service.host
        service.is_delivered = self.is_delivered
        service.mark_delivered = self.mark_delivered

    def track_http_hosts(self) -> None:
        """Note the host of each HTTP request. The URLs of many services have a token in place of a host."""
        send = requests.Session.send

        def send_and_note_host(session: requests.Session, request: Any, **options: Any) -> requests.Response:
            host = urlsplit(request.url).hostname or ""
            if host != (self._host or "").lower():  # secrets are masked in the spelling of the receiver's URL
                self._host = host
            return send(session, request, **options)

        requests.Session.send = send_and_note_host  # type: ignore[assignment,method-assign]

    def is_delivered(self, key: Any, per_message: bool = False) -> bool:
        """Return whether Apprise should skip a target. If not, that target becomes the current one."""
        is_part_of_current_target = isinstance(key, tuple) and self._current_key in key
        if per_message or is_part_of_current_target or type(key) is object:  # a bare object stands for all targets
            return False
        target_id = hashlib.sha256(str(key).encode()).hexdigest()[:16]
        if (
            self.failed.get(target_id, {}).get("why")
            or target_id in self._skipped_targets
            or self._only_target not in {"", target_id}
        ):
            return True
        self._current_key = key
        self._current_target_id = target_id
        self._has_started_target = True
        is_late = time.monotonic() > self._deadline
        names = [element for element in (key if isinstance(key, tuple) else (key,)) if isinstance(element, str)]
        self.failed[target_id] = _make_failure_record(
            names[-1] if names else str(key), _SKIPPED_REASON if is_late else ""
        )
        return is_late

    def mark_delivered(self, key: Any, per_message: bool = False) -> None:
        """Record that a target has accepted the notification."""
        if not per_message and self._current_target_id and key == self._current_key:
            self.reached = True
            self.failed.pop(self._current_target_id, None)
            self._current_key = _NO_CURRENT_TARGET
            self._current_target_id = ""

    def emit(self, record: logging.LogRecord) -> None:
        """Record the reason for a failed delivery, which Apprise logs while it handles the error."""
        error = sys.exc_info()[1]
        text = record.getMessage()
        if isinstance(error, OSError):
            self._record_network_error(error)
            return
        dropped_target = _LOGGED_DROPPED_TARGET.search(text)
        if self._restricted and (record.levelno < logging.WARNING or self._current_target_id):
            dropped_target = None  # this may be part of a response
        response_body = None if self._restricted else _LOGGED_RESPONSE_BODY.match(text)
        current_failure = self.failed.get(self._current_target_id)
        if dropped_target:
            self.record_failure("This is not a valid address.", name=dropped_target[1], permanent=True)
        elif response_body and current_failure:
            current_failure["why"] += f" {response_body[1]}"
        elif record.levelno >= logging.WARNING and not text.startswith(("Unparseable", "Unsupported")):  # has the URL
            status_match = _LOGGED_HTTP_STATUS.search(text)
            status = int(status_match[1]) if status_match else 0
            if self._restricted:
                text = f"The service responded with status {status}." if status else _NOT_ACCEPTED_REASON
            if status:
                text = f"{self._host}: {text} {self._get_status_advice(status)}".rstrip()
            self.record_failure(text, permanent=status in _MESSAGE_REJECTED_STATUSES)

    def _get_status_advice(self, status: int) -> str:
        if 300 <= status < 400:
            return _REDIRECT_ADVICE
        return _ADVICE_BY_HOST_AND_STATUS.get((self._host, status), "")

    def _record_network_error(self, error: OSError) -> None:
        if isinstance(error, smtplib.SMTPRecipientsRefused):
            error = smtplib.SMTPResponseException(*next(iter(error.recipients.values())))
        if isinstance(error, smtplib.SMTPResponseException):
            reason = self.describe_smtp_reply(error.smtp_code, error.smtp_error)
            self.record_failure(reason, permanent=bool(self._current_target_id) and error.smtp_code >= 500)
            return
        error_chain = [*iter_error_chain(error)]
        root_cause = error_chain[-1]
        was_sent = isinstance(error, requests.RequestException) or bool(self._current_target_id)
        connection_lost = isinstance(root_cause, TimeoutError | ConnectionResetError | smtplib.SMTPServerDisconnected)
        os_error = next((cause for cause in reversed(error_chain) if isinstance(cause, OSError)), error)
        if isinstance(root_cause, TimeoutError):
            reason = f"no answer within {SERVICE_TIMEOUT_SECONDS:g} s"
        elif self._restricted and not isinstance(os_error.errno, int):  # a protocol error may quote the response
            reason = "the response was incomplete or invalid. Check the port, and whether the service uses TLS"
        else:
            reason = describe_error_with_system_trust_advice(os_error)
        self.record_failure(
            f"{self._host}: {reason}",
            maybe_delivered=was_sent and connection_lost and not isinstance(error, requests.ConnectTimeout),
        )

    def describe_smtp_reply(self, code: int, text: bytes | str) -> str:
        """Return the reason for a mail server's rejection."""
        if not self._restricted:
            return f"{code} {text.decode(errors='replace') if isinstance(text, bytes) else text} (from {self._host})"
        if code in _SMTP_AUTHENTICATION_CODES:
            return f"{self._host} responded with code {code}. Check the user name and password."
        if code < 0:
            return f"The response of {self._host} is not from a mail server. Check the server's name and port."
        return f"{self._host} responded with code {code}. Check the addresses, and the mail server's log."

    def record_failure(
        self, reason: str, *, name: str = "", permanent: bool = False, maybe_delivered: bool = False
    ) -> None:
        """Record why a target did not get the notification. The first reason for a target is kept."""
        failure = self.failed.setdefault(name or self._current_target_id, _make_failure_record(name))
        failure["why"] = failure["why"] or reason
        failure["refused"] = failure["refused"] or permanent
        failure["unsure"] = failure["unsure"] or maybe_delivered

    def build_delivery_report(self, *, accepted: bool) -> dict[str, Any]:
        """Return the delivery report. `accepted` is the service's overall result."""
        url_failure = self.failed.pop("", _make_failure_record("", _NOT_ACCEPTED_REASON))
        if accepted and not self._has_started_target:
            self.reached = True
        elif not accepted and not self.failed:  # the failure can't be attributed to a target
            url_failure["unsure"] = url_failure["unsure"] or self.reached
            self.reached = False
            self.failed[""] = url_failure
        return {"reached": self.reached, "failed": self.failed, "in_clear": self.in_clear}


def _make_failure_record(name: str, reason: str = "") -> dict[str, Any]:
    return {"name": name, "why": reason, "refused": False, "unsure": False}


# Email is sent with smtplib. These classes add the features that it lacks.


class _Utf8Credential(str):
    """A user name or password. smtplib allows only ASCII there; RFC 4616 wants UTF-8."""

    __slots__ = ()

    def encode(self, encoding: str = "", errors: str = "") -> bytes:  # noqa: ARG002 those of str
        """Return the text in UTF-8, regardless of the requested encoding."""
        return super().encode("utf-8")


class _SmtpClient(smtplib.SMTP):
    tracker: ClassVar[AppriseDeliveryTracker]
    name: ClassVar[str]

    def __init__(self, host: str, port: int, _name: None, **options: Any) -> None:
        self._server_address = host, port
        super().__init__(host, port, self.name, **options)

    def login(self, user: str, password: str, *, initial_response_ok: bool = True) -> tuple[int, bytes]:
        """Log in, with TLS if the server has it."""
        self.ehlo_or_helo_if_needed()
        if not isinstance(self.sock, ssl.SSLSocket) and self.has_extn("starttls"):
            context = ssl.create_default_context()  # the URL doesn't require TLS, so unverified TLS is a gain
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
            try:
                self.starttls(context=context)
            except OSError:  # the server's TLS is too old or broken: use plain text, as the URL says
                self.close()
                self.connect(*self._server_address)
                self.ehlo()
        self.tracker.in_clear = not isinstance(self.sock, ssl.SSLSocket) and not is_loopback(self._server_address[0])
        return super().login(_Utf8Credential(user), _Utf8Credential(password), initial_response_ok=initial_response_ok)

    def auth(self, mechanism: str, authobject: Any, *, initial_response_ok: bool = True) -> tuple[int, bytes]:
        """Answer the server's challenges."""

        def respond_to_auth_challenge(challenge: bytes | None = None) -> Any:
            response = authobject(challenge)
            return None if response is None else _Utf8Credential(response)

        return super().auth(mechanism, respond_to_auth_challenge, initial_response_ok=initial_response_ok)

    def sendmail(self, from_addr: str, to_addrs: Any, *text: Any) -> dict[str, tuple[int, bytes]]:
        """Send an email. Rejected CC and BCC recipients are recorded here, or Apprise would count the email as lost."""
        refused = super().sendmail(from_addr, to_addrs, *text)
        for address in refused.keys() - {to_addrs[0]}:
            code, reason = refused[address]
            self.tracker.record_failure(self.tracker.describe_smtp_reply(code, reason), name=address, permanent=True)
        return {address: reason for address, reason in refused.items() if address == to_addrs[0]}


class _SmtpsClient(_SmtpClient, smtplib.SMTP_SSL):
    pass


def _patch_email_address_parser() -> None:
    """Make Apprise accept each valid address. It would refuse a URL whose only recipient is, for example, ben@lan."""
    email_plugin: Any = import_module("apprise.plugins.email.base")
    parse_address = email_plugin.is_email

    def parse_any_valid_address(text: str | None) -> dict[str, str]:
        parts: dict[str, str] = parse_address(text) or {}
        if parts or not text or describe_invalid_recipient([text]):
            return parts
        return {"name": "", "full_email": text, "domain": text.rpartition("@")[2]}

    email_plugin.is_email = parse_any_valid_address


def correct_email_recipients(service: Any, tracker: AppriseDeliveryTracker, url: str) -> None:
    """Report the invalid recipients, which Apprise skips silently, and restore the valid recipients that it misreads.

    Apprise refuses or shortens domains such as `intranet` or `example.lan2`.
    """
    invalid = [recipient for recipient in list_url_recipients(url) if describe_invalid_recipient([recipient])]
    for recipient in invalid:
        tracker.record_failure("This is not a valid address.", name=recipient, permanent=True)
    addresses = dict.fromkeys(address for address in list_url_recipients(url, ["to"]) if address not in invalid)
    accepted_addresses = {address for _, address in service.targets}
    missing_addresses = [address for address in addresses if address not in accepted_addresses]
    service.targets = [
        (name, address)
        for name, address in service.targets
        if address in addresses or not any(missing.startswith(address) for missing in missing_addresses)
    ]
    for address in missing_addresses:
        service.targets.append((False, address))
        tracker.failed.pop(address, None)


def configure_email_service(service: Any, tracker: AppriseDeliveryTracker, helo_name: str, *, is_retry: bool) -> None:
    """Make an email service use this module's SMTP clients.

    A retry omits the CC and BCC recipients, who already have the email.
    """
    service.smtp_host = service.smtp_host.strip("[]")  # Apprise keeps the brackets of an IPv6 address
    service.headers.setdefault("Auto-Submitted", "auto-generated")  # RFC 3834: suppresses automatic replies
    if is_retry:
        service.cc, service.bcc = set(), set()
    fqdn = socket.getfqdn()
    if "." in fqdn:
        _SmtpClient.name = fqdn
    else:
        _SmtpClient.name = helo_name or service.from_addr[1].rpartition("@")[2]
    _SmtpClient.tracker = tracker
    smtp_module: Any = import_module("apprise.plugins.email.smtp")
    smtp_module.smtplib = SimpleNamespace(SMTP=_SmtpClient, SMTP_SSL=_SmtpsClient)
    smtp_module.ssl = SimpleNamespace(create_default_context=create_client_tls_context, CERT_NONE=ssl.CERT_NONE)


def neutralize_mentions_and_links(text: str) -> str:
    """Insert zero-width spaces so that the text looks the same, but contains no link, mention or tag."""
    return _MENTION_TAG_OR_LINK_START.sub("\\g<0>\u200b", text)


def escape_markdown(text: str) -> str:
    """Escape text for Markdown. URLs stay unchanged, so that services can turn them into links."""
    return _URL_OR_MARKDOWN_CHARACTER.sub(lambda match: match[0] if match["url"] else f"\\{match[0]}", text)


def format_notification_for_service(service: Any, title: str, text: str) -> tuple[str, str, str]:
    """Return the title, text and body format that a service needs."""
    title = neutralize_mentions_and_links(title)
    text = neutralize_mentions_and_links(text)
    body_format = service.resolve_format("text").value
    if _TEAMS_SCHEME in _to_scheme_set(service.secure_protocol):
        # Teams cards support only paragraphs and Markdown links, and would cut a title to one line.
        text = _URL.sub(lambda match: f"[{match['page']}]({match[0]})", escape_markdown(text))
        return "", f"**{escape_markdown(title)}**\n\n" + re.sub(r"\n+", "\n\n", text), body_format
    if body_format == "markdown":  # Apprise would escape URLs too, which breaks them
        text = _URL.sub(lambda match: match[0].replace("_", "%5F"), text)  # Apprise escapes _ in long messages
        return title if service.title_maxlen > 0 else escape_markdown(title), escape_markdown(text), body_format
    if body_format == "text" and str(service.service_name) in _IMPLICIT_MARKDOWN_SERVICES:
        return escape_markdown(title), escape_markdown(text), body_format
    return title, text, "text"  # Apprise escapes what it turns into HTML


def configure_apprise_service(service: Any, request: dict[str, Any], tracker: AppriseDeliveryTracker) -> None:
    """Configure a service's overflow mode, timeouts and incident ID. Options in the URL take precedence."""
    options = request["url"].partition("?")[2]
    if "overflow=" not in options:
        service.overflow_mode = "truncate" if request["incident_key"] else "split"
    for attribute, option in (("socket_read_timeout", "rto="), ("socket_connect_timeout", "cto=")):
        if option not in options:
            setattr(service, attribute, SERVICE_TIMEOUT_SECONDS)
    if service.service_name == "E-Mail":
        configure_email_service(service, tracker, request["greeting"], is_retry=bool(request["only"]))
    elif service.password and service.schema in _to_scheme_set(service.protocol) - _to_scheme_set(
        service.secure_protocol
    ):
        tracker.in_clear = not is_loopback(service.host)
    incident_attribute = request["incident_key"]
    splunk_default_id = f"ACME Manager/{getattr(service, 'routing_key', '')}"
    if not incident_attribute or getattr(service, incident_attribute) not in {None, "", splunk_default_id}:
        return
    setattr(service, incident_attribute, request["incident"])
    if "action=" not in options:
        service.action = "map"
    if incident_attribute == "alias":  # Opsgenie: Apprise closes only what it has opened in the same process
        store_key = (service.entity or service.alias).encode()
        service.store.set(hashlib.sha1(store_key, usedforsecurity=False).hexdigest()[:10], [service.alias])
        fetch = service._fetch  # noqa: SLF001 there is no public way
        by_alias = ({"identifierType": "alias"},)
        service._fetch = lambda *arguments: fetch(*arguments[:3], *by_alias[: len(arguments) - 3])  # noqa: SLF001


def apply_teams_and_slack_fixes(service: Any, title: str) -> None:
    """Make Teams show a long notification as one card, and Slack show its title on phones."""
    if _TEAMS_SCHEME in _to_scheme_set(service.secure_protocol):
        service.body_maxlen = _MAX_TEAMS_CARD_LENGTH
    elif service.service_name == "Slack":
        preview = escape(neutralize_mentions_and_links(title), quote=False)
        service._send = wrap_slack_send_with_preview(service._send, preview)  # noqa: SLF001 there is no public way


def wrap_slack_send_with_preview(send: Callable[..., Any], title: str) -> Callable[..., Any]:
    """Wrap Slack's send function to add the title as fallback text. Phones would otherwise show no preview."""

    def send_with_title(url: str, payload: dict[str, Any], *arguments: Any, **options: Any) -> Any:
        for attachment in payload.get("attachments", ()):
            attachment.setdefault("fallback", title)
        return send(url, payload, *arguments, **options)

    return send_with_title


def _to_scheme_set(schemes: object) -> set[str]:
    if isinstance(schemes, str):
        return {schemes}
    if isinstance(schemes, tuple | list):
        return set(schemes)
    return set()


def _patch_http_libraries(*, follow_redirects: bool) -> None:
    """Make urllib3 and requests trust the same CAs as the server, and follow only redirects that keep the body."""
    connection: Any = import_module("urllib3.connection")
    connection.connection.create_connection = with_quick_first_attempt(connection.connection.create_connection)
    verify_paths = ssl.get_default_verify_paths()
    create_context = connection.create_urllib3_context
    system_bundle = verify_paths.cafile or verify_paths.capath
    if system_bundle:
        os.environ.setdefault("REQUESTS_CA_BUNDLE", system_bundle)
    connection.create_urllib3_context = lambda **options: normalize_verify_flags(create_context(**options))
    get_redirect_target = requests.Session.get_redirect_target
    requests.Session.get_redirect_target = lambda session, response: (  # type: ignore[assignment,method-assign]
        get_redirect_target(session, response) if follow_redirects and response.status_code in {307, 308} else None
    )


def _is_url_allowed(url: str) -> bool:
    """Return True if a URL selects an allowed service and allowed options, according to Apprise's own parser."""
    parsed = import_module("apprise.plugins").url_to_dict(url)
    return bool(parsed) and parsed["schema"] in ALLOWED_SCHEMES and are_options_allowed(filter(None, parsed["qsd"]))


def create_service(url: str, tracker: AppriseDeliveryTracker, *, restricted: bool) -> Any:
    """Return Apprise's service for a URL, or None if the URL is invalid. The tracker records invalid recipients."""
    import apprise  # noqa: PLC0415 takes long

    log = logging.getLogger("apprise")
    log.addHandler(tracker)
    log.setLevel(logging.DEBUG)
    log.propagate = False
    _patch_email_address_parser()
    if restricted and not _is_url_allowed(url):
        return None
    asset = apprise.AppriseAsset(app_id="ACME Manager", app_desc="ACME Manager", app_url="")
    service = apprise.Apprise.instantiate(url, asset=asset)
    if service is not None and service.service_name == "E-Mail":
        correct_email_recipients(service, tracker, url)
    return service


def is_url_usable(url: str) -> bool:
    """Return whether Apprise accepts a restricted URL and all its recipients."""
    tracker = AppriseDeliveryTracker("", [], restricted=True)
    service = create_service(url, tracker, restricted=True)
    return service is not None and not any(failure["refused"] for failure in tracker.failed.values())


def send_notification(request: dict[str, Any]) -> dict[str, Any]:
    """Send the notification of a request, and return the delivery report."""
    socket.create_connection = with_quick_first_attempt(socket.create_connection)  # for SMTP
    restricted = request["restricted"]
    _patch_http_libraries(follow_redirects=not restricted)
    tracker = AppriseDeliveryTracker(request["only"], request["but"], restricted=restricted)
    service = create_service(request["url"], tracker, restricted=restricted)
    accepted = False
    if service is None and restricted:
        tracker.failed.clear()
        tracker.record_failure("The URL is not valid for this service. Edit the receiver, and enter the URL again.")
    elif service is None:
        tracker.record_failure(
            "The URL in 'to' is not a valid Apprise URL. To post to your own service, also set signing_secret."
        )
    else:
        configure_apprise_service(service, request, tracker)
        apply_teams_and_slack_fixes(service, request["title"])
        tracker.attach_to_service(service)
        tracker.track_http_hosts()
        title, text, body_format = format_notification_for_service(service, request["title"], request["text"])
        if service.body_maxlen <= _SHORT_MESSAGE_LENGTH:
            text = text[: _MAX_SHORT_MESSAGE_PARTS * service.body_maxlen - len(title) - _MAX_SHORT_MESSAGE_PARTS]
        accepted = service.notify(body=text, title=title, notify_type=request["type"], body_format=body_format)
    return tracker.build_delivery_report(accepted=accepted)


def main() -> None:
    """Read the request from standard input, and print its result."""
    request = json.load(sys.stdin)
    result = is_url_usable(request["check_url"]) if "check_url" in request else send_notification(request)
    print(json.dumps(result))  # noqa: T201


if __name__ == "__main__":
    main()

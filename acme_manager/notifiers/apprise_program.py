"""Sends one message through Apprise, in a process of its own.

Apprise takes more than a second to load, and as much memory as the rest of the server. It waits for services in threads
that nobody can end, and some of its plugins load libraries of the system. None of that should be in a server that
leads a cluster.

Standard input is a JSON object with what `send_by_apprise` asks for; standard output is one with the report of
`Targets`.

Messages have names that others have chosen, and services that read plain text as markup. So nothing in a message is a
link, a mention or a format there.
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
from urllib.parse import parse_qsl

import requests

from acme_manager.net.errors import causes, reason_by_system
from acme_manager.net.proxy_config import is_loopback
from acme_manager.net.tls import alike, client_tls
from acme_manager.shipped_plugin import hurried

_MARKDOWN = frozenset({"Discord", "Fluxer", "Guilded", "Mattermost"})  # Apprise sends them plain text as it is
_ACTIVE = re.compile(r"(?<!\w)@(?=[\w*&!{])|<(?=[^\s\d])|](?=\()")  # where a mention, a tag or a link's address begins
_SIGNS = re.compile(r"(?P<url>https?://[^\s|<>]+)|[\\`*_~|\[\]]|^[#>+-]", re.MULTILINE)
_ADDRESS = re.compile(r"(?P<page>https?://[^\s|<>()?]*[^\s|<>()?.,;:!])(\?[^\s|<>()]*[^\s|<>().,;:!?])?")
# a card's characters; Apprise would send a new one after each 1,000
_TEAMS = "workflows"
_CARD = 10_000
# services that take no more characters are paid by the part, so they get about three
_SHORT = 500
_PARTS = 3
SECONDS = 30.0  # for each answer of a service; no other target gets its turn after that time
_STATUS = re.compile(r"\berror=(\d{3})\b")
_LEFT_OUT = re.compile(r"(?:Dropp|Ignor)(?:ed|ing) .*?\(([^()]+)\)")
_ANSWER = re.compile(r"Response Details:\s+b['\"]([^<].*)['\"]")  # no page for browsers
_REFUSED = frozenset({400, 413, 414, 415, 422})  # statuses that are about the message, not about the address
_REDIRECTS = "The service responded with a redirect. If it requires TLS, use the URL scheme that ends in s."
_ALL = object()
_SLOW = "Skipped, because the service was too slow for the earlier recipients."


class Targets(logging.Handler):
    """The targets of one Apprise address, and what becomes of the message at each: who has it, who lacks it and why.

    Apprise asks a service's `is_delivered` before it turns to a target, and calls `mark_delivered` once that has
    accepted the message: its own repetitions rely on this. What it logs in between is about that target.
    """

    def __init__(self, only: str, but: list[str]) -> None:
        super().__init__(logging.DEBUG)
        self.reached = self.in_clear = False  # in the clear: a password has crossed the network without TLS
        self.failed: dict[str, dict[str, Any]] = {}  # by target; empty: the address as a whole
        self._only = only
        self._but = but
        self._ends = time.monotonic() + SECONDS
        self._key: Any = _ALL  # what Apprise calls the target whose turn it is
        self._turn = ""  # its ID here
        self._turns = False  # whether anybody had one: some services know only the address as a whole
        self._host = ""

    def follow(self, service: Any) -> None:
        """Have a service ask us."""
        self._host = getattr(service, "smtp_host", "") or service.host
        service.is_delivered = self.is_delivered
        service.mark_delivered = self.mark_delivered

    def is_delivered(self, key: Any, per_message: bool = False) -> bool:
        """Return whether a target is to be left out."""
        part = isinstance(key, tuple) and self._key in key
        if per_message or part or type(key) is object:  # the last one stands for all
            return False
        id = hashlib.sha256(str(key).encode()).hexdigest()[:16]
        if self.failed.get(id, {}).get("why") or id in self._but or self._only not in {"", id}:
            return True
        self._key = key
        self._turn = id
        self._turns = True
        late = time.monotonic() > self._ends
        names = [one for one in (key if isinstance(key, tuple) else (key,)) if isinstance(one, str)]
        self.failed[id] = _lack(names[-1] if names else str(key), _SLOW if late else "")
        return late

    def mark_delivered(self, key: Any, per_message: bool = False) -> None:
        """Note that a target has accepted the message."""
        if not per_message and self._turn and key == self._key:
            self.reached = True
            self.failed.pop(self._turn, None)
            self._key = _ALL
            self._turn = ""

    def emit(self, record: logging.LogRecord) -> None:
        """Keep why a message is not accepted: Apprise logs that while it handles the error."""
        error = sys.exc_info()[1]
        text = record.getMessage()
        if isinstance(error, OSError):
            self._explain(error)
        elif found := _LEFT_OUT.search(text):
            self.fail("This is not a valid address.", name=found[1], refused=True)
        elif (said := _ANSWER.match(text)) and (failed := self.failed.get(self._turn)):
            failed["why"] += f" {said[1]}"
        elif record.levelno >= logging.WARNING and not text.startswith(("Unparseable", "Unsupported")):  # see `main`
            status = int(said[1]) if (said := _STATUS.search(text)) else 0
            self.fail(f"{text} {_REDIRECTS}" if 300 <= status < 400 else text, refused=status in _REFUSED)

    def _explain(self, error: OSError) -> None:
        if isinstance(error, smtplib.SMTPRecipientsRefused):
            error = smtplib.SMTPResponseException(*next(iter(error.recipients.values())))
        if isinstance(error, smtplib.SMTPResponseException):
            said = (
                error.smtp_error.decode(errors="replace") if isinstance(error.smtp_error, bytes) else error.smtp_error
            )
            self.fail(f"{error.smtp_code} {said}", refused=bool(self._turn) and error.smtp_code >= 500)
            return
        inner = [*causes(error)]
        first = inner[-1]
        sent = isinstance(error, requests.RequestException) or bool(self._turn)
        lost = isinstance(first, TimeoutError | ConnectionResetError | smtplib.SMTPServerDisconnected)
        system = next((one for one in reversed(inner) if isinstance(one, OSError)), error)
        why = f"no answer within {SECONDS:g} s" if isinstance(first, TimeoutError) else reason_by_system(system)
        self.fail(f"{self._host}: {why}", unsure=sent and lost and not isinstance(error, requests.ConnectTimeout))

    def fail(self, why: str, *, name: str = "", refused: bool = False, unsure: bool = False) -> None:
        """Note why a target lacks the message; `refused`: it never takes it, `unsure`: it may have it all the same."""
        one = self.failed.setdefault(name or self._turn, _lack(name))
        one["why"] = one["why"] or why
        one["refused"], one["unsure"] = one["refused"] or refused, one["unsure"] or unsure

    def report(self, *, accepted: bool) -> dict[str, Any]:
        """Return the report; `accepted` is what the service makes of it all."""
        whole = self.failed.pop("", _lack("", "The service did not accept the notification."))
        if accepted and not self._turns:
            self.reached = True
        elif not accepted and not self.failed:  # it can't be said who lacks it
            whole["unsure"] = whole["unsure"] or self.reached
            self.reached = False
            self.failed[""] = whole
        return {"reached": self.reached, "failed": self.failed, "in_clear": self.in_clear}


def _lack(name: str, why: str = "") -> dict[str, Any]:
    return {"name": name, "why": why, "refused": False, "unsure": False}


# Mails are sent with smtplib, and with what that lacks.


class _Text(str):
    """A user name or password. smtplib allows only ASCII there; RFC 4616 wants UTF-8."""

    __slots__ = ()

    def encode(self, encoding: str = "", errors: str = "") -> bytes:  # noqa: ARG002 those of str
        """Return the text in UTF-8, whatever is asked for."""
        return super().encode("utf-8")


class _Client(smtplib.SMTP):
    targets: ClassVar[Targets]
    name: ClassVar[str]

    def __init__(self, host: str, port: int, _name: None, **options: Any) -> None:
        self._place = host, port
        super().__init__(host, port, self.name, **options)

    def login(self, user: str, password: str, *, initial_response_ok: bool = True) -> tuple[int, bytes]:
        """Log in, with TLS if the server has it."""
        self.ehlo_or_helo_if_needed()
        if not isinstance(self.sock, ssl.SSLSocket) and self.has_extn("starttls"):
            context = ssl.create_default_context()  # the address asks for no TLS, so any is better than none
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
            try:
                self.starttls(context=context)
            except OSError:  # it is too old for us, or broken: then as the address says
                self.close()
                self.connect(*self._place)
                self.ehlo()
        self.targets.in_clear = not isinstance(self.sock, ssl.SSLSocket) and not is_loopback(self._place[0])
        return super().login(_Text(user), _Text(password), initial_response_ok=initial_response_ok)

    def auth(self, mechanism: str, authobject: Any, *, initial_response_ok: bool = True) -> tuple[int, bytes]:
        """Answer the server's challenges."""

        def answer(challenge: bytes | None = None) -> Any:
            said = authobject(challenge)
            return None if said is None else _Text(said)

        return super().auth(mechanism, answer, initial_response_ok=initial_response_ok)

    def sendmail(self, from_addr: str, to_addrs: Any, *text: Any) -> dict[str, tuple[int, bytes]]:
        """Send a mail. Apprise takes it for lost if anybody in copy is refused."""
        refused = super().sendmail(from_addr, to_addrs, *text)
        for address in refused.keys() - {to_addrs[0]}:
            code, why = refused[address]
            self.targets.fail(f"{code} {why.decode(errors='replace')}", name=address, refused=True)
        return {address: why for address, why in refused.items() if address == to_addrs[0]}


class _TlsClient(_Client, smtplib.SMTP_SSL):
    pass


def prepare_mail(service: Any, targets: Targets, to: str, greeting: str, *, again: bool) -> None:
    """Prepare a mail service for whom its address names in `to`, and smtplib.

    If it sends `again`, those in copy have the mail.
    """
    known = {address for _, address in service.targets}
    for address in re.findall(r"""[^\s,;<>"]+@[^\s,;<>"]+""", to):
        if address not in known:  # Apprise wants a domain with a dot; the server knows better
            service.targets.append((False, address))
            targets.failed.pop(address, None)
    service.headers.setdefault("Auto-Submitted", "auto-generated")  # RFC 3834: nobody's mailbox replies
    if again:
        service.cc, service.bcc = set(), set()
    full = socket.getfqdn()
    _Client.name = full if "." in full else greeting or service.from_addr[1].rpartition("@")[2]
    _Client.targets = targets
    user: Any = import_module("apprise.plugins.email.smtp")
    user.smtplib = SimpleNamespace(SMTP=_Client, SMTP_SSL=_TlsClient)
    user.ssl = SimpleNamespace(create_default_context=client_tls, CERT_NONE=ssl.CERT_NONE)


def inert(text: str) -> str:
    """Return a text that looks the same, and has no link, mention or tag for any service: invisible spaces end them."""
    return _ACTIVE.sub("\\g<0>\u200b", text)


def escaped(text: str) -> str:
    """Return a text as Markdown that shows it as it is. Addresses stay: services make links of them."""
    return _SIGNS.sub(lambda found: found[0] if found["url"] else f"\\{found[0]}", text)


def worded(service: Any, title: str, text: str) -> tuple[str, str, str]:
    """Return title and text as a service has to get them, and their format."""
    title = inert(title)
    text = inert(text)
    form = service.resolve_format("text").value
    if _TEAMS in _names(service.secure_protocol):
        # Its cards keep no lines but paragraphs, and no links but Markdown's. A title would be cut to one line.
        text = _ADDRESS.sub(lambda found: f"[{found['page']}]({found[0]})", escaped(text))
        return "", f"**{escaped(title)}**\n\n" + re.sub(r"\n+", "\n\n", text), form
    if form == "markdown":  # Apprise would escape addresses, too, which then lead nowhere
        text = _ADDRESS.sub(lambda found: found[0].replace("_", "%5F"), text)  # it does so in long messages
        return title if service.title_maxlen > 0 else escaped(title), escaped(text), form
    if form == "text" and str(service.service_name) in _MARKDOWN:
        return escaped(title), escaped(text), form
    return title, text, "text"  # Apprise escapes what it turns into HTML


def prepare(service: Any, asked: dict[str, Any], targets: Targets) -> None:
    """Have a service take any length, wait for slow answers, and know which incident a message is about.

    What the address says itself stays.
    """
    options = asked["url"].partition("?")[2]
    if "overflow=" not in options:
        service.overflow_mode = "truncate" if asked["incident_key"] else "split"
    for limit, option in (("socket_read_timeout", "rto="), ("socket_connect_timeout", "cto=")):
        if option not in options:
            setattr(service, limit, SECONDS)
    if service.service_name == "E-Mail":
        to = ",".join(value for name, value in parse_qsl(options) if name == "to")
        prepare_mail(service, targets, to, asked["greeting"], again=bool(asked["only"]))
    elif service.password and service.schema in _names(service.protocol) - _names(service.secure_protocol):
        targets.in_clear = not is_loopback(service.host)
    # Splunk's
    key = asked["incident_key"]
    usual = f"ACME Manager/{getattr(service, 'routing_key', '')}"
    if not key or getattr(service, key) not in {None, "", usual}:
        return
    setattr(service, key, asked["incident"])
    if "action=" not in options:
        service.action = "map"
    if key == "alias":  # Opsgenie: Apprise closes only what it has opened in the same process
        known_by = (service.entity or service.alias).encode()
        service.store.set(hashlib.sha1(known_by, usedforsecurity=False).hexdigest()[:10], [service.alias])
        fetch = service._fetch  # noqa: SLF001 there is no public way
        by_alias = ({"identifierType": "alias"},)
        service._fetch = lambda *asked: fetch(*asked[:3], *by_alias[: len(asked) - 3])  # noqa: SLF001


def present(service: Any, title: str) -> None:
    """Have Teams show a long message as one, and Slack its title on phones."""
    if _TEAMS in _names(service.secure_protocol):
        service.body_maxlen = _CARD
    elif service.service_name == "Slack":
        service._send = previewed(service._send, escape(inert(title), quote=False))  # noqa: SLF001 there is no public way


def previewed(send: Callable[..., Any], title: str) -> Callable[..., Any]:
    """Return Slack's way to send, with the title for phones: they would only say that there is no preview."""

    def send_with_title(url: str, payload: dict[str, Any], *more: Any, **options: Any) -> Any:
        for attachment in payload.get("attachments", ()):
            attachment.setdefault("fallback", title)
        return send(url, payload, *more, **options)

    return send_with_title


def _names(schemes: object) -> set[str]:
    return {schemes} if isinstance(schemes, str) else {*schemes} if isinstance(schemes, tuple | list) else set()


def _prepare_http() -> None:
    """Have the library for HTTP trust whom we trust, and follow only redirects that keep a message."""
    connection: Any = import_module("urllib3.connection")
    connection.connection.create_connection = hurried(connection.connection.create_connection)
    roots = ssl.get_default_verify_paths()
    make = connection.create_urllib3_context
    if system := roots.cafile or roots.capath:
        os.environ.setdefault("REQUESTS_CA_BUNDLE", system)
    connection.create_urllib3_context = lambda **options: alike(make(**options))
    follow = requests.Session.get_redirect_target
    requests.Session.get_redirect_target = lambda session, answer: (  # type: ignore[assignment,method-assign]
        follow(session, answer) if answer.status_code in {307, 308} else None
    )


def main() -> None:
    """Send the message."""
    socket.create_connection = hurried(socket.create_connection)  # for mails
    _prepare_http()
    import apprise  # noqa: PLC0415 takes long

    asked = json.load(sys.stdin)
    targets = Targets(asked["only"], asked["but"])
    log = logging.getLogger("apprise")
    log.addHandler(targets)
    log.setLevel(logging.DEBUG)
    log.propagate = False
    asset = apprise.AppriseAsset(app_id="ACME Manager", app_desc="ACME Manager", app_url="")
    service = apprise.Apprise.instantiate(asked["url"], asset=asset)
    accepted = False
    if service is None:
        targets.fail(
            "The URL in 'to' is not a valid Apprise URL. To post to your own service, also set signing_secret."
        )
    else:
        prepare(service, asked, targets)
        present(service, asked["title"])
        targets.follow(service)
        title, text, form = worded(service, asked["title"], asked["text"])
        if service.body_maxlen <= _SHORT:
            text = text[: _PARTS * service.body_maxlen - len(title) - _PARTS]
        accepted = service.notify(body=text, title=title, notify_type=asked["type"], body_format=form)
    print(json.dumps(targets.report(accepted=accepted)))  # noqa: T201


if __name__ == "__main__":
    main()

"""The configured receivers: where each is, and what has become of the messages that this node has sent them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from urllib.parse import quote, urlsplit

import attrs
import msgspec
import structlog
from msgspec.structs import replace
from prometheus_client import CollectorRegistry, Counter

from acme_manager.config.model import CONTACT, ENVIRONMENT, Receiver
from acme_manager.dns.credentials import Secrets
from acme_manager.domain.alerts import OVER, Message, Outcome, trial
from acme_manager.domain.condition import Tone
from acme_manager.domain.patterns import Patterns, escaped
from acme_manager.domain.request import listed
from acme_manager.domain.session import short_hash
from acme_manager.domain.team import Team
from acme_manager.errors import DnsFailed, NotFound
from acme_manager.notifiers.send import (
    MessageFailed,
    SendReport,
    in_words,
    keeps_incidents,
    send_by_apprise,
    send_webhook,
)
from acme_manager.observability.metrics import PREFIX, from_zero
from acme_manager.ports.clock import Clock
from acme_manager.services.settings import Settings

_log = structlog.get_logger(__name__)

_IN_CLEAR = (
    "the receiver's password was sent without TLS. Use the TLS variant of the URL scheme, such as jsons://. For email, "
    "use mailtos:// with mode=ssl and the TLS port, usually 465. On a trusted network, add mode=insecure instead"
)


class Sending(msgspec.Struct, frozen=True):
    """The last attempt to send a receiver something. `failures` are consecutive.

    If somebody has accepted it, there is no `error`, but maybe a `warning`: not `everybody` has, or not safely.
    """

    at: datetime
    title: str
    error: str = ""
    failures: int = 0
    warning: str = ""
    everybody: bool = True


class Notifier:
    """Sends messages. It remembers addresses, as problems with storage have to be told too."""

    def __init__(
        self,
        registry: CollectorRegistry,
        settings: Settings,
        secrets: Secrets,
        clock: Clock,
        teams: Callable[[], Iterable[tuple[str, Team]]] = tuple,
    ) -> None:
        self.settings, self.secrets, self.clock, self.teams = settings, secrets, clock, teams
        self.last: dict[str, Sending] = {}
        self.tested: set[str] = set()  # receivers that have just got a test message
        self._known: dict[str, tuple[Receiver, str, str]] = {}
        told = "Notifications that this node has sent, by receiver in common.notifications"
        self.sent = Counter(f"{PREFIX}_notifications_sent", told, ["receiver"], registry=registry)
        told = "Failed attempts to send a notification, by receiver; failed notifications are retried"
        self.failed = Counter(f"{PREFIX}_notifications_failed", told, ["receiver"], registry=registry)

    @property
    def receivers(self) -> Sequence[Receiver]:
        """All receivers, in the order of the configuration. One for `teams` is each that has an address."""
        found = list[Receiver]()
        for one in self.settings.common.notifications:
            found += () if one.teams else (one,)
            for owner, team in self.teams() if one.teams else ():
                if "@" in team.contact:
                    name, owners = f"{one.name} {owner}", (escaped(owner),)
                    found.append(attrs.evolve(one, name=name, owners=owners, contact=team.contact))
        return found

    def unheard(self, owners: Iterable[str]) -> Sequence[str]:
        """Return whose problems nobody is told of; the first are those of the cluster, which belong to no owner."""
        if any(not one.owners for one in self.receivers):
            return ()
        heard = Patterns(pattern for one in self.receivers for pattern in one.owners)
        return ["CAs, nodes and storage", *sorted(owner for owner in owners if not heard.cover(owner))]

    async def look_up(self) -> None:
        """Read the addresses that are stored elsewhere, for the time when that is not possible."""
        for one in self.receivers:
            for counter in (self.sent, self.failed):
                from_zero(counter, [one.name])
            try:
                await self._address(one)
            except MessageFailed as error:
                _log.warning(
                    "notifications can't be sent to this receiver, because its URL can't be read; check "
                    "common.notifications",
                    receiver=one.name,
                    error=str(error),
                )

    async def address_mark(self, receiver: Receiver, known: str) -> str:
        """Return a text that changes with where a receiver is, or what is `known` of that while it can't be read.

        It also changes with its owners: what it hears of no more is not solved. But somebody has to end an incident.
        """
        with suppress(MessageFailed):
            to = (await self._address(receiver))[0]
            owners = "" if self.keeps_incidents(receiver) else " ".join(receiver.owners)
            return short_hash(f"{to} {owners}")[:8]
        return known

    def keeps_incidents(self, receiver: Receiver) -> bool:
        """Return whether messages open incidents there, as far as the address is known."""
        to, secret = self._known[receiver.name][1:] if receiver.name in self._known else ("", "")
        return not secret and keeps_incidents(to)

    async def send(self, receiver: Receiver, message: Message, *, only: str = "", but: Iterable[str] = ()) -> Outcome:
        """Send a message to a receiver's targets, and return what has become of it. A failure is logged and counted."""
        name = receiver.name
        about = {"receiver": name, "id": message.id, "title": message.title}
        try:
            report = await self._send(receiver, message, only, but)
        except MessageFailed as error:
            failures = self.last[name].failures + 1 if name in self.last else 1
            self.last[name] = Sending(self.clock.now(), message.title, str(error), failures)
            self.failed.labels(name).inc()
            _log.error(
                "notification not sent; it will be retried. If this persists, fix the cause shown in the error field",
                **about,
                error=str(error),
                row="messages",
            )
            return Outcome(reached=False, refused=error.refused, unsure=error.unsure)
        warning = in_words(report.failed.values())
        if report.failed:
            self.failed.labels(name).inc()
            _log.error(
                "notification not delivered to all recipients; see the Notifications page",
                **about,
                error=warning,
                row="messages",
            )
        if report.in_clear:
            _log.warning(
                "notification sent, but the receiver's password was not encrypted; enable TLS for this receiver",
                receiver=name,
                reason=_IN_CLEAR,
            )
            warning = "; ".join(filter(None, (warning, _IN_CLEAR)))
        self.last[name] = Sending(self.clock.now(), message.title, warning=warning, everybody=not report.failed)
        self.sent.labels(name).inc()
        heard = (self.last.get(one.name) for one in self.receivers)  # who has left may never have heard the last one
        _log.info("notification sent", **about, over=not any(one and (one.error or not one.everybody) for one in heard))
        return Outcome(
            reached=True, lacks={target: one.unsure for target, one in report.failed.items() if not one.refused}
        )

    async def test(self, name: str, sender: str) -> Sending:
        """Send a test message, and return what has become of it. Raises NotFound."""
        receiver = next((one for one in self.receivers if one.name == name), None)
        if receiver is None:
            there = (
                f"; the configured receivers are {listed(one.name for one in self.receivers)}" if self.receivers else ""
            )
            raise NotFound(f"common.notifications has no receiver '{name}'{there}")
        message = trial(self.clock.now().timestamp(), sender)
        with suppress(MessageFailed):  # sending it says so
            await self._address(receiver)
        if self.keeps_incidents(receiver):  # it opens one, and ends it at once
            await self.send(receiver, replace(message, tone=Tone.WARN))
            message = replace(message, id=message.id + OVER)
        if (await self.send(receiver, message)).reached:
            self.tested.add(name)
        return self.last[name]

    async def _send(self, receiver: Receiver, message: Message, only: str, but: Iterable[str]) -> SendReport:
        to, secret = await self._address(receiver)
        config = self.settings.config
        if secret:
            await send_webhook(to, secret, message, self.clock.now(), config.environ)
            return SendReport()
        greeting = urlsplit(config.ui.external_url).hostname or ""
        return await send_by_apprise(to, message, config.environ, greeting=greeting, only=only, but=but)

    async def _address(self, receiver: Receiver) -> tuple[str, str]:
        """Return where a receiver is, and its signing secret. While that can't be read, the last one counts."""
        environ = self.settings.config.environ
        try:
            to = await self._read(receiver, "to", environ)
            secret = await self._read(receiver, "signing_secret", environ)
        except DnsFailed as error:
            known = self._known.get(receiver.name)
            if known is None or known[0] != receiver:
                raise MessageFailed(str(error)) from error
            return known[1:]
        to = to.replace(CONTACT, quote(receiver.contact)) if receiver.contact else to
        self._known[receiver.name] = receiver, to, secret
        return to, secret

    async def _read(self, receiver: Receiver, key: str, environ: Mapping[str, str]) -> str:
        value = getattr(receiver, key)
        if not isinstance(value, str):
            where = f"'{key}' from {value}"
            if found := await self.secrets.value(value, where):
                return found
            raise DnsFailed(
                f"{where}: the secret is empty; store the notification receiver's '{key}' in that secret",
                cause="credentials",
            )
        if not value.startswith(ENVIRONMENT):
            return value
        name = value.removeprefix(ENVIRONMENT)
        if not environ.get(name):
            raise MessageFailed(f"'{key}': the environment variable {name} is not set; add it to the .env file")
        return environ[name]

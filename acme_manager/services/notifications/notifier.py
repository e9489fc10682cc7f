"""Sends notifications to the configured receivers, and keeps their addresses and the result of the last attempt."""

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
    """The last attempt to notify a receiver. `failures` are consecutive.

    If any recipient accepted the message, there is no `error`. A `warning` means that not all recipients did, or that
    the transport was insecure.
    """

    at: datetime
    title: str
    error: str = ""
    failures: int = 0
    warning: str = ""
    everybody: bool = True


class Notifier:
    """Sends notifications. Caches receiver addresses, so that storage failures can be reported too."""

    def __init__(
        self,
        registry: CollectorRegistry,
        settings: Settings,
        secrets: Secrets,
        clock: Clock,
        teams: Callable[[], Iterable[tuple[str, Team]]] = tuple,
    ) -> None:
        self.settings = settings
        self.secrets = secrets
        self.clock = clock
        self.teams = teams
        self.last: dict[str, Sending] = {}
        self.tested: set[str] = set()  # receivers that have just got a test message
        self._known: dict[str, tuple[Receiver, str, str]] = {}
        help_text = "Notifications that this node has sent, by receiver in common.notifications"
        self.sent = Counter(f"{PREFIX}_notifications_sent", help_text, ["receiver"], registry=registry)
        help_text = "Failed attempts to send a notification, by receiver; failed notifications are retried"
        self.failed = Counter(f"{PREFIX}_notifications_failed", help_text, ["receiver"], registry=registry)

    @property
    def receivers(self) -> Sequence[Receiver]:
        """All receivers, in configuration order. A `teams` receiver is expanded to each team with an email address."""
        receivers = list[Receiver]()
        for receiver in self.settings.common.notifications:
            if not receiver.teams:
                receivers.append(receiver)
                continue
            for owner, team in self.teams():
                if "@" in team.contact:
                    name = f"{receiver.name} {owner}"
                    owners = (escaped(owner),)
                    receivers.append(attrs.evolve(receiver, name=name, owners=owners, contact=team.contact))
        return receivers

    def unheard(self, owners: Iterable[str]) -> Sequence[str]:
        """Return the owners whose alerts reach no receiver, preceded by a label for the cluster's own alerts."""
        if any(not receiver.owners for receiver in self.receivers):
            return ()
        covered = Patterns(pattern for receiver in self.receivers for pattern in receiver.owners)
        return ["CAs, nodes and storage", *sorted(owner for owner in owners if not covered.cover(owner))]

    async def look_up(self) -> None:
        """Cache the addresses that are stored as secrets, for times when those can't be read."""
        for receiver in self.receivers:
            for counter in (self.sent, self.failed):
                from_zero(counter, [receiver.name])
            try:
                await self._address(receiver)
            except MessageFailed as error:
                _log.warning(
                    "notifications can't be sent to this receiver, because its URL can't be read; check "
                    "common.notifications",
                    receiver=receiver.name,
                    error=str(error),
                )

    async def address_mark(self, receiver: Receiver, known: str) -> str:
        """Return a short hash of a receiver's address, or `fallback` while the address can't be read.

        The hash also covers the receiver's owners, so that alerts of a removed owner aren't reported as resolved.
        Incident receivers are the exception, because their incidents must be closed.
        """
        with suppress(MessageFailed):
            to = (await self._address(receiver))[0]
            owners = "" if self.keeps_incidents(receiver) else " ".join(receiver.owners)
            return short_hash(f"{to} {owners}")[:8]
        return known

    def keeps_incidents(self, receiver: Receiver) -> bool:
        """Return whether notifications open incidents at a receiver, as far as its address is known."""
        to, secret = self._known[receiver.name][1:] if receiver.name in self._known else ("", "")
        return not secret and keeps_incidents(to)

    async def send(self, receiver: Receiver, message: Message, *, only: str = "", but: Iterable[str] = ()) -> Outcome:
        """Send a message to a receiver's targets, and return the outcome. A failure is logged and counted."""
        name = receiver.name
        log_fields = {"receiver": name, "id": message.id, "title": message.title}
        try:
            report = await self._send(receiver, message, only, but)
        except MessageFailed as error:
            failures = self.last[name].failures + 1 if name in self.last else 1
            self.last[name] = Sending(self.clock.now(), message.title, str(error), failures)
            self.failed.labels(name).inc()
            _log.error(
                "notification not sent; it will be retried. If this persists, fix the cause shown in the error field",
                **log_fields,
                error=str(error),
                row="messages",
            )
            return Outcome(reached=False, refused=error.refused, unsure=error.unsure)
        warning = in_words(report.failed.values())
        if report.failed:
            self.failed.labels(name).inc()
            _log.error(
                "notification not delivered to all recipients; see the Notifications page",
                **log_fields,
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
        # Only current receivers count: a removed receiver may never have got its last message.
        last_attempts = (self.last.get(current.name) for current in self.receivers)
        any_failed = any(attempt and (attempt.error or not attempt.everybody) for attempt in last_attempts)
        _log.info("notification sent", **log_fields, over=not any_failed)
        return Outcome(
            reached=True,
            lacks={target: failure.unsure for target, failure in report.failed.items() if not failure.refused},
        )

    async def test(self, name: str, sender: str) -> Sending:
        """Send a test message, and return the result. Raises NotFound."""
        receiver = next((candidate for candidate in self.receivers if candidate.name == name), None)
        if receiver is None:
            hint = (
                f"; the configured receivers are {listed(candidate.name for candidate in self.receivers)}"
                if self.receivers
                else ""
            )
            raise NotFound(f"common.notifications has no receiver '{name}'{hint}")
        message = trial(self.clock.now().timestamp(), sender)
        with suppress(MessageFailed):  # `send` reports the error
            await self._address(receiver)
        if self.keeps_incidents(receiver):  # open an incident, then close it immediately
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
        """Return a receiver's URL and signing secret, or the cached values while they can't be read."""
        environ = self.settings.config.environ
        try:
            to = await self._read(receiver, "to", environ)
            secret = await self._read(receiver, "signing_secret", environ)
        except DnsFailed as error:
            cached = self._known.get(receiver.name)
            if cached is None or cached[0] != receiver:
                raise MessageFailed(str(error)) from error
            return cached[1:]
        to = to.replace(CONTACT, quote(receiver.contact)) if receiver.contact else to
        self._known[receiver.name] = receiver, to, secret
        return to, secret

    async def _read(self, receiver: Receiver, key: str, environ: Mapping[str, str]) -> str:
        value = getattr(receiver, key)
        if not isinstance(value, str):
            where = f"'{key}' from {value}"
            if secret := await self.secrets.value(value, where):
                return secret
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

"""Sends notifications to the configured receivers, and keeps their addresses and the result of the last attempt."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from urllib.parse import quote, urlsplit

import attrs
import structlog
from msgspec.structs import replace
from prometheus_client import CollectorRegistry, Counter

from acme_manager.common.config.model import CONTACT_PLACEHOLDER, ENV_REFERENCE_PREFIX, NotificationReceiver
from acme_manager.common.errors import Conflict, DnsFailed, NotFound, Unavailable
from acme_manager.common.observability.metrics import METRIC_PREFIX, initialize_counter_labels
from acme_manager.common.ports.clock import Clock
from acme_manager.domain.access.patterns import NamePatternMatcher, escape_glob_pattern
from acme_manager.domain.access.session import compute_truncated_sha256
from acme_manager.domain.access.team import Team
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.notifications.delivery import NotificationSendResult
from acme_manager.domain.notifications.messages import RESOLVED_ID_SUFFIX, Notification, build_test_notification
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.dns.credentials import DnsCredentialsReader
from acme_manager.server.notifiers.send import (
    NotificationDeliveryReport,
    NotificationFailed,
    format_delivery_failures,
    is_incident_service,
    send_via_apprise,
    send_webhook,
)
from acme_manager.server.services.activity.notification_attempts import NotificationAttempt
from acme_manager.server.services.collections.collection import Collection
from acme_manager.server.services.monitoring.notifications.receiver_store import ReceiverStore
from acme_manager.server.services.monitoring.notifications.stored_receiver import StoredReceiver, is_paused
from acme_manager.server.services.settings import Settings

_log = structlog.get_logger(__name__)

_CLEARTEXT_PASSWORD_WARNING = (
    "the receiver's password was sent without TLS. Use the TLS variant of the URL scheme, such as jsons://. For email, "  # noqa: S105 not a secret
    "use mailtos:// with mode=ssl and the TLS port, usually 465. On a trusted network, add mode=insecure instead"
)


class Notifier:
    """Sends notifications. Caches receiver addresses, so that storage failures can be reported too."""

    def __init__(
        self,
        registry: CollectorRegistry,
        settings: Settings,
        secrets: DnsCredentialsReader,
        clock: Clock,
        teams: Callable[[], Iterable[tuple[str, Team]]] = tuple,
        store: ReceiverStore | None = None,
        attempts: Collection[NotificationAttempt] | None = None,
    ) -> None:
        self._store = store
        self.settings = settings
        self.secrets = secrets
        self.clock = clock
        self.teams = teams
        self._attempts = attempts
        self.tested: set[str] = set()  # receivers that have just got a test message
        self._address_cache: dict[str, tuple[NotificationReceiver, str, str]] = {}
        help_text = "Notifications that this node has sent, by receiver"
        self.sent = Counter(f"{METRIC_PREFIX}_notifications_sent", help_text, ["receiver"], registry=registry)
        help_text = "Failed attempts to send a notification, by receiver; failed notifications are retried"
        self.failed = Counter(f"{METRIC_PREFIX}_notifications_failed", help_text, ["receiver"], registry=registry)

    @property
    def definitions(self) -> Sequence[NotificationReceiver]:
        """The receivers in `config.yml`, then those in storage. If both have a name, `config.yml` takes precedence."""
        configured = self.settings.common.notifications
        configured_names = {receiver.name for receiver in configured}
        stored = self._store.list_receivers() if self._store else ()
        return [*configured, *(receiver for receiver in stored if receiver.name not in configured_names)]

    @property
    def paused_names(self) -> set[str]:
        """The names of the paused receivers."""
        return {receiver.name for receiver in self.definitions if is_paused(receiver)}

    async def refresh_stored_receivers(self) -> bool:
        """Read the receivers in storage if they may have changed. Return False if some may be missing."""
        return self._store is None or await self._store.refresh()

    async def load_definitions(self) -> Sequence[NotificationReceiver]:
        """Return `definitions`, after an attempt to bring them up to date."""
        await self.refresh_stored_receivers()
        return self.definitions

    def get_last_attempt(self, name: str) -> NotificationAttempt | None:
        """Return the last attempt of any leader to notify a receiver."""
        return self._attempts.table.get(name) if self._attempts else None

    def forget_receiver(self, name: str) -> None:
        """Drop the cached address and the last attempt of a receiver that has a new address, or is no longer active."""
        self._address_cache.pop(name, None)
        if self._attempts and self.get_last_attempt(name):
            with suppress(Unavailable):  # only the leader writes
                self._attempts.remove(name)
                self._attempts.request_early_flush()

    def forget_inactive_receivers(self, *, has_all_receivers: bool) -> None:
        """Forget the paused and the removed receivers, whose failures no further attempt would end."""
        inactive = self.paused_names
        if self._attempts and has_all_receivers:
            inactive |= set(self._attempts.table.keys()) - {receiver.name for receiver in self.receivers}
        for name in inactive:
            self.forget_receiver(name)

    def _record_attempt(self, receiver: NotificationReceiver, attempt: NotificationAttempt) -> None:
        if self._attempts:
            with suppress(Unavailable):  # without a leader; the next leader notifies the receiver again
                self._attempts.put(receiver.name, attempt)
                self._attempts.request_early_flush()

    @property
    def receivers(self) -> Sequence[NotificationReceiver]:
        """The receivers that are not paused. A `teams` receiver is expanded to each team with an email address."""
        receivers = list[NotificationReceiver]()
        for receiver in self.definitions:
            if is_paused(receiver):
                continue
            if not receiver.teams:
                receivers.append(receiver)
                continue
            for owner, team in self.teams():
                if "@" in team.contact:
                    name = f"{receiver.name} {owner}"
                    owners = (escape_glob_pattern(owner),)
                    receivers.append(attrs.evolve(receiver, name=name, owners=owners, contact=team.contact))
        return receivers

    @property
    def has_receiver_for_all_alerts(self) -> bool:
        """Whether any receiver is not limited to owners, and so gets the alerts about CAs, nodes and storage."""
        return any(not receiver.owners for receiver in self.receivers)

    def owners_without_receiver(self, owners: Iterable[str]) -> Sequence[str]:
        """Return the owners whose alerts reach no receiver."""
        if self.has_receiver_for_all_alerts:
            return ()
        covered = NamePatternMatcher(pattern for receiver in self.receivers for pattern in receiver.owners)
        return sorted(owner for owner in owners if not covered.matches_name(owner))

    async def refresh_receiver_addresses(self) -> None:
        """Cache the addresses that are stored as secrets, for times when those can't be read."""
        for receiver in self.receivers:
            for counter in (self.sent, self.failed):
                initialize_counter_labels(counter, [receiver.name])
            try:
                await self._resolve_url_and_signing_secret(receiver)
            except NotificationFailed as error:
                _log.warning(
                    "notifications can't be sent to this receiver, because its URL can't be read; check "
                    "common.notifications",
                    receiver=receiver.name,
                    error=str(error),
                )

    async def fingerprint_receiver_address(self, receiver: NotificationReceiver, fallback: str) -> str:
        """Return a short hash of a receiver's address, or `fallback` while the address can't be read.

        The hash also covers the receiver's owners, so that alerts of a removed owner aren't reported as resolved.
        Incident receivers are the exception, because their incidents must be closed.
        """
        with suppress(NotificationFailed):
            to = (await self._resolve_url_and_signing_secret(receiver))[0]
            owners = "" if self.is_incident_receiver(receiver) else " ".join(receiver.owners)
            return compute_truncated_sha256(f"{to} {owners}")[:8]
        return fallback

    def is_incident_receiver(self, receiver: NotificationReceiver) -> bool:
        """Return whether notifications open incidents at a receiver, as far as its address is known."""
        to, secret = self._address_cache[receiver.name][1:] if receiver.name in self._address_cache else ("", "")
        return not secret and is_incident_service(to)

    async def send(
        self,
        receiver: NotificationReceiver,
        message: Notification,
        *,
        only_target: str = "",
        excluded_targets: Iterable[str] = (),
    ) -> NotificationSendResult:
        """Send a message to a receiver's targets, and return the outcome. A failure is logged and counted."""
        outcome, _ = await self._send_and_record(receiver, message, only_target, tuple(excluded_targets))
        return outcome

    async def _send_and_record(
        self,
        receiver: NotificationReceiver,
        message: Notification,
        only_target: str = "",
        excluded_targets: Sequence[str] = (),
    ) -> tuple[NotificationSendResult, NotificationAttempt]:
        name = receiver.name
        log_fields = {"receiver": name, "id": message.id, "title": message.title}
        try:
            report = await self._send_by_webhook_or_apprise(receiver, message, only_target, excluded_targets)
        except NotificationFailed as error:
            previous = self.get_last_attempt(name)
            attempt = NotificationAttempt(
                self.clock.now(),
                message.title,
                error=str(error),
                failures=previous.failures + 1 if previous else 1,
                errors_by_target=previous.errors_by_target if previous else {},
            )
            self._record_attempt(receiver, attempt)
            self.failed.labels(name).inc()
            _log.error(
                "notification not sent; it will be retried. If this persists, fix the cause shown in the error field",
                **log_fields,
                error=str(error),
                alerted_as="messages",
            )
            return NotificationSendResult(reached=False, refused=error.refused, uncertain=error.unsure), attempt
        errors_by_target = self._find_errors_of_skipped_targets(name, only_target, excluded_targets)
        warning = "; ".join(
            filter(None, (format_delivery_failures(report.failed.values()), *errors_by_target.values()))
        )
        errors_by_target |= {target: format_delivery_failures([failure]) for target, failure in report.failed.items()}
        if report.failed:
            self.failed.labels(name).inc()
            _log.error(
                "notification not delivered to all recipients; see the Notifications page",
                **log_fields,
                error=warning,
                alerted_as="messages",
            )
        if report.in_clear:
            _log.warning(
                "notification sent, but the receiver's password was not encrypted; enable TLS for this receiver",
                receiver=name,
                reason=_CLEARTEXT_PASSWORD_WARNING,
            )
            warning = "; ".join(filter(None, (warning, _CLEARTEXT_PASSWORD_WARNING)))
        attempt = NotificationAttempt(
            self.clock.now(),
            message.title,
            warning=warning,
            reached_all=not errors_by_target,
            errors_by_target=errors_by_target,
        )
        self._record_attempt(receiver, attempt)
        self.sent.labels(name).inc()
        _log.info("notification sent", **log_fields, resolved=True)
        missed_targets = {target: failure.unsure for target, failure in report.failed.items() if not failure.refused}
        return NotificationSendResult(reached=True, missed_targets=missed_targets), attempt

    def _find_errors_of_skipped_targets(
        self, name: str, only_target: str, excluded_targets: Sequence[str]
    ) -> dict[str, str]:
        """Return the last errors that still apply, because an attempt has left out their targets."""
        previous = self.get_last_attempt(name)
        if previous is None:
            return {}
        return {
            target: error
            for target, error in previous.errors_by_target.items()
            if target in excluded_targets or only_target not in {"", target}
        }

    async def send_test_message(self, receiver_name: str, sender: str) -> NotificationAttempt:
        """Send a test message, and return the result. Raises NotFound, Conflict."""
        await self.refresh_stored_receivers()
        if receiver_name in self.paused_names:
            raise Conflict(f"the receiver '{receiver_name}' is paused: resume the receiver, then send the test again")
        receiver = next((candidate for candidate in self.receivers if candidate.name == receiver_name), None)
        if receiver is None:
            hint = (
                "; the configured receivers are "
                f"{format_truncated_name_list(candidate.name for candidate in self.receivers)}"
                if self.receivers
                else ""
            )
            problem = "there is no receiver" if self._store else "common.notifications has no receiver"
            raise NotFound(f"{problem} '{receiver_name}'{hint}")
        message = build_test_notification(self.clock.now().timestamp(), sender)
        with suppress(NotificationFailed):  # `send` reports the error
            await self._resolve_url_and_signing_secret(receiver)
        if self.is_incident_receiver(receiver):  # open an incident, then close it immediately
            opening, attempt = await self._send_and_record(receiver, replace(message, severity=Severity.WARN))
            if not opening.reached and not opening.uncertain:
                return attempt  # services also accept the resolution of an unknown incident
            message = replace(message, id=message.id + RESOLVED_ID_SUFFIX)
        outcome, attempt = await self._send_and_record(receiver, message)
        if outcome.reached:
            self.tested.add(receiver_name)
        return attempt

    async def _send_by_webhook_or_apprise(
        self, receiver: NotificationReceiver, message: Notification, only_target: str, excluded_targets: Iterable[str]
    ) -> NotificationDeliveryReport:
        to, secret = await self._resolve_url_and_signing_secret(receiver)
        config = self.settings.config
        if secret:
            await send_webhook(to, secret, message, self.clock.now(), config.environ)
            return NotificationDeliveryReport()
        greeting = urlsplit(config.ui.external_url).hostname or ""
        return await send_via_apprise(
            to,
            message,
            config.environ,
            helo_name=greeting,
            only_target=only_target,
            skipped_targets=excluded_targets,
            restricted=isinstance(receiver, StoredReceiver),
        )

    async def _resolve_url_and_signing_secret(self, receiver: NotificationReceiver) -> tuple[str, str]:
        """Return a receiver's URL and signing secret, or the cached values while they can't be read."""
        environ = self.settings.config.environ
        try:
            to = await self._resolve_receiver_setting(receiver, "to", environ)
            secret = await self._resolve_receiver_setting(receiver, "signing_secret", environ)
        except DnsFailed as error:
            cached = self._address_cache.get(receiver.name)
            if cached is None or cached[0] != receiver:
                raise NotificationFailed(str(error)) from error
            return cached[1:]
        to = to.replace(CONTACT_PLACEHOLDER, quote(receiver.contact)) if receiver.contact else to
        cached = self._address_cache.get(receiver.name)
        if cached is not None and cached[1:] != (to, secret):
            self.forget_receiver(receiver.name)
        self._address_cache[receiver.name] = receiver, to, secret
        return to, secret

    async def _resolve_receiver_setting(
        self, receiver: NotificationReceiver, key: str, environ: Mapping[str, str]
    ) -> str:
        value = getattr(receiver, key)
        if isinstance(receiver, StoredReceiver):  # only config.yml may refer to files, variables and other secrets
            return str(value)
        if not isinstance(value, str):
            where = f"'{key}' from {value}"
            if secret := await self.secrets.read_secret_value(value, where):
                return secret
            raise DnsFailed(
                f"{where}: the secret is empty; store the notification receiver's '{key}' in that secret",
                cause="credentials",
            )
        if not value.startswith(ENV_REFERENCE_PREFIX):
            return value
        name = value.removeprefix(ENV_REFERENCE_PREFIX)
        if not environ.get(name):
            raise NotificationFailed(f"'{key}': the environment variable {name} is not set; add it to the .env file")
        return environ[name]

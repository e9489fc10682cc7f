"""Describes, saves, pauses, tests and deletes the receivers of notifications."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import datetime
from typing import Any, Literal

import attrs
import msgspec

from acme_manager.common.config.model import MIN_SEVERITIES, NotificationReceiver
from acme_manager.common.errors import InvalidRequest, NotFound
from acme_manager.domain.audit.changes import describe_field_changes, describe_save
from acme_manager.domain.notifications.email_settings import EmailSettings, change_email_url
from acme_manager.domain.notifications.receiver_urls import ReceiverType, describe_destination, guess_receiver_type
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.notifiers.send import normalize_apprise_url
from acme_manager.server.services.activity.notification_attempts import NotificationAttempt
from acme_manager.server.services.monitoring.notifications.stored_receiver import (
    StoredReceiver,
    is_paused,
    list_receiver_name_errors,
)


class DeliveryResponse(msgspec.Struct, frozen=True, kw_only=True):
    """An attempt to send a notification. A `warning` means that some recipients were missed, or TLS was not used."""

    at: datetime
    title: str
    delivered: bool
    error: str
    warning: str


class ReceiverResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A receiver's settings, without its URL and signing secret.

    - `source`: `config` for a receiver in `config.yml`, which the API can't change.
    - `destination`: a description without secrets, such as the recipients of an email.
    - `email`: the settings of a stored email receiver that can be changed one by one, except the password.
    - `per_team`: true if each team is notified at its own contact address.
    - `paused`: true if the receiver gets no notifications until it is resumed.
    - `last_delivery`: the current leader's last attempt, or null.
    """

    name: str
    source: Literal["storage", "config"]
    type: ReceiverType
    destination: str
    email: dict[str, str]
    min_severity: str
    owners: list[str]
    quiet_hours: list[str]
    timezone: str
    delay_seconds: int
    digest: bool
    per_team: bool
    paused: bool
    last_delivery: DeliveryResponse | None


@attrs.frozen(kw_only=True)
class ReceiverParams:
    """The body of PUT `/api/v1/receivers/{name}`.

    - `type`: `slack`, `teams`, `email`, `pagerduty`, `webhook`, or `apprise` (the default) for any allowed Apprise URL.
    - `url`: where notifications are sent. The URL is a secret, and is never returned.
    - `smtp_server`, `smtp_security` (`starttls`, `ssl` or `insecure`), `smtp_user`, `smtp_password`, `sender` and
      `recipients` (separated by commas): for email, instead of `url`. Omitted fields keep their values. Another server,
      encryption or user needs the password again. An empty `smtp_user` removes the login.
    - `signing_secret`: required for the type `webhook`: `whsec_`, followed by 16 to 64 bytes in base64.
    - `min_severity`: `warning` for all alerts, or `critical`.
    - `owners`: patterns of the owners whose alerts are sent; empty for all alerts, including those of the cluster.
    - `quiet_hours`: time spans without notifications, such as `22:00-07:00`, in `timezone`.
    - `delay_seconds`: how long an alert must be active, or resolved, before the notification is sent.
    - `digest`: whether to send a summary of each month.
    """

    type: str = ""
    url: str = attrs.field(default="", repr=False)
    signing_secret: str = attrs.field(default="", repr=False)
    smtp_server: str | None = None
    smtp_security: str | None = None
    smtp_user: str | None = None
    smtp_password: str = attrs.field(default="", repr=False)
    sender: str | None = None
    recipients: str | None = None
    min_severity: str = "warning"
    owners: tuple[str, ...] = ()
    quiet_hours: tuple[str, ...] = ()
    timezone: str = "UTC"
    delay_seconds: int = 900
    digest: bool = False


async def find_receiver(name: str) -> NotificationReceiver:
    """Return a receiver from storage or `config.yml`. Raises NotFound."""
    for receiver in await current_services().monitoring.notifier.load_definitions():
        if receiver.name == name:
            return receiver
    raise NotFound(
        f"there is no receiver '{name}': check the name on the Notifications page (`acme-manager receiver list`)"
    )


async def send_test_with_audit(name: str) -> NotificationAttempt:
    """Send a test notification, and return the result. Raises NotFound, or Conflict for a paused receiver."""
    current_request().set_audit_subject(Ref(kind=ObjectKind.RECEIVER, name=name))
    attempt = await current_services().monitoring.notifier.send_test_message(name, current_services().instance_id)
    current_request().failure = attempt.failure
    return attempt


async def save_receiver_with_audit(
    name: str, get_params: Callable[[StoredReceiver | None], ReceiverParams]
) -> tuple[StoredReceiver, bool]:
    """Create or change a receiver, and describe the change in the audit log. Return it, and whether it is new.

    `get_params` receives the current receiver. Raises the errors of `ReceiverStore.save_receiver`.
    """
    current_request().set_audit_subject(Ref(kind=ObjectKind.RECEIVER, name=name))
    previous: StoredReceiver | None = None

    def build_receiver(current: StoredReceiver | None) -> StoredReceiver:
        nonlocal previous
        previous = current
        try:
            return _apply_params(name, current, get_params(current))
        except InvalidRequest as error:  # the store, which validates the name, gets no receiver
            all_errors = [*list_receiver_name_errors(name), *error.validation_errors]
            raise InvalidRequest(str(error), error.where, all_errors) from None

    receiver = await current_services().monitoring.receivers.save_receiver(name, build_receiver)
    if previous is None or (previous.to, previous.signing_secret) != (receiver.to, receiver.signing_secret):
        current_services().monitoring.notifier.forget_receiver(name)
    current_request().set_audit_detail(describe_save(_describe_change(previous, receiver), is_new=previous is None))
    return receiver, previous is None


async def set_receiver_paused_with_audit(name: str, *, paused: bool) -> StoredReceiver:
    """Pause or resume a receiver. Raises NotFound, and the errors of `ReceiverStore.save_receiver`."""
    current_request().set_audit_subject(Ref(kind=ObjectKind.RECEIVER, name=name))

    def build_receiver(current: StoredReceiver | None) -> StoredReceiver:
        if current is None:
            raise NotFound(
                f"there is no receiver '{name}': check the name on the Notifications page "
                "(`acme-manager receiver list`)"
            )
        return attrs.evolve(current, paused=paused)

    receiver = await current_services().monitoring.receivers.save_receiver(name, build_receiver)
    if paused:
        current_services().monitoring.notifier.forget_receiver(name)
    return receiver


async def delete_receiver_with_audit(name: str) -> None:
    """Delete a receiver, and record its settings in the audit log. Raises the errors of `ReceiverStore`."""
    current_request().set_audit_subject(Ref(kind=ObjectKind.RECEIVER, name=name))
    receiver = await current_services().monitoring.receivers.delete_receiver(name)
    current_services().monitoring.notifier.forget_receiver(name)
    current_request().set_audit_detail(_describe_change(None, receiver))


def build_receiver_response(receiver: NotificationReceiver) -> ReceiverResponse:
    """Return a receiver's settings without secrets, and its last delivery."""
    last_attempt = current_services().monitoring.notifier.get_last_attempt(receiver.name)
    return ReceiverResponse(
        name=receiver.name,
        source="storage" if isinstance(receiver, StoredReceiver) else "config",
        type=_get_receiver_type(receiver),
        destination="signed webhook" if receiver.signing_secret else describe_destination(str(receiver.to)),
        email=receiver.email_settings.to_dict() if isinstance(receiver, StoredReceiver) else {},
        min_severity=receiver.min_severity,
        owners=list(receiver.owners),
        quiet_hours=list(receiver.quiet_hours),
        timezone=receiver.timezone,
        delay_seconds=round(receiver.after),
        digest=receiver.digest,
        per_team=receiver.teams,
        paused=is_paused(receiver),
        last_delivery=None if last_attempt is None else build_delivery_response(last_attempt),
    )


def _get_receiver_type(receiver: NotificationReceiver) -> ReceiverType:
    if isinstance(receiver, StoredReceiver):
        return receiver.type
    return ReceiverType.WEBHOOK if receiver.signing_secret else guess_receiver_type(str(receiver.to))


def build_delivery_response(attempt: NotificationAttempt) -> DeliveryResponse:
    """Describe the outcome of an attempt to send a notification."""
    return DeliveryResponse(
        at=attempt.at, title=attempt.title, delivered=not attempt.error, error=attempt.error, warning=attempt.warning
    )


def _apply_params(name: str, current: StoredReceiver | None, params: ReceiverParams) -> StoredReceiver:
    """Return the receiver that a request asks for. Raises InvalidRequest."""
    previous = current or StoredReceiver(name=name, to="")
    if params.type not in {"", *ReceiverType}:
        raise InvalidRequest(f"invalid 'type' parameter: must be one of {', '.join(ReceiverType)}", "type")
    if params.min_severity not in MIN_SEVERITIES:
        raise InvalidRequest(f"invalid 'min_severity' parameter: must be {' or '.join(MIN_SEVERITIES)}", "min_severity")
    receiver_type = ReceiverType(params.type or previous.type)
    if receiver_type is not previous.type:
        previous = StoredReceiver(name=name, to="")  # a secret is never sent to another kind of service
    url = _choose_url(receiver_type, previous, params)
    if not url:
        raise InvalidRequest("a URL is required for a new receiver, and to change a receiver's type", "url")
    return StoredReceiver(
        name=name,
        type=receiver_type,
        to=url,
        signing_secret=params.signing_secret or previous.signing_secret,
        min_severity=params.min_severity,
        owners=params.owners,
        quiet_hours=params.quiet_hours,
        timezone=params.timezone,
        after=params.delay_seconds,
        digest=params.digest,
        paused=current is not None and current.paused,
    )


def _choose_url(receiver_type: ReceiverType, previous: StoredReceiver, params: ReceiverParams) -> str:
    """Return the request's URL, or else the previous URL with the request's email settings. Raises InvalidRequest."""
    requested = EmailSettings(**{name: getattr(params, name) for name in attrs.fields_dict(EmailSettings)})
    current = previous.email_settings.to_dict()
    if requested.to_dict().items() <= current.items() and not params.smtp_password:
        return params.url or previous.to
    if params.url:
        raise InvalidRequest("a new URL replaces all email settings: change either the URL or single settings", "url")
    if receiver_type is not ReceiverType.EMAIL and not current:
        raise InvalidRequest("this receiver has no email settings: change its URL instead", "url")
    return change_email_url(normalize_apprise_url(previous.to), requested, params.smtp_password)


def _describe_change(previous: StoredReceiver | None, receiver: StoredReceiver) -> str:
    """Return the audit detail. It says whether a secret has changed, but contains no part of one."""
    before = None if previous is None else _get_audit_fields(previous)
    changes = [describe_field_changes(before, _get_audit_fields(receiver))]
    if previous is not None and previous.to != receiver.to:
        changes.append("URL replaced")
    if previous is not None and previous.signing_secret != receiver.signing_secret:
        changes.append("signing secret replaced")
    return "; ".join(filter(None, changes)) or "nothing"


def _get_audit_fields(receiver: StoredReceiver) -> Mapping[str, Any]:
    return {
        "type": receiver.type.value,
        "min_severity": receiver.min_severity,
        "owners": receiver.owners,
        "quiet_hours": receiver.quiet_hours,
        "timezone": receiver.timezone,
        "delay_seconds": f"{receiver.after:g}",
        "digest": "yes" if receiver.digest else "",
    }

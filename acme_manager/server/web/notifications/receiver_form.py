"""Converts between the form of a notification receiver and its settings. The form never shows a stored secret."""

from __future__ import annotations

import base64
import functools
import secrets
import zoneinfo
from collections.abc import Mapping, Sequence
from urllib.parse import quote

import attrs

from acme_manager.domain.notifications.email_settings import EmailSettings
from acme_manager.domain.notifications.receiver_urls import ReceiverType
from acme_manager.domain.text.validation_errors import ValidationErrorCollector
from acme_manager.domain.times import format_approximate_duration
from acme_manager.server.actions.notifications import ReceiverParams
from acme_manager.server.notifiers.send import SIGNING_SECRET_PREFIX
from acme_manager.server.services.monitoring.notifications.stored_receiver import StoredReceiver
from acme_manager.server.web.rendering.forms import Form

TYPE_LABELS: Mapping[ReceiverType, str] = {
    ReceiverType.SLACK: "Slack",
    ReceiverType.TEAMS: "Microsoft Teams",
    ReceiverType.EMAIL: "Email",
    ReceiverType.PAGERDUTY: "PagerDuty",
    ReceiverType.WEBHOOK: "Webhook",
    ReceiverType.APPRISE: "Other service",
}
_DELAY_CHOICES_SECONDS = (60, 300, 900, 3600, 4 * 3600)
_SIGNING_KEY_BYTES = 32
_EMAIL_FIELDS = ("smtp_server", "smtp_user", "smtp_password", "sender", "recipients")


def build_initial_form(receiver_type: ReceiverType) -> Form:
    """Return the form for a new receiver. A webhook gets a random signing secret."""
    fields = dict(receiver_to_form(StoredReceiver(name="", to="")).fields)
    if receiver_type is ReceiverType.WEBHOOK:
        key = base64.b64encode(secrets.token_bytes(_SIGNING_KEY_BYTES)).decode()
        fields["signing_secret"] = (SIGNING_SECRET_PREFIX + key,)
    return Form(fields)


def receiver_to_form(receiver: StoredReceiver) -> Form:
    """Return the form filled in with a receiver's settings, except its secrets."""
    email = receiver.email_settings.to_dict()
    if receiver.type is not ReceiverType.EMAIL:  # the form has a field for the URL instead of the SMTP settings
        email = {"recipients": email["recipients"]} if email.get("recipients") else {}
    fields = {
        **email,
        "min_severity": receiver.min_severity,
        "owners": " ".join(receiver.owners),
        "quiet_hours": "\n".join(receiver.quiet_hours),
        "timezone": receiver.timezone,
        "delay_seconds": str(int(receiver.after)),
        "digest": "on" if receiver.digest else "",
    }
    return Form({name: (value,) for name, value in fields.items()})


def parse_receiver_form(form: Form, *, is_new: bool) -> ReceiverParams:
    """Return the settings in a submitted form. Raises InvalidRequest.

    If the fields for the connection of an existing receiver are empty, the result has no URL, which keeps the old one.
    """
    url = form["url"]
    email = _read_email_fields(form, is_new=is_new)
    if form["type"] == ReceiverType.PAGERDUTY and (is_new or form["integration_key"]):
        url = _build_pagerduty_url(form)
    return ReceiverParams(
        type=form["type"],
        url=url,
        smtp_server=email.get("smtp_server"),
        smtp_security=email.get("smtp_security"),
        smtp_user=email.get("smtp_user"),
        smtp_password=form.sent.get("smtp_password", ""),
        sender=email.get("sender"),
        recipients=email.get("recipients"),
        signing_secret=form["signing_secret"],
        min_severity=form["min_severity"],
        owners=form.get_words("owners"),
        quiet_hours=tuple(filter(None, map(str.strip, form["quiet_hours"].splitlines()))),
        timezone=form["timezone"] or "UTC",
        delay_seconds=form.get_int("delay_seconds"),
        digest=form.is_checked("digest"),
    )


def list_delay_options(selected: str) -> Sequence[tuple[str, str]]:
    """Return the values and labels of the delays, including a `selected` delay that was set through the API."""
    options = {str(seconds): format_approximate_duration(seconds) for seconds in _DELAY_CHOICES_SECONDS}
    options.setdefault(selected, f"{selected} seconds")
    return list(options.items())


@functools.cache
def list_time_zones() -> Sequence[str]:
    """Return the names of the time zones that the form suggests."""
    return ["UTC", *sorted(name for name in zoneinfo.available_timezones() if "/" in name)]


def _read_email_fields(form: Form, *, is_new: bool) -> dict[str, str]:
    """Return the email settings that a form has. All fields are empty if the URL's settings can't be shown."""
    if not (is_new or form.has_any(_EMAIL_FIELDS)):
        return {}
    return {name: form[name] for name in attrs.fields_dict(EmailSettings) if name in form.fields}


def _build_pagerduty_url(form: Form) -> str:
    """Return the URL with a placeholder for the API key, which Apprise requires but the Events API doesn't use."""
    errors = ValidationErrorCollector()
    if not form["integration_key"]:
        errors.add_error("integration_key", "Enter the key from PagerDuty.")
    errors.raise_if_any()
    region = "?region=eu" if form["region"] == "eu" else ""
    return f"pagerduty://{quote(form['integration_key'], safe='')}@unused{region}"

"""`acme-manager receiver`: where the server sends notifications."""

from __future__ import annotations

import base64
from contextlib import suppress
from secrets import token_bytes
from typing import Any

import click

from acme_manager.admin_cli.api.client import JsonObject, build_path
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.local_io.files import STANDARD_STREAM, EmptySecret, read_secret_file
from acme_manager.admin_cli.local_io.output import (
    Colored,
    Columns,
    can_prompt,
    print_fields,
    read_secret,
    show_progress,
)
from acme_manager.admin_cli.messages.errors import ApiError, CliError, ExitCode, InvalidInput
from acme_manager.admin_cli.messages.text import format_command, format_relative_time
from acme_manager.admin_cli.parsing.command import Group
from acme_manager.admin_cli.parsing.durations import Duration
from acme_manager.admin_cli.parsing.options import combine_options, list_option, omit_unset
from acme_manager.admin_cli.prompts.confirmation import (
    confirm_action,
    confirmation_options,
    describe_changes,
    dry_run_option,
    end_if_dry_run,
)

_TEST_TIMEOUT_SECONDS = 120.0
_SETTING_FIELDS = ("type", "min_severity", "owners", "quiet_hours", "timezone", "delay_seconds", "digest")
_EMAIL_LABELS = {
    "recipients": "Recipients",
    "sender": "Sender",
    "smtp_server": "SMTP server",
    "smtp_security": "Encryption",
    "smtp_user": "SMTP user",
}
_URL_PROMPTS = {
    "slack": "Slack webhook URL",
    "teams": "Microsoft Teams webhook URL",
    "email": "Email URL (mailtos://USER:PASSWORD@SERVER?to=ADDRESS)",
    "pagerduty": "PagerDuty URL (pagerduty://INTEGRATION_KEY@unused)",
    "webhook": "Webhook URL",
    "apprise": "Apprise URL",
}
_SIGNING_KEY_BYTES = 32

group = Group(
    "receiver",
    help="""Send alerts to Slack, Microsoft Teams, email, PagerDuty or a webhook (notifications).

    These commands need an admin API key. Receivers in the server's config.yml can only be listed and tested.
    """,
    examples="""
    # Asks for the Slack webhook URL
    acme-manager receiver create ops --type slack
    acme-manager receiver test ops
    """,
)
_name_argument = click.argument("name")
_FILE = click.Path(readable=False)
_setting_options = combine_options(
    click.option("--url-file", type=_FILE, metavar="FILE", help="Read the URL, which is a secret, from this file."),
    click.option("--signing-secret-file", type=_FILE, metavar="FILE", help="Your own webhook secret: whsec_BASE64."),
    click.option("--min-severity", type=click.Choice(["warning", "critical"]), help="The default is warning."),
    list_option(
        "--owner",
        "owners",
        metavar="PATTERN",
        help="Send only alerts about these owners. To undo: update --clear owners.",
    ),
    click.option("--quiet-hours", multiple=True, metavar="TIMES", help="Times without messages: '22:00-07:00'."),
    click.option("--timezone", metavar="ZONE", help="The time zone of the quiet hours. The default is UTC."),
    click.option(
        "--delay",
        "delay_seconds",
        type=Duration(allows_number=True),
        help="Send only alerts that last this long.",
    ),
    click.option("--digest/--no-digest", default=None, help="Also send a monthly summary."),
)
_email_options = combine_options(
    list_option("--recipient", "recipients", metavar="ADDRESS", help="Replace the recipients of an email receiver."),
    click.option("--sender", metavar="ADDRESS", help="The sender of the emails."),
    click.option("--smtp-server", metavar="HOST[:PORT]", help="The mail server."),
    click.option("--smtp-security", type=click.Choice(["starttls", "ssl", "insecure"]), help="The encryption."),
    click.option("--smtp-user", metavar="NAME", help="The user at the mail server. To undo: --clear smtp-user."),
    click.option(
        "--smtp-password-file",
        type=_FILE,
        metavar="FILE",
        help="Read the password from this file, or ask for it with '-'. Needed for another server, encryption or user.",
    ),
)


def _describe_status(receiver: JsonObject) -> Colored:
    return Colored("paused", "yellow") if receiver.get("paused") else Colored("active", None)


def _describe_last_delivery(receiver: JsonObject) -> Colored | None:
    delivery = receiver["last_delivery"]
    if delivery is None:
        return None
    when = format_relative_time(delivery["at"])
    if delivery["error"]:
        return Colored(f"failed {when}: {delivery['error']}", "red")
    if delivery["warning"]:
        return Colored(f"{when}, but: {delivery['warning']}", "yellow")
    return Colored(when, None)


@group.command("list", examples="acme-manager receiver list")
@click.pass_obj
def list_receivers(session: Session) -> None:
    """List notification receivers."""
    columns: Columns = {
        "Name": "name",
        "Destination": "destination",
        "Severity": "min_severity",
        "Source": "source",
        "Status": _describe_status,
        "Last delivery": _describe_last_delivery,
    }
    empty = "No receivers. To add one, see 'acme-manager receiver create --help'."
    session.print_list(session.admin_client.get_all("/receivers"), columns, empty=empty)


@group.command("show", examples="acme-manager receiver show ops")
@_name_argument
@click.pass_obj
def show_receiver(session: Session, name: str) -> None:
    """Show the settings of a receiver, without its secrets."""
    session.print_details(session.admin_client.get(build_path("receivers", name)), _print_receiver)


def _print_receiver(receiver: JsonObject) -> None:
    print_fields(
        [
            ("Name", receiver["name"]),
            ("Status", _describe_status(receiver)),
            ("Destination", receiver["destination"]),
            *((label, receiver.get("email", {}).get(name)) for name, label in _EMAIL_LABELS.items()),
            ("Source", receiver["source"]),
            ("Minimum severity", receiver["min_severity"]),
            ("Owners", receiver["owners"]),
            ("Quiet hours", receiver["quiet_hours"]),
            ("Time zone", receiver["timezone"]),
            ("Delay", f"{receiver['delay_seconds']:g} seconds"),
            ("Digest", receiver["digest"]),
            ("Last delivery", _describe_last_delivery(receiver)),
        ]
    )


@group.command(
    "create",
    examples="""
    acme-manager receiver create ops --type slack
    acme-manager receiver create on-call --type pagerduty --min-severity critical --url-file pagerduty.txt
    # Prints the secret with which the server signs each request
    acme-manager receiver create hook --type webhook
    """,
)
@_name_argument
@click.option("--type", required=True, type=click.Choice([*_URL_PROMPTS]), help="The service. Apprise has 100 more.")
@_setting_options
@click.pass_obj
def create_receiver(session: Session, /, name: str, **options: Any) -> None:
    """Add a receiver.

    The URL contains a secret, so the command asks for the URL, or reads it from standard input or --url-file.
    """
    client = session.admin_client
    path = build_path("receivers", name)
    if client.exists(path):
        update = format_command("receiver", "update", name)
        raise CliError(f"the receiver '{name}' already exists", f"To change it, run: {update}")
    body = {**_select_settings(options), **_read_secrets(options["type"], options)}
    test = format_command("receiver", "test", name)
    message = f"Created the receiver '{name}'. To send a test notification, run: {test}"
    generated = {}
    if options["type"] == "webhook" and "signing_secret" not in body:
        secret = "whsec_" + base64.b64encode(token_bytes(_SIGNING_KEY_BYTES)).decode()
        generated["signing_secret"] = secret
        message += f"\nYour service can verify requests with this signing secret, which is shown only now: {secret}"
    receiver = client.put(path, {**body, **generated})
    session.print_result({**receiver, **generated}, message)


@group.command(
    "update",
    examples="""
    acme-manager receiver update ops --min-severity critical
    acme-manager receiver update ops --url-file new-webhook.txt
    acme-manager receiver update mail --recipient ann@example.com,ben@example.com
    """,
)
@_name_argument
@_setting_options
@_email_options
@click.option(
    "--clear",
    multiple=True,
    type=click.Choice(["owners", "quiet-hours", "smtp-user"]),
    metavar="SETTING",
    help="Remove a setting, such as quiet-hours.",
)
@dry_run_option
@click.pass_obj
def update_receiver(session: Session, /, name: str, clear: tuple[str, ...], **options: Any) -> None:
    """Change a receiver. Settings that you omit stay as they are."""
    if options["signing_secret_file"] and not options["url_file"]:
        raise InvalidInput("--signing-secret-file needs --url-file")
    client = session.admin_client
    path = build_path("receivers", name)
    current = client.get(path)
    body = _select_settings({field: value for field, value in current.items() if field.replace("_", "-") not in clear})
    body.update(_select_settings(options))
    differences = describe_changes(current, {**dict.fromkeys(_select_settings(current)), **body})
    email = _select_email_settings(options, clear)
    body.update(email)
    differences += describe_changes(current.get("email", {}), email)
    if options["smtp_password_file"]:
        differences.append("a new SMTP password")
    end_if_dry_run(
        session,
        f"Update the receiver '{name}'",
        objects=[*differences, *(["a new URL"] if options["url_file"] else [])],
    )
    if options["url_file"]:
        body.update(_read_secrets(current["type"], options))
    if options["smtp_password_file"]:
        body["smtp_password"] = read_secret("SMTP password", options["smtp_password_file"], "--smtp-password-file")
    message = f"Updated the receiver '{name}'."
    if not (differences or options["url_file"]):
        message = f"The receiver '{name}' is unchanged. To enter a new URL, add '--url-file -'."
    try:
        session.print_result(client.put(path, body), message)
    except ApiError as error:
        if any(field_error.get("field") == "smtp_password" for field_error in error.problem.get("complaints", ())):
            error.advice = "To enter the password, add '--smtp-password-file -'."
        raise


def _select_settings(fields: dict[str, Any]) -> JsonObject:
    return {name: value for name, value in omit_unset(fields).items() if name in _SETTING_FIELDS and value != ()}


def _select_email_settings(options: dict[str, Any], clear: tuple[str, ...]) -> JsonObject:
    settings = {name: options[name] for name in _EMAIL_LABELS if options[name]}
    if "recipients" in settings:
        settings["recipients"] = ",".join(settings["recipients"])
    if "smtp-user" in clear:
        settings.setdefault("smtp_user", "")
    return settings


def _read_secrets(receiver_type: str, options: dict[str, Any]) -> JsonObject:
    secrets = {"url": read_secret(_URL_PROMPTS[receiver_type], options["url_file"], "--url-file")}
    if options["signing_secret_file"] is not None:
        secrets["signing_secret"] = read_secret(
            "Signing secret", options["signing_secret_file"], "--signing-secret-file"
        )
    elif receiver_type == "webhook" and options["url_file"] not in {None, STANDARD_STREAM} and not can_prompt():
        with suppress(EmptySecret):  # a script can pipe the signing secret
            secrets["signing_secret"] = read_secret_file(STANDARD_STREAM)
    return secrets


@group.command("test", examples="acme-manager receiver test ops")
@_name_argument
@click.pass_obj
def send_test_notification(session: Session, name: str) -> int:
    """Send a test notification."""
    with show_progress(f"Sending a test notification to {name}"):
        result = session.admin_client.post(build_path("receivers", name, "test"), timeout_seconds=_TEST_TIMEOUT_SECONDS)
    outcome = "Delivered the test notification." if result["delivered"] else f"Not delivered: {result['error']}"
    session.print_result(result, f"{outcome} {result['warning']}".rstrip())
    return ExitCode.SUCCESS if result["delivered"] else ExitCode.FAILED


@group.command("pause", examples="acme-manager receiver pause ops")
@_name_argument
@click.pass_obj
def pause_receiver(session: Session, name: str) -> None:
    """Stop notifying a receiver, and keep its settings.

    If the receiver has open incidents, close them manually.
    """
    receiver = session.admin_client.post(build_path("receivers", name, "pause"))
    undo = format_command("receiver", "resume", name)
    session.print_result(receiver, f"Paused the receiver '{name}'. To undo, run: {undo}")


@group.command("resume", examples="acme-manager receiver resume ops")
@_name_argument
@click.pass_obj
def resume_receiver(session: Session, name: str) -> None:
    """Notify a paused receiver again.

    The receiver gets the active alerts, but nothing about alerts that have ended during the pause.
    """
    receiver = session.admin_client.post(build_path("receivers", name, "resume"))
    session.print_result(receiver, f"Resumed the receiver '{name}'.")


@group.command("delete", examples="acme-manager receiver delete ops")
@_name_argument
@confirmation_options
@click.pass_obj
def delete_receiver(session: Session, name: str, yes: bool) -> None:
    """Delete a receiver."""
    path = build_path("receivers", name)
    receiver = session.admin_client.get(path)
    confirm_action(session, f"Delete the receiver '{name}' ({receiver['destination']})", yes=yes)
    session.admin_client.delete(path)
    session.print_result(receiver, f"Deleted the receiver '{name}'.")

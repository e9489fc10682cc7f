"""`acme-manager dns list`, `list-providers`, `create`, `update` and `delete`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import click

from acme_manager.admin_cli.api.client import JsonObject
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.issuers.stored_settings import SettingsCollection, force_option, no_test_option
from acme_manager.admin_cli.local_io.files import STANDARD_STREAM, read_multiline_secret
from acme_manager.admin_cli.local_io.output import (
    Colored,
    Columns,
    can_prompt,
    print_fields,
    print_note,
    print_section,
    read_secret,
)
from acme_manager.admin_cli.messages.errors import InvalidInput
from acme_manager.admin_cli.messages.text import escape_control_characters, format_command, format_relative_time
from acme_manager.admin_cli.parsing.command import command
from acme_manager.admin_cli.parsing.options import combine_options, edit_domains, list_option
from acme_manager.admin_cli.prompts.confirmation import (
    confirm_action,
    confirmation_options,
    describe_changes,
    request_impacts,
)

CREDENTIALS = SettingsCollection("DNS credentials", "dns", ("dns", "credentials"), "dns_credentials")


def _parse_assignments(_ctx: click.Context, parameter: click.Parameter, texts: tuple[str, ...]) -> dict[str, str]:
    if not all("=" in text for text in texts):
        raise click.BadParameter(f"write {parameter.metavar}")
    assignments = dict(text.split("=", 1) for text in texts)
    if len(assignments) < len(texts):
        raise click.BadParameter("a field is given twice")
    return assignments


_credentials_argument = click.argument("name", metavar="CREDENTIALS")
_setting_options = combine_options(
    click.option(
        "--set",
        "values",
        multiple=True,
        metavar="FIELD=VALUE",
        callback=_parse_assignments,
        help="Set a field of the provider that is not a secret.",
    ),
    click.option(
        "--secret-file",
        "secret_files",
        multiple=True,
        metavar="FIELD=FILE",
        callback=_parse_assignments,
        help="Read a secret field from a file. - is standard input.",
    ),
    list_option("--owner", "owners", metavar="PATTERN", help="Reserve the credentials for these owners."),
    no_test_option,
)


def _describe_status(credentials: JsonObject) -> Colored | None:
    status = credentials["status"]
    if status is None:
        return None
    when = format_relative_time(status["at"])
    source = status.get("source", "test")
    if not status["ok"]:
        return Colored(f"{source} failed {when}: {status['error']}", "red")
    return Colored(f"worked in an order {when}" if source == "order" else f"test passed {when}", "green")


@command("list", examples="acme-manager dns list")
@click.pass_obj
def list_credentials(session: Session) -> None:
    """List the DNS credentials with the result of their last test or order. For administrators."""
    columns: Columns = {
        "Name": "name",
        "Provider": "provider",
        "Zones": "zones",
        "Owners": "owners",
        "Source": "source",
        "Status": _describe_status,
    }
    empty = "No DNS credentials. To add credentials, see 'acme-manager dns create --help'."
    entries = session.admin_client.get_all("/dns/credentials")
    if session.hidden_owner and not any(entry["owners"] for entry in entries):
        columns = {heading: source for heading, source in columns.items() if heading != "Owners"}
    session.print_list(entries, columns, empty=empty)


def print_credentials(credentials: JsonObject) -> None:
    """Print the settings of DNS credentials, and the result of their last test or order."""
    print_fields(
        [
            ("Credentials", credentials["name"]),
            ("Provider", credentials["provider"]),
            ("Zones", credentials["zones"]),
            ("Owners", credentials["owners"]),
            *credentials["fields"].items(),
            ("Secrets", credentials["secrets_set"]),
            ("Source", credentials["source"]),
            ("Status", _describe_status(credentials)),
        ]
    )


@command(
    "list-providers",
    examples="""
    acme-manager dns list-providers
    acme-manager dns list-providers cloudflare
    """,
)
@click.argument("provider", required=False)
@click.pass_obj
def show_providers(session: Session, provider: str | None) -> None:
    """List the providers for 'dns create', or show a provider's fields and required permissions."""
    if provider is None:
        providers = [form for form in session.admin_client.get("/dns/provider-forms") if not form.get("edit_only")]
        session.print_list(providers, {"Provider": "name", "Description": "title"}, empty="No providers.")
    else:
        session.print_details(_fetch_provider(session, provider), _print_provider)


def _print_provider(provider: JsonObject) -> None:
    print_fields([("Provider", provider["title"]), ("Permissions", provider["permissions"])])
    columns: Columns = {
        "Option": _format_option,
        "Default": "default",
        "Description": lambda field: f"{field['label']}. {field['hint']}".rstrip(),
    }
    print_section("Fields", provider["fields"], columns)


def _format_option(field: JsonObject) -> str:
    return f"--secret-file {field['name']}=FILE" if field["secret"] else f"--set {field['name']}=VALUE"


def _fetch_provider(session: Session, name: str, *, is_new: bool = False) -> JsonObject:
    forms: list[JsonObject] = session.admin_client.get("/dns/provider-forms")
    providers = {form["name"]: form for form in forms if not (is_new and form.get("edit_only"))}
    if name not in providers:
        raise InvalidInput(
            f"the server can't store credentials for the DNS provider '{name}'",
            f"Choose one of: {', '.join(providers)}. {_explain_other_providers(session)}",
        )
    return providers[name]


def _explain_other_providers(session: Session) -> str:
    """Return the steps for a provider without a form. The steps mention lego only if the server lacks lego."""
    advice = (
        "For another provider, put its variables into /etc/acme-manager/.env on every node: see 'Credentials in files' "
        "on the manual's page about DNS-01. A CNAME record can also delegate _acme-challenge to a listed provider."
    )
    providers = session.admin_client.get("/dns")["providers"]
    if any(provider["source"] == "lego" and provider.get("installed") is False for provider in providers):
        return f"To get more providers, install the package acme-manager-lego on every node. {advice}"
    return advice


@command(
    "create",
    examples="""
    # Asks for the provider's fields
    acme-manager dns create corp --provider cloudflare --zone example.com
    acme-manager dns create corp --provider cloudflare --zone example.com --secret-file CLOUDFLARE_DNS_API_TOKEN=token
    """,
)
@click.argument("name")
@click.option("--provider", required=True, metavar="PROVIDER", help="A name from 'acme-manager dns list-providers'.")
@list_option("--zone", "zones", required=True, metavar="DOMAIN", help="Use the credentials for these zones.")
@_setting_options
@click.pass_obj
def create_credentials(session: Session, /, name: str, no_test: bool, **options: Any) -> int:
    """Add DNS credentials, and test them with a TXT record in each zone. For administrators.

    On a terminal, the command asks for missing fields. If the test fails, the credentials stay saved, and the exit code
    is 1.
    """
    CREDENTIALS.require_unused_name(session, name)
    provider = _fetch_provider(session, options["provider"], is_new=True)
    fields = _read_fields(provider, options["values"], options["secret_files"])
    missing = [field for field in provider["fields"] if field["required"] and field["name"] not in fields]
    if missing and (not can_prompt() or any(field["multiline"] for field in missing)):
        raise InvalidInput(f"{provider['title']} needs more fields", f"Add: {' '.join(map(_format_option, missing))}")
    if missing:
        print_note(escape_control_characters(provider["permissions"]))
        fields |= _prompt_for_fields([field for field in provider["fields"] if field["name"] not in fields])
    body = {"provider": provider["name"], "zones": options["zones"], "owners": options["owners"], "fields": fields}
    return CREDENTIALS.save_and_test(session, name, body, no_test=no_test)


@command(
    "update",
    examples="""
    # Rotate the API token
    acme-manager dns update corp --secret-file CLOUDFLARE_DNS_API_TOKEN=new-token
    acme-manager dns update corp --add-zone example.org
    """,
)
@_credentials_argument
@list_option("--zone", "zones", metavar="DOMAIN", help="Replace the zones.")
@list_option("--add-zone", "added_zones", metavar="DOMAIN", help="Add this zone, and keep the other zones.")
@list_option("--remove-zone", "removed_zones", metavar="DOMAIN", help="Remove this zone.")
@_setting_options
@click.option("--clear", type=click.Choice(["owners"]), help="Remove this setting.")
@confirmation_options
@click.pass_obj
def update_credentials(session: Session, /, name: str, clear: str | None, no_test: bool, **options: Any) -> int:
    """Change DNS credentials, and test them. Settings and secrets that you omit stay as they are.

    A change of the provider's address needs the secrets again. A change of the scope needs confirmation if it
    takes the credentials away from a certificate. New secrets and other fields are saved only if they pass the test.

    On a terminal, the command asks for new secrets if no option changes a setting.
    """
    current = CREDENTIALS.fetch_editable(session, name)
    provider = _fetch_provider(session, current["provider"])
    fields = _read_fields(provider, options["values"], options["secret_files"])
    if not (clear or session.is_dry_run or any(options.values())):
        fields = _prompt_for_new_secrets(provider, current["secrets_set"])
        if not fields:
            print_note("The settings stay as they are. To replace a secret, add --secret-file FIELD=FILE.", "yellow")
    body = {
        "provider": current["provider"],
        "zones": edit_domains(options["zones"] or current["zones"], options["added_zones"], options["removed_zones"]),
        "owners": options["owners"] or ([] if clear else current["owners"]),
    }
    changes = [
        *describe_changes(current, body),
        *describe_changes(current["fields"], options["values"]),
        *(f"a new value for {field}" for field in options["secret_files"]),
    ]
    impacts = []
    if describe_changes(current, body):
        update = {"id": name, "zones": body["zones"], "owners": body["owners"]}
        impacts = request_impacts(session, session.admin_client, "update", dns_credentials_updates=[update])
    is_confirmed = options["yes"] or not any(impact["in_use"] for impact in impacts)
    confirm_action(session, f"Update the DNS credentials '{name}'", yes=is_confirmed, objects=changes, impacts=impacts)
    return CREDENTIALS.save_and_test(session, name, body | {"fields": current["fields"] | fields}, no_test=no_test)


def _read_fields(provider: JsonObject, values: Mapping[str, str], secret_files: Mapping[str, str]) -> dict[str, str]:
    """Return the fields that the options give. Raises InvalidInput for an unknown field, or a secret in `--set`."""
    fields = {field["name"]: field for field in provider["fields"]}
    for name in (*values, *secret_files):
        if name not in fields:  # the name is not quoted: it may be a pasted secret that ends with =
            raise InvalidInput(
                f"{provider['title']} has only the fields {', '.join(fields)}",
                f"For their descriptions, run: {format_command('dns', 'list-providers', provider['name'])}",
            )
        if name in values and fields[name]["secret"]:
            raise InvalidInput(
                f"{name} is a secret, and other users and the shell's history can see arguments",
                f"Use {_format_option(fields[name])}.",
            )
    return {**values, **{name: _read_secret_field(fields[name], file_name) for name, file_name in secret_files.items()}}


def _read_secret_field(field: JsonObject, file_name: str) -> str:
    if file_name == STANDARD_STREAM and can_prompt() and not field["multiline"]:
        return read_secret(escape_control_characters(field["label"]), file_name, "--secret-file")
    return read_multiline_secret(file_name, field["name"])


def _prompt_for_new_secrets(provider: JsonObject, stored_secrets: list[str]) -> dict[str, str]:
    """Return the replacements that the user enters for stored secrets; nothing without a terminal."""
    if not can_prompt():
        return {}
    secrets = {}
    for field in provider["fields"]:
        if field["name"] in stored_secrets and not field["multiline"]:
            label = f"{escape_control_characters(field['label'])} (leave empty to keep)"
            secret = click.prompt(label, default="", show_default=False, hide_input=True, err=True).strip()
            if secret:
                secrets[field["name"]] = secret
    return secrets


def _prompt_for_fields(fields: list[JsonObject]) -> dict[str, str]:
    values = {}
    for field in fields:
        if field["multiline"]:
            continue
        value = click.prompt(
            escape_control_characters(field["label"]),
            default=None if field["required"] else field["default"],
            type=click.Choice(field["choices"]) if field["choices"] else None,
            hide_input=field["secret"],
            err=True,
        )
        values[field["name"]] = value.strip()
    return values


@command("delete", examples="acme-manager dns delete corp")
@_credentials_argument
@force_option
@confirmation_options
@click.pass_obj
def delete_credentials(session: Session, name: str, force: bool, yes: bool) -> None:
    """Delete DNS credentials. They stay valid at the DNS provider."""
    CREDENTIALS.delete(session, name, force=force, yes=yes)


COMMANDS = (list_credentials, show_providers, create_credentials, update_credentials, delete_credentials)

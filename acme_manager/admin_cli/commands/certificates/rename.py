"""`acme-manager certificate rename`."""

from __future__ import annotations

from typing import Any

import click

from acme_manager.admin_cli.api.client import ApiClient, JsonObject
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.certificates.lookup import (
    CertificateRef,
    certificate_argument,
    find_certificate,
    format_certificate_command,
)
from acme_manager.admin_cli.messages.errors import CliError, InvalidInput
from acme_manager.admin_cli.parsing.command import command
from acme_manager.admin_cli.prompts.confirmation import confirm_action, confirmation_options
from acme_manager.admin_cli.resources.impact import is_noteworthy


@command("rename", examples="acme-manager certificate rename www.example.com website")
@certificate_argument
@click.argument("new_name", required=False, metavar="[NAME]")
@click.option("--no-name", is_flag=True, help="Remove the name: the issuer and the domain identify the certificate.")
@confirmation_options
@click.pass_obj
def rename_certificate(session: Session, /, new_name: str | None, no_name: bool, yes: bool, **selection: Any) -> None:
    """Give a certificate another name. For administrators.

    Nothing is ordered. Agents that install the certificate follow, but scripts need the new name.
    """
    if bool(new_name) == no_name:
        raise click.UsageError("give either the new name or --no-name")
    client = session.client
    current = find_certificate(client, **selection)
    name = (new_name or "").removeprefix(f"{current.owner}/")
    if new_name and (not name or "/" in name):
        raise InvalidInput(f"the name '{new_name}' contains a slash", "Choose a name without a slash.")
    stored = client.get("/certificate/metadata", current.query)
    if not stored:
        raise CliError(f"the certificate {current.label} does not exist")
    renamed = CertificateRef.from_json({**stored[0], "name": name})
    impact = _preview_rename(client, current, renamed)
    is_harmless = not (is_noteworthy(impact) or impact.get("usage_unknown"))
    confirm_action(session, f"Rename {current.label} to {renamed.label}", yes=yes or is_harmless, impacts=[impact])
    result = _send_rename(client, current, renamed, str(stored[0].get("updated_at", 0)))
    undo = format_certificate_command("rename", renamed.id, current.name or "--no-name")
    session.print_result(result, f"Renamed {current.label} to {renamed.label}. To undo, run: {undo}")


def _preview_rename(client: ApiClient, current: CertificateRef, renamed: CertificateRef) -> JsonObject:
    """Return the impact of a rename. Raises ApiError if the server would refuse the rename."""
    body = {"id": current.id, "new_id": renamed.id, "preview": True}
    return dict(client.request("POST", "/certificate/rename", body=body).json()["impact"])


def _send_rename(client: ApiClient, current: CertificateRef, renamed: CertificateRef, version: str) -> JsonObject:
    body = {"id": current.id, "new_id": renamed.id}
    return dict(client.request("POST", "/certificate/rename", body=body, headers={"If-Match": f'"{version}"'}).json())

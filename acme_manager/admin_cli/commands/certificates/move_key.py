"""`acme-manager certificate move-key`: reissues a certificate with a key on the server, or on its host."""

from __future__ import annotations

from typing import Any

import click

from acme_manager.admin_cli.api.client import ORDER_TIMEOUT_SECONDS, JsonObject
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.certificates.lookup import certificate_argument, find_certificate
from acme_manager.admin_cli.commands.certificates.order import follow_order
from acme_manager.admin_cli.parsing.command import command
from acme_manager.admin_cli.prompts.confirmation import dry_run_option, end_if_dry_run

OLD_KEYS_NOTE = "Earlier versions and backups keep their keys."


@command(
    "move-key",
    examples="""
    acme-manager certificate move-key www.example.com --to server
    acme-manager certificate move-key www.example.com --to host --dry-run
    """,
)
@certificate_argument
@click.option(
    "--to", "destination", type=click.Choice(["server", "host"]), required=True, help="Where the new key is generated."
)
@click.option("--confirm-key", metavar="HASH", help="Replace a pinned key with the key that has this SHA-256 hash.")
@dry_run_option
@click.pass_obj
def move_key(session: Session, /, destination: str, confirm_key: str | None, **selection: Any) -> None:
    """Reissue a certificate with a new key on the server, or on its only host.

    A key on the server can be downloaded, and shared by several hosts. A host that has held the key installs the new
    version only after `sudo acme-manager-client accept-server-key NAME`.

    For a pinned key, the command first shows the new TLSA record, and the hash for --confirm-key.
    """
    client = session.client
    reference = find_certificate(client, **selection)
    body = {**reference.body, "to": destination, "confirm_key": confirm_key or "", "preview": session.is_dry_run}
    with follow_order(session, client, reference):
        result = client.request(
            "POST",
            "/certificate/move-key",
            query={"owner": reference.owner},
            body=body,
            timeout_seconds=ORDER_TIMEOUT_SECONDS,
        ).json()
    if result["moved"]:
        end_if_dry_run(session, f"Reissue {reference.label} with a new key on the {destination}")
        message = f"Reissued {reference.label} with a new key on the {destination}."
    else:
        message = f"The key of {reference.label} is on the {destination}, so nothing was ordered."
    session.print_result(result, f"{message}\n{_format_next_step(result)}")


def _format_next_step(result: JsonObject) -> str:
    if not result["accept_command"]:
        return OLD_KEYS_NOTE
    place = result["host"] or "a host that has held the key"
    return f"To install the new key on {place}, run there: {result['accept_command']}"

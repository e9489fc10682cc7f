"""`acme-manager user`: offboarding of SSO users, and of the holders of admin API keys."""

from __future__ import annotations

from typing import Any

import click

from acme_manager.admin_cli.client import JsonObject
from acme_manager.admin_cli.command import Group
from acme_manager.admin_cli.commands.access_review import print_access_review
from acme_manager.admin_cli.confirmation import (
    confirmation_options,
)
from acme_manager.admin_cli.errors import CliError, InvalidInput
from acme_manager.admin_cli.options import limit_option, list_option
from acme_manager.admin_cli.output import Columns, confirm, print_json, print_line, print_note
from acme_manager.admin_cli.session import Session
from acme_manager.admin_cli.text import format_count, format_time

_COLUMNS: Columns = {
    "User": "name",
    "Offboarded": lambda user: format_time(user["offboarded_at"]),
    "By": "offboarded_by",
}

group = Group(
    "user",
    help="""Offboard people who leave.

    NAME is a username of single sign-on. These commands need an admin API key.
    """,
    examples="""
    acme-manager user offboard anna --dry-run
    acme-manager user list
    """,
)
_name_argument = click.argument("name", metavar="NAME")


@group.command(
    "offboard",
    examples="""
    acme-manager user offboard anna --dry-run
    acme-manager user offboard anna --in-use hand-over
    acme-manager user offboard 'Ben, laptop' --key-holder --in-use end
    """,
)
@_name_argument
@click.option("--key-holder", is_flag=True, help="NAME is the name of an admin API key that you have removed.")
@list_option("--hand-over", metavar="ID", help="Keep this token or ACME account working, with you as its creator.")
@click.option(
    "--in-use", type=click.Choice(["hand-over", "end"]), help="What happens to the other credentials that are in use."
)
@click.option("--force", is_flag=True, help="Offboard a person of whom the server has no record.")
@confirmation_options
@click.pass_obj
def offboard_user(session: Session, /, name: str, key_holder: bool, yes: bool, **options: Any) -> None:
    """End a person's sessions, tokens, ACME accounts and install commands.

    The command first shows everything that the person has obtained, including the private keys that they could have
    downloaded. Certificates stay valid.
    """
    client = session.admin_client
    person = {"api_key" if key_holder else "user": name}
    review = client.get("/access-review", person)
    if session.is_dry_run:
        session.print_details(review, print_access_review)
        print_note("Nothing was changed.")
        return
    if not session.json:
        print_access_review(review)
    ids_in_use = _list_ids_in_use(review)
    if not options["in_use"] and not ids_in_use <= set(options["hand_over"]):
        raise InvalidInput(
            f"credentials of {name} are in use, or their usage is unknown",
            "Nothing was changed. Add '--in-use hand-over' to keep them all working, or '--in-use end' to end all that "
            "you don't name with --hand-over.",
        )
    kept_ids = {*options["hand_over"], *(ids_in_use if options["in_use"] == "hand-over" else ())}
    exception = f", except {len(kept_ids)} that you take over" if kept_ids else ""
    confirm(f"Offboard {name}, and end their credentials permanently{exception}?", yes=yes)
    body = {**person, **options, "in_use": (options["in_use"] or "").replace("-", "_")}
    result = client.post("/users/offboard", body)
    if session.json:
        print_json(result)
    else:
        _print_result(name, result)
    if result["error"]:
        raise CliError(result["error"])


def _list_ids_in_use(review: JsonObject) -> set[str]:
    token_ids = {token["id"] for token in review["tokens"] if token["in_use"] or token.get("usage_unknown")}
    return token_ids | {account["id"] for account in review["acme_accounts"] if account["certificates"]}


def _print_result(name: str, result: JsonObject) -> None:
    outcome = f"The offboarding of {name} is incomplete" if result["error"] else f"Offboarded {name}"
    ended = format_count(len(result["ended"]), "credential")
    print_line(f"{outcome}: {ended} ended, {len(result['handed_over'])} handed over.")
    for secret in result["new_secrets"]:
        users = ", ".join(secret["hosts"]) or "the programs that use the token"
        print_line(f"The token {secret['id']} has a new secret, which is shown only now. Give it to {users}:")
        print_line(secret["token"])
    if result["review"]["downloadable_keys"]["total"]:
        print_line(
            "To replace a key that could have been downloaded, run: acme-manager certificate replace-key CERTIFICATE"
        )


@group.command("list", examples="acme-manager user list")
@limit_option
@click.pass_obj
def list_users(session: Session, limit: int | None) -> None:
    """List the offboarded users."""
    users = session.admin_client.get_all("/users/offboarded", limit=limit)
    session.print_list(users, _COLUMNS, empty="Nobody has been offboarded.")


@group.command("readmit", examples="acme-manager user readmit anna")
@_name_argument
@click.pass_obj
def readmit_user(session: Session, name: str) -> None:
    """Let an offboarded user log in again. Their earlier sessions and credentials stay invalid."""
    session.admin_client.post("/users/readmit", {"user": name})
    session.print_result({"name": name}, f"Readmitted {name}.")

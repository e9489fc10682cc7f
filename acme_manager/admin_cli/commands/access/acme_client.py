"""`acme-manager acme-client`: access to the server's own ACME directory, for clients such as certbot."""

from __future__ import annotations

from typing import Any

import click

from acme_manager.admin_cli.api.client import ApiClient, JsonObject, build_path
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.access.token import (
    encode_duration,
    find_token,
    warn_about_unknown_issuers,
)
from acme_manager.admin_cli.local_io.output import Columns, print_fields, print_json, print_note
from acme_manager.admin_cli.messages.errors import CliError, InvalidInput
from acme_manager.admin_cli.messages.text import format_relative_time, format_time
from acme_manager.admin_cli.parsing.command import Base64IdArgument, Group
from acme_manager.admin_cli.parsing.object_names import split_owner
from acme_manager.admin_cli.parsing.options import list_option, omit_unset
from acme_manager.admin_cli.prompts.confirmation import (
    confirm_action,
    confirmation_options,
    require_listed,
)

group = Group(
    "acme-client",
    help="""Give ACME clients such as certbot and Caddy access to this server.

    If an account starts with '-', put '--' before the account, and all options before '--'.
    """,
    examples="""
    acme-manager acme-client add shop --domain shop.example.com
    acme-manager acme-client list-pending
    """,
)
_token_argument = click.argument("token", required=False)
_account_argument = click.argument("account", cls=Base64IdArgument, length=43)


def _select_token(session: Session, reference: str | None) -> tuple[ApiClient, str]:
    """Return the client and the token ID for a request about a token, or about the caller's own token."""
    if reference is not None:
        return session.admin_client, find_token(session.admin_client, reference)["id"]
    if not session.context.token:
        raise InvalidInput("TOKEN is missing, and you are not logged in with an API token")
    return session.token_client, "self"


@group.command("add", examples="acme-manager acme-client add shop --domain shop.example.com")
@click.argument("name")
@click.option("--owner", metavar="OWNER", help="Needed only if the server has several owners.")
@list_option("--domain", "domains", required=True, metavar="PATTERN", help="Allow these names.")
@list_option("--issuer", "issuers", metavar="ISSUER", help="Allow only these issuers. A private CA must be listed.")
@click.option("--duration", metavar="DURATION", help="End the access after this time, such as 1y.")
@click.pass_obj
def add_client(session: Session, /, name: str, owner: str | None, duration: str | None, **restrictions: Any) -> None:
    """Create the token NAME for an ACME client, and print its External Account Binding (EAB) credentials.

    The token lasts until it is revoked, or as long as its team allows.
    """
    client = session.admin_client
    owner, name = split_owner(name, owner)
    body = omit_unset({"username": owner, "token_name": name, **restrictions})
    if duration is not None:
        body["duration"] = encode_duration(duration)
    token = client.post("/token", {**body, "scope": ["create"], "machine": "acme-client"})
    warn_about_unknown_issuers(token)
    try:
        credentials = client.post(build_path("token", token["id"], "acme-key"))
        if not credentials["directories"]:
            raise InvalidInput(
                "the ACME client could not use any issuer, so no token was created",
                "Name an issuer with --issuer. Run 'acme-manager issuer list' to see the issuers.",
            )
    except CliError:
        client.delete(build_path("token", token["id"]))  # so that the command can be repeated with the same name
        raise
    if not session.json:
        print_note(f"Created the token {name}. Expires: {format_time(token['expires'])}.")
    _print_eab_credentials(session, credentials)


@group.command("eab", examples="acme-manager acme-client eab shop-ci")
@_token_argument
@click.pass_obj
def show_eab_credentials(session: Session, token: str | None) -> None:
    """Print the External Account Binding (EAB) credentials of a token, or of your own token.

    ACME clients that register with these credentials get the token's permissions. The token needs the scope create and
    a list of domains.
    """
    client, token_id = _select_token(session, token)
    _print_eab_credentials(session, client.post(build_path("token", token_id, "acme-key")))


def _print_eab_credentials(session: Session, credentials: JsonObject) -> None:
    if session.json:
        print_json(credentials)
        return
    print_fields(
        [("Directory", credentials["directory"]), ("Key ID", credentials["kid"]), ("HMAC key", credentials["hmac_key"])]
    )


@group.command("list", examples="acme-manager acme-client list shop-ci")
@_token_argument
@click.pass_obj
def list_accounts(session: Session, token: str | None) -> None:
    """List the ACME accounts that have certificates through a token, or through your own token."""
    client, token_id = _select_token(session, token)
    columns: Columns = {
        "Account": "account",
        "Certificates": lambda account: [certificate["id"] for certificate in account["certificates"]],
        "Last download": lambda account: format_relative_time(account["last_download_at"]),
    }
    accounts = client.get_all(build_path("token", token_id, "acme-accounts"))
    session.print_list(accounts, columns, empty="No ACME accounts.")


@group.command("list-pending", examples="acme-manager acme-client list-pending")
@click.pass_obj
def list_pending_accounts(session: Session) -> None:
    """List the ACME clients without EAB credentials that wait for approval."""
    columns: Columns = {
        "Account": "id",
        "Address": "address",
        "Client": "client",
        "Contact": "contact",
        "Registered": lambda account: format_relative_time(account["created"]),
    }
    session.print_list(session.admin_client.get("/acme-account/pending"), columns, empty="No clients are waiting.")


@group.command("approve", examples="acme-manager acme-client approve 5d41402abc4b --token shop-ci")
@_account_argument
@click.option("--token", required=True, metavar="TOKEN", help="The ID or name of the token whose permissions apply.")
@click.pass_obj
def approve_account(session: Session, account: str, token: str) -> None:
    """Approve a waiting ACME client."""
    body = {"account": account, "token": find_token(session.admin_client, token)["id"]}
    session.admin_client.post("/acme-account/approve", body)
    session.print_result(body, f"Approved the ACME account {account}.")


@group.command("deny", examples="acme-manager acme-client deny 5d41402abc4b")
@_account_argument
@click.option("--reason", help="An explanation for the audit log. The client does not see it.")
@confirmation_options
@click.pass_obj
def deny_account(session: Session, account: str, reason: str | None, yes: bool) -> None:
    """Deny a waiting ACME client."""
    if session.is_dry_run:
        accounts = session.admin_client.get("/acme-account/pending")
        require_listed(accounts, "id", account, f"the ACME account {account} is not waiting for approval")
    confirm_action(session, f"Refuse the requests of the ACME account {account} for 30 days", yes=yes)
    session.admin_client.post("/acme-account/refuse", {"account": account, "reason": reason})
    session.print_result({"account": account}, f"Denied the ACME account {account}.")

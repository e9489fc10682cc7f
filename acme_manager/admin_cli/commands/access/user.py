"""`acme-manager user`: adds and removes invited users, and offboards SSO users and holders of admin API keys."""

from __future__ import annotations

import shlex
from typing import Any

import click

from acme_manager.admin_cli.api.client import JsonObject
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.access.access_review import print_access_review
from acme_manager.admin_cli.local_io.output import (
    Columns,
    can_prompt,
    confirm,
    print_json,
    print_line,
    print_note,
    print_section,
)
from acme_manager.admin_cli.messages.errors import CliError, InvalidInput
from acme_manager.admin_cli.messages.text import format_count, format_time
from acme_manager.admin_cli.parsing.command import Group
from acme_manager.admin_cli.parsing.options import combine_options, limit_option, list_option
from acme_manager.admin_cli.prompts.confirmation import (
    confirm_action,
    confirmation_options,
    describe_changes,
    end_if_dry_run,
)

_ROLES = click.Choice(["viewer", "administrator", "admin"])
_ROLE_HELP = "A viewer changes nothing, and gets no private keys."
_USER_COLUMNS: Columns = {
    "User": "name",
    "Role": "role",
    "Status": lambda user: user["status"].replace("_", " "),
    "Invited by": "invited_by",
}
_OFFBOARDED_COLUMNS: Columns = {
    "User": "name",
    "Offboarded": lambda user: format_time(user["offboarded_at"]),
    "By": "offboarded_by",
}

group = Group(
    "user",
    help="""Add colleagues, and remove people who leave.

    These commands need an admin API key.
    """,
    examples="""
    acme-manager user add anna --role viewer
    acme-manager user list
    acme-manager user remove anna
    """,
)
_name_argument = click.argument("name", metavar="NAME")
_hand_over_options = combine_options(
    list_option("--hand-over", metavar="ID", help="Keep this token or ACME account working, with you as its creator."),
    click.option(
        "--in-use",
        type=click.Choice(["hand-over", "end"]),
        help="What happens to the other credentials that are in use.",
    ),
)


@group.command(
    "add",
    examples="""
    acme-manager user add anna
    acme-manager user add ben@example.com --role administrator
    """,
)
@_name_argument
@click.option("--role", type=_ROLES, default="viewer", show_default=True, help=_ROLE_HELP)
@click.pass_obj
def add_user(session: Session, name: str, role: str) -> None:
    """Add a colleague, and print an invitation link.

    The link works once, and gives the colleague a personal API key for the web UI and for this program.
    """
    _print_invitation(session, session.admin_client.post("/users", {"name": name, "role": _expand_role(role)}))


@group.command(
    "update",
    examples="""
    acme-manager user update anna --role administrator
    acme-manager user update ben --role viewer --in-use hand-over
    """,
)
@_name_argument
@click.option("--role", type=_ROLES, required=True, help=_ROLE_HELP)
@_hand_over_options
@confirmation_options
@click.pass_obj
def update_user(session: Session, /, name: str, role: str, yes: bool, **choices: Any) -> None:
    """Change a user's role.

    With --role viewer, --in-use and --hand-over end or hand over the user's tokens and ACME accounts, as in 'user
    remove'. Without these options, the credentials stay valid, and the command lists them.
    """
    has_choices = any(choices.values())
    if has_choices and role != "viewer":
        raise InvalidInput("--in-use and --hand-over need --role viewer")
    user = _find_user(session, name)
    if has_choices:
        _demote_user(session, user, choices, yes=yes)
        return
    if role == "viewer":
        _warn_about_kept_credentials(session, user["name"], yes=yes)
    changes = {"role": _expand_role(role)}
    end_if_dry_run(session, f"Change the role of {user['name']}", objects=describe_changes(user, changes))
    user = session.admin_client.put(f"/users/{user['id']}/role", changes)
    session.print_result(user, f"{user['name']} now has the role {user['role']}.")


def _warn_about_kept_credentials(session: Session, name: str, *, yes: bool) -> None:
    review = session.admin_client.get("/access-review", {"api_key": name})
    if not (review["tokens"] or review["acme_accounts"]):
        return
    if not session.json:
        print_access_review(review)
    print_note(
        f"Warning: the tokens and ACME accounts of {name} keep all their permissions. To end them or take them over, "
        "repeat the command with '--in-use end' or '--in-use hand-over'.",
        "yellow",
    )
    if can_prompt() and not session.is_dry_run:
        confirm(f"Make {name} a viewer who keeps these credentials?", yes=yes)


def _demote_user(session: Session, user: JsonObject, choices: JsonObject, *, yes: bool) -> None:
    name = user["name"]
    review = session.admin_client.get("/access-review", {"api_key": name})
    body = _confirm_choices(session, name, f"Make {name} a viewer", review, choices, yes=yes)
    result = session.admin_client.post(f"/users/{user['id']}/demote", body)
    _print_result(session, name, f"{name} now has the role viewer", result, is_invited=True)


@group.command("reinvite", examples="acme-manager user reinvite anna")
@_name_argument
@confirmation_options
@click.pass_obj
def reinvite_user(session: Session, name: str, yes: bool) -> None:
    """Replace a lost key or an expired link with a new link."""
    user = _find_user(session, name)
    confirm_action(session, f"Revoke the API key or link of {user['name']}, and create a new link", yes=yes)
    _print_invitation(session, session.admin_client.post(f"/users/{user['id']}/reinvite"))


@group.command("remove", examples="acme-manager user remove anna")
@_name_argument
@_hand_over_options
@confirmation_options
@click.pass_context
def remove_user(ctx: click.Context, /, name: str, **options: Any) -> None:
    """Remove an invited user, and end the credentials that the user has obtained.

    The command first shows these credentials. Certificates stay valid.
    """
    user = _find_user(ctx.obj, name)
    ctx.invoke(offboard_user, name=user["name"], key_holder=True, is_invited=True, force=False, **options)


def _expand_role(role: str) -> str:
    return "administrator" if role == "admin" else role


def _find_user(session: Session, name: str) -> JsonObject:
    users: list[JsonObject] = session.admin_client.get("/users")
    for user in users:
        if name.casefold() in {user["name"].casefold(), user["id"]}:
            return user
    raise CliError(
        f"there is no invited user '{name}'",
        "Run 'acme-manager user list'. For SSO users, use 'acme-manager user offboard USER'. "
        f"To review a key in config.yml or a removed user, run: {_format_review_command(name)}",
    )


def _format_review_command(name: str) -> str:
    return f"acme-manager user offboard {shlex.quote(name)} --key-holder --dry-run"


def _print_invitation(session: Session, invitation: JsonObject) -> None:
    if session.json:
        print_json(invitation)
        return
    user = invitation["user"]
    print_note(f"Send this link to {user['name']} ({user['role']}). It works once, and expires after three days:")
    print_line(invitation["link"])
    for warning in invitation.get("warnings", ()):
        print_note(warning, "yellow")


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
@_hand_over_options
@click.option("--force", is_flag=True, help="Offboard a person of whom the server has no record.")
@confirmation_options
@click.pass_obj
def offboard_user(
    session: Session, /, name: str, key_holder: bool, yes: bool, is_invited: bool = False, **options: Any
) -> None:
    """End a person's sessions, tokens, ACME accounts and install commands.

    The command first shows everything that the person has obtained, including the private keys that they could have
    downloaded. Certificates stay valid.
    """
    client = session.admin_client
    person = {"api_key" if key_holder else "user": name}
    review = client.get("/access-review", person)
    _warn_about_identity(name, review, key_holder=key_holder)
    body = _confirm_choices(session, name, f"{'Remove' if is_invited else 'Offboard'} {name}", review, options, yes=yes)
    result = client.post("/users/offboard", {**person, **body})
    outcome = f"Removed {name}" if is_invited else f"Offboarded {name}"
    if result["error"]:
        outcome = f"The {'removal' if is_invited else 'offboarding'} of {name} is incomplete"
    _print_result(session, name, outcome, result, is_invited=is_invited)


def _confirm_choices(
    session: Session, name: str, action: str, review: JsonObject, options: JsonObject, *, yes: bool
) -> JsonObject:
    """Show a person's credentials, and return the confirmed options as request fields. A dry run ends here."""
    if session.is_dry_run:
        session.print_details(review, print_access_review)
        print_note("Nothing was changed.")
        raise click.exceptions.Exit
    if not session.json:
        print_access_review(review)
    ids_in_use = _list_ids_in_use(review)
    if not options["in_use"] and not ids_in_use <= set(options["hand_over"]):
        raise InvalidInput(
            f"credentials of {name} are in use, or their usage is unknown",
            "Nothing was changed. Add '--in-use hand-over' to take them all over, or '--in-use end' to end all that "
            "you don't name with --hand-over. If a token gets a new secret, give that secret to its hosts and scripts.",
        )
    kept_ids = {*options["hand_over"], *(ids_in_use if options["in_use"] == "hand-over" else ())}
    exception = f", except {len(kept_ids)} that you take over" if kept_ids else ""
    confirm(f"{action}, and end their credentials permanently{exception}?", yes=yes)
    return {**options, "in_use": (options["in_use"] or "").replace("-", "_")}


def _warn_about_identity(name: str, review: JsonObject, *, key_holder: bool) -> None:
    """Warn if the review may be about another identity than was meant."""
    if not key_holder and name.casefold() in map(str.casefold, review["related_users"]):
        print_note(
            f'This is about the SSO user {name}. For the invited user, run: acme-manager user remove "{name}"', "yellow"
        )
    elif review["api_key_namesake"]:
        print_note(
            f"This covers only the SSO user {name}. For the admin API key with this name and its tokens, run: "
            f"{_format_review_command(name)}",
            "yellow",
        )
    elif review["person_unknown"]:
        kind = "admin API key" if key_holder else "SSO user"
        advice = "" if key_holder else " For an admin API key or a removed user, add --key-holder."
        print_note(f"The server has no record of the {kind} {name}. Check the spelling.{advice}", "yellow")


def _list_ids_in_use(review: JsonObject) -> set[str]:
    token_ids = {token["id"] for token in review["tokens"] if token["in_use"] or token.get("usage_unknown")}
    return token_ids | {account["id"] for account in review["acme_accounts"] if account["certificates"]}


def _print_result(session: Session, name: str, outcome: str, result: JsonObject, *, is_invited: bool) -> None:
    """Print what was ended and handed over. Raises CliError afterwards if the server has stopped early."""
    if session.json:
        print_json(result)
    else:
        _print_outcome(name, outcome, result, is_invited=is_invited)
    if result["error"]:
        raise CliError(result["error"])


def _print_outcome(name: str, outcome: str, result: JsonObject, *, is_invited: bool) -> None:
    if result["ended"] or result["handed_over"] or not is_invited:
        ended = format_count(len(result["ended"]), "credential")
        outcome += f": {ended} ended, {len(result['handed_over'])} handed over"
    print_line(f"{outcome}.")
    for secret in result["new_secrets"]:
        users = ", ".join(secret["hosts"]) or "the programs that use the token"
        print_line(f"The token {secret['id']} has a new secret, which is shown only now. Give it to {users}:")
        print_line(secret["token"])
    if result["review"]["downloadable_keys"]["total"]:
        print_line(
            "To replace a key that could have been downloaded, run: acme-manager certificate replace-key CERTIFICATE"
        )
        if is_invited:
            print_line(f"To list these keys again, run: {_format_review_command(name)}")


@group.command("list", examples="acme-manager user list")
@click.option("--current", is_flag=True, help="List only the invited users, also with --json.")
@limit_option
@click.pass_obj
def list_users(session: Session, current: bool, limit: int | None) -> None:
    """List the invited users, and the offboarded SSO users.

    With --json, the list has only the offboarded users, unless you add --current.
    """
    client = session.admin_client
    offboarded = [] if current else client.get_all("/users/offboarded", limit=limit)
    if session.json and not current:
        print_json(offboarded)
        print_note("These are the offboarded SSO users. For the invited users, add --current.")
        return
    users = client.get("/users")
    session.print_list(users[:limit], _USER_COLUMNS, empty="Nobody is invited. Run: acme-manager user add NAME")
    print_section("Offboarded SSO users", offboarded, _OFFBOARDED_COLUMNS)


@group.command("readmit", examples="acme-manager user readmit anna")
@_name_argument
@click.pass_obj
def readmit_user(session: Session, name: str) -> None:
    """Let an offboarded user log in again. Their earlier sessions and credentials stay invalid."""
    session.admin_client.post("/users/readmit", {"user": name})
    session.print_result({"name": name}, f"Readmitted {name}.")

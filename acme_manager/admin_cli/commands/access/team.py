"""`acme-manager team`: teams with their members, limits and protected names."""

from __future__ import annotations

from typing import Any

import click

from acme_manager.admin_cli.api.client import JsonObject, build_path
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.access.access_review import print_access_review
from acme_manager.admin_cli.local_io.output import Columns, print_fields
from acme_manager.admin_cli.messages.errors import CliError, InvalidInput
from acme_manager.admin_cli.messages.text import format_command, format_count
from acme_manager.admin_cli.parsing.command import Group
from acme_manager.admin_cli.parsing.durations import DAYS
from acme_manager.admin_cli.parsing.options import Limit, combine_options, limit_option, list_option, omit_unset
from acme_manager.admin_cli.prompts.confirmation import (
    confirm_action,
    confirm_update,
    confirmation_options,
    describe_changes,
    dry_run_option,
    request_impacts,
)

_EMPTY_SETTINGS: JsonObject = {
    "groups": [],
    "contact": "",
    "names": [],
    "issuers": [],
    "protected_names": [],
    "approved_names": [],
    "max_certificates": 0,
    "max_orders_per_week": 0,
    "max_token_days": 0,
    "allow_lasting_tokens": False,
}
_COLUMNS: Columns = {
    "Team": "owner",
    "Groups": "groups",
    "Names": lambda team: team["names"] or "any",
    "Certificates": lambda team: _format_usage(team["certificates"], team["max_certificates"]),
    "Protected names": "protected_names",
}

group = Group(
    "team",
    help="""Create and delete teams, with their members, quotas and protected names.

    TEAM is the team's name, which is the owner of its certificates and tokens. These commands need an admin API key.
    """,
    examples="""
    acme-manager team create shop --group shop-team --domain '*.shop.example.com'
    acme-manager team list
    acme-manager team delete shop
    """,
)
_inherit_option = click.option(
    "--inherit",
    is_flag=True,
    help="Inherit the certificates, keys, tokens, approval decisions and history of all deleted teams with this name.",
)
_team_argument = click.argument("name", metavar="TEAM")
_setting_options = combine_options(
    list_option("--group", "groups", metavar="GROUP", help="The single sign-on groups whose users are members."),
    click.option("--contact", metavar="ADDRESS", help="The address for people who need the team's approval."),
    list_option("--domain", "names", metavar="PATTERN", help="The team may request only these names."),
    list_option("--issuer", "issuers", metavar="ISSUER", help="The team may use only these issuers."),
    list_option("--protect-name", "protected_names", metavar="PATTERN", help="Others need approval for these names."),
    list_option("--approved-name", "approved_names", metavar="NAME", help="The team needs no approval for this name."),
    click.option("--max-certificates", type=Limit("max-certificates"), metavar="N", help="The certificate quota."),
    click.option(
        "--max-orders-per-week", type=Limit("max-orders-per-week"), metavar="N", help="The weekly order limit."
    ),
    click.option("--max-token-days", type=DAYS, help="The maximum lifetime of new tokens."),
    click.option(
        "--allow-lasting-tokens",
        is_flag=True,
        default=None,
        help="Let members create machine tokens that never expire.",
    ),
)


def _format_usage(used: int, limit: int) -> str:
    return f"{used} of {limit}" if limit else str(used)


@group.command("list", examples="acme-manager team list")
@limit_option
@click.pass_obj
def list_teams(session: Session, limit: int | None) -> None:
    """List teams."""
    session.print_list(session.admin_client.get_all("/team", limit=limit), _COLUMNS, empty="No teams.")


@group.command("show", examples="acme-manager team show shop")
@_team_argument
@click.pass_obj
def show_team(session: Session, name: str) -> None:
    """Show a team's settings, and how much of its quotas it has used."""
    session.print_details(session.admin_client.get(build_path("team", name)), _print_team)


def _print_team(team: JsonObject) -> None:
    weekly_orders = "not counted, because the team has no weekly limit"
    if team["max_orders_per_week"]:
        usage = _format_usage(team["ordered_this_week"], team["max_orders_per_week"])
        weekly_orders = f"{usage} (renewals don't count)"
    allows_lasting_tokens = team.get("allow_lasting_tokens") and not team["max_token_days"]
    print_fields(
        [
            ("Team", team["owner"]),
            ("Groups", team["groups"]),
            ("Contact", team["contact"]),
            ("Allowed names", team["names"] or "any"),
            ("Allowed issuers", team["issuers"] or "any that is not restricted"),
            ("Protected names", team["protected_names"]),
            ("Approved names", team["approved_names"]),
            ("Certificates", _format_usage(team["certificates"], team["max_certificates"])),
            ("Orders this week", weekly_orders),
            ("Token lifetime", f"at most {team['max_token_days']} days" if team["max_token_days"] else None),
            ("Lasting tokens", "allowed for machines" if allows_lasting_tokens else None),
        ]
    )


@group.command(
    "create",
    examples="""
    acme-manager team create shop --group shop-team --domain '*.shop.example.com' --max-certificates 100
    acme-manager team create pay --contact pay@example.com --protect-name '*.pay.example.com'
    """,
)
@_team_argument
@_setting_options
@_inherit_option
@click.pass_obj
def create_team(session: Session, /, name: str, inherit: bool, **settings: Any) -> None:
    """Create a team. A limit that you omit does not apply."""
    client = session.admin_client
    path = build_path("team", name)
    if client.exists(path):
        raise CliError(
            f"the team '{name}' already exists", f"To change it, run: {format_command('team', 'update', name)}"
        )
    client.request("PUT", path, query={"inherit": True} if inherit else None, body=omit_unset(settings))
    session.print_result(client.get(path), f"Created the team '{name}'.")


@group.command(
    "update",
    examples="""
    acme-manager team update shop --max-token-days 90
    acme-manager team update shop --clear max-certificates
    """,
)
@_team_argument
@_setting_options
@click.option(
    "--clear",
    multiple=True,
    type=click.Choice([field.replace("_", "-") for field in _EMPTY_SETTINGS]),
    metavar="SETTING",
    help=f"Remove a setting: {', '.join(_EMPTY_SETTINGS).replace('_', '-')}.",
)
@_inherit_option
@dry_run_option
@click.pass_obj
def update_team(session: Session, /, name: str, inherit: bool, clear: tuple[str, ...], **settings: Any) -> None:
    """Change a team.

    Settings that you omit stay as they are. A list replaces the whole current list.
    """
    changes = {field: empty for field, empty in _EMPTY_SETTINGS.items() if field.replace("_", "-") in clear}
    changes.update(omit_unset(settings))
    if not changes and not inherit:
        raise InvalidInput("no change was given", "Run 'acme-manager team update --help' to see the settings.")
    client = session.admin_client
    path = build_path("team", name)
    team = client.get(path)
    descriptions = list(describe_changes(team, changes))
    if inherit:
        descriptions.append("Inherits from all deleted teams with this name")
    confirm_update(session, f"Update the team '{name}'", yes=True, objects=descriptions, impacts=())
    body = {field: team[field] for field in _EMPTY_SETTINGS if field in team} | changes  # PUT clears omitted fields
    client.request("PUT", path, query={"inherit": True} if inherit else None, body=body)
    session.print_result(client.get(path), f"Updated the team '{name}'.")


@group.command("review", examples="acme-manager team review shop")
@_team_argument
@click.pass_obj
def review_team(session: Session, name: str) -> None:
    """Show a team's credentials and private keys, also after the team was deleted."""
    session.print_details(session.admin_client.get("/access-review", {"team": name}), print_access_review)


@group.command("delete", examples="acme-manager team delete shop")
@_team_argument
@click.option("--keep-tokens", is_flag=True, help="Don't revoke the team's tokens. They lose the team's limits.")
@confirmation_options
@click.pass_obj
def delete_team(session: Session, name: str, keep_tokens: bool, yes: bool) -> None:
    """Delete a team, and revoke its tokens.

    The members lose access, and the team's names lose their protection. Its certificates stay, and are still renewed,
    unless their keys are on hosts that lose their tokens.
    Its monitored endpoints are still checked.
    """
    client = session.admin_client
    path = build_path("team", name)
    team = client.get(path)
    team_tokens = client.get_all("/token", {"owner": name})
    token_count = len(team_tokens)
    tokens = format_count(token_count, "token")
    effect = f"keep its {tokens} without the team's limits" if keep_tokens else f"revoke its {tokens}"
    consequence = f", and {effect}" if token_count else ""
    confirm_action(
        session,
        f"Delete the team '{name}'{consequence}",
        yes=yes,
        objects=[
            f"Token {token['id']} {token.get('token_name') or token.get('purpose', '')}".rstrip()
            for token in team_tokens
        ],
        impacts=[] if keep_tokens else request_impacts(session, client, "delete", teams=[name]),
    )
    client.delete(path, {"revoke_tokens": not keep_tokens})
    session.print_result(team, f"Deleted the team '{name}'.")

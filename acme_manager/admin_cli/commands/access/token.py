"""`acme-manager token`: API tokens."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import click

from acme_manager.admin_cli.api.client import ApiClient, JsonObject, build_path, encode_choice
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.access.access_review import print_access_review
from acme_manager.admin_cli.local_io.files import STANDARD_STREAM, prepare_file
from acme_manager.admin_cli.local_io.output import Columns, print_fields, print_json, print_line, print_note
from acme_manager.admin_cli.local_io.overwriting import build_token_rule
from acme_manager.admin_cli.messages.errors import CliError, InvalidInput
from acme_manager.admin_cli.messages.text import format_relative_time, format_time, format_time_with_distance
from acme_manager.admin_cli.parsing.command import Group
from acme_manager.admin_cli.parsing.object_names import format_owner, format_with_owner, split_owner
from acme_manager.admin_cli.parsing.options import (
    Limit,
    combine_options,
    limit_option,
    list_option,
    omit_unset,
    search_argument,
)
from acme_manager.admin_cli.prompts.confirmation import (
    confirm_action,
    confirm_update,
    confirmation_options,
    describe_changes,
    dry_run_option,
    request_impacts,
)
from acme_manager.admin_cli.prompts.sync_permission import describe_token_permission, list_grant_fields
from acme_manager.admin_cli.resources.agent_tokens import is_agent_with_implied_names, is_agent_without_certificates
from acme_manager.common.portable.limits import is_zero_or_negative_duration
from acme_manager.common.portable.token_scopes import SCOPE_DESCRIPTIONS, list_default_agent_scopes

_NEVER = "never"
_DEFAULT_DURATION = "90d"
_RIGHTS_FIELDS = ("scope", "domains", "issuers")
_TOKEN_ID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_SCOPE_HELP = " ".join(f"{scope}: {description}." for scope, description in SCOPE_DESCRIPTIONS.items())
_EMPTY_VALUES_BY_SETTING: dict[str, JsonObject] = {
    "domains": {"domains": []},
    "installs": {"installs": []},
    "issuers": {"issuers": []},
    "machine": {"machine": ""},
    "name": {"token_name": ""},
    "purpose": {"purpose": ""},
    "rate-limit": {"rate_limit_window": "", "rate_limit_max_requests": 0},
    "sync-issuer": {"sync_issuer": ""},
}
_COLUMNS: Columns = {
    "ID": "id",
    "Name": "token_name",
    "Owner": "username",
    "Scope": "scope",
    "Expires": lambda token: format_relative_time(token.get("expires")),
    "Purpose": "purpose",
}

group = Group(
    "token",
    help="""Create, rotate, extend and revoke API tokens.

    TOKEN is a token's name or ID, and never its secret. These commands need an admin API key.
    """,
    examples="""
    acme-manager token create --scope create,read --domain '*.shop.example.com'
    acme-manager token list
    """,
)
_token_argument = click.argument("reference", metavar="TOKEN")
_secret_output_option = click.option(
    "-o",
    "--output",
    type=click.Path(readable=False),
    default=STANDARD_STREAM,
    metavar="FILE",
    help="Write the secret to this file, which only you can read, instead of standard output.",
)


def _reject_empty_window(_context: click.Context, _parameter: click.Parameter, window: str | None) -> str | None:
    if window and is_zero_or_negative_duration(window):
        raise click.BadParameter(
            "the window must be longer than 0. To return to the server's limit, use --clear rate-limit"
        )
    return window


_setting_options = combine_options(
    click.option("--name", "token_name", metavar="NAME", help="A name that you can use instead of the ID."),
    list_option("--domain", "domains", metavar="PATTERN", help="Allow only these names, such as '*.example.com'."),
    list_option("--issuer", "issuers", metavar="ISSUER", help="Allow only these issuers. A private CA must be listed."),
    list_option(
        "--install", "installs", metavar="ID", help="Let the token read this certificate, but never change it."
    ),
    click.option("--purpose", metavar="TEXT", help="A description, which the audit log shows."),
    click.option(
        "--agent", "machine", flag_value="agent", default=None, help="For one host's agent, which rotates the secret."
    ),
    click.option("--renewable-for", metavar="DURATION", help="Let the token renew itself for this long, such as 1y."),
    click.option(
        "--rate-limit-window",
        metavar="DURATION",
        callback=_reject_empty_window,
        help="Override the window of the order rate limit.",
    ),
    click.option("--rate-limit-max-requests", type=Limit("rate-limit"), metavar="N", help="Orders per window."),
)


def find_token(client: ApiClient, reference: str) -> JsonObject:
    """Return the token with this ID or name. Raises CliError, which does not quote the text: it may be a secret."""
    owner, name = split_owner(reference)
    matches = [
        token
        for token in client.get_all("/token")
        if name and name in {token["id"], token.get("token_name")} and owner in {None, token["username"]}
    ]
    if not matches:
        raise CliError("no token has this ID or name", "Run 'acme-manager token list' to see the tokens.")
    if len(matches) > 1:
        lines = [f"{token['username']}/{name}" for token in matches]
        raise InvalidInput("several tokens have this name", "\n  ".join(["Use one of these:", *lines]))
    return matches[0]


def find_token_id(client: ApiClient, reference: str) -> str:
    """Return the ID of the token with this name. An ID is not looked up, because its token may be revoked."""
    return reference if _TOKEN_ID.fullmatch(reference) else str(find_token(client, reference)["id"])


def _describe_token(token: JsonObject) -> str:
    return format_with_owner(f"the token {token.get('token_name') or token['id']}", token["username"])


def _describe_usage(usage: JsonObject | None) -> list[tuple[str, str]]:
    if usage is None:
        return []
    downloads = ", ".join(usage["certificate_names"]) or "no certificates"
    unlisted_count = usage["certificate_count"] - len(usage["certificate_names"])
    if unlisted_count:
        downloads += f" and {unlisted_count:,} more"
    last_use = "no use recorded"
    if usage["last_used_at"]:
        last_use = f"around {usage['last_used_at'].partition('T')[0]}"
    return [("Can download", downloads), ("Last used", last_use)]


def _describe_scopes(token: JsonObject) -> str:
    return " ".join(f"{SCOPE_DESCRIPTIONS.get(scope, scope)}." for scope in token.get("scope") or ())


def encode_duration(duration: str) -> str:
    """Return the API's value for the option --duration. Raises InvalidInput."""
    if not duration.strip():
        raise InvalidInput("--duration is empty", f"Give a lifetime such as 90d, or '{_NEVER}'.")
    return "" if duration.lower() == _NEVER else duration


@group.command(
    "list",
    examples="""
    acme-manager token list
    acme-manager token list --created-by anna
    """,
)
@search_argument
@click.option("--owner", metavar="OWNER", help="Only tokens of this owner.")
@click.option("--created-by", metavar="TEXT", help="Only tokens whose creator contains this text.")
@limit_option
@click.pass_obj
def list_tokens(session: Session, /, words: tuple[str, ...], limit: int | None, **filters: Any) -> None:
    """List API tokens."""
    tokens = session.admin_client.get_all("/token", {**filters, "q": " ".join(words)}, limit=limit)
    session.print_list(tokens, _COLUMNS, empty="No tokens.")


@group.command(
    "show",
    examples="""
    acme-manager token show shop-ci
    # The token that you are logged in with
    acme-manager token show
    """,
)
@click.argument("reference", metavar="[TOKEN]", required=False)
@click.pass_obj
def show_token(session: Session, reference: str | None) -> None:
    """Show the settings of an API token.

    With TOKEN, also show which certificates the token can download, and its last use.
    """
    if reference is not None:
        token = find_token(session.admin_client, reference)
        token["usage"] = session.admin_client.get(build_path("token", token["id"], "usage"))
    elif session.context.token:
        token = {"id": session.token_client.get("/whoami")["token_id"], **session.token_client.get("/token/self")}
        token.pop("tokenHash", None)
    else:
        raise InvalidInput("TOKEN is missing, and you are not logged in with an API token")
    if session.json:
        print_json(token)
        return
    print_fields(
        [
            ("ID", token["id"]),
            ("Name", token.get("token_name")),
            ("Owner", format_owner(token["username"])),
            ("Purpose", token.get("purpose")),
            ("Machine", token.get("machine")),
            ("Scope", token.get("scope")),
            ("Domains", token.get("domains", "none" if token.get("certificates") else "any")),
            ("Issuers", token.get("issuers", "any that is not restricted")),
            ("Certificates", "none" if is_agent_without_certificates(token) else token.get("certificates")),
            ("Installs", token.get("installs")),
            ("Sync", describe_token_permission(token)),
            *list_grant_fields(token.get("sync_permission")),
            ("Expires", format_time_with_distance(token.get("expires"))),
            ("Renewable until", format_time(token.get("renewable_until"))),
            ("Rate limit window", token.get("rate_limit_window")),
            ("Orders per window", token.get("rate_limit_max_requests")),
            ("Created by", token.get("created_by", "unknown")),
            ("Permissions", _describe_scopes(token)),
            *_describe_usage(token.get("usage")),
        ]
    )


@group.command(
    "create",
    examples="""
    acme-manager token create shop-ci --scope create,read,update --domain '*.shop.example.com'
    # For an agent that requests a certificate, installs a certificate, or only maintains trust files
    acme-manager token create worker --agent --issuer private-client --domain worker -o worker.token
    acme-manager token create web-1 --agent --install wildcard
    acme-manager token create proxy --agent
    # Read-only, without private keys
    acme-manager token create dashboard --scope view --duration 30d
    """,
)
@click.argument("name", required=False)
@click.option("--owner", "username", metavar="OWNER", help="Needed only if the server has several owners.")
@list_option("--scope", metavar="SCOPE", help=f"Required without --agent. {_SCOPE_HELP}")
@click.option("--duration", metavar="DURATION", help="The lifetime, or 'never'. Default: 90d, but never with --agent.")
@_setting_options
@_secret_output_option
@click.pass_obj
def create_token(session: Session, /, name: str | None, duration: str | None, output: str, **settings: Any) -> None:
    """Create an API token, and print its secret once.

    By default, an agent token lasts until it is revoked. The token can request certificates for the names in --domain,
    and install the certificates in --install. Without these options, the token gets no certificates, and can't
    have the scope create. For all names, use --domain '*'.
    """
    settings["scope"] = settings["scope"] or _choose_default_scopes(settings)
    if duration is None and not settings["machine"]:
        duration = _DEFAULT_DURATION
    if name is not None:
        if settings["token_name"] not in {None, name}:
            raise click.UsageError("give either NAME or --name")
        settings["token_name"] = name
    if settings["token_name"]:
        settings["username"], settings["token_name"] = split_owner(settings["token_name"], settings["username"])
    body = omit_unset(settings)
    if duration is not None:
        body["duration"] = encode_duration(duration)
    token_id = _issue_secret(session, lambda: session.admin_client.post("/token", body), output, "Created")
    if session.json:
        return
    if "machine" in body and "domains" not in body:
        _print_note_without_names(find_token(session.admin_client, token_id))
    else:
        _print_usage_note(body)


def _choose_default_scopes(settings: JsonObject) -> list[str]:
    """Return the scopes that an agent needs. Raises UsageError for any other token."""
    if not settings["machine"]:
        raise click.UsageError("Missing option '--scope'. For the token of an agent, use --agent instead.")
    return list_default_agent_scopes(has_domains=bool(settings["domains"]))


def _print_note_without_names(token: JsonObject) -> None:
    """Say what an agent token without names can access. Prints nothing for any other token."""
    if is_agent_without_certificates(token):
        print_note("The token can only maintain trust files. For certificates, use --domain or --install.")
    elif is_agent_with_implied_names(token):
        print_note(
            "Warning: this agent token can download the private keys for all names. To limit the token, run "
            f"'acme-manager token update {token['id']}' with --domain or --install."
        )


def _print_usage_note(body: JsonObject) -> None:
    """Say what a new token can do, if its settings suggest something else."""
    if set(body["scope"]) == {"read"} and "installs" not in body:
        print_note(f"Permissions: {_describe_scopes(body)} For a token without private keys, use --scope view.")
    if set(body["scope"]) == {"view"}:
        print_note("Send the header 'Authorization: Bearer SECRET', for example with GET /api/v1/certificates.")


@group.command(
    "rotate",
    examples="""
    acme-manager token rotate shop-ci
    acme-manager token rotate shop-ci --duration 90d -o shop.token --yes
    """,
)
@_token_argument
@click.option("--duration", metavar="DURATION", help="A new lifetime from now, or 'never'. By default, expiry stays.")
@click.option(
    "--end-acme-accounts/--keep-acme-accounts",
    default=None,
    help="End the token's ACME accounts, which is the default, or let them keep ordering.",
)
@_secret_output_option
@confirmation_options
@click.pass_obj
def rotate_token(
    session: Session, /, reference: str, duration: str | None, end_acme_accounts: bool | None, output: str, yes: bool
) -> None:
    """Give a token a new secret. Its scope and restrictions stay the same.

    The token's ACME accounts end: their clients must register again with the new EAB credentials.
    """
    client = session.admin_client
    token = find_token(client, reference)
    if duration is None:
        send = partial(client.request, "POST", build_path("token", token["id"], "rotate"))
    else:
        send = partial(client.request, "PUT", "/token", body={"id": token["id"], "duration": encode_duration(duration)})
    accounts = client.get_all(build_path("token", token["id"], "acme-accounts", "active"))
    if end_acme_accounts is None and accounts:
        end_acme_accounts = True  # the server's default, which the confirmation must describe
    outcome = "ends" if end_acme_accounts else "keeps working"
    warning = "The old secret stops working immediately."
    if accounts and end_acme_accounts:
        warning += " The ACME clients must register again with the new EAB credentials."
    impact_action = "replace_keeping_accounts" if accounts and not end_acme_accounts else "replace"
    confirm_action(
        session,
        f"Rotate {_describe_token(token)}",
        yes=yes,
        warning=warning,
        objects=[f"{_describe_acme_account(account)} {outcome}" for account in accounts],
        impacts=request_impacts(session, client, impact_action, tokens=[token["id"]]),
    )
    query = {"end_acme_accounts": encode_choice(end_acme_accounts)}
    _issue_secret(session, lambda: send(query=query).json(), output, "Rotated", token["id"])


def _describe_acme_account(account: JsonObject) -> str:
    creator = (account["origin"] or {}).get("creator", "an unknown person")
    return f"The ACME account {account['account']} (registered by {creator})"


def warn_about_unknown_issuers(token: JsonObject) -> None:
    """Print a warning if a new or changed token lists an issuer that the server does not have."""
    if token.get("unknown_issuers"):
        print_note(
            f"Warning: the server has no issuer that matches {', '.join(token['unknown_issuers'])}. "
            "Run 'acme-manager issuer list' to see the issuers."
        )


def _issue_secret(
    session: Session, send: Callable[[], JsonObject], output: str, verb: str, token_id: str | None = None
) -> str:
    """Request a new secret, output the secret, and return the token's ID. An unwritable file prevents the request."""
    if output == STANDARD_STREAM:
        token = send()
    else:
        with prepare_file(Path(output), private=True, rule=build_token_rule(token_id)) as write:
            token = send()
            try:
                write(f"{token.pop('token')}\n".encode())
            except CliError as error:
                error.advice = f"The new secret is lost. To get another, run: acme-manager token rotate {token['id']}"
                raise
    token.pop("tokenHash", None)
    warn_about_unknown_issuers(token)
    summary = f"{verb} {_describe_token(token)}. Expires: {format_time(token['expires'])}."
    if session.json:
        print_json(token)
    elif output == STANDARD_STREAM:
        print_note(f"{summary} The secret is shown only now.")
        print_line(token["token"])
    else:
        print_line(f"{summary} The secret is in {output}.")
    return str(token["id"])


@group.command(
    "update",
    examples="""
    acme-manager token update shop-ci --scope read --domain 'www.shop.example.com'
    acme-manager token update shop-ci --clear domains
    """,
)
@_token_argument
@list_option("--scope", metavar="SCOPE", help=_SCOPE_HELP)
@_setting_options
@click.option("--sync-issuer", metavar="ISSUER", help="Let the token's host get certificates for its own sites.")
@click.option("--clear", multiple=True, type=click.Choice([*_EMPTY_VALUES_BY_SETTING]), help="Remove this setting.")
@click.option("--restrict-reading", is_flag=True, help="Make an older token's patterns also limit what it can read.")
@confirmation_options
@click.pass_obj
def update_token(
    session: Session, /, reference: str, clear: tuple[str, ...], restrict_reading: bool, yes: bool, **settings: Any
) -> None:
    """Change the settings of a token. Its secret and expiry date stay the same.

    Settings that you omit stay as they are. A list replaces the whole current list.
    """
    client = session.admin_client
    renewable_for = settings.pop("renewable_for")
    changes = {field: value for name in clear for field, value in _EMPTY_VALUES_BY_SETTING[name].items()}
    changes.update(omit_unset(settings))
    if not changes and renewable_for is None and not restrict_reading:
        raise InvalidInput("no change was given", "Run 'acme-manager token update --help' to see the settings.")
    sync_issuer = changes.pop("sync_issuer", None)
    if changes.get("machine") and renewable_for is not None:
        raise click.UsageError("give either --agent or --renewable-for")
    token = find_token(client, reference)
    other_changes = omit_unset({"renewable_for": renewable_for, "limits_reading": restrict_reading or None})
    rights = {field: {**token, **changes}.get(field) or [] for field in _RIGHTS_FIELDS}
    if "installs" in changes:
        rights["installs"] = changes["installs"]
    impacts = []
    if not changes.keys().isdisjoint(rights):
        impacts = request_impacts(session, client, "update", token_updates=[{"id": token["id"], **rights}])
    if sync_issuer is not None:
        token["sync_issuer"] = token.get("sync_permission", {}).get("issuer")
        other_changes["sync_issuer"] = sync_issuer
    differences = describe_changes(token, {**changes, **other_changes})
    confirm_update(session, f"Update {_describe_token(token)}", yes=yes, objects=differences, impacts=impacts)
    if changes:
        warn_about_unknown_issuers(client.put("/token", {**changes, "id": token["id"], "keep_secret": True}))
    _send_other_changes(client, token["id"], other_changes)
    updated = find_token(client, token["id"])
    session.print_result(updated, f"Updated {_describe_token(token)}.")
    if not session.json:
        _print_note_without_names(updated)


def _send_other_changes(client: ApiClient, token_id: str, changes: JsonObject) -> None:
    """Change the settings that have their own routes."""
    if "renewable_for" in changes:
        client.put(build_path("token", token_id, "renewal"), {"renewable_for": changes["renewable_for"]})
    if "limits_reading" in changes:
        client.post(build_path("token", token_id, "restrict-reading"))
    if "sync_issuer" in changes:
        body = {"allow_sync": bool(changes["sync_issuer"]), "issuer": changes["sync_issuer"]}
        client.request("PUT", build_path("token", token_id, "sync-permission"), body=body)


@group.command(
    "extend",
    examples="""
    acme-manager token extend shop-ci --duration 90d
    acme-manager token extend certbot --duration never
    """,
)
@_token_argument
@click.option("--duration", metavar="DURATION", help="The new lifetime from now, or 'never'. Default: up to 1y.")
@dry_run_option
@click.pass_obj
def extend_token(session: Session, reference: str, duration: str | None) -> None:
    """Give a token a later end date, also after the token has expired. Its secret stays the same."""
    client = session.admin_client
    body = {} if duration is None else {"duration": encode_duration(duration)}
    token = find_token(client, reference)
    new_end = _NEVER if body.get("duration") == "" else f"{duration or 'up to 1y'} from now"
    confirm_update(session, f"Extend {_describe_token(token)}", yes=True, objects=[f"Expires: {new_end}"], impacts=())
    client.post(build_path("token", token["id"], "extend"), body)
    token = find_token(client, token["id"])
    session.print_result(token, f"Extended {_describe_token(token)}. Expires: {format_time(token['expires'])}.")


@group.command("review", examples="acme-manager token review shop-ci")
@_token_argument
@click.pass_obj
def review_token(session: Session, reference: str) -> None:
    """Show the ACME accounts and private keys that a leaked token could obtain. For a revoked token, give its ID."""
    client = session.admin_client
    review = client.get("/access-review", {"token": find_token_id(client, reference)})
    session.print_details(review, print_access_review)
    if not review["tokens"]:
        print_note("The token no longer exists. Its restrictions are unknown, so all keys of its owner are listed.")


@group.command("revoke", examples="acme-manager token revoke shop-ci")
@_token_argument
@confirmation_options
@click.pass_obj
def revoke_token(session: Session, reference: str, yes: bool) -> None:
    """Revoke a token. Its certificates stay, and are still renewed unless the token's host holds their keys."""
    token = find_token(session.admin_client, reference)
    confirm_action(
        session,
        f"Revoke {_describe_token(token)}",
        yes=yes,
        warning="Everything that uses the token loses access.",
        impacts=request_impacts(session, session.admin_client, "revoke", tokens=[token["id"]]),
    )
    session.admin_client.delete(build_path("token", token["id"]))
    session.print_result(token, f"Revoked {_describe_token(token)}.")

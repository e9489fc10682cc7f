"""Offers and describes a host's permission to get certificates for the names that it answers for."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from typing import Any

import click

from acme_manager.admin_cli.api.client import JsonObject
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.local_io.output import ask_yes_or_no, can_prompt, is_terminal


def allow_sync_option(default_help: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Return the option `--allow-sync/--no-allow-sync`, whose value is None if neither is given."""
    help_text = f"Let the host get certificates for the names that it answers for. {default_help}".rstrip()
    return click.option("--allow-sync/--no-allow-sync", default=None, help=help_text)


def decide_sync_permission(
    session: Session,
    given: bool | None,
    *,
    unattended: bool,
    owner: str | None,
    issuer: str | None = None,
    names: Sequence[str] = (),
    certificate_id: str | None = None,
) -> bool:
    """Return the value of the option. Without the option, ask on a terminal if the issuer is suitable."""
    if given is not None:
        return given
    if unattended or session.json or not (can_prompt() and is_terminal(sys.stdout)):
        return False
    query = {"owner": owner, "names": names[0] if names else None, "certificate": certificate_id}
    choices = session.admin_client.get("/hosts/sync-issuers", query)
    issuer = issuer or choices["default_issuer"]
    question = f"Let the host get certificates from '{issuer}' for the names that it answers for, without confirmation?"
    return issuer in choices["issuers"] and ask_yes_or_no(question, default=True)


def describe_host_permission(host: JsonObject) -> str:
    """Return the state of a host's permission."""
    if host["sync_obstacle"]:
        return f"suspended: {host['sync_obstacle']}"
    if host["sync_issuer"]:
        return f"allowed, with the issuer {host['sync_issuer']}"
    if host.get("grants"):
        return f"allowed for the granted names and zones, with the issuer {host['grants']['issuer']}"
    return "needs a confirmation"


def list_grant_fields(grants: JsonObject | None) -> list[tuple[str, str]]:
    """Return the rows for the granted names and zones of a host, or of a token's permission."""
    grants = grants or {}
    return [
        ("Granted names", ", ".join(grants.get("names", ()))),
        ("Granted zones", ", ".join(grants.get("zones", ()))),
    ]


def describe_token_permission(token: JsonObject) -> str:
    """Return the issuer of a token's permission, and who has granted the permission; empty if there is none."""
    permission = token.get("sync_permission")
    if permission is None:
        return ""
    scope = " for the granted names and zones" if permission.get("only_grants") else ""
    return f"allowed{scope}, with the issuer {permission['issuer']}, by {permission['granted_by']['creator']}"

"""`acme-manager context`: the saved servers."""

from __future__ import annotations

import click

from acme_manager.admin_cli.api.client import JsonObject
from acme_manager.admin_cli.api.contexts import CONTEXT_VARIABLE, Context, ContextStore
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.local_io.output import Columns, print_fields, print_json, print_note
from acme_manager.admin_cli.messages.errors import ApiError, ExitCode, NoAccess
from acme_manager.admin_cli.parsing.command import Group, complete_context_name
from acme_manager.admin_cli.prompts.confirmation import (
    confirm_action,
    confirmation_options,
)
from acme_manager.common.portable.object_ids import DEFAULT_OWNER

group = Group(
    "context",
    help="Switch between servers. 'login' saves each server as a context.",
    examples="""
    acme-manager context list
    acme-manager context use staging
    """,
)
_name_argument = click.argument("name", shell_complete=complete_context_name)


def describe_identity(identity: JsonObject) -> str:
    """Return who the server takes the caller for, from the response of `/whoami`."""
    role: str = "viewer" if identity["role"] == "auditor" else identity["role"]
    if identity["principal"] == "token":
        role = "an API token" if identity["owner"] == DEFAULT_OWNER else f"the owner '{identity['owner']}'"
    return f"{role} ({identity['name']})" if identity["name"] and identity["name"] != role else role


def _summarize_context(context: Context) -> JsonObject:
    """Return a context without its secrets."""
    return {
        "name": context.name,
        "urls": context.urls,
        "credentials": [kind for kind in ("api_key", "token") if getattr(context, kind)],
        "pinned_keys": context.pinned_keys,
        "ca_file": context.ca_file,
        "client_cert_file": context.client_cert_file,
    }


@group.command("list", examples="acme-manager context list")
@click.pass_obj
def list_contexts(session: Session) -> None:
    """List the saved contexts."""
    store = ContextStore()
    items = [
        {**_summarize_context(context), "current": context.name == store.selected}
        for context in store.contexts.values()
    ]
    columns: Columns = {"Name": "name", "Current": "current", "URL": "urls", "Credentials": "credentials"}
    session.print_list(items, columns, empty="No contexts. Run 'acme-manager login URL'.")


@group.command("show", examples="acme-manager context show")
@click.pass_obj
def show_context(session: Session) -> int:
    """Show which server and credentials commands use, and who you are there.

    Environment variables are taken into account. The exit code is 3 if the server refuses a credential.
    """
    context = session.context
    identities: JsonObject = {}
    for kind, candidate in (("api_key", context._replace(token="")), ("token", context._replace(api_key=""))):
        if getattr(candidate, kind):
            identities[kind] = _fetch_identity(session, candidate)
    if session.json:
        print_json({**_summarize_context(context), "identities": identities})
    else:
        descriptions = {
            kind: identity.get("error") or describe_identity(identity) for kind, identity in identities.items()
        }
        print_fields(
            [
                ("Context", context.name or "none (environment variables)"),
                ("URL", context.urls),
                ("Pinned key", context.pinned_keys),
                ("CA file", context.ca_file),
                ("Client certificate", context.client_cert_file),
                ("Admin API key", descriptions.get("api_key", "none")),
                ("API token", descriptions.get("token", "none")),
            ]
        )
    is_logged_in = identities and not any("error" in identity for identity in identities.values())
    return ExitCode.SUCCESS if is_logged_in else ExitCode.NO_ACCESS


def _fetch_identity(session: Session, context: Context) -> JsonObject:
    try:
        identity: JsonObject = session.create_client(context).get("/whoami")
    except (ApiError, NoAccess) as error:
        return {"error": error.message}
    return identity


@group.command("use", examples="acme-manager context use staging")
@_name_argument
@click.pass_obj
def use_context(session: Session, name: str) -> None:
    """Make a context the current context."""
    store = ContextStore()
    context = store.get(name)
    store.current = name
    store.save()
    session.print_result(_summarize_context(context), f"The current context is '{name}' ({context.urls[0]}).")
    if store.selected != name:
        print_note(f"Warning: {CONTEXT_VARIABLE} is set, so this shell still uses '{store.selected}'.", "yellow")


@group.command("delete", examples="acme-manager context delete staging")
@_name_argument
@confirmation_options
@click.pass_obj
def delete_context(session: Session, name: str, yes: bool) -> None:
    """Delete a context with its pin and saved credentials."""
    store = ContextStore()
    context = store.get(name)
    confirm_action(session, f"Delete the context '{name}' and its saved credentials for {context.urls[0]}", yes=yes)
    del store.contexts[name]
    if store.current == name:
        store.current = ""
    store.save()
    session.print_result(_summarize_context(context), f"Deleted the context '{name}'.")

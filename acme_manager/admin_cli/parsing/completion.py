"""Completes the values of arguments and options in a shell, mostly with names from the server.

A value's placeholder in the help, such as ISSUER, selects the names. New commands therefore need no code of their own.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, suppress

import click
from click.shell_completion import CompletionItem

from acme_manager.admin_cli.api.client import ApiClient
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.messages.errors import CliError

_NameSource = Callable[[ApiClient, str], Iterable[str]]  # gets the typed prefix, and may also return other names

_TIMEOUT_SECONDS = 3.0
_MAX_OBJECTS = 2000
# Bash inserts a completion without quotes, and other users choose the names. A wildcard is offered only inside an ID,
# because `*.example.com` alone could match files.
_SHELL_SAFE_NAME = re.compile(r"\w(?:/\*\.|[\w.@:/+-])*")
_PATH_TYPE_BY_PLACEHOLDER = {"FILE": "file", "PATH": "file", "PLAN": "file", "DIRECTORY": "dir"}
_WORDS_BY_PLACEHOLDER = {
    "certificate CODE": (
        *("expired", "revoked", "untrusted", "failing", "late", "key_disclosed", "manual_renewal", "no_issuer"),
        "unrenewable",
        *("not_served", "old_served", "not_installed", "request_failed", "removed", "held", "paused", "unknown"),
        *("waiting", "due", "renewing", "arriving", "issued", "unseen", "fine"),
    ),
    "certificate LEVEL": ("outage", "at_risk", "not_verified", "healthy"),
    "token SCOPE": ("create", "read", "update", "delete", "report", "view"),
}


def _list_field(path: str, field: str) -> _NameSource:
    return lambda client, _prefix: (item[field] for item in client.get_all(path, limit=_MAX_OBJECTS))


def _search_field(path: str, field: str) -> _NameSource:
    return lambda client, prefix: (item[field] for item in client.get_all(path, {"q": prefix}, limit=_MAX_OBJECTS))


def _list_certificates(client: ApiClient, prefix: str) -> Iterator[str]:
    """Yield names and primary domains, or IDs once the prefix has a slash."""
    owner, slash, rest = prefix.partition("/")
    query = {"owner": owner, "q": rest.rpartition("/")[2]} if slash else {"q": prefix}
    for certificate in client.get_all("/certificates", query, limit=_MAX_OBJECTS):
        if slash:
            yield certificate["id"]
        else:
            yield from (certificate["name"], certificate["domain"])


def _list_owners(client: ApiClient, prefix: str) -> Iterator[str]:
    if not client.is_admin:
        yield client.get("/whoami")["owner"]
        return
    yield from _list_field("/team", "owner")(client, prefix)
    yield from _search_field("/token", "username")(client, prefix)
    yield from _search_field("/certificates", "owner")(client, prefix)


def _list_tokens(client: ApiClient, _prefix: str) -> Iterator[str]:
    for token in client.get_all("/token", limit=_MAX_OBJECTS):
        yield token.get("token_name") or token["id"]


# An argument whose placeholder has several meanings has the name of its group before it.
_SOURCE_BY_PLACEHOLDER: Mapping[str, _NameSource] = {
    "CERTIFICATE": _list_certificates,
    "CREDENTIALS": _list_field("/dns/credentials", "name"),
    "ENDPOINT": _search_field("/endpoints", "address"),
    "HOST": _search_field("/hosts", "name"),
    "ISSUER": lambda client, _prefix: (issuer["name"] for issuer in client.get("/issuers")),
    "NODE": lambda client, _prefix: (node["name"] for node in client.get("/cluster")["nodes"]),
    "OWNER": _list_owners,
    "TEAM": _list_field("/team", "owner"),
    "TOKEN": _list_tokens,
    "alert ID": _list_field("/alerts", "id"),
    "approval ID": _list_field("/approvals", "id"),
    "discovery ID": _list_field("/discovery", "id"),
    "operation ID": _list_field("/operations", "id"),
    "receiver NAME": _list_field("/receivers", "name"),
}


def complete_value(ctx: click.Context, parameter: click.Parameter, prefix: str) -> list[CompletionItem[str]]:
    """Return the completions of a parameter's value."""
    placeholder = (parameter.metavar or parameter.human_readable_name).strip("[].")
    if placeholder in _PATH_TYPE_BY_PLACEHOLDER:
        return [CompletionItem(prefix, type=_PATH_TYPE_BY_PLACEHOLDER[placeholder])]
    qualified_placeholder = f"{(ctx.parent or ctx).command.name} {placeholder}"
    source = _SOURCE_BY_PLACEHOLDER.get(placeholder)
    if isinstance(parameter, click.Argument):
        source = _SOURCE_BY_PLACEHOLDER.get(qualified_placeholder, source)
    names: Iterable[str] = _WORDS_BY_PLACEHOLDER.get(qualified_placeholder, ())
    if source is not None:
        names = _fetch_names(ctx.ensure_object(Session), source, prefix)
    matches = {name for name in names if name.startswith(prefix) and _SHELL_SAFE_NAME.fullmatch(name)}
    return [CompletionItem(name) for name in sorted(matches)]


def _fetch_names(session: Session, source: _NameSource, prefix: str) -> list[str]:
    """Return the names that arrive in time. Errors are not shown, because they would garble the command line."""
    names: list[str] = []

    def fetch() -> None:
        with suppress(CliError), closing(ApiClient(session.context)) as client:
            names.extend(source(client, prefix))

    thread = threading.Thread(target=fetch, daemon=True)  # one limit for DNS, all nodes and all retries
    thread.start()
    thread.join(_TIMEOUT_SECONDS)
    return names.copy()

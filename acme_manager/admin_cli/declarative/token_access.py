"""What `export`, `diff` and `apply` can do with an API token. The server enforces these rules for each request."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from acme_manager.admin_cli.api.client import ApiClient
from acme_manager.admin_cli.declarative.changes import Change
from acme_manager.admin_cli.declarative.model import CERTIFICATE, ENDPOINT, KINDS, Kind
from acme_manager.admin_cli.messages.errors import CliError, NoAccess

_SCOPE_BY_ACTION = {"create": "create", "update": "update", "replace": "update", "rename": "update", "delete": "delete"}


def list_accessible_kinds(client: ApiClient, owners: Collection[str] = ()) -> Sequence[Kind]:
    """Return the kinds of resources that the client's credentials can manage, within the limit of `--owner`."""
    kinds = KINDS if client.is_admin else (CERTIFICATE, ENDPOINT)
    return [kind for kind in kinds if kind.has_owner or not owners]


def require_accessible_sections(client: ApiClient, sections: Collection[str]) -> None:
    """Raise NoAccess if the files have a section that needs an admin API key, and the client has only a token."""
    refused = set(sections) - {kind.section for kind in list_accessible_kinds(client)}
    if refused:
        raise NoAccess(
            f"an API token manages only certificates and endpoints, but the files have: {', '.join(sorted(refused))}",
            "Nothing was changed. Move those sections to an administrator's file, or use an admin API key.",
        )


def require_scopes(client: ApiClient, changes: Sequence[Change]) -> None:
    """Raise CliError if the client's token lacks a scope for the changes, so that no plan is applied in part."""
    if client.is_admin or not changes:
        return
    missing = {_SCOPE_BY_ACTION[change.action] for change in changes} - set(client.get("/whoami")["scopes"])
    if missing:
        raise CliError(
            f"the plan needs scopes that the API token lacks: {', '.join(sorted(missing))}. Nothing was changed",
            "Use a token with these scopes. 'acme-manager whoami' shows the scopes of the current token.",
        )

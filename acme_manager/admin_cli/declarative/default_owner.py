"""Fills in the owner of the resources that a file declares without `owner`."""

from __future__ import annotations

from collections.abc import Sequence

from acme_manager.admin_cli.api.client import ApiClient
from acme_manager.admin_cli.declarative.mistakes import InvalidFile
from acme_manager.admin_cli.declarative.parser import Declaration


def fill_omitted_owners(
    client: ApiClient, declarations: list[Declaration], selected_owners: Sequence[str]
) -> list[Declaration]:
    """Use the only value of `--owner`, or else the server's default owner. Raises InvalidFile with several owners."""
    incomplete = list(filter(_omits_owner, declarations))
    if not incomplete:
        return declarations
    owners = set(selected_owners) or {client.get("/whoami").get("default_owner", "")}
    owners.update(filter(None, (declaration.settings.get("owner") for declaration in declarations)))
    if len(owners) > 1 or "" in owners:
        message = "is missing. It can be omitted only if the server and the files have no more than one owner"
        raise InvalidFile([declaration.describe_mistake("owner", message) for declaration in incomplete])
    owner = owners.pop()
    return [
        declaration._replace(settings={**declaration.settings, "owner": owner})
        if _omits_owner(declaration)
        else declaration
        for declaration in declarations
    ]


def _omits_owner(declaration: Declaration) -> bool:
    return declaration.kind.has_owner and not declaration.settings["owner"]

"""Plans the deletions of `--prune`, so that no remaining token gains rights."""

from __future__ import annotations

import base64
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress

from acme_manager.admin_cli.declarative.changes import Change
from acme_manager.admin_cli.declarative.mistakes import InvalidFile
from acme_manager.admin_cli.declarative.model import CERTIFICATE, TEAM, TOKEN, Kind
from acme_manager.admin_cli.declarative.parser import Declaration
from acme_manager.admin_cli.declarative.server_state import ExistingResource, ExistingResources


def is_prunable(kind: Kind, resource: ExistingResource) -> bool:
    """Return False for a certificate with a host key.

    No file can create such a certificate, and each further host of a declared site orders its own.
    """
    return not (kind is CERTIFICATE and resource.record.get("key_token"))


def plan_deletions(
    undeclared: Sequence[tuple[Kind, ExistingResource]],
    tokens: ExistingResources,
    declarations: Sequence[Declaration],
    own_bearer: str,
) -> list[Change]:
    """Return the deletions of the undeclared resources, and of all tokens of the deleted teams.

    Teams come last, so that their limits apply for as long as their tokens exist. The token `own_bearer` is revoked
    only with its team. Raises InvalidFile if a deleted team has a declared token.
    """
    teams = {resource.name for kind, resource in undeclared if kind is TEAM}
    _reject_tokens_of_deleted_teams(declarations, teams)
    own_token_id = _get_token_id(own_bearer)
    deletions = [
        Change("delete", kind, resource.name, resource.settings, existing=resource, note=_describe(kind, resource))
        for kind, resource in reversed(undeclared)
        if not (kind is TOKEN and resource.record["id"] == own_token_id)
    ]
    pruned_ids = {change.existing.record["id"] for change in deletions if change.existing and change.kind is TOKEN}
    revocations = [
        Change("delete", TOKEN, token.name, token.settings, existing=token, note="is revoked with its team")
        for token in _list_all_tokens(tokens)
        if token.settings["owner"] in teams and token.record["id"] not in pruned_ids
    ]
    return sorted([*deletions, *revocations], key=lambda change: change.kind is TEAM)


def _reject_tokens_of_deleted_teams(declarations: Sequence[Declaration], teams: Collection[str]) -> None:
    mistakes = [
        declaration.describe_mistake(
            "owner",
            f"--prune would delete the team '{declaration.settings['owner']}', and this token would lose the team's "
            "limits. Remove the token too, or keep the team. To remove only the limits, declare the team without them",
        )
        for declaration in declarations
        if declaration.kind is TOKEN and declaration.settings["owner"] in teams
    ]
    if mistakes:
        raise InvalidFile(mistakes)


def _describe(kind: Kind, resource: ExistingResource) -> str:
    if kind is TEAM and resource.settings["protected_names"]:
        return "its protected names lose their protection"
    return ""


def _list_all_tokens(tokens: ExistingResources) -> Iterator[ExistingResource]:
    """Yield all tokens. A token that a file can't describe is named `OWNER/ID`."""
    yield from tokens.described
    for record in sorted(tokens.others, key=lambda record: record["id"]):
        yield ExistingResource(f"{record['username']}/{record['id']}", {"owner": record["username"]}, record)


def _get_token_id(bearer: str) -> str:
    """Return the ID in a token, which is `ID:SECRET` in base64; empty if there is no valid token."""
    with suppress(ValueError):
        return base64.b64decode(bearer + "==").decode().partition(":")[0]
    return ""

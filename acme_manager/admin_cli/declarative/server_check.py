"""Has the server compare and validate declarations, in requests of a size that the server accepts."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from acme_manager.admin_cli.api.client import ApiClient, JsonObject
from acme_manager.admin_cli.declarative.mistakes import InvalidFile, Mistake
from acme_manager.admin_cli.declarative.model import KINDS, MOVED_FROM, TEAM, Kind
from acme_manager.admin_cli.declarative.parser import Declaration
from acme_manager.admin_cli.declarative.server_state import build_request_body, omit_defaults
from acme_manager.admin_cli.messages.errors import ApiError

# The server accepts 1 MiB, and 5,000 entries per list. A batch can exceed its limit by one team, and its first
# resource can have the maximum size.
MAX_RESOURCE_BYTES = 500 * 1024
_MAX_BATCH_BYTES = 256 * 1024
_MAX_BATCH_DECLARATIONS = 2000
_MAX_BATCH_DELETIONS = 1000


class CheckedDeclaration(NamedTuple):
    """A declaration, with the server's result."""

    declaration: Declaration
    result: JsonObject

    def list_mistakes(self) -> list[Mistake]:
        """Return the reasons for which the server would refuse the declaration."""
        return [_describe_refusal(self.declaration, error["field"], error["detail"]) for error in self.result["errors"]]


class CheckResults(NamedTuple):
    """The results in the order of the declarations. `cluster_id` is empty if the server has not sent its ID."""

    checked: Sequence[CheckedDeclaration]
    cluster_id: str


def check_declarations(
    client: ApiClient, declarations: Sequence[Declaration], deletions: Sequence[tuple[Kind, str]] = ()
) -> CheckResults:
    """Return the server's result for each declaration. Raises InvalidFile for a declaration that can't be sent.

    `deletions` are the kinds and IDs of the certificates and endpoints whose quota the declarations may use.
    """
    too_large = [declaration for declaration in declarations if _count_bytes(declaration) > MAX_RESOURCE_BYTES]
    if too_large:
        raise InvalidFile(map(_describe_size_mistake, too_large))
    result_by_identity: dict[int, JsonObject] = {}
    cluster_id = ""
    unused_deletions = [(kind.section, name) for kind, name in deletions]
    shared = [declaration for declaration in declarations if not declaration.kind.has_owner]
    for owned in _split_into_batches([declaration for declaration in declarations if declaration.kind.has_owner]):
        batch = [*shared, *owned]  # any team or certificate can refer to a new issuer
        sent = {kind.section: [declaration for declaration in batch if declaration.kind is kind] for kind in KINDS}
        response = _send_check_request(client, sent, _select_deletions(unused_deletions, owned))
        cluster_id = response["cluster_id"]
        for section, sent_declarations in sent.items():
            for declaration, result in zip(sent_declarations, response[section], strict=True):
                result_by_identity.setdefault(id(declaration), result)
                for name in result["required_deletions"]:
                    unused_deletions.remove((section, name))
    checked = [CheckedDeclaration(declaration, result_by_identity[id(declaration)]) for declaration in declarations]
    return CheckResults(checked, cluster_id)


def _select_deletions(deletions: Sequence[tuple[str, str]], batch: Sequence[Declaration]) -> JsonObject:
    """Return the request fields for the deletions, given by section and ID, that belong to the owners of a batch."""
    owners = {declaration.settings["owner"] for declaration in batch}
    relevant = [(section, name) for section, name in deletions if name.partition("/")[0] in owners]
    fields: dict[str, list[str]] = {}
    for section, name in relevant[:_MAX_BATCH_DELETIONS]:
        fields.setdefault(f"deleted_{section}", []).append(name)
    return fields


def _build_body(declaration: Declaration) -> JsonObject:
    body = build_request_body(declaration.kind, omit_defaults(declaration.settings))
    return body | omit_defaults({MOVED_FROM.key: declaration.moved_from})


def _count_bytes(declaration: Declaration) -> int:
    return len(json.dumps(_build_body(declaration)))


def _describe_size_mistake(declaration: Declaration) -> Mistake:
    values = {**declaration.settings, MOVED_FROM.key: declaration.moved_from}
    largest_key = max(values, key=lambda key: len(json.dumps(values[key])))
    limit = f"a {declaration.kind.noun} can have up to {MAX_RESOURCE_BYTES // 1024} KiB"
    return declaration.describe_mistake(largest_key, f"is too large: {limit}. Shorten the value")


def _split_into_batches(declarations: Sequence[Declaration]) -> Iterator[list[Declaration]]:
    """Yield at least one batch, which may be empty.

    An owner's declarations are together if possible, because they share a quota. Every batch has the teams of its
    owners, for their limits.
    """
    batch: list[Declaration] = []
    batch_bytes = 0
    team_by_owner: dict[str, Declaration] = {}
    owners_in_batch: set[str] = set()
    for declaration in sorted(declarations, key=_order_by_owner):
        owner = declaration.settings["owner"]
        if batch and (
            batch_bytes + _count_bytes(declaration) > _MAX_BATCH_BYTES or len(batch) >= _MAX_BATCH_DECLARATIONS
        ):
            yield batch
            batch = []
            batch_bytes = 0
            owners_in_batch = set()
        added = [declaration]
        if declaration.kind is TEAM:
            team_by_owner[owner] = declaration
        elif owner in team_by_owner and owner not in owners_in_batch:
            added.append(team_by_owner[owner])
        owners_in_batch.add(owner)
        batch += added
        batch_bytes += sum(map(_count_bytes, added))
    yield batch


def _order_by_owner(declaration: Declaration) -> tuple[str, bool]:
    """Put teams first, and owners next to each other whose names the server would find too similar."""
    return declaration.settings["owner"].casefold(), declaration.kind is not TEAM


def _send_check_request(client: ApiClient, sent: dict[str, list[Declaration]], deletions: JsonObject) -> JsonObject:
    """Return the server's response. Raises InvalidFile if the server refuses a value as soon as it reads the body."""
    body = {section: list(map(_build_body, declarations)) for section, declarations in sent.items()}
    try:
        response: JsonObject = client.post("/declarations/check", {**body, **deletions})
    except ApiError as error:
        mistakes = []
        for complaint in error.problem.get("complaints", ()):
            location = re.fullmatch(r"#/(\w+)/([0-9]+)/(\w+)", complaint.get("pointer", ""))
            if location:
                declaration = sent[location[1]][int(location[2])]
                detail = complaint["detail"].replace(location[0].removeprefix("#/"), location[3])
                mistakes.append(_describe_refusal(declaration, location[3], detail))
        if mistakes:
            raise InvalidFile(mistakes) from None
        raise
    return response


def _describe_refusal(declaration: Declaration, api_key: str, detail: str) -> Mistake:
    """Return the server's validation error as a mistake, in the terms of the file."""
    key = declaration.kind.get_key(api_key)
    message = detail.removeprefix(f"invalid '{api_key}' parameter: ")
    return declaration.describe_mistake(key, message.replace(f"'{api_key}'", f"'{key}'") if key else message)

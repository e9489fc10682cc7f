"""Computes the changes that make a server match a file.

The server compares and validates the declarations, so its rules for names and limits are not repeated here.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Literal, NamedTuple

from acme_manager.admin_cli.client import ApiClient, JsonObject
from acme_manager.admin_cli.declarative.mistakes import InvalidFile, Mistake
from acme_manager.admin_cli.declarative.model import CERTIFICATE, KINDS, TEAM, TOKEN, Kind, Settings
from acme_manager.admin_cli.declarative.parser import Declaration, ResourceFile
from acme_manager.admin_cli.declarative.server_state import (
    ExistingResource,
    ExistingResources,
    build_request_body,
    fetch_resources,
    omit_defaults,
)
from acme_manager.admin_cli.errors import ApiError
from acme_manager.admin_cli.text import format_count

Action = Literal["create", "update", "replace", "delete"]

_MAX_BATCH_BYTES = 256 * 1024  # the server accepts 1 MiB, which includes the teams


class Change(NamedTuple):
    """One step of a plan. `replace` is an update that issues a new certificate, or a new secret for a token."""

    action: Action
    kind: Kind
    name: str
    settings: Settings  # as declared; for a deletion, as on the server
    changed_keys: Sequence[str] = ()
    existing: ExistingResource | None = None
    note: str = ""

    @property
    def creates_secret(self) -> bool:
        """Whether the server responds with a secret that can't be fetched again."""
        return self.kind is TOKEN and self.action in {"create", "replace"}


class Plan(NamedTuple):
    """The changes, and the names of the resources that stay on the server although the file doesn't have them."""

    changes: Sequence[Change]
    undeclared: Sequence[tuple[Kind, str]]


def compute_plan(client: ApiClient, file: ResourceFile, *, prune: bool) -> Plan:
    """Return the plan for a file. Raises InvalidFile if the server would refuse a declaration, and CliError."""
    kinds = [kind for kind in KINDS if kind.section in file.sections]
    existing = {kind.section: fetch_resources(client, kind) for kind in kinds}
    results = _check_declarations(client, file)
    mistakes: list[Mistake] = []
    changes: list[Change] = []
    undeclared: list[tuple[Kind, ExistingResource]] = []
    for kind in kinds:
        existing_by_name = {resource.name: resource for resource in existing[kind.section].described}
        declared_by_name: dict[str, Declaration] = {}
        for declaration, result in zip(file.sections[kind.section], results[kind.section], strict=True):
            name = (result["id"] if kind is CERTIFICATE else "") or kind.format_name(declaration.settings)
            first = declared_by_name.setdefault(name, declaration)
            if first is not declaration:
                message = f"the {kind.noun} {name} is declared twice, first on line {first.line}"
                mistakes.append(declaration.describe_mistake("", message))
            mistakes += (_describe_refusal(declaration, error["field"], error["detail"]) for error in result["errors"])
            changes += _plan_declaration(declaration, name, result, existing_by_name.get(name))
        undeclared += [
            (kind, resource) for resource in existing[kind.section].described if resource.name not in declared_by_name
        ]
    if mistakes:
        raise InvalidFile(file.name, mistakes)
    token_in_use = _get_token_id(client.context.token)
    pruned = [(kind, resource) for kind, resource in undeclared if prune and not _is_token(resource, token_in_use)]
    changes += _plan_deletions(client, pruned, changes)
    pruned_names = {(kind.noun, resource.name) for kind, resource in pruned}
    return Plan(
        changes,
        [(kind, resource.name) for kind, resource in undeclared if (kind.noun, resource.name) not in pruned_names],
    )


def _check_declarations(client: ApiClient, file: ResourceFile) -> Mapping[str, list[JsonObject]]:
    """Return the server's result for each declaration, by section. Every request has the teams, for their limits."""
    teams = file.sections.get(TEAM.section, ())
    # An owner's certificates are checked together if possible, because they share a quota.
    others = sorted(
        (declaration for kind in (TOKEN, CERTIFICATE) for declaration in file.sections.get(kind.section, ())),
        key=lambda declaration: declaration.settings["owner"],
    )
    result_by_position: dict[tuple[str, int], JsonObject] = {}
    for batch in _split_into_batches(others):
        sent = {kind.section: [item for item in (*teams, *batch) if item.kind is kind] for kind in KINDS}
        response = _send_check_request(client, file.name, sent)
        for section, declarations in sent.items():
            for declaration, result in zip(declarations, response[section], strict=True):
                result_by_position[section, declaration.position] = result
    return {
        section: [result_by_position[section, declaration.position] for declaration in declarations]
        for section, declarations in file.sections.items()
    }


def _split_into_batches(declarations: Sequence[Declaration]) -> Iterator[list[Declaration]]:
    """Yield at least one batch, which may be empty."""
    batch: list[Declaration] = []
    batch_bytes = 0
    for declaration in declarations:
        declaration_bytes = len(json.dumps(declaration.settings))
        if batch and batch_bytes + declaration_bytes > _MAX_BATCH_BYTES:
            yield batch
            batch = []
            batch_bytes = 0
        batch.append(declaration)
        batch_bytes += declaration_bytes
    yield batch


def _send_check_request(client: ApiClient, file_name: str, sent: Mapping[str, Sequence[Declaration]]) -> JsonObject:
    """Return the server's response. Raises InvalidFile if the server refuses a value as soon as it reads the body."""
    body = {
        section: [build_request_body(item.kind, omit_defaults(item.settings)) for item in declarations]
        for section, declarations in sent.items()
    }
    try:
        response: JsonObject = client.post("/declarations/check", body)
    except ApiError as error:
        mistakes = []
        for complaint in error.problem.get("complaints", ()):
            location = re.fullmatch(r"#/(\w+)/([0-9]+)/(\w+)", complaint.get("pointer", ""))
            if location:
                declaration = sent[location[1]][int(location[2])]
                detail = complaint["detail"].replace(location[0].removeprefix("#/"), location[3])
                mistakes.append(_describe_refusal(declaration, location[3], detail))
        if mistakes:
            raise InvalidFile(file_name, mistakes) from None
        raise
    return response


def _describe_refusal(declaration: Declaration, api_key: str, detail: str) -> Mistake:
    """Return the server's validation error as a mistake, in the terms of the file."""
    key = declaration.kind.get_key(api_key)
    message = detail.removeprefix(f"invalid '{api_key}' parameter: ")
    return declaration.describe_mistake(key, message.replace(f"'{api_key}'", f"'{key}'") if key else message)


def _plan_declaration(
    declaration: Declaration, name: str, result: JsonObject, existing: ExistingResource | None
) -> Iterator[Change]:
    """Yield the change for a declaration, if it needs one."""
    kind = declaration.kind
    if existing is None:
        yield Change("create", kind, name, declaration.settings, list(omit_defaults(declaration.settings)))
        return
    changed_keys = [field.key for field in kind.fields if field.api_key in result["changed_fields"]]
    if not result["replaces"]:
        if changed_keys:
            yield Change("update", kind, name, declaration.settings, changed_keys, existing)
        return
    if kind is CERTIFICATE:
        note = "is reissued"
    elif "duration" in changed_keys:
        note = "gets a new secret, and the old secret stops working"
    else:
        note = "has expired, and gets a new secret"
    yield Change("replace", kind, name, declaration.settings, changed_keys, existing, note)


def _plan_deletions(
    client: ApiClient, pruned: Sequence[tuple[Kind, ExistingResource]], other_changes: Sequence[Change]
) -> Iterator[Change]:
    """Yield the deletions. Teams come last, so that their limits apply for as long as their pruned tokens exist."""
    remaining_owners: list[str] = []
    if any(kind is TEAM for kind, _ in pruned):
        remaining_owners = _list_remaining_token_owners(fetch_resources(client, TOKEN), pruned, other_changes)
    for kind, resource in reversed(pruned):
        note = "is not revoked" if kind is CERTIFICATE else ""
        token_count = remaining_owners.count(resource.name) if kind is TEAM else 0
        if token_count:
            note = f"its limits no longer apply to {format_count(token_count, 'remaining token')}"
        yield Change("delete", kind, resource.name, resource.settings, existing=resource, note=note)


def _list_remaining_token_owners(
    tokens: ExistingResources, pruned: Sequence[tuple[Kind, ExistingResource]], other_changes: Sequence[Change]
) -> list[str]:
    """Return the owner of each token that exists after the plan has been applied."""
    pruned_ids = {resource.record["id"] for kind, resource in pruned if kind is TOKEN}
    records = [*tokens.others, *(resource.record for resource in tokens.described)]
    created = [change for change in other_changes if change.kind is TOKEN and change.action == "create"]
    return [
        *(record["username"] for record in records if record["id"] not in pruned_ids),
        *(change.settings["owner"] for change in created),
    ]


def _get_token_id(bearer: str) -> str:
    """Return the ID in a token, which is `ID:SECRET` in base64; empty if there is no valid token."""
    with suppress(ValueError):
        return base64.b64decode(bearer + "==").decode().partition(":")[0]
    return ""


def _is_token(resource: ExistingResource, token_id: str) -> bool:
    return bool(token_id) and resource.record.get("id") == token_id

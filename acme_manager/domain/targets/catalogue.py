"""Loads the catalogue of targets from the TOML files in this package, and looks targets up."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from importlib.resources import files

import msgspec

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.portable.suggestions import suggest_name
from acme_manager.domain.targets.destination_questions import add_destination_questions
from acme_manager.domain.targets.model import Target, TargetGroup

DEFAULT_TARGET_ID = "web-server"
TARGET_FLAG = "target"
_MAX_SUGGESTIONS = 4
_MAX_ID_CHARACTERS = 64


def parse_targets(content: str, group: TargetGroup) -> Sequence[Target]:
    """Return the targets in a group's file, which has one table for each ID."""
    import tomllib  # noqa: PLC0415 imported late, because it would slow down every start of the agent

    tables = tomllib.loads(content)
    targets = [msgspec.convert({**table, "id": name, "group": group}, Target) for name, table in tables.items()]
    return list(map(add_destination_questions, targets)) if group is TargetGroup.REMOTE else targets


@cache
def _load_group(group: TargetGroup) -> Sequence[Target]:
    return parse_targets(files(__package__).joinpath(f"{group}.toml").read_text(encoding="utf-8"), group)


def load_targets(*groups: TargetGroup) -> Sequence[Target]:
    """Return the targets of the given groups, or of all groups, in the order of their files."""
    return [target for group in groups or TargetGroup for target in _load_group(group)]


def list_offered_targets(*groups: TargetGroup) -> Sequence[Target]:
    """Return the targets for lists, searches and suggestions, which leave out withdrawn targets."""
    return [target for target in load_targets(*groups) if not target.withdrawal_reason]


def find_target(target_id: str) -> Target | None:
    """Return the target with this ID, or None."""
    return next((target for target in load_targets() if target.id == target_id), None)


def search_targets(text: str) -> Sequence[Target]:
    """Return the targets that match all words of a text."""
    words = set(text.casefold().split())
    return [target for target in list_offered_targets() if all(word in target.search_text for word in words)]


def require_target(target_id: str) -> Target:
    """Return the target with this ID, or the default target for an empty ID. Raises InvalidRequest."""
    target = find_target(target_id or DEFAULT_TARGET_ID)
    if target:
        return target
    typed_id = target_id[:_MAX_ID_CHARACTERS]
    suggestion = " or ".join(match.id for match in search_targets(typed_id)[:_MAX_SUGGESTIONS])
    suggestion = suggestion or suggest_name(typed_id, (known.id for known in list_offered_targets()))
    advice = f"use {suggestion}, or list all targets" if suggestion else "list the targets"
    raise InvalidRequest(f"there is no target '{typed_id}': {advice} with `acme-manager host list-targets`", "target")

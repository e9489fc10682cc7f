"""Loads the catalogue of targets from the TOML files in this package, and looks targets up."""

from __future__ import annotations

import tomllib
from collections.abc import Sequence
from functools import cache
from importlib.resources import files

import msgspec

from acme_manager.domain.targets.model import Target, TargetGroup

DEFAULT_TARGET_ID = "web-server"
TARGET_FLAG = "target"


def parse_targets(content: str, group: TargetGroup) -> Sequence[Target]:
    """Return the targets in a group's file, which has one table for each ID."""
    tables = tomllib.loads(content)
    return [msgspec.convert({**table, "id": target_id, "group": group}, Target) for target_id, table in tables.items()]


@cache
def _load_group(group: TargetGroup) -> Sequence[Target]:
    return parse_targets(files(__package__).joinpath(f"{group}.toml").read_text(encoding="utf-8"), group)


def load_targets(*groups: TargetGroup) -> Sequence[Target]:
    """Return the targets of the given groups, or of all groups, in the order of their files."""
    return [target for group in groups or TargetGroup for target in _load_group(group)]


def find_target(target_id: str) -> Target | None:
    """Return the target with this ID, or None."""
    return next((target for target in load_targets() if target.id == target_id), None)

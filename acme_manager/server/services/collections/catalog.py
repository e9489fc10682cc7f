"""Finds all declarations, for the code that runs without a node: restores and the manual's lists."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from importlib import import_module
from operator import attrgetter
from pkgutil import walk_packages
from typing import Any

from acme_manager.server.services.collections.declaration import Declaration

_DECLARING_PACKAGES = (
    "acme_manager.server.services",
    "acme_manager.server.acme_server",
    "acme_manager.server.storage_upgrade",
)


@cache
def list_declarations() -> Sequence[Declaration[Any]]:
    """Return all module-level declarations, sorted by path. They are searched for, because a list could omit a kind."""
    declarations = set[Declaration[Any]]()
    for package in _DECLARING_PACKAGES:
        for module in walk_packages(import_module(package).__path__, f"{package}."):
            values = vars(import_module(module.name)).values()
            declarations.update(value for value in values if type(value) is Declaration)
    return sorted(declarations, key=attrgetter("kind.path"))

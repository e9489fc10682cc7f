"""The check that nobody reaches a service through another service."""

from __future__ import annotations

import pytest

from scripts.checks.service_rules import find_reaches

SERVICES = """
class Store:
    def __init__(self): ...

class Issuer:
    def __init__(self, store: Store, name: str):
        self.store = store
        self.annotated: Store = store
        self.name = name
        self.cache = Store()

    @property
    def same_store(self) -> Store:
        return self.store

@attrs.frozen(eq=False)
class Renewer:
    issuer: Issuer
    with_options: Store = attrs.field(repr=False)
    optional: Store | None = None
    cache: Store = attrs.field(factory=Store)
    index: Store = attrs.field(default=attrs.Factory(Store))

    def renew(self): ...

class OrderServices:
    issuer: Issuer
    renewer: Renewer

def current_services() -> OrderServices: ...
"""

CALLER = """
from acme_manager.server.services.orders import Issuer, current_services

if TYPE_CHECKING:
    from acme_manager.server.services.orders import Renewer

class Caller:
    def __init__(self, issuer: Issuer):
        self._issuer = issuer

    def call(self, optional: Issuer | None, renewer: Renewer):
        local = current_services().issuer
        if assigned := optional:
            return {}
"""


def check(expression: str) -> list[str]:
    sources = {"caller.py": CALLER.format(expression), "acme_manager/server/services/orders.py": SERVICES}
    return list(find_reaches(sources))


@pytest.mark.parametrize(
    "expression",
    [
        "self._issuer.store",
        "optional.store",
        "local.store",
        "local.same_store",
        "current_services().renewer.issuer",
        "local.annotated",
        "assigned.store",
        "renewer.issuer",
        "renewer.with_options",
        "renewer.optional",
    ],
)
def test_collaborator_of_another_service_is_reported(expression: str) -> None:
    assert check(expression) == [f"caller.py:14: {expression}"]


@pytest.mark.parametrize(
    "expression",
    ["self._issuer", "current_services().renewer", "local.name", "local.cache", "renewer.cache", "renewer.index"],
)
def test_bundles_values_and_owned_parts_are_allowed(expression: str) -> None:
    assert check(expression) == []

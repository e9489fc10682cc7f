"""Finds the owner who may see an audit entry."""

from __future__ import annotations

import math
from collections.abc import Callable

from acme_manager.services.state.state import ClusterState
from acme_manager.util.cache import ExpiringCache

_MAX_REMOVED_OBJECTS = 1000


class AuditObjectOwnerResolver:
    """Resolves the owner of an entry's object, so that owners can see what others do with their objects.

    Recently removed objects are remembered, because the entry about a removal is written afterwards.
    """

    def __init__(self, state: ClusterState, owner_of_account: Callable[[str], str]) -> None:
        self._state = state
        self._tokens: dict[str, str] = {}  # the owners of tokens, by ID
        self._removed = ExpiringCache[str](math.inf, _MAX_REMOVED_OBJECTS)  # the owners of certificates and tokens
        self._resolvers: dict[str, Callable[[str], str]] = {
            "certificate": self._owner_of_certificate,
            "key": self._owner_of_certificate,
            "acme_order": self._owner_of_certificate,
            "acme_account": owner_of_account,
            "token": self._owner_of_token,
            "operation": self._owner_of_bulk_operation,
            "host": _owner_prefix_of_key,
            "problem": _owner_prefix_of_key,
            "team": lambda key: key.partition("/")[0],
        }
        state.certificates.add_listener(self._remember_removed_certificate)
        state.tokens.add_listener(self._track_token_owner)

    def owner_of(self, action: str, object: str) -> str:
        """Return the owner of an entry's object; empty if it has none."""
        resolver = self._resolvers.get(action.partition(".")[0])
        return resolver(object) if resolver else ""

    # An object name may come from an unauthenticated URL, so only existing objects have an owner.

    def _owner_of_certificate(self, key: str) -> str:
        if self._state.certificates.get(key) is None:
            return self._removed.get(key) or ""
        return _owner_prefix_of_key(key)

    def _owner_of_token(self, id: str) -> str:
        return self._tokens.get(id) or self._removed.get(id) or ""

    def _owner_of_bulk_operation(self, id: str) -> str:
        """Return the only owner whose certificates an operation selects."""
        operation = self._state.operations.get(id)
        owners = operation.selector.owners if operation else ()
        return owners[0] if len(owners) == 1 else ""

    def _remember_removed_certificate(self, key: str) -> None:
        if self._state.certificates.get(key) is None:
            self._removed.put(key, _owner_prefix_of_key(key))

    def _track_token_owner(self, id: str) -> None:
        token = self._state.tokens.get(id)
        if token is not None:
            self._tokens[id] = token.username
        elif owner := self._tokens.pop(id, ""):
            self._removed.put(id, owner)


def _owner_prefix_of_key(key: str) -> str:
    owner, slash, _ = key.partition("/")
    return owner if slash else ""

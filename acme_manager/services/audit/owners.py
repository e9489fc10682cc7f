"""Finds the owner who may see an audit entry, and the certificate and the tokens in the entry."""

from __future__ import annotations

import math
from collections.abc import Callable

from acme_manager.domain.access.token import Token
from acme_manager.domain.audit.certificates import REMOVAL_ACTIONS
from acme_manager.domain.audit.entries import ACME_ACCOUNT_ACTOR_PREFIX, INVALID_TOKEN_ACTOR_PREFIX
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.services.state.state import ClusterState
from acme_manager.util.cache import ExpiringCache

_MAX_REMOVED_OBJECTS = 1000


class AuditObjectOwnerResolver:
    """Resolves the owner of an entry's object, so that owners can see what others do with their objects.

    Recently removed objects are remembered, because the entry about a removal is written afterwards.
    """

    def __init__(self, state: ClusterState, get_account_token_id: Callable[[str], str]) -> None:
        self._state = state
        self._get_account_token_id = get_account_token_id
        self._tokens: dict[str, Token] = {}  # by ID
        self._removed_tokens = ExpiringCache[Token](math.inf, _MAX_REMOVED_OBJECTS)
        self._certificates: dict[str, Certificate] = {}  # by key
        self._removed_certificates = ExpiringCache[Certificate](math.inf, _MAX_REMOVED_OBJECTS)
        self._resolvers: dict[str, Callable[[str], str]] = {
            "certificate": self._owner_of_certificate,
            "key": self._owner_of_certificate,
            "acme_order": self._owner_of_certificate,
            "acme_account": self._owner_of_account,
            "token": self._owner_of_token,
            "operation": self._owner_of_bulk_operation,
            "host": _owner_prefix_of_key,
            "endpoint": _owner_prefix_of_key,
            "problem": _owner_prefix_of_key,
            "team": lambda key: key.partition("/")[0],
        }
        state.certificates.add_listener(self._track_certificate)
        state.tokens.add_listener(self._track_token)

    def owner_of(self, action: str, object: str) -> str:
        """Return the owner of an entry's object; empty if it has none."""
        resolver = self._resolvers.get(action.partition(".")[0])
        return resolver(object) if resolver else ""

    def find_certificate(self, action: str, object: str) -> Certificate | None:
        """Return the latest version of the certificate that a successful action is about, if there is one."""
        if not action.startswith(("certificate.", "key.")):
            return None
        certificate = self._state.certificates.get(object)
        if certificate is None and action in REMOVAL_ACTIONS:
            return self._removed_certificates.get(object)
        return certificate

    def get_token_name(self, id: str) -> str:
        """Return `owner/name` for a current or recently removed token; empty if the token has no name."""
        token = self._find_token(id)
        return f"{token.username}/{token.token_name}" if token and token.token_name else ""

    def get_actor_token_name(self, actor: str) -> str:
        """Return `owner/name` of the token that an actor uses, directly or through an ACME account; otherwise empty."""
        if actor.startswith(("token ", INVALID_TOKEN_ACTOR_PREFIX)):
            return self.get_token_name(actor.partition("token ")[2])
        return self.get_token_name(self.get_account_token_id_of_actor(actor))

    def get_account_token_id_of_actor(self, actor: str) -> str:
        """Return the ID of the account's token if the actor is an ACME account; otherwise an empty string."""
        if not actor.startswith(ACME_ACCOUNT_ACTOR_PREFIX):
            return ""
        account_id = actor.removeprefix(ACME_ACCOUNT_ACTOR_PREFIX).partition(" ")[0]
        return self._get_account_token_id(account_id)

    def _find_token(self, id: str) -> Token | None:
        return self._tokens.get(id) or self._removed_tokens.get(id)

    # An object name may come from an unauthenticated URL, so only existing objects have an owner.

    def _owner_of_certificate(self, key: str) -> str:
        if self._state.certificates.get(key) is None and self._removed_certificates.get(key) is None:
            return ""
        return _owner_prefix_of_key(key)

    def _owner_of_token(self, id: str) -> str:
        token = self._find_token(id)
        return token.username if token else ""

    def _owner_of_account(self, id: str) -> str:
        return self._owner_of_token(self._get_account_token_id(id))

    def _owner_of_bulk_operation(self, id: str) -> str:
        """Return the only owner whose certificates an operation selects."""
        operation = self._state.operations.get(id)
        owners = operation.selector.owners if operation else ()
        return owners[0] if len(owners) == 1 else ""

    def _track_certificate(self, key: str) -> None:
        certificate = self._state.certificates.get(key)
        if certificate is not None:
            self._certificates[key] = certificate
        elif key in self._certificates:
            self._removed_certificates.put(key, self._certificates.pop(key))

    def _track_token(self, id: str) -> None:
        token = self._state.tokens.get(id)
        if token is not None:
            self._tokens[id] = token
        elif id in self._tokens:
            self._removed_tokens.put(id, self._tokens.pop(id))


def _owner_prefix_of_key(key: str) -> str:
    owner, slash, _ = key.partition("/")
    return owner if slash else ""

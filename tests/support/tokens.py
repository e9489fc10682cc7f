"""Builds tokens for tests that bypass the token service."""

from __future__ import annotations

from acme_manager.domain.access.token import Token, token_from_json, token_to_json
from acme_manager.server.storage_upgrade.records.tokens import convert_token


def with_inferred_provenance(token: Token) -> Token:
    """Return a token with the host, creator, grants and bindings that its purpose and other fields imply."""
    record = token_to_json(token)
    del record["provenance"]
    return token_from_json(token.id, convert_token(record))

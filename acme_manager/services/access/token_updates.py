"""Completes an update of a token with the values that the request omits, so that omission never widens its rights."""

from __future__ import annotations

from collections.abc import Collection

import attrs

from acme_manager.domain.request import TokenParams
from acme_manager.domain.token import Token, append_creator_to_purpose, get_creating_team_member

ALL_TOKEN_FIELDS = frozenset(field.name for field in attrs.fields(TokenParams))
_STORED_FIELDS = ALL_TOKEN_FIELDS & {field.name for field in attrs.fields(Token)}


def token_to_params(token: Token) -> TokenParams:
    """Return the request that describes a token. `renewable_for` is empty: a token stores a date instead."""
    return TokenParams(**{name: getattr(token, name) for name in _STORED_FIELDS})


def fill_omitted_fields(params: TokenParams, sent_fields: Collection[str], token: Token) -> TokenParams:
    """Return `params` with the token's current value in every field that is not in `sent_fields`."""
    return attrs.evolve(params, **{name: getattr(token, name) for name in _STORED_FIELDS if name not in sent_fields})


def keep_member_of_named_token(purpose: str, token: Token) -> str:
    """Return the new purpose of a token that keeps its secret, still naming a team member who knows the secret.

    Without the member, the token could use restricted issuers. A configuration file must not cause that unnoticed.
    """
    member = get_creating_team_member(token)
    return append_creator_to_purpose(purpose, member) if member and token.token_name else purpose

"""Searches API tokens."""

from __future__ import annotations

from acme_manager.domain.names import normalize_for_search
from acme_manager.domain.search import SearchTerms, matches_search_terms
from acme_manager.domain.token import Token


def token_matches_search(token: Token, words: SearchTerms, *, sees_people: bool) -> bool:
    """Return True if a token matches all words. Its purpose, name and creator are searched only with `sees_people`."""
    people = (token.purpose, token.token_name, token.creator) if sees_people else ()
    text = normalize_for_search(
        " ".join((token.id, token.username, *people, *token.scope, *token.domains, *token.issuers))
    )
    return matches_search_terms(words, text)

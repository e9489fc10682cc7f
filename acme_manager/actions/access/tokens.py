"""Searches API tokens."""

from __future__ import annotations

from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.names import normalize_for_search
from acme_manager.domain.text.search import SearchTerms, matches_search_terms


def token_matches_search(token: Token, words: SearchTerms, *, sees_people: bool) -> bool:
    """Return True if a token matches all words. Its purpose, name and creator are searched only with `sees_people`."""
    people = (token.purpose, token.token_name, token.creator) if sees_people else ()
    text = normalize_for_search(
        " ".join((token.id, token.username, *people, *token.scope, *token.domains, *token.issuers))
    )
    return matches_search_terms(words, text)

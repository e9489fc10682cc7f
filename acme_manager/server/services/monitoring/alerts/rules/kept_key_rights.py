"""The alert for tokens that get keys of restricted issuers only because they have downloaded these keys earlier."""

from __future__ import annotations

from collections import defaultdict

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.token import Token, has_token_expired
from acme_manager.domain.alerts.problem import Fix, Problem
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.access.kept_key_rights import needs_kept_right
from acme_manager.server.services.access.restricted_keys import RestrictedKeys
from acme_manager.server.services.monitoring.alerts.node_state import NodeState

_MAX_LISTED_TOKENS = 50


async def find_kept_key_rights(state: NodeState) -> list[Problem]:
    """Return one problem that lists the tokens with their certificates."""
    deps = state.sources.deps
    restricted_keys = RestrictedKeys(deps)
    token_ids_by_uid = defaultdict[str, list[str]](list)
    async for right in CooperativeIterator(tuple(restricted_keys.kept_rights.table.records())):
        token_ids_by_uid[right.certificate_uid].append(right.token_id)
    if not token_ids_by_uid:
        return []
    now = deps.clock.now()
    certificates_by_token = defaultdict[str, list[str]](list)
    async for certificate in CooperativeIterator(tuple(deps.state.certificates.records())):
        if not restricted_keys.is_protected(certificate):
            continue
        for token in filter(None, map(deps.state.tokens.get, token_ids_by_uid.get(certificate.ref.uid, ()))):
            if needs_kept_right(restricted_keys, token, certificate) and not has_token_expired(token, now):
                certificates_by_token[_describe_token(token)].append(certificate.key)
    if not certificates_by_token:
        return []
    listed = [
        f"{token} gets {format_truncated_name_list(sorted(certificate_keys))}"
        for token, certificate_keys in sorted(certificates_by_token.items())[:_MAX_LISTED_TOKENS]
    ]
    if len(certificates_by_token) > len(listed):
        listed.append(f"and {len(certificates_by_token) - len(listed)} more")
    reason = f"These tokens keep the keys that they downloaded before the upgrade: {'; '.join(listed)}"
    return [Problem(key="kept key rights", code="kept key rights", reason=reason, fix=Fix("tokens"))]


def _describe_token(token: Token) -> str:
    return f"{token.id} ({token.actor_label})" if token.actor_label else token.id

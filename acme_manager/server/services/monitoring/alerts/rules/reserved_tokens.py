"""Finds the tokens that earlier releases created with the owner name of the server's own certificates."""

from __future__ import annotations

from collections.abc import Iterator

from acme_manager.domain.alerts.problem import Fix, Problem
from acme_manager.domain.certificates.certificate import SERVER_OWNER
from acme_manager.server.services.monitoring.alerts.node_state import NodeState


def find_reserved_owner_tokens(state: NodeState) -> Iterator[Problem]:
    """Yield each token that may have read the server's private keys."""
    for token in state.cluster_state.token_index.list_tokens_of_owner(SERVER_OWNER):
        yield Problem(key=f"reserved owner {token.id}", code="reserved owner", names=(token.id,), fix=Fix("tokens"))

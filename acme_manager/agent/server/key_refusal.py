"""Recognizes responses that reject the key of a request, so that the agent can generate a new key."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from acme_manager.common.errors import NEW_KEY_REQUIRED_CODE
from acme_manager.domain.orders.causes import is_key_refusal


def is_key_rejection_problem(problem: Mapping[str, Any]) -> bool:
    """Return whether a problem document says that the server or the CA does not accept the key of the CSR."""
    if any(error.get("code") == NEW_KEY_REQUIRED_CODE for error in _filter_json_objects(problem.get("complaints"))):
        return True
    ca_problem = problem.get("issuer_problem")
    if not isinstance(ca_problem, Mapping):
        return False
    return any(
        is_key_refusal(str(part.get("type")).rpartition(":")[2], str(part.get("detail")))
        for part in (ca_problem, *_filter_json_objects(ca_problem.get("subproblems")))
    )


def _filter_json_objects(value: object) -> list[Mapping[str, Any]]:
    return [item for item in value if isinstance(item, Mapping)] if isinstance(value, list) else []

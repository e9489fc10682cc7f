"""Recognizes responses that reject the key of a request, so that the agent can generate a new key."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from acme_manager.common.errors import NEW_KEY_REQUIRED_CODE
from acme_manager.domain.orders.causes import is_key_refusal

# Servers of earlier releases have no code for this, so their wording is part of the protocol.
_LEGACY_NEW_KEY_ADVICE = re.compile(r"create (another|a new) key")


def is_key_rejection_problem(problem: Mapping[str, Any]) -> bool:
    """Return whether a problem document says that the server or the CA does not accept the key of the CSR."""
    if any(map(_requires_new_key, _filter_json_objects(problem.get("complaints")))):
        return True
    ca_problem = problem.get("issuer_problem")
    if not isinstance(ca_problem, Mapping):
        return False
    return any(
        is_key_refusal(str(part.get("type")).rpartition(":")[2], str(part.get("detail")))
        for part in (ca_problem, *_filter_json_objects(ca_problem.get("subproblems")))
    )


def _requires_new_key(validation_error: Mapping[str, Any]) -> bool:
    if "code" in validation_error:
        return bool(validation_error["code"] == NEW_KEY_REQUIRED_CODE)
    has_advice = _LEGACY_NEW_KEY_ADVICE.search(str(validation_error.get("detail"))) is not None
    return has_advice and validation_error.get("field") == "csr"


def _filter_json_objects(value: object) -> list[Mapping[str, Any]]:
    return [item for item in value if isinstance(item, Mapping)] if isinstance(value, list) else []

"""Finds the names of an order for which a CA has refused that order.

RFC 8555 has a field for the name, but CAs often leave it out. Boulder, the software of Let's Encrypt, fills the field
only if it refuses several names at once. It mentions a single name in the text.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence

from acme_manager.common.errors import (
    AcmeManagerError,
    AcmeProblemDocument,
    DnsFailed,
    IssuanceFailed,
    ValidationStalled,
)
from acme_manager.domain.certificates.names import Identifier
from acme_manager.domain.orders.causes import is_key_refusal, is_paused_names_problem, iter_leaf_problems

# These stand for an ACME error code where the CA has sent none.
MOVED_ZONE_PROBLEM = "movedZone"  # the name's zone has left the DNS provider, so that no CA can validate the name
OPEN_VALIDATION_PROBLEM = "openValidation"  # the CA has not finished validating the name
REUSED_FAILURE_PROBLEM = "reusedFailure"  # the CA puts the name's failed authorization into new orders

_WORD = re.compile(r"[\w*.:/@-]+")  # also a whole URL or mail address, which is no mention of the name in it
_CAA_SUBJECT = re.compile(r"While processing CAA for (\S+):")  # boulder, va/caa.go: the rest may mention a parent name
_FAILED_VALIDATIONS_LIMIT = "too many failed authorizations"  # boulder, ratelimits/limiter.go


def find_rejected_names(error: AcmeManagerError, ordered: Sequence[Identifier]) -> dict[str, str]:
    """Return the rejected names of a failed order, each with the ACME error code or its substitute."""
    if isinstance(error, DnsFailed):
        return dict.fromkeys(_select_with_wildcards(ordered, error.moved_names), MOVED_ZONE_PROBLEM)
    if not isinstance(error, IssuanceFailed):
        return {}
    if error.problem is None:
        code = OPEN_VALIDATION_PROBLEM if isinstance(error, ValidationStalled) else REUSED_FAILURE_PROBLEM
        return dict.fromkeys(_select_with_wildcards(ordered, error.unvalidated_names), code)
    return {
        name: problem.code
        for problem in iter_leaf_problems(error.problem)
        if _may_concern_one_name(problem)
        for name in _select_affected_names(ordered, problem)
    }


def _may_concern_one_name(problem: AcmeProblemDocument) -> bool:
    """Return False for a problem of the CA, the account or the key, even if the problem mentions a name."""
    if problem.code == "rateLimited":
        return is_paused_names_problem(problem) or _FAILED_VALIDATIONS_LIMIT in problem.detail
    return problem.code != "serverInternal" and not is_key_refusal(problem.code, problem.detail)


def _select_affected_names(ordered: Sequence[Identifier], problem: AcmeProblemDocument) -> list[str]:
    if problem.identifier:
        return _select_with_wildcards(ordered, {problem.identifier.lower()})
    words = _CAA_SUBJECT.findall(problem.detail) or _WORD.findall(problem.detail)
    mentioned = {word.lower().rstrip(".:") for word in words}
    return [name for name in map(str, ordered) if name in mentioned]


def _select_with_wildcards(ordered: Sequence[Identifier], names: Collection[str]) -> list[str]:
    """Return the ordered names among `names`. A name's failed validation also fails its wildcard."""
    return [str(identifier) for identifier in ordered if identifier.base in names or str(identifier) in names]

"""Checks a history against the cluster's guarantees. The checker imports nothing from the product.

1. A write sees every acknowledged change: its authorization, its validation and the fields that it omits.
2. A revoked or narrowed credential gets no private key, and no other data after `MAX_READ_STALENESS_SECONDS`.
3. A credential never gets 401 once its creation is acknowledged. A node that is cut off from a working cluster reports
   that it is not ready after `MAX_READY_WHILE_ISOLATED_SECONDS`.
4. No acknowledged change is undone: in the end, all nodes show the same state, which follows from the changes.
5. A change that is answered with `nothing_changed` never takes effect.

No other 503, and no missing response, violates a guarantee. A change that was undone may also be reported under the
first three guarantees, because each later request that notices the loss is a violation too.
"""

from __future__ import annotations

import enum
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

import attrs

from tests.consistency.history import CHANGES, Action, Fields, History, Operation
from tests.consistency.model import Result, State, Timeline, explains, get_result, to_state

MAX_READ_STALENESS_SECONDS = 10.0
MAX_READY_WHILE_ISOLATED_SECONDS = 30.0


class Guarantee(enum.StrEnum):
    """A guarantee of the cluster."""

    FRESH_WRITES = "a write sees every acknowledged change"
    FRESH_KEYS = "a revoked or narrowed credential gets no private key"
    BOUNDED_READS = "a revoked or narrowed credential stops working in time"
    NEW_CREDENTIALS = "a valid credential never gets 401"
    READINESS = "a node that is cut off is not ready"
    DURABILITY = "no acknowledged change is undone"
    NOTHING_CHANGED = "a request that reports no change has no effect"


@attrs.frozen
class Violation:
    """A broken guarantee. `subject` is the record or the node, and `evidence` has the relevant part of the history."""

    guarantee: Guarantee
    subject: str
    evidence: str

    def __str__(self) -> str:
        return f'"{self.guarantee}" is violated for {self.subject}: {self.evidence}'


def check(history: History) -> list[Violation]:
    """Return the first violation of each guarantee for each record or node. The list is empty if all is correct."""
    operations_by_record = defaultdict[str, list[Operation]](list)
    for operation in history.operations:
        operations_by_record[operation.record].append(operation)
    violations = list(_check_readiness(history))
    for record, operations in operations_by_record.items():
        record_violations = list(_check_record(record, operations, history))
        if record_violations and _is_explained_by_denied_effect(record, operations, history):
            record_violations = [attrs.evolve(record_violations[0], guarantee=Guarantee.NOTHING_CHANGED)]
        violations.extend(record_violations)
    first_violations: dict[tuple[Guarantee, str], Violation] = {}
    for violation in violations:
        first_violations.setdefault((violation.guarantee, violation.subject), violation)
    return list(first_violations.values())


def _is_explained_by_denied_effect(record: str, operations: Sequence[Operation], history: History) -> bool:
    """Return True if the record's history is correct once the responses with `nothing_changed` count as lost."""
    doubted = [
        attrs.evolve(operation, status=None, nothing_changed=False) if operation.nothing_changed else operation
        for operation in operations
    ]
    return not any(_check_record(record, doubted, history))


def _check_record(record: str, operations: Sequence[Operation], history: History) -> Iterator[Violation]:
    changes = [operation for operation in operations if operation.action in CHANGES]
    uses = [operation for operation in operations if operation.action not in CHANGES]
    timeline = Timeline(changes)
    for operation, states in [*timeline.unexplained_changes, *_find_unexplained_uses(uses, timeline)]:
        earlier_changes = [change for change in changes if change.start <= operation.end and change is not operation]
        evidence = _format_evidence(_format_operation(operation), states, earlier_changes)
        yield Violation(_get_guarantee(operation), record, evidence)

    final_states = {node: to_state(fields) for node, fields in history.final_states.get(record, {}).items()}
    distinct_states = set(final_states.values())
    if len(distinct_states) > 1 or not distinct_states <= timeline.final_states:
        shown = ", ".join(f"{node} has {_format_state(state)}" for node, state in final_states.items())
        evidence = _format_evidence(f"in the end, {shown}", timeline.final_states, changes)
        yield Violation(Guarantee.DURABILITY, record, evidence)


def _find_unexplained_uses(
    uses: Sequence[Operation], timeline: Timeline
) -> Iterator[tuple[Operation, frozenset[State]]]:
    for use in uses:
        if get_result(use) is None:
            continue
        may_be_stale = _get_guarantee(use) is Guarantee.BOUNDED_READS
        staleness = MAX_READ_STALENESS_SECONDS if may_be_stale else 0.0
        states = timeline.get_states_between(use.start - staleness, use.end)
        if not any(explains(state, use) for state in states):
            yield use, states


def _get_guarantee(operation: Operation) -> Guarantee:
    """Return the guarantee that decides whether the operation's response is correct."""
    if get_result(operation) is Result.UNAUTHENTICATED:
        return Guarantee.NEW_CREDENTIALS
    if operation.action is Action.DOWNLOAD_KEY:
        return Guarantee.FRESH_KEYS
    if operation.action is Action.READ:
        return Guarantee.BOUNDED_READS
    return Guarantee.FRESH_WRITES


def _check_readiness(history: History) -> Iterator[Violation]:
    for isolation in history.isolations:
        deadline = isolation.start + MAX_READY_WHILE_ISOLATED_SECONDS
        for probe in history.readiness_probes:
            if probe.node == isolation.node and probe.is_ready and deadline < probe.start and probe.end < isolation.end:
                evidence = f"/ready succeeded {probe.start - isolation.start:.1f} s after the node was cut off"
                yield Violation(Guarantee.READINESS, probe.node, evidence)


def _format_evidence(observation: str, states: Iterable[State], changes: Sequence[Operation]) -> str:
    lines = [observation, "possible states: " + " or ".join(sorted(map(_format_state, states)))]
    lines.extend(f"after {_format_operation(change)}" for change in changes)
    return "\n    ".join(lines)


def _format_operation(operation: Operation) -> str:
    parts = [
        f"[{operation.start:.3f}, {operation.end:.3f}] {operation.action}",
        _format_fields(operation.arguments) if operation.arguments else "",
        f"on {operation.node}: {operation.status or 'no response'}",
        operation.problem,
        "(nothing changed)" if operation.nothing_changed else "",
        _format_fields(operation.shown) if operation.shown else "",
    ]
    return " ".join(filter(None, parts))


def _format_state(state: State) -> str:
    return "no record" if state is None else _format_fields(dict(state))


def _format_fields(fields: Fields) -> str:
    formatted = []
    for name, value in sorted(fields.items()):
        formatted.append(f"{name}={','.join(value) if isinstance(value, tuple) else value}")
    return "{" + " ".join(formatted) + "}"

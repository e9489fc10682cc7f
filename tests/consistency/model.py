"""A model of one record: how a single, correct server responds, and which states the record can be in over time."""

from __future__ import annotations

import enum
import math
from collections.abc import Iterable, Sequence

import attrs

from tests.consistency.history import Action, Fields, Operation, Outcome

State = frozenset[tuple[str, object]] | None  # the fields of a record; None if the record does not exist


class Result(enum.Enum):
    """A response that depends on the state of a record."""

    SUCCESS = enum.auto()
    UNAUTHENTICATED = enum.auto()
    FORBIDDEN = enum.auto()
    NOT_FOUND = enum.auto()
    CONFLICT = enum.auto()


_DECISIONS = {  # for each decision on an approval request, the new status by the old status
    Action.APPROVE: {"pending": "approved", "denied": "approved", "approved": "approved"},
    Action.DENY: {"pending": "denied", "denied": "denied"},
    Action.WITHDRAW: {"pending": None, "approved": "withdrawn"},
}


def to_state(fields: Fields | None) -> State:
    """Return the hashable form of a record's fields."""
    return None if fields is None else frozenset(fields.items())


def get_result(operation: Operation) -> Result | None:
    """Return the result of an operation, or None if the response says nothing about the record, as a 503 does."""
    if operation.outcome is Outcome.ACKNOWLEDGED:
        return Result.SUCCESS
    if operation.status == 401:
        return Result.UNAUTHENTICATED
    if operation.problem == "name-not-allowed":
        return Result.FORBIDDEN
    if operation.problem == "token-not-found":
        return Result.NOT_FOUND
    if operation.action in _DECISIONS:
        return {"not-found": Result.NOT_FOUND, "conflict": Result.CONFLICT}.get(operation.problem)
    return None


def execute(operation: Operation, state: State) -> tuple[Result, State]:
    """Return the result that a correct server gives for a record in this state, and the record's next state."""
    fields = dict(state or ())
    match operation.action:
        case Action.CREATE_TOKEN | Action.PUT_TEAM:
            return Result.SUCCESS, to_state({**fields, **operation.arguments})
        case Action.UPDATE_TOKEN | Action.ROTATE_TOKEN:
            if state is None:
                return Result.NOT_FOUND, None
            return Result.SUCCESS, to_state({**fields, **operation.arguments})
        case Action.REVOKE_TOKEN:
            return Result.NOT_FOUND if state is None else Result.SUCCESS, None
        case Action.READ | Action.DOWNLOAD_KEY | Action.WRITE:
            return _authorize_token(operation.arguments, fields), state
        case Action.REQUEST_NAME:
            is_allowed = state is None or operation.arguments["pattern"] in fields["names"]
            return Result.SUCCESS if is_allowed else Result.FORBIDDEN, state
        case Action.REQUEST_APPROVAL:
            return _request_approval(state)
        case Action.APPROVE | Action.DENY | Action.WITHDRAW:
            return _decide_approval(operation.action, state)


def _authorize_token(arguments: Fields, token: Fields) -> Result:
    if token.get("secret") != arguments["secret"]:
        return Result.UNAUTHENTICATED
    if "scope" in arguments and arguments["scope"] not in token["scope"]:
        return Result.FORBIDDEN
    return Result.SUCCESS


def _request_approval(state: State) -> tuple[Result, State]:
    status = dict(state or ()).get("status")
    if status == "denied":
        return Result.FORBIDDEN, state
    if status == "approved":
        return Result.SUCCESS, state
    return Result.SUCCESS, to_state({"status": "pending"})


def _decide_approval(action: Action, state: State) -> tuple[Result, State]:
    if state is None:
        return Result.NOT_FOUND, None
    status = dict(state)["status"]
    if status not in _DECISIONS[action]:
        return Result.CONFLICT, state
    new_status = _DECISIONS[action][status]
    return Result.SUCCESS, None if new_status is None else to_state({"status": new_status})


def explains(state: State, operation: Operation) -> bool:
    """Return True if a correct server could have given the operation's response for a record in this state."""
    result, next_state = execute(operation, state)
    return result is get_result(operation) and frozenset(operation.shown.items()) <= (next_state or frozenset())


@attrs.frozen
class _Version:
    """The states that a record can be in from the start of a change until the end of the next change."""

    start: float
    end: float  # of the change
    states: frozenset[State]


class Timeline:
    """The possible states of one record over time, computed from the record's changes.

    A change with an unknown outcome may take effect at any time or never, and may be rolled back, until a later change
    of the record is acknowledged. `unexplained_changes` has the changes whose response fits no possible state, each
    with the states that were possible.
    """

    def __init__(self, changes: Sequence[Operation]) -> None:
        self.unexplained_changes: list[tuple[Operation, frozenset[State]]] = []
        self._versions = [_Version(-math.inf, -math.inf, frozenset({None}))]
        self._undecided: list[Operation] = []
        for change in changes:
            states = _add_effects(self._apply(change), self._undecided)
            self._versions.append(_Version(change.start, change.end, states))

    @property
    def final_states(self) -> frozenset[State]:
        """The states that are possible after the last change."""
        return self._versions[-1].states

    def get_states_between(self, start: float, end: float) -> frozenset[State]:
        """Return every state that the record can have had at some time in a period."""
        states: set[State] = set()
        for version in reversed(self._versions):
            if version.start <= end:
                states |= version.states
            if version.end < start:
                break
        return frozenset(states)

    def _apply(self, change: Operation) -> Iterable[State]:
        """Return the states after a change, apart from the effects of undecided changes."""
        before = self.final_states
        if change.outcome is Outcome.UNKNOWN:
            self._undecided.append(change)
        if get_result(change) is None:
            return before
        candidates = {state for state in before if explains(state, change)}
        if not candidates:
            self.unexplained_changes.append((change, before))
            candidates = set(before)
        if change.outcome is not Outcome.ACKNOWLEDGED:
            return candidates
        after = {state: execute(change, state)[1] for state in candidates}
        if all(new != old for old, new in after.items()):  # a request that changes nothing need not write to storage
            self._undecided.clear()
        return after.values()


def _add_effects(states: Iterable[State], changes: Sequence[Operation]) -> frozenset[State]:
    """Return the states, and all states that follow if any of the changes take effect, in any order."""
    reachable = set(states)
    unvisited = list(reachable)
    while unvisited:
        state = unvisited.pop()
        new_states = {execute(change, state)[1] for change in changes} - reachable
        reachable |= new_states
        unvisited.extend(new_states)
    return frozenset(reachable)

"""Checks the history of a campaign: a pure function from the history to a list of violations.

Every key has one writer, which sends its requests sequentially. The rules:

1. At the end each node and storage show the last acknowledged write of a key, or a later one whose outcome its writer
   never learnt: so nothing acknowledged is lost, replaced by something older, or comes back after its deletion; and
   what was refused was not done.
2. All nodes show the same as storage.
3. The versions that storage has kept of a key are in the order in which they were requested.
4. A certificate is not ordered twice without cause: of two orders with the same signing request, the earlier one must
   have failed at the CA, or must have had no record in storage when its holder stopped leading. (Each request of the
   writers has a signing request of its own; a retry sends the same one.)
5. A running node that has once answered a read keeps answering reads, whatever is cut, lost, slow, or sealed, unless
   the node is cut off from both the leader and storage. A short run of `state-not-current` is tolerated (`Reader`).
"""

from __future__ import annotations

import enum
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise

import attrs


class Outcome(enum.StrEnum):
    """The outcome of a write, as reported to the writer."""

    DONE = "acknowledged"
    REFUSED = "refused"  # with an answer that promises that nothing was done
    UNKNOWN = "of unknown outcome"


@attrs.frozen
class Write:
    """A request to set a key to a state; None deletes the key. No two writes of a key request the same state."""

    key: str
    state: str | None
    outcome: Outcome
    responses: str = attrs.field(default="", eq=False)  # each answer, in words


@attrs.frozen(kw_only=True)
class Order:
    """An order that the CA took. `request` is the signing request that it was finalized or recorded with, if any."""

    url: str
    request: str = ""
    recorded: bool = False  # in storage, before the next leader looked there
    failed: bool = False  # the CA has called it invalid


@attrs.frozen(kw_only=True)
class History:
    """Everything that is known, when all is calm again."""

    writes: Sequence[Write]  # each writer's in order
    visible_states: Mapping[str, Mapping[str, str]]  # by node, the state of each key that it shows
    stored: Mapping[str, Sequence[str | None]]  # the versions of each key, oldest first; None: deleted, or not kept
    orders: Sequence[Order] = ()  # in the order in which the CA took them
    reads_refused: Sequence[str] = ()  # by nodes that ran, in words


def check(history: History) -> list[str]:
    """Everything that must not have happened, in words; empty when all is well."""
    return [
        *_final_states(history),
        *_differences(history),
        *_versions(history),
        *_orders(history),
        *(f"a read was not answered: {refusal}" for refusal in history.reads_refused),
    ]


def _final_states(history: History) -> Iterator[str]:
    stored = {key: versions[-1] for key, versions in history.stored.items() if versions and versions[-1] is not None}
    places = {**history.visible_states, "storage": stored}
    writes_by_key = _by_key(history)
    for key in sorted({*writes_by_key, *(key for states in places.values() for key in states)}):
        writes, mismatches = writes_by_key.get(key, []), dict[str | None, list[str]]()
        for place, states in places.items():
            if states.get(key) not in _allowed(writes):
                mismatches.setdefault(states.get(key), []).append(place)
        for state, where in mismatches.items():
            yield f"{key} is {_text(state)} at {', '.join(where)}, but its writes were{_format_writes(writes)}"


def _format_writes(writes: Sequence[Write]) -> str:
    lines = [f"\n    {_text(write.state)}: {write.outcome} {write.responses}".rstrip() for write in writes]
    return "".join(lines) or " none"


def _allowed(writes: Sequence[Write]) -> set[str | None]:
    last = _last_done(writes)
    certain = writes[last].state if last is not None else None
    later = writes[0 if last is None else last + 1 :]
    return {certain, *(write.state for write in later if write.outcome is Outcome.UNKNOWN)}


def _last_done(writes: Sequence[Write]) -> int | None:
    return max((number for number, write in enumerate(writes) if write.outcome is Outcome.DONE), default=None)


def _differences(history: History) -> Iterator[str]:
    for key, versions in history.stored.items():
        current = versions[-1] if versions else None
        for node, states in history.visible_states.items():
            if states.get(key) != current:
                yield f"{key} is {_text(states.get(key))} at {node} and {_text(current)} in storage"


def _versions(history: History) -> Iterator[str]:
    for key, writes in _by_key(history).items():
        numbers = {write.state: number for number, write in enumerate(writes)}
        stored_states = [state for state in history.stored.get(key, ()) if state is not None]
        for earlier, later in pairwise(stored_states):
            if numbers.get(later, -1) < numbers.get(earlier, -1):
                yield f"{key} became {_text(later)} in storage after it had been {_text(earlier)}, which is newer"


def _orders(history: History) -> Iterator[str]:
    latest: dict[str, Order] = {}
    for order in history.orders:
        before = latest.get(order.request) if order.request else None
        if before is not None and before.recorded and not before.failed:
            message = f"{order.url} repeats {before.url}, which was on record and had not failed; its writes were"
            yield message + _format_writes(
                [write for write in history.writes if (write.state or "").startswith(order.request)]
            )
        latest[order.request] = order


def _by_key(history: History) -> dict[str, list[Write]]:
    writes_by_key: dict[str, list[Write]] = {}
    for write in history.writes:
        writes_by_key.setdefault(write.key, []).append(write)
    return writes_by_key


def _text(state: str | None) -> str:
    return "absent" if state is None else f"'{state}'"

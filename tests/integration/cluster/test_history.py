"""Checks that the history checker detects each injected violation and accepts a valid history."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from tests.integration.cluster.history import History, Order, Outcome, Write, check
from tests.integration.cluster.observers import OrderBook
from tests.support.faults import Reply, Request

DONE, REFUSED, UNKNOWN = Outcome.DONE, Outcome.REFUSED, Outcome.UNKNOWN


def a_history(**changed: Any) -> History:
    """Return a history of three keys: one changed twice, one deleted, one whose last change has an unknown outcome."""
    now = {"one": "b", "three": "x"}
    usual: dict[str, Any] = {
        "writes": [
            Write("one", "a", DONE),
            Write("one", "b", DONE),
            Write("one", "c", REFUSED),
            Write("two", "m", DONE),
            Write("two", None, DONE),
            Write("three", "x", DONE),
            Write("three", "y", UNKNOWN),
        ],
        "visible_states": {"n1": now, "n2": now, "n3": now},
        "stored": {"one": ["a", "b"], "two": [None], "three": ["x"]},
        "orders": [Order(url="/1", request="a", recorded=True), Order(url="/2", request="b", recorded=True)],
    }
    return History(**usual | changed)


@pytest.mark.parametrize(("answered", "status"), [("/my-order/1", "invalid"), ("/authZ/a", "deactivated")])
def test_an_order_has_failed_when_it_or_an_authorization_of_it_has(answered: str, status: str) -> None:
    to_ca = SimpleNamespace()
    book = OrderBook(to_ca, SimpleNamespace())
    placed = Reply(
        status=201,
        headers=((b"Location", b"https://ca/my-order/1"),),
        body=b'{"authorizations": ["https://ca/authZ/a"]}',
    )
    to_ca.observe(Request(method="POST", target="/order-plz", headers=(), body=b""), placed)
    request = Request(method="POST", target=answered, headers=(), body=b"")
    to_ca.observe(request, Reply(status=200, body=b'{"status": "valid"}'))
    assert not book.orders[0].failed
    to_ca.observe(request, Reply(status=200, body=f'{{"status": "{status}"}}'.encode()))
    assert book.orders[0].failed


def test_valid_history_has_no_violations() -> None:
    assert check(a_history()) == []


def test_a_write_of_unknown_outcome_may_have_been_done() -> None:
    now = {"one": "b", "three": "y"}
    stored = {"one": ["a", "b"], "two": [None], "three": ["x", "y"]}
    assert check(a_history(visible_states={"n1": now, "n2": now}, stored=stored)) == []


@pytest.mark.parametrize(
    ("now", "expected_message"),
    [
        ({"three": "x"}, "one is absent at n1, but"),  # lost
        ({"one": "a", "three": "x"}, "one is 'a' at n1, but"),  # replaced by something older
        ({"one": "c", "three": "x"}, "one is 'c' at n1, but"),  # refused, yet done
        ({"one": "z", "three": "x"}, "one is 'z' at n1, but"),  # made up
        ({"one": "b", "two": "m", "three": "x"}, "two is 'm' at n1, but"),  # came back
        ({"one": "b", "three": "x", "four": "q"}, "four is 'q' at n1, but its writes were none"),
    ],
)
def test_wrong_final_state_is_detected_on_node_and_in_storage(now: dict[str, str], expected_message: str) -> None:
    assert any(violation.startswith(expected_message) for violation in check(a_history(visible_states={"n1": now})))
    stored = {"two": [None], **{key: [state] for key, state in now.items()}}
    assert any(
        violation.startswith(expected_message.replace("n1", "storage")) for violation in check(a_history(stored=stored))
    )


def test_an_unknown_write_from_before_the_last_acknowledged_one_may_not_win() -> None:
    writes = [Write("one", "a", DONE), Write("one", "b", UNKNOWN, "503, then nothing"), Write("one", "c", DONE)]
    assert check(History(writes=writes, visible_states={"n1": {"one": "b"}}, stored={"one": ["a", "c", "b"]})) == [
        "one is 'b' at n1, storage, but its writes were"
        "\n    'a': acknowledged\n    'b': of unknown outcome 503, then nothing\n    'c': acknowledged",
        "one became 'b' in storage after it had been 'c', which is newer",
    ]


def test_node_that_differs_from_storage_is_detected() -> None:
    behind = {"one": "b", "three": "y"}
    violations = check(a_history(visible_states={"n1": {"one": "b", "three": "x"}, "n2": behind}))
    assert violations == ["three is 'y' at n2 and 'x' in storage"]


def test_version_regression_is_detected_despite_correct_final_state() -> None:
    violations = check(a_history(stored={"one": ["b", "a", "b"], "two": [None], "three": ["x"]}))
    assert violations == ["one became 'a' in storage after it had been 'b', which is newer"]


def test_unjustified_repeated_order_is_detected() -> None:
    first = Order(url="/1", request="a", recorded=True)
    assert check(a_history(orders=[first, Order(url="/2", request="a")])) == [
        "/2 repeats /1, which was on record and had not failed; its writes were\n    'a': acknowledged"
    ]


@pytest.mark.parametrize(
    "first",
    [
        Order(url="/1", request="a"),  # no leader could know of the order
        Order(url="/1", request="a", recorded=True, failed=True),
        Order(url="/1", request="other", recorded=True),
        Order(url="/1"),  # never finalized
    ],
)
def test_justified_repeated_order_is_accepted(first: Order) -> None:
    assert check(a_history(orders=[first, Order(url="/2", request="a", recorded=True)])) == []


def test_read_refused_by_running_node_is_detected() -> None:
    assert check(a_history(reads_refused=["n2 at 12.0 s: 503"])) == ["a read was not answered: n2 at 12.0 s: 503"]

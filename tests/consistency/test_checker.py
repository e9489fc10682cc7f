"""The checker accepts correct histories, and reports each kind of violation."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.consistency.checker import Guarantee, check
from tests.consistency.history import (
    LOST_SECRET,
    NOT_CONNECTED,
    Action,
    History,
    Isolation,
    Operation,
    ReadinessProbe,
)

WIDE = ("create", "read")
NARROW = ("create",)
TOKEN = {"secret": 1, "scope": WIDE, "purpose": "old"}
UNKNOWN = {"status": 503, "problem": "outcome-unknown"}


def operation(start, action, arguments=None, *, status=200, seconds=0.1, **response):
    return Operation(
        record="record",
        action=action,
        node="n1",
        start=start,
        end=start + seconds,
        arguments=arguments or {},
        status=status,
        **response,
    )


def use(start, action, secret=1, **response):
    return operation(start, action, {"secret": secret, "scope": "read"}, **response)


def violated(*operations, final=()):
    """Return the violated guarantees of a history. `final` has the final state of the record on each node."""
    final_states = {"record": {f"n{number}": fields for number, fields in enumerate(final, 1)}}
    return [violation.guarantee for violation in check(History(operations=list(operations), final_states=final_states))]


CREATE = operation(0, Action.CREATE_TOKEN, TOKEN)
REVOKE = operation(20, Action.REVOKE_TOKEN)
NARROWING = operation(20, Action.UPDATE_TOKEN, {"scope": NARROW})
ROTATE = operation(20, Action.ROTATE_TOKEN, {"secret": 2})
LOST_ROTATION = operation(10, Action.ROTATE_TOKEN, {"secret": LOST_SECRET}, **UNKNOWN)
TEAM = operation(0, Action.PUT_TEAM, {"names": ("a", "b"), "max_certificates": 1})
TEAM_NARROWING = operation(1, Action.PUT_TEAM, {"names": ("a",)})
REQUEST = operation(0, Action.REQUEST_APPROVAL, shown={"status": "pending"})


@pytest.mark.exhaustive
@pytest.mark.parametrize("restriction", [REVOKE, NARROWING, ROTATE])
@pytest.mark.parametrize(
    ("action", "start", "expected"),
    [
        (Action.DOWNLOAD_KEY, 20.05, []),
        (Action.DOWNLOAD_KEY, 20.11, [Guarantee.FRESH_KEYS]),
        (Action.WRITE, 20.05, []),
        (Action.WRITE, 20.11, [Guarantee.FRESH_WRITES]),
        (Action.READ, 30.05, []),
        (Action.READ, 30.11, [Guarantee.BOUNDED_READS]),
    ],
)
def test_restricted_token_may_succeed_only_until_the_deadline_of_the_action(restriction, action, start, expected):
    assert violated(CREATE, restriction, use(start, action)) == expected


def test_slow_download_that_started_before_the_revocation_is_correct():
    assert violated(CREATE, use(19, Action.DOWNLOAD_KEY, seconds=30), REVOKE) == []


@pytest.mark.parametrize("status", [401, 503, None])
def test_revoked_token_may_be_refused_or_get_no_answer(status):
    assert violated(CREATE, REVOKE, use(21, Action.DOWNLOAD_KEY, status=status), final=[None, None]) == []


@pytest.mark.parametrize("action", [Action.READ, Action.DOWNLOAD_KEY, Action.WRITE])
def test_new_secret_may_get_503_but_not_401(action):
    assert violated(CREATE, use(0.11, action, status=503)) == []
    assert violated(CREATE, use(0.11, action, status=401)) == [Guarantee.NEW_CREDENTIALS]
    assert violated(CREATE, ROTATE, use(20.11, action, secret=2, status=401)) == [Guarantee.NEW_CREDENTIALS]


def test_401_is_correct_only_once_the_revocation_has_started():
    assert violated(CREATE, use(19.95, Action.READ, status=401), REVOKE) == []
    assert violated(CREATE, use(19.85, Action.READ, status=401), REVOKE) == [Guarantee.NEW_CREDENTIALS]


def test_read_must_not_show_scopes_that_were_removed_long_ago():
    read = operation(31, Action.READ, {"secret": 1}, shown={"scope": WIDE})
    assert violated(CREATE, NARROWING, read) == [Guarantee.BOUNDED_READS]


def test_partial_update_must_keep_an_acknowledged_narrowing():
    stale = TOKEN | {"purpose": "new"}
    update = operation(21, Action.UPDATE_TOKEN, {"purpose": "new"}, shown=stale)
    assert violated(CREATE, NARROWING, update, final=[stale]) == [Guarantee.FRESH_WRITES, Guarantee.DURABILITY]


def test_existing_token_must_be_found_unless_an_earlier_revocation_may_have_succeeded():
    not_found = operation(30, Action.REVOKE_TOKEN, status=404, problem="token-not-found")
    assert violated(CREATE, not_found) == [Guarantee.FRESH_WRITES]
    lost_revocation = operation(20, Action.REVOKE_TOKEN, **UNKNOWN)
    assert violated(CREATE, lost_revocation, not_found, final=[None]) == []
    assert violated(CREATE, lost_revocation, not_found, final=[TOKEN]) == [Guarantee.DURABILITY]


@pytest.mark.parametrize("response", [UNKNOWN, {"status": None, "problem": "ReadError"}, {"status": 500}])
@pytest.mark.parametrize("final", [TOKEN, None])
def test_change_with_unknown_outcome_may_or_may_not_take_effect(response, final):
    assert violated(CREATE, operation(1, Action.REVOKE_TOKEN, **response), final=[final, final]) == []


@pytest.mark.parametrize(
    "response", [{"status": 503, "problem": "no-quorum"}, {"status": None, "problem": NOT_CONNECTED}, {"status": 409}]
)
def test_refused_change_must_not_take_effect(response):
    assert violated(CREATE, operation(1, Action.REVOKE_TOKEN, **response), final=[None]) == [Guarantee.DURABILITY]


def test_nodes_must_agree_on_the_outcome_of_an_unknown_change():
    assert violated(CREATE, operation(1, Action.REVOKE_TOKEN, **UNKNOWN), final=[TOKEN, None]) == [Guarantee.DURABILITY]


def test_changes_with_unknown_outcomes_may_take_effect_in_any_order():
    first = operation(1, Action.UPDATE_TOKEN, {"purpose": "first", "scope": NARROW}, **UNKNOWN)
    second = operation(2, Action.UPDATE_TOKEN, {"purpose": "second", "secret": LOST_SECRET}, **UNKNOWN)
    final = {"purpose": "first", "scope": NARROW, "secret": LOST_SECRET}
    assert violated(CREATE, first, second, final=[final]) == []


def test_unknown_change_must_not_take_effect_after_a_later_acknowledged_change():
    lost = operation(1, Action.UPDATE_TOKEN, {"purpose": "lost"}, **UNKNOWN)
    later = operation(2, Action.UPDATE_TOKEN, {"purpose": "later"})
    assert violated(CREATE, lost, later, final=[TOKEN | {"purpose": "lost"}]) == [Guarantee.DURABILITY]


def test_unknown_rotation_may_be_rolled_back_before_a_later_change():
    assert violated(CREATE, LOST_ROTATION, use(11, Action.READ, status=401), use(40, Action.READ), final=[TOKEN]) == []


@pytest.mark.parametrize("final", [TOKEN, TOKEN | {"scope": NARROW}])
def test_unknown_rotation_must_not_be_rolled_back_after_a_later_change(final):
    shown = TOKEN | {"scope": NARROW, "secret": LOST_SECRET}
    narrowing = operation(20, Action.UPDATE_TOKEN, {"scope": NARROW}, shown=shown)
    assert violated(CREATE, LOST_ROTATION, narrowing, final=[shown]) == []
    assert violated(CREATE, LOST_ROTATION, narrowing, final=[final]) == [Guarantee.DURABILITY]


def test_team_gets_exactly_its_current_names():
    refused = {"status": 403, "problem": "name-not-allowed"}
    for pattern, response, expected in [
        ("a", {}, []),
        ("b", refused, []),
        ("a", refused, [Guarantee.FRESH_WRITES]),
        ("b", {}, [Guarantee.FRESH_WRITES]),
        ("a", {"status": 401}, [Guarantee.NEW_CREDENTIALS]),
    ]:
        request = operation(2, Action.REQUEST_NAME, {"pattern": pattern}, **response)
        assert violated(TEAM, TEAM_NARROWING, request) == expected


def test_partial_update_of_a_team_must_keep_the_other_fields():
    changes = (TEAM, TEAM_NARROWING, operation(2, Action.PUT_TEAM, {"max_certificates": 2}))
    assert violated(*changes, final=[{"names": ("a",), "max_certificates": 2}]) == []
    assert violated(*changes, final=[{"names": ("a", "b"), "max_certificates": 2}]) == [Guarantee.DURABILITY]


def test_approval_workflow_is_correct():
    operations = [
        REQUEST,
        operation(1, Action.DENY, shown={"status": "denied"}),
        operation(2, Action.REQUEST_APPROVAL, status=403, problem="name-not-allowed"),
        operation(3, Action.APPROVE, shown={"status": "approved"}),
        operation(4, Action.REQUEST_APPROVAL, shown={"status": "approved"}),
        operation(5, Action.DENY, status=409, problem="conflict"),
        operation(6, Action.WITHDRAW),
        operation(7, Action.REQUEST_APPROVAL, shown={"status": "pending"}),
        operation(8, Action.WITHDRAW),
        operation(9, Action.APPROVE, status=404, problem="not-found"),
    ]
    assert violated(*operations, final=[None]) == []


@pytest.mark.parametrize(
    "operations",
    [
        [operation(1, Action.APPROVE, status=404, problem="not-found")],
        [operation(1, Action.APPROVE), operation(2, Action.DENY)],
        [operation(1, Action.DENY), operation(2, Action.REQUEST_APPROVAL, shown={"status": "pending"})],
    ],
)
def test_approval_write_must_see_the_previous_change(operations):
    assert violated(REQUEST, *operations) == [Guarantee.FRESH_WRITES]


def test_request_that_changes_nothing_does_not_decide_an_unknown_change():
    repeated = operation(2, Action.REQUEST_APPROVAL, shown={"status": "pending"})
    assert violated(REQUEST, operation(1, Action.DENY, **UNKNOWN), repeated, final=[{"status": "denied"}]) == []


@pytest.mark.parametrize(
    ("node", "start", "is_ready", "expected"),
    [
        ("n1", 131, True, [Guarantee.READINESS]),
        ("n1", 131, False, []),
        ("n1", 129, True, []),
        ("n1", 139.5, True, []),
        ("n2", 131, True, []),
    ],
)
def test_isolated_node_must_not_stay_ready(node, start, is_ready, expected):
    history = History(
        isolations=[Isolation(node="n1", start=100, end=140)],
        readiness_probes=[ReadinessProbe(node=node, start=start, end=start + 1, is_ready=is_ready)],
    )
    assert [violation.guarantee for violation in check(history)] == expected


def test_report_shows_the_first_wrong_response_and_the_changes_before_it():
    downloads = [use(21, Action.DOWNLOAD_KEY), use(22, Action.DOWNLOAD_KEY)]
    (violation,) = check(History(operations=[CREATE, REVOKE, *downloads]))
    assert str(violation).splitlines() == [
        '"a revoked or narrowed credential gets no private key" is violated for record: '
        "[21.000, 21.100] download private key with token {scope=read secret=1} on n1: 200",
        "    possible states: no record",
        "    after [0.000, 0.100] create token {purpose=old scope=create,read secret=1} on n1: 200",
        "    after [20.000, 20.100] revoke token on n1: 200",
    ]


@pytest.mark.exhaustive
def test_workload_and_checker_import_nothing_from_the_product():
    program = "import sys, tests.consistency.workload; sys.exit('acme_manager' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], cwd=Path(__file__).parents[2], check=True, timeout=120)


@pytest.mark.parametrize("problem", ["storage-unavailable", "not-leader"])
def test_change_that_reports_no_effect_must_have_none(problem):
    refused = operation(20, Action.REVOKE_TOKEN, status=503, problem=problem, nothing_changed=True)
    assert violated(CREATE, refused, final=[TOKEN]) == []
    assert violated(CREATE, refused, final=[None]) == [Guarantee.NOTHING_CHANGED]
    assert violated(CREATE, refused, use(21, Action.WRITE, status=401)) == [Guarantee.NOTHING_CHANGED]

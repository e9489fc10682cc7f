"""One `sync` for more sites than one request to the server takes."""

from __future__ import annotations

from itertools import count

import pytest

from acme_manager.agent.server.errors import TooManyRequests
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.obtain import order_limits, phase
from acme_manager.domain.hosts.migration import UNVERIFIED_NAMES_ERROR, OrderState
from tests.unit.agent.cli.syncing_host import SyncingHost

NAMES = ["b.test", "c.test", "d.test", "e.test", "f.test"]


@pytest.fixture(name="host")
def fixture_host(tmp_path, monkeypatch, capsys):
    host = SyncingHost(tmp_path / "root", monkeypatch, capsys, "a.test")
    monkeypatch.setattr(order_limits, "MAX_PROPOSED_CERTIFICATES", 2)
    for name in NAMES:
        host.add_site(name)
    return host


def list_states(result):
    return [item["state"] for item in sorted(result["certificates"], key=lambda item: item["names"])]


def list_outcomes(host):
    """Return what each request on the server has learned about its certificates."""
    return [list(request.results.values()) for request in host.requests.values()]


def fail_at(host, failing_path: str, failing_number: int, error: BaseException) -> None:
    numbers = count(1)

    def check(path: str) -> None:
        if path == failing_path and next(numbers) == failing_number:
            raise error

    host.on_request = check


@pytest.mark.exhaustive
def test_all_parts_share_two_reloads_and_one_undo(host):
    files = host.read_files()
    assert (list_states(host.sync()), host.events.count("reload")) == (["done"] * 5, 2)
    assert list_outcomes(host) == [["migrated"] * 2, ["migrated"] * 2, ["migrated"]]
    del host.requests[next(iter(host.requests))]  # has expired
    assert (host.setup("--undo", "--yes"), host.read_files()) == (0, files), host.output
    assert list_outcomes(host) == [["undone"] * 2, ["undone"]]


@pytest.mark.exhaustive
def test_orders_stop_after_a_part_without_a_certificate(host):
    host.order_states.update(dict.fromkeys(NAMES[2:4], OrderState.FAILED))
    result = host.sync()
    assert (list_states(result), host.list_ordered_names()) == (["done"] * 2 + ["failed"] * 3, NAMES[:4])
    assert all("the server's advice" in item["detail"] for item in result["certificates"] if item["state"] == "failed")
    assert list_states(host.sync()) == ["done"] * 3


@pytest.mark.exhaustive
@pytest.mark.parametrize(("loss_count", "state"), [(1, "done"), (9, "failed")])
def test_verification_that_the_server_has_lost_is_repeated(host, monkeypatch, loss_count, state):
    verified_names = []

    def lose_verification(path: str) -> None:
        if path == "/orders" and len(verified_names) < loss_count:
            host.order_states[NAMES[0]] = OrderState.FAILED
            for request in host.requests.values():
                request.order_error = f"{UNVERIFIED_NAMES_ERROR} {NAMES[0]} reaches this host"

    host.on_request = lose_verification
    monkeypatch.setattr(phase, "verify_names", lambda _host, names: verified_names.extend(names))
    assert list_states(host.sync()) == [state, *["done"] * 4]
    assert verified_names == [NAMES[0]] * min(loss_count, 2)


@pytest.mark.exhaustive
def test_refused_part_leaves_the_host_its_earlier_certificates(host):
    fail_at(host, "", 2, TooManyRequests("too many syncs"))
    assert list_states(host.sync()) == ["done"] * 2 + ["failed"] * 3
    assert host.output.count("too many syncs") == 3
    assert host.list_routed_sites().issuperset(NAMES)
    assert list_states(host.sync()) == ["done"] * 3
    assert host.list_ordered_names() == NAMES
    requests = Journal(host.places).index_host_requests().values()
    assert all(request.results.keys() == request.candidates.keys() for request in requests)


@pytest.mark.guarantee
@pytest.mark.parametrize(
    ("path", "command", "outcomes"),
    [
        ("", "sync", [["not_migrated"] * 2]),
        ("/orders", "sync", [["not_migrated"] * 2] * 2),
        ("/orders", "undo", [["undone"] * 2] * 2),
    ],
)
def test_next_command_closes_each_part_of_an_interrupted_sync(host, path, command, outcomes):
    files = host.read_files()
    fail_at(host, path, 2, KeyboardInterrupt())
    with pytest.raises(KeyboardInterrupt):
        host.sync()
    if command == "sync":
        assert list_states(host.sync()) == ["done"] * 5
    else:
        assert (host.setup("--undo", "--yes"), host.read_files()) == (0, files), host.output
    assert list_outcomes(host)[: len(outcomes)] == outcomes


@pytest.mark.exhaustive
@pytest.mark.parametrize("has_permission", [True, False])
def test_proposal_is_one_request(host, has_permission):
    host.has_permission = has_permission
    host.unpermitted_names.update(NAMES)
    assert list_states(host.sync()) == ["waiting"] * (5 if has_permission else 2)
    assert [len(proposal.selected) for proposal in host.proposals] == [2]

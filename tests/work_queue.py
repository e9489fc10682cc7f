"""A pytest plugin with which several pytest processes share one list of tests.

All processes collect the same tests. A process claims a test by creating a file in a common folder, and passes over the
tests that other processes have claimed. So the processes stay busy until the list ends, without any manual balancing.
"""

from __future__ import annotations

import fcntl
import hashlib
from collections.abc import Generator
from pathlib import Path

import pytest

_CLUSTER_TESTS = "tests/integration/cluster/"
# These tests take minutes. They start first, so that no process works on alone after the others have finished.
_SLOWEST_FIRST = (
    "tests/integration/agent/test_services.py",
    "tests/integration/health/",
    "tests/integration/cluster/test_renewal.py",
    "tests/integration/cluster/test_stateful_set.py",
    _CLUSTER_TESTS,
    "tests/integration/agent/",
    "tests/integration/api/test_fuzz.py",
    "tests/integration/dev/",
    "tests/integration/issuance/test_large_crl.py",
    "tests/integration/storage/test_started_by_root.py",
    "tests/integration/installation/test_package.py",
    "tests/simulation/lifecycle/",
    "tests/simulation/test_revocation.py",
)


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options `--claims` and `--clusters-last`."""
    parser.addoption(
        "--clusters-last", action="store_true", help="take the cluster tests last, so that fewer clusters run at once"
    )
    parser.addoption("--claims", type=Path, help="the folder in which the processes of a group claim their tests")


@pytest.hookimpl(wrapper=True)
def pytest_collection(session: pytest.Session) -> Generator[None, object, object]:
    """Let the first process collect alone, so that the others find the modules of a new checkout compiled."""
    with (session.config.getoption("--claims") / "collection.lock").open("a") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            fcntl.flock(lock, fcntl.LOCK_SH)  # waits until the first process has collected or exited
        return (yield)


def pytest_runtestloop(session: pytest.Session) -> bool | None:
    """Run the tests that this process can claim."""
    if session.testsfailed or session.config.getoption("collectonly"):
        return None  # pytest's own loop handles collection errors and runs nothing
    folder = session.config.getoption("--claims")
    items = sorted(session.items, key=_get_rank)
    if session.config.getoption("--clusters-last"):
        items.sort(key=lambda item: item.nodeid.startswith(_CLUSTER_TESTS))
    claimed_items = (item for item in items if _claim(item, folder))
    item = next(claimed_items, None)
    while item is not None:
        next_item = next(claimed_items, None)  # pytest keeps the fixtures that the next test shares
        item.config.hook.pytest_runtest_protocol(item=item, nextitem=next_item)
        if session.shouldfail:
            raise session.Failed(session.shouldfail)
        if session.shouldstop:
            raise session.Interrupted(session.shouldstop)
        item = next_item
    return True


def _get_rank(item: pytest.Item) -> int:
    for rank, prefix in enumerate(_SLOWEST_FIRST):
        if item.nodeid.startswith(prefix):
            return rank
    return len(_SLOWEST_FIRST)


def _claim(item: pytest.Item, folder: Path) -> bool:
    """Claim a test for this process. Return False if another process has claimed the test."""
    try:
        (folder / hashlib.sha256(item.nodeid.encode()).hexdigest()).touch(exist_ok=False)
    except FileExistsError:
        return False
    return True

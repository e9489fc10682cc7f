"""Enforces the closing check in all integration tests."""

from __future__ import annotations

from collections.abc import Generator

import pytest

from tests.support import closing_check


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None, object, object]:
    """Fail a test that has run an agent without the closing check."""
    with closing_check.enforce():
        return (yield)

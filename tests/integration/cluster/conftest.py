"""Skips tests that need network namespaces where those can't be created."""

from __future__ import annotations

import pytest

from tests.support.namespace_hosts import why_no_hosts


@pytest.fixture
def hosts_can_be_made() -> None:
    """Skip a test where there can't be hosts in network namespaces."""
    if reason := why_no_hosts():
        pytest.skip(reason)

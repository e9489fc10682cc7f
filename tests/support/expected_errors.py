"""Identifies an expected error by its attributes, so that its message can be reworded."""

import pytest

from acme_manager.common.errors import DnsFailed, InvalidRequest


def raises_invalid_field(field: str) -> pytest.RaisesExc[InvalidRequest]:
    """Expect the block to reject a request because of `field`."""
    return pytest.raises(InvalidRequest, check=lambda error: error.where == field)


def raises_dns_failure(cause: str) -> pytest.RaisesExc[DnsFailed]:
    """Expect the block to raise DnsFailed with `cause`."""
    return pytest.raises(DnsFailed, check=lambda error: error.cause == cause)

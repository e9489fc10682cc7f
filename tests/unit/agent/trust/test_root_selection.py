"""The roots that a host keeps, although the server no longer offers them."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest
import trustme
from cryptography import x509

from acme_manager.agent.trust.root_selection import select_roots


def make_certificate(start_year: int, end_year: int) -> x509.Certificate:
    issued = trustme.CA().issue_cert(
        "ca.example", not_before=datetime(start_year, 1, 1, tzinfo=UTC), not_after=datetime(end_year, 1, 1, tzinfo=UTC)
    )
    return x509.load_pem_x509_certificate(issued.cert_chain_pems[0].bytes())


@pytest.mark.parametrize(("offered_until", "is_kept"), [(2025, True), (2040, False)])
def test_only_an_unexpired_root_replaces_a_valid_root(offered_until: int, *, is_kept: bool) -> None:
    installed = make_certificate(2020, 2040)
    selection = select_roots(
        "private",
        offered=[make_certificate(2021, offered_until)],
        installed=[installed],
        retired_on_server=[],
        ever_retired=set(),
        now=datetime(2027, 1, 1, tzinfo=UTC),
    )
    assert (installed in selection.roots) == is_kept

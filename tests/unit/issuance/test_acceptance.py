"""A certificate of an ACME CA that clients would reject does not replace a working certificate."""

from __future__ import annotations

import math
from datetime import timedelta

import attrs
import pytest

from acme_manager.errors import IssuanceFailed, IssuerUnavailable
from tests.unit.issuance.bench import issue, make_request, open_test_issuer
from tests.unit.issuance.fake_ca import NOW, FakeCa


@pytest.mark.parametrize(
    ("days", "error", "reason"),
    [(-100, IssuanceFailed, "the certificate expired on"), (1, IssuerUnavailable, "is not valid before")],
)
async def test_ca_with_a_wrong_clock_does_not_replace_a_working_certificate(autojump_clock, days, error, reason):
    ca = FakeCa()
    async with open_test_issuer(ca) as issuer:
        working = (await issue(issuer)).chain
        ca.today = NOW + timedelta(days=days)
        request = make_request()
        placed = []
        await issue(issuer, request, placed=placed)  # accepted as a first certificate
        order = await issuer.find_order(placed[0].url, request, math.inf)
        with pytest.raises(error, match=reason):
            await issuer.download_certificate(order, attrs.evolve(request, current_chain=working), math.inf)

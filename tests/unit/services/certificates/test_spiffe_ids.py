"""A certificate has at most one SPIFFE ID, as the X.509-SVID standard requires."""

from __future__ import annotations

import pytest

from acme_manager.domain.certificate import Certificate
from acme_manager.errors import InvalidRequest
from acme_manager.services.preflight.validation import check_spiffe_ids
from tests.unit.services.world import ALICE, certificate_params, open_world

FIRST = "spiffe://example.com/a"
SECOND = "spiffe://example.com/b"


@pytest.mark.parametrize("names", [{"san": f"{FIRST},{SECOND}"}, {"domain": FIRST, "san": SECOND}])
async def test_request_with_two_ids_is_refused(names):
    async with open_world() as world:
        with pytest.raises(InvalidRequest, match="2 SPIFFE IDs"):
            await world.certificates.request(ALICE, certificate_params(**names))


def test_stored_certificate_keeps_its_two_ids_but_gets_no_third():
    stored = Certificate(domain="worker", san=f"{FIRST},{SECOND}")
    check_spiffe_ids(stored.identifiers, stored)
    with pytest.raises(InvalidRequest, match="3 SPIFFE IDs"):
        check_spiffe_ids(Certificate(domain="worker", san=f"{stored.san},{FIRST}/c").identifiers, stored)

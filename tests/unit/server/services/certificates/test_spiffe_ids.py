"""A certificate has at most one SPIFFE ID, as X.509-SVID requires, and needs a name if the ID is its primary name."""

from __future__ import annotations

import attrs
import pytest

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.names import derive_certificate_name
from acme_manager.server.services.preflight.validation import check_certificate_name, check_spiffe_ids
from tests.unit.server.services.harness import ALICE, certificate_params, open_harness, preflight

FIRST = "spiffe://example.com/a"
SECOND = "spiffe://example.com/b"


@pytest.mark.parametrize("names", [{"san": f"{FIRST},{SECOND}"}, {"domain": FIRST, "san": SECOND}])
async def test_request_with_two_ids_is_refused(names):
    async with open_harness() as harness:
        with pytest.raises(InvalidRequest, match="2 SPIFFE IDs"):
            await harness.certificates.request(ALICE, certificate_params(**names))


def test_stored_certificate_keeps_its_two_ids_but_gets_no_third():
    stored = Certificate(domain="worker", san=f"{FIRST},{SECOND}")
    check_spiffe_ids(stored.identifiers, stored)
    with pytest.raises(InvalidRequest, match="3 SPIFFE IDs"):
        check_spiffe_ids(Certificate(domain="worker", san=f"{stored.san},{FIRST}/c").identifiers, stored)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("owner", "fields", "field"),
    [
        ("alice", {"domain": FIRST}, "name"),
        ("alice", {"name": "a/b"}, "name"),
        ("alice", {"name": "n" * 500}, "name"),
        ("a/b", {}, "owner"),
        (".acme-manager", {}, "owner"),
    ],
)
async def test_id_that_cannot_be_stored_is_rejected_by_preflight_and_before_a_job_starts(owner, fields, field):
    caller = attrs.evolve(ALICE, username=owner)
    params = certificate_params(**fields)
    async with open_harness() as harness:
        with pytest.raises(InvalidRequest) as raised:
            await harness.certificates.begin_request(caller, params)
        (error,) = raised.value.validation_errors
        assert error.where == field
        results = await preflight(harness).check_request(caller, params)
        assert [result.detail for result in results if result.check == "request" and not result.ok] == [error.message]


@pytest.mark.parametrize(("spiffe_id", "name"), [(FIRST, "example.com-a"), ("spiffe://td/a..b/C", "td-a-b-C")])
def test_derived_name_is_a_valid_certificate_name(spiffe_id, name):
    assert derive_certificate_name(spiffe_id) == name
    check_certificate_name(name)

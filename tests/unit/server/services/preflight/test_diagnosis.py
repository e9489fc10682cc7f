"""A failed HTTP-01 renewal has the fix that the preflight check shows."""

from unittest import mock

import pytest

from acme_manager.common.errors import AcmeProblemDocument, DomainValidationFailed
from acme_manager.domain.orders.validation_advice import Http01Fault
from acme_manager.server.http01.reachability import ReachabilityResult
from tests.fakes.dns import MemoryLookup
from tests.unit.server.services.harness import ALICE, certificate_params, open_harness
from tests.unit.server.services.renewal.sample_certificate import ID

pytestmark = pytest.mark.exhaustive


@pytest.mark.parametrize(
    ("ca_error", "verdict", "fault", "is_diagnosed"),
    [
        ("unauthorized", False, "no challenge route", True),
        ("unauthorized", False, "challenge redirected", True),
        ("unauthorized", False, "challenge route fails", True),
        ("connection", None, "port 80 unreachable", True),
        ("unauthorized", None, "port 80 unreachable", False),  # only this server can't connect
        ("connection", False, "no challenge route", False),  # only the CA can't connect
        ("unauthorized", True, "challenge route works", True),  # the relay has not waited for this server
        ("connection", True, "challenge route works", False),
        ("caa", False, "no challenge route", False),
    ],
)
async def test_failed_renewal_names_the_fault_that_the_ca_has_met(monkeypatch, ca_error, verdict, fault, is_diagnosed):
    probe = mock.AsyncMock(return_value=ReachabilityResult(verdict, "failed", None if verdict else Http01Fault(fault)))
    monkeypatch.setattr("tests.unit.server.services.harness.fake_http01_probe", probe)

    async def fail_validation(step):
        if step == "validate":
            raise DomainValidationFailed(
                "failed", AcmeProblemDocument(type=f"urn:ietf:params:acme:error:{ca_error}", detail="")
            )

    async with open_harness(lookup=MemoryLookup({f"{ID.domain} A": ["192.0.2.1"]}, [ID.domain])) as harness:
        await harness.certificates.request(ALICE, certificate_params())
        harness.ca._before = fail_validation
        with pytest.raises(DomainValidationFailed):
            await harness.certificates.renew_for_administrator(ID)
        attempt = harness.services.activity.attempts.latest_attempts(ID)[0]
    assert attempt.get("runbook_key") == (fault if is_diagnosed else None)

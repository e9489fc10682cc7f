"""Every trace of a revocation gives the same answer."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import attrs
import pytest
from msgspec.structs import replace

from acme_manager.domain.renewal.plan import AriRenewalWindow, RenewalState
from acme_manager.server.services.collections.batch import write_batch
from tests.unit.server.services.harness import ALICE, certificate_params, open_harness

pytestmark = pytest.mark.exhaustive


@pytest.mark.parametrize("trace", ["record", "renewal state", "serial number"])
async def test_each_trace_of_a_revocation_applies_only_to_its_version(trace: str) -> None:
    async with open_harness() as harness:
        stored = await harness.certificates.request(ALICE, certificate_params())
        certificate = stored.certificate
        other_version = replace(certificate, serial="abc", fingerprint="def")
        assert not harness.state.serials.look_up(certificate).is_revoked
        if trace == "record":
            certificate = replace(certificate, revoked_at=1)
        elif trace == "renewal state":
            at = datetime(2026, 1, 1, tzinfo=UTC)
            window = AriRenewalWindow(start=at, end=at + timedelta(seconds=1), revoked=True)
            harness.state.publish_renewal_state(certificate.key, RenewalState(leaf=certificate.fingerprint, ari=window))
        else:
            async with write_batch() as batch:
                harness.removal.revocations.versions.revoked.record_revocation(batch, stored)
        assert harness.state.serials.look_up(certificate).is_revoked
        assert not harness.state.serials.look_up(other_version).is_revoked
        versions = harness.removal.revocations.versions
        in_history = versions.wrap_stored_version(1, attrs.evolve(stored, certificate=certificate)).info
        is_stored = trace != "renewal state"
        assert (in_history.revoked, in_history.valid) == (is_stored, not is_stored)

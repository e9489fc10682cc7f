"""Staging certificates are renewed as soon as their issuer uses a production CA."""

import attrs
import pytest
import trio

from acme_manager.common.config.known_cas import KNOWN_CAS
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.services.renewal.harness import DAY, open_renewing
from tests.unit.server.services.renewal.sample_certificate import ID, current_certificate

pytestmark = pytest.mark.exhaustive


def switch_ca(renewing, name):
    settings = renewing.harness.services.settings
    issuer = attrs.evolve(settings.issuers["test"], ca_dir_url=KNOWN_CAS[name].ca_dir_url)
    settings.apply_config(attrs.evolve(settings.config, issuers={"test": issuer}))
    renewing.renewals.wakeup.notify()


@pytest.mark.parametrize(
    ("before", "after", "paused", "renewals"),
    [
        ("letsencrypt-staging", "letsencrypt", False, 1),
        ("letsencrypt-staging", "letsencrypt", True, 0),
        ("letsencrypt-staging", "letsencrypt-staging", False, 0),
        ("zerossl", "letsencrypt", False, 0),
    ],
)
async def test_only_staging_certificates_are_renewed_after_a_change_of_ca(
    autojump_clock, before, after, paused, renewals
):
    async with open_renewing() as renewing, trio.open_nursery() as nursery:
        switch_ca(renewing, before)
        await renewing.harness.certificates.request(ALICE, certificate_params())
        await renewing.harness.certificates.set_renewal_paused(ALICE, ID, paused=paused)
        nursery.start_soon(renewing.run)
        await trio.sleep(60)
        switch_ca(renewing, after)
        for seconds in (10, DAY):
            await trio.sleep(seconds)
            assert current_certificate(renewing).renewal_count == renewals
        nursery.cancel_scope.cancel()

"""A bulk operation never trades a good certificate for one that fails validation."""

from __future__ import annotations

import trio

from acme_manager.common.errors import CertificateRejected
from tests.unit.server.services.features.bulk_operations.harness import open_operating


async def test_bulk_replacement_keeps_and_does_not_revoke_the_old_certificate(autojump_clock):
    rejecting = False

    async def before(step):
        if rejecting and step == "finalize":
            raise CertificateRejected("the certificate does not cover 0.example", "")

    async with open_operating(before=before) as operating:
        (old,) = await operating.make(1)
        rejecting = True
        await operating.start(all=True, revoke=True)
        await trio.sleep(300)

        (current,) = operating.certificates
        assert current.serial == old.serial
        assert operating.renewing.harness.state.get_renewal_state(current).cause == "wrong_certificate"
        assert operating.revoked == []

"""A pause stops scheduled renewals, and nothing else."""

from datetime import timedelta

import attrs
import pytest
import trio
from msgspec.structs import replace

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.certificate import API_CERTIFICATE_NAME, SERVER_OWNER
from acme_manager.domain.renewal.plan import AriRenewalWindow, RenewalState
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.services.features.imports.buyer import open_buyer
from tests.unit.server.services.harness import ALICE, NOW, certificate_params
from tests.unit.server.services.monitoring.notifications.harness import make_dispatcher, scene
from tests.unit.server.services.renewal.harness import DAY, open_renewing
from tests.unit.server.services.renewal.sample_certificate import ID, current_certificate


async def request_paused(harness):
    await harness.certificates.request(ALICE, certificate_params())
    return (await harness.certificates.set_renewal_paused(ALICE, ID, paused=True)).certificate


@pytest.mark.exhaustive
async def test_pause_survives_edits_and_manual_renewal_until_resumed(autojump_clock):
    async with open_renewing() as renewing, trio.open_nursery() as nursery:
        certificates = renewing.harness.certificates
        await request_paused(renewing.harness)
        await certificates.update(ALICE, certificate_params(labels="a=b"))
        await certificates.update(ALICE, certificate_params(san="www.example.com"))
        paused = (await certificates.renew_for_administrator(ID)).certificate
        assert (await certificates.get(ID)).certificate.renewal_paused
        failed = RenewalState(leaf=paused.fingerprint, failures=1, error="refused", retry_at=NOW)
        renewing.harness.state.publish_renewal_state(ID.key, failed)
        nursery.start_soon(renewing.run)
        await trio.sleep(100 * DAY)
        assert current_certificate(renewing) == paused
        assert renewing.plans.describe_renewal(paused).keys() == {"code", "reason"}
        await certificates.set_renewal_paused(ALICE, ID, paused=False)
        await trio.sleep(60)
        assert current_certificate(renewing).serial != paused.serial
        nursery.cancel_scope.cancel()


@pytest.mark.exhaustive
@pytest.mark.parametrize("paused", [True, False])
async def test_change_during_an_order_is_kept(paused):
    async with open_renewing() as renewing:
        certificates = renewing.harness.certificates
        await request_paused(renewing.harness)
        await certificates.set_renewal_paused(ALICE, ID, paused=not paused)

        async def change_pause(step):
            if step == "validate":
                await certificates.set_renewal_paused(ALICE, ID, paused=paused)

        renewing.ca._before = change_pause
        assert (await certificates.renew_for_administrator(ID)).certificate.renewal_paused is paused


@pytest.mark.exhaustive
@pytest.mark.parametrize("state", [{"ari": AriRenewalWindow(start=NOW, end=NOW, revoked=True)}, {"forced": "leak"}])
async def test_unsafe_version_is_replaced_and_the_pause_stays(autojump_clock, state):
    async with open_renewing() as renewing, trio.open_nursery() as nursery:
        paused = await request_paused(renewing.harness)
        renewing.harness.state.publish_renewal_state(ID.key, RenewalState(leaf=paused.fingerprint, **state))
        nursery.start_soon(renewing.run)
        await trio.sleep(60)
        assert current_certificate(renewing).serial != paused.serial
        assert current_certificate(renewing).renewal_paused
        nursery.cancel_scope.cancel()


async def test_bulk_operation_overrides_the_pause():
    async with open_buyer() as buyer:
        paused = await request_paused(buyer.api.harness)
        await buyer.admin.send("POST", "operations/renew", 202, all=True)
        assert buyer.api.services.renewal.plans.describe_renewal(paused)["code"] == "forced"


async def test_paused_certificate_has_an_expiry_metric_but_is_not_overdue():
    async with open_buyer() as buyer:
        await request_paused(buyer.api.harness)
        metrics = await (await buyer.api.client.get("/metrics", headers=ADMIN)).get_data(as_text=True)
        assert "certificate_expiry{" in metrics
        assert "overdue_ratio{" not in metrics


@pytest.mark.exhaustive
async def test_expiry_is_notified_with_the_pause():
    async with scene(owners=("alice",)) as site:
        dispatcher = make_dispatcher(site.harness)
        await request_paused(site.harness)
        for day, expected in ((60, ""), (70, "expires on"), (85, "expires on"), (91, "has expired")):
            site.box.post_bodies.clear()
            site.clock.at = NOW + timedelta(days=day)
            await site.after(dispatcher, minutes=1)
            await site.after(dispatcher, hours=2)
            sent = " ".join(site.box.post_bodies)
            assert expected in sent
            assert ("renewal is paused" in sent) == bool(expected)
            assert "overdue" not in sent


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"imported": True}, "imported"),
        ({"acme_account": "1"}, "ACME client"),
        ({"owner": SERVER_OWNER, "name": API_CERTIFICATE_NAME}, "server's own"),
    ],
)
async def test_pause_is_refused(fields, message):
    async with open_renewing() as renewing:
        harness = renewing.harness
        stored = await harness.certificates.request(ALICE, certificate_params())
        certificate = replace(stored.certificate, **{"name": "other", "uid": "", **fields})
        await harness.services.orders.store.write(attrs.evolve(stored, certificate=certificate), expected=0)
        with pytest.raises(InvalidRequest, match=message):
            await harness.certificates.set_renewal_paused(None, certificate.id, paused=True)

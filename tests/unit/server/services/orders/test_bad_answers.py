"""What follows after a CA has issued a bad certificate: retries, failover and revocation."""

from __future__ import annotations

from contextlib import asynccontextmanager
from datetime import UTC, datetime

import pytest
import trio

from acme_manager.common.errors import CertificateRejected, OrderInProgress
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.certificates.disclosure import hash_public_key
from acme_manager.domain.certificates.keys import extract_leaf_public_key
from acme_manager.domain.orders.causes import classify_issuance_error
from acme_manager.domain.versions.model import Flaw, FlawKind, Hold, Verdict
from acme_manager.server.services.certificate_store.revocation_facts import COMPROMISED_KEYS, NEVER_EXPIRES
from acme_manager.server.services.orders.acceptance import build_refusal_error
from tests.unit.server.services.harness import ALICE
from tests.unit.server.services.orders.faulty_ca import SHOP, FaultyCa, shop_params
from tests.unit.server.services.renewal.harness import open_renewing

HOUR = 3600


@asynccontextmanager
async def open_shop(fault):
    async with open_renewing(ca=FaultyCa()) as renewing, run_in_background(renewing.run):
        harness = renewing.harness
        await harness.certificates.request(ALICE, shop_params())
        await trio.sleep(1)
        harness.ca.fault = fault
        yield harness


def get_current(harness):
    return harness.state.certificates.get(SHOP.key)


def get_defect(harness):
    return harness.state.get_renewal_state(get_current(harness)).defect


def record_leak(harness, chain):
    harness.base.collections.open(COMPROMISED_KEYS).publish_unsaved(
        hash_public_key(extract_leaf_public_key(chain)), NEVER_EXPIRES
    )


async def replace_key(harness):
    record_leak(harness, harness.ca.chains[0])
    await harness.certificates.renew_for_administrator(SHOP)


async def test_postdated_certificate_leaves_no_open_order(autojump_clock):
    async with open_shop("not yet valid") as harness:
        with pytest.raises(CertificateRejected, match="not valid before"):
            await harness.certificates.renew_for_administrator(SHOP)
        harness.ca.fault = ""
        await replace_key(harness)
        assert (len(harness.ca.placed), get_defect(harness)) == (3, "")


async def test_order_waits_for_a_certificate_that_starts_soon(autojump_clock):
    async with open_shop("starts in 10 minutes") as harness:
        with pytest.raises(OrderInProgress):
            await harness.certificates.renew_for_administrator(SHOP)


@pytest.mark.exhaustive
@pytest.mark.parametrize("fault", ["no chain", "no chain, other signer", "not yet valid"])
async def test_last_resort_is_marked_and_retried_with_pauses(autojump_clock, fault):
    async with open_shop(fault) as harness:
        await replace_key(harness)
        assert get_defect(harness)
        await trio.sleep(12 * HOUR)
        assert get_defect(harness)
        assert len(harness.ca.placed) == 3
        harness.ca.fault = ""
        await trio.sleep(2 * HOUR)
        assert (len(harness.ca.placed), get_defect(harness)) == (4, "")


async def test_confirmation_accepts_the_chain_of_a_last_resort(autojump_clock):
    async with open_shop("no chain") as harness:
        await replace_key(harness)
        assert get_defect(harness)
        await harness.certificates.renew_for_administrator(SHOP, allow_in_use=True)
        assert not get_defect(harness)


async def test_postdated_last_resort_is_protected_once_it_is_valid(autojump_clock):
    async with open_shop("starts in 30 minutes") as harness:
        await replace_key(harness)
        serial = get_current(harness).serial
        assert get_defect(harness)
        await trio.sleep(2 * HOUR)
        assert (get_current(harness).serial, get_defect(harness)) == (serial, "")


async def test_certificate_is_revoked_if_its_key_leaks_during_the_order(autojump_clock, monkeypatch):
    async with open_shop("") as harness:

        def sign_and_leak(public_key, names):
            chain = FaultyCa.sign(harness.ca, public_key, names)
            record_leak(harness, chain)
            return chain

        monkeypatch.setattr(harness.ca, "sign", sign_and_leak)
        with pytest.raises(CertificateRejected, match="compromised"):
            await harness.certificates.renew_for_administrator(SHOP)
        assert [harness.ca.has_revoked(chain) for chain in harness.ca.chains] == [False, True]
        assert not harness.state.serials.look_up(get_current(harness)).is_revoked


@pytest.mark.parametrize(("hold", "fails_over"), [(Hold.WHILE_CURRENT_WORKS, True), (Hold.ALWAYS, False)])
def test_unusable_name_fails_over_if_the_name_works_today(hold, fails_over):
    verdict = Verdict(blocking=[Flaw(FlawKind.UNUSABLE_NAME, hold, "not permitted")])
    error = build_refusal_error(verdict, "refused", "", datetime(2030, 1, 1, tzinfo=UTC), is_private_ca=False)
    assert classify_issuance_error(error).allows_fallback == fails_over

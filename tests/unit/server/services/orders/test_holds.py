"""What happens after the version check has refused a candidate: retries, fallbacks, confirmations and old data."""

from __future__ import annotations

from datetime import timedelta

import attrs
import pytest
import trio

from acme_manager.common.config.model import IssuerConfig
from acme_manager.common.errors import (
    CertificateRejected,
    IssuanceTimedOut,
    IssuerUnavailable,
    OrderHeld,
    OrderInProgress,
)
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.bulk_operations.operation import BulkOperationKind
from acme_manager.domain.certificates.certificate import stored_certificate_to_json
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from acme_manager.domain.request_bodies import OperationParams
from acme_manager.server.services.collections.batch import write_batch
from acme_manager.server.services.issuers.ca_identity import identify_ca
from tests.unit.server.formats.old_writers import without_ca_ids
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.features.imports.buyer import open_buyer
from tests.unit.server.services.harness import ALICE, open_harness
from tests.unit.server.services.orders.fallback_ca import failing
from tests.unit.server.services.orders.faulty_ca import SHOP, STAGING_URL, FaultyCa, reconfigure, shop_params
from tests.unit.server.services.renewal.harness import DAY, open_renewing

OTHER_URL = "https://other.test/dir"


@pytest.mark.exhaustive
@pytest.mark.parametrize("days", [1, 6, 90])
async def test_hold_alerts_and_ends_before_the_expiry(autojump_clock, days):
    async with open_renewing(ca=FaultyCa()) as renewing, run_in_background(renewing.run):
        harness = renewing.harness
        harness.ca.lifetime = timedelta(days=days)
        first = (await harness.certificates.request(ALICE, shop_params())).certificate
        reconfigure(harness, "test", ca_dir_url=OTHER_URL)
        await trio.sleep(0.79 * days * DAY)
        assert len(harness.ca.placed) == 1
        assert harness.state.get_renewal_state(first).cause == "order_held"
        await trio.sleep(0.16 * days * DAY)
        assert harness.state.certificates.get(SHOP.key).ca.startswith("other.test#")


@pytest.mark.exhaustive
async def test_refused_certificates_do_not_use_up_the_limits_of_the_ca(autojump_clock):
    async with open_renewing(ca=FaultyCa()) as renewing:
        harness = renewing.harness
        await harness.certificates.request(ALICE, shop_params())
        harness.ca.fault = "no chain"
        for _ in range(6 * 12):  # an agent that renews with a new key, for six days
            with pytest.raises(CertificateRejected, match="chain is incomplete"):
                await harness.certificates.update(ALICE, shop_params(csr=csr_for("example.com", "www.example.com")))
            await trio.sleep(DAY / 12)
        assert len(harness.ca.placed) == 1 + 5
        harness.ca.fault = ""
        harness.certificates.retry_failed_renewals([SHOP])
        assert (await harness.certificates.renew(SHOP, "due")).ca_issuer


async def test_repeated_edit_pauses_until_a_manual_renewal():
    async with open_harness(ca=FaultyCa()) as harness:
        await harness.certificates.request(ALICE, shop_params())
        harness.ca.fault = "no chain"
        edit = shop_params(san="www.example.com,new.example.com")
        for _ in range(4):
            with pytest.raises(CertificateRejected, match="chain is incomplete"):
                await harness.certificates.update(ALICE, edit)
        assert len(harness.ca.placed) == 1 + 2
        harness.ca.fault = ""
        await harness.certificates.renew_for_administrator(SHOP)
        await harness.certificates.update(ALICE, edit)
        assert "new.example.com" in harness.state.certificates.get(SHOP.key).san


async def test_bulk_renewal_pauses_after_refused_certificates(autojump_clock):
    async with open_renewing(ca=FaultyCa()) as renewing, run_in_background(renewing.run):
        harness = renewing.harness
        await harness.certificates.request(ALICE, shop_params())
        await trio.sleep(1)
        harness.ca.fault = "no chain"
        await harness.operations.start_operation(BulkOperationKind.RENEW, OperationParams(all=True), "admin")
        await trio.sleep(DAY / 25)
        assert len(harness.ca.placed) == 1 + 2
        harness.ca.fault = ""
        await trio.sleep(DAY / 6)
        assert harness.state.certificates.get(SHOP.key).renewal_count == 1


async def test_confirmation_covers_only_the_flaw_that_was_reported():
    async with open_harness(ca=FaultyCa()) as harness:
        await harness.certificates.request(ALICE, shop_params())
        for fault in ("expired", "no chain"):
            harness.ca.fault = fault
            with pytest.raises(CertificateRejected):
                await harness.certificates.renew_for_administrator(SHOP, allow_in_use=True)
        assert not (await harness.certificates.renew_for_administrator(SHOP, allow_in_use=True)).ca_issuer


async def test_renewal_without_parameters_succeeds_and_returns_its_impact():
    async with open_buyer() as user:
        await user.send("POST", "certificate", 201, name="shop", issuer="test", domain="example.com")
        assert "impact" not in await user.send("POST", "certificate/renew", name="shop")
        installed = InstalledCertificate(name="shop", fingerprint="lost", extra_names="api.example.com")
        user.api.services.hosts.reports.accept_report("alice", AgentHostReport(host="web1", certificates=(installed,)))
        impact = (await user.send("POST", "certificate/renew", name="shop"))["impact"]
        assert "On hosts: web1. Possible outage: immediately." in impact["summary"]
        (host,) = impact["dependents"]
        assert "not valid for api.example.com. The outage occurs only if" in host["effect"]


@pytest.mark.exhaustive
async def test_confirmation_survives_a_change_of_leader(autojump_clock):
    async with open_harness() as former:
        await former.certificates.request(ALICE, shop_params())
    ca = FaultyCa(failing(IssuanceTimedOut("slow"), at="finalize"))
    async with open_harness(former.storage, ca=ca) as harness:
        reconfigure(harness, "test", ca_dir_url=STAGING_URL)
        with pytest.raises(IssuanceTimedOut):
            await harness.certificates.renew_for_administrator(SHOP, allow_in_use=True)
    async with open_harness(former.storage, ca=ca, load=False) as harness:
        reconfigure(harness, "test", ca_dir_url=STAGING_URL)
        await harness.reconciler.take_over_as_leader()
        await trio.sleep(10)
        assert "staging" in harness.state.certificates.get(SHOP.key).ca


@pytest.mark.exhaustive
async def test_failover_does_not_make_another_ca_acceptable():
    async with open_harness(fallback={"second": FaultyCa()}) as harness:
        await harness.certificates.request(ALICE, shop_params())
        reconfigure(harness, "test", ca_dir_url=OTHER_URL)
        for _ in range(3):
            assert (await harness.certificates.renew(SHOP, "due")).certificate.actual_issuer == "second"
        reconfigure(harness, "test", ca_dir_url="https://ca.test/dir")
        assert (await harness.certificates.renew(SHOP, "due")).certificate.actual_issuer == "test"


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("is_leaked", "fallback_fault", "issuer"),
    [(False, "", "second"), (True, "", "second"), (True, "missing name", "test")],
)
async def test_fallback_is_preferred_to_a_bad_chain_and_a_bad_chain_to_a_leaked_key(is_leaked, fallback_fault, issuer):
    second = FaultyCa()
    async with open_harness(ca=FaultyCa(), fallback={"second": second}) as harness:
        first = await harness.certificates.request(ALICE, shop_params())
        if is_leaked:
            async with write_batch() as batch:
                harness.services.revocation.revoked.record_leaked_key(batch, first)
        harness.ca.fault = "no chain"
        second.fault = fallback_fault
        assert (await harness.certificates.renew(SHOP, "due")).certificate.actual_issuer == issuer
        assert not harness.issuing.open_orders.records


@pytest.mark.exhaustive
@pytest.mark.parametrize(("is_leaked", "issuer"), [(False, "test"), (True, "second")])
async def test_stuck_order_fails_over_early_only_if_it_is_urgent(autojump_clock, monkeypatch, is_leaked, issuer):
    async def fail_download(*_):
        raise IssuerUnavailable("no ACME response", 60)

    async with open_harness(ca=FaultyCa(), fallback={"second": FaultyCa()}) as harness:
        first = await harness.certificates.request(ALICE, shop_params())
        if is_leaked:
            async with write_batch() as batch:
                harness.services.revocation.revoked.record_leaked_key(batch, first)
        monkeypatch.setattr(harness.ca, "download_certificate", fail_download)
        with pytest.raises(OrderInProgress):
            await harness.certificates.renew_for_administrator(SHOP)
        await trio.sleep(15 * 60)
        assert harness.state.certificates.get(SHOP.key).actual_issuer == issuer


async def test_saving_a_stored_issuer_accepts_its_ca():
    async with open_harness() as harness:
        await harness.certificates.request(ALICE, shop_params())
        reconfigure(harness, "test", ca_dir_url=STAGING_URL, is_stored=True)
        assert "staging" in (await harness.certificates.renew(SHOP, "due")).certificate.ca


async def test_bulk_preview_names_a_compromised_key_and_a_changed_ca(autojump_clock):
    async with open_renewing() as renewing:
        harness = renewing.harness
        first = await harness.certificates.request(ALICE, shop_params(csr=csr_for("example.com", "www.example.com")))
        async with write_batch() as batch:
            harness.services.revocation.revoked.record_leaked_key(batch, first)
        reconfigure(harness, "test", ca_dir_url=STAGING_URL)
        await trio.sleep(1)
        preview = await harness.operations.preview_operation(BulkOperationKind.RENEW, OperationParams(all=True))
        assert "compromised" in str(preview.warnings)
        assert "staging CA" in str(preview.warnings)


@pytest.mark.parametrize("url", ["https://acme-v02.api.letsencrypt.org/acme/cert/1", "vault:pki/servers/01:02"])
async def test_version_without_a_ca_is_protected_by_its_download_url(url):
    async with open_harness() as harness:
        with without_ca_ids():
            first = await harness.certificates.request(ALICE, shop_params())
        assert {"ca", "primary_ca"}.isdisjoint(stored_certificate_to_json(first))
        await harness.certificates.modify_record(SHOP, lambda stored: attrs.evolve(stored, url=url))
        reconfigure(harness, "test", ca_dir_url=STAGING_URL)
        with pytest.raises(OrderHeld, match="staging"):
            await harness.certificates.renew(SHOP, "due")


async def test_version_without_a_ca_renews_at_its_issuer_and_then_has_its_ca():
    async with open_harness() as former:
        with without_ca_ids():
            await former.certificates.request(ALICE, shop_params())
    async with open_harness(former.storage) as harness:
        assert (await harness.certificates.renew(SHOP, "due")).certificate.ca.startswith("ca.test#")


def test_id_of_a_ca_has_no_secret_of_the_directory_url():
    assert "secret" not in identify_ca(IssuerConfig(name="ca", ca_dir_url="https://a:secret@ca.test/secret?secret")).id

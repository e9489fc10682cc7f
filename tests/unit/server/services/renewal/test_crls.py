"""CAs that revoke certificates, with or without renewal information."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import timedelta
from unittest.mock import AsyncMock

import attrs
import pytest
import trio
from cryptography import x509
from msgspec.structs import replace
from structlog.testing import capture_logs

from acme_manager.common.config.model import VAULT_PKI, IssuerConfig
from acme_manager.common.errors import InvalidRequest, IssuerUnavailable, StorageUnavailable
from acme_manager.common.ports.issuance import RenewalInfo
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.certificates.certificate import StoredCertificate
from acme_manager.server.services.certificate_store.revocation_facts import COMPROMISED_KEYS
from acme_manager.server.services.collections.batch import write_batch
from acme_manager.server.services.renewal.crls import CrlRevocationChecker
from tests.fakes.ca import MemoryCa
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.features.bulk_operations.harness import open_operating
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.services.renewal.harness import DAY, HOUR, Renewing, open_renewing

URL = "http://ca.test/crl"


def worker(
    renewing: Renewing, answer: Callable[[], bytes], fetched: list[str], download_seconds: float = 0
) -> CrlRevocationChecker:
    """Create a node's CRL worker, with the response that it gets for a CRL."""

    async def fetch(url: str, config: IssuerConfig, _environ: Mapping[str, str]) -> bytes:
        await trio.sleep(download_seconds)
        fetched.append(f"{config.name} {url}")
        return answer()

    checker = renewing.harness.services.renewal.crls
    object.__setattr__(checker, "fetch", fetch)  # the checker is frozen
    return checker


@pytest.mark.exhaustive
async def test_only_certificates_revoked_by_the_ca_are_renewed_within_a_day(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with open_renewing() as renewing:
        certificates, ca, fetched, revoked = renewing.harness.certificates, renewing.ca, list[str](), list[str]()
        ca.crl_url = URL
        first, second = [
            await certificates.request(ALICE, certificate_params(domain=f"{label}.example")) for label in "ab"
        ]
        crls = worker(renewing, lambda: ca.crl(*revoked), fetched)
        async with run_in_background(renewing.run, crls):
            await trio.sleep(DAY)
            assert fetched == [f"test {URL}"]  # once for both
            assert renewing.harness.state.renewals.get(first.certificate.key) is None
            revoked.append(first.cert)
            async with write_batch() as batch:
                crls.revoked.record_revocation(batch, first)  # by a leader that died before it could delete or mark it
            await trio.sleep(DAY)
        present = await certificates.get(first.certificate.id)
        assert (present.certificate.renewal_count, present.cert) != (0, first.cert)
        assert ca.requests[-1].replaces == first.cert
        assert await certificates.get(second.certificate.id) == second
        assert renewing.counted("acme_manager_crl_lookups_total", issuer="test", result="revoked") == 1


async def test_renewal_reports_revocation_as_its_reason() -> None:
    async with open_renewing() as renewing:
        renewing.ca.crl_url = URL
        stored = await renewing.harness.certificates.request(ALICE, certificate_params())
        crls = worker(renewing, lambda: renewing.ca.crl(stored.cert), [])
        assert await crls.run_once() == {"good": 0, "revoked": 1, "unknown": 0}
        description = renewing.plans.describe_renewal(stored.certificate)
        assert description["reason"] == "the CA revoked the certificate at 2026-11-24 12:00 UTC"
        assert "ari" not in description


async def test_private_ca_revocation_is_detected_without_a_crl_url() -> None:
    async with open_renewing() as renewing:
        settings = renewing.harness.base.context.settings
        stored, other = [
            await renewing.harness.certificates.request(ALICE, certificate_params(domain=f"{label}.test"))
            for label in "ab"
        ]
        crls = worker(renewing, _away, [])
        await renewing.ca.revoke_certificate(stored.cert)
        assert await crls.run_once() == {"good": 0, "revoked": 0, "unknown": 0}
        private_ca = attrs.evolve(settings.issuers["test"], type=VAULT_PKI, role="clients")
        settings.apply_config(attrs.evolve(settings.config, issuers={"test": private_ca}))
        assert await crls.run_once() == {"good": 1, "revoked": 1, "unknown": 0}
        assert (
            renewing.plans.describe_renewal(stored.certificate)["reason"]
            == "the CA revoked the certificate at 2026-11-24 12:00 UTC"
        )
        assert renewing.harness.state.renewals.get(other.certificate.key) is None


async def test_a_host_replaces_a_key_for_which_its_ca_has_revoked_the_certificate(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with open_renewing() as renewing:
        certificates, ca = renewing.harness.certificates, renewing.ca
        ca.crl_url, csr = URL, csr_for("example.com")
        stored = await certificates.request(ALICE, certificate_params(csr=csr))
        crls = worker(renewing, lambda: ca.crl(stored.cert, reason=x509.ReasonFlags.key_compromise), [])
        async with run_in_background(renewing.run, crls):
            await trio.sleep(DAY)
        assert await certificates.get(stored.certificate.id) == stored
        view = renewing.plans.describe_renewal(stored.certificate)
        assert view["new_key_wanted"]
        assert "another key" in view["last_error"]
        with pytest.raises(InvalidRequest, match="another key"):
            await certificates.update(ALICE, certificate_params(csr=csr, days=30))
        renewed = await certificates.update(ALICE, certificate_params(csr=csr_for("example.com")))
        assert "new_key_wanted" not in renewing.plans.describe_renewal(renewed.certificate)


def _away() -> bytes:
    raise IssuerUnavailable("away", 1)


@pytest.mark.exhaustive
@pytest.mark.parametrize("defect", ["away", "expired", "of another CA", "no CRL"])
async def test_unusable_crl_raises_no_alert(defect: str) -> None:
    async with open_renewing() as renewing:
        renewing.ca.crl_url, ca = URL, renewing.ca
        stored = await renewing.harness.certificates.request(ALICE, certificate_params())
        answers: dict[str, Callable[[], bytes]] = {
            "away": _away,
            "expired": lambda: ca.crl(stored.cert, age=timedelta(days=8)),
            "of another CA": lambda: MemoryCa().crl(stored.cert),
            "no CRL": lambda: b"<html>",
        }
        crls = worker(renewing, answers[defect], [])
        assert await crls.run_once() == {"good": 0, "revoked": 0, "unknown": 1}
        assert renewing.harness.state.renewals.get(stored.certificate.key) is None


async def test_crl_is_skipped_for_an_already_reported_revocation() -> None:
    async with open_renewing(ari=True) as renewing:
        renewing.ca.crl_url, fetched = URL, list[str]()
        stored = await renewing.harness.certificates.request(ALICE, certificate_params())
        crls = worker(renewing, _away, fetched)
        renewing.harness.state.publish_certificate(replace(stored.certificate, revoked_at=1))
        await crls.run_once()
        assert fetched == []


async def test_revoked_certificate_is_due_although_it_has_just_been_renewed() -> None:
    async with open_renewing() as renewing:
        renewing.ca.crl_url = URL
        certificates = renewing.harness.certificates
        first = await certificates.request(ALICE, certificate_params())
        renewed = await certificates.renew(first.certificate.id, "test")
        await worker(renewing, lambda: renewing.ca.crl(renewed.cert), []).run_once()
        now = renewing.harness.base.clock.now()
        assert renewing.plans.plan_renewal(renewed.certificate, now).due < now + timedelta(minutes=1)


def move_window_into_past(renewing: Renewing, stored: StoredCertificate) -> None:
    """Make the CA answer as Let's Encrypt does for a revoked certificate, and make the leader ask."""
    start = renewing.ca.now() - timedelta(hours=1)
    window = RenewalInfo(start=start, end=start + timedelta(minutes=30), ask_again=6 * HOUR)
    renewing.ca.windows[stored.certificate.serial] = window
    renewing.renewals.request_ari_refresh([stored.certificate])


@pytest.mark.exhaustive
@pytest.mark.parametrize("crl_lag", [0, 2 * HOUR])
@pytest.mark.parametrize("case", ["just renewed", "replaced first", "reused key", "own key", "own key, just renewed"])
async def test_past_window_leads_to_the_revocation_in_the_crl(
    autojump_clock: trio.abc.Clock, case: str, crl_lag: float
) -> None:
    async with open_renewing(ari=True) as renewing:
        certificates = renewing.harness.certificates
        ca = renewing.ca
        ca.crl_url = URL
        csr = csr_for("example.com") if "own key" in case else ""
        stored = await certificates.request(ALICE, certificate_params(csr=csr, reuse_key=case == "reused key"))
        if "just renewed" in case:
            stored = await certificates.renew(stored.certificate.id, "test")
        listed = list[str]()
        crls = worker(renewing, lambda: ca.crl(*listed, reason=x509.ReasonFlags.key_compromise), [])
        with capture_logs() as logs:
            async with run_in_background(renewing.run, crls):
                await trio.sleep(10)
                move_window_into_past(renewing, stored)
                if crl_lag:
                    await trio.sleep(crl_lag)
                listed.append(stored.cert)
                await trio.sleep(crl_lag / 4 + 10)
        assert crls.deps.state.serials.look_up(stored.certificate.serial, ["test"]).is_revoked
        assert crls.revoked.has_leaked_key(stored)
        assert [entry["log_level"] for entry in logs if entry.get("leaked")] == ["error"]
        assert [follow_up.kind for follow_up in crls.deps.follow_ups.list_open().values()] == ["leaked_key"]
        current = await certificates.get(stored.certificate.id)
        if csr:
            assert renewing.plans.describe_renewal(current.certificate)["new_key_wanted"]
        else:
            assert not crls.revoked.has_leaked_key(current)


async def test_later_window_does_not_hide_a_revocation(autojump_clock: trio.abc.Clock) -> None:
    async with open_renewing(ari=True) as renewing:
        renewing.ca.crl_url = URL
        stored = await renewing.harness.certificates.request(ALICE, certificate_params(csr=csr_for("example.com")))
        await worker(
            renewing, lambda: renewing.ca.crl(stored.cert, reason=x509.ReasonFlags.key_compromise), []
        ).run_once()
        async with run_in_background(renewing.run):
            await trio.sleep(10)
            move_window_into_past(renewing, stored)
            await trio.sleep(10)
        assert renewing.harness.state.get_renewal_state(stored.certificate).is_revoked


@pytest.mark.exhaustive
async def test_only_the_shards_with_past_windows_are_watched_and_only_for_a_day(autojump_clock: trio.abc.Clock) -> None:
    async with open_renewing(ari=True) as renewing:
        issued = []
        for number in range(10):
            renewing.ca.crl_url = f"{URL}/{number % 2}"
            issued.append(
                await renewing.harness.certificates.request(ALICE, certificate_params(domain=f"h{number}.test"))
            )
        fetched = list[str]()
        async with run_in_background(renewing.run, worker(renewing, renewing.ca.crl, fetched)):
            await trio.sleep(10)
            for stored in issued[::2]:
                move_window_into_past(renewing, stored)
                await trio.sleep(0.5)
            await trio.sleep(30)
            assert fetched == [f"test {URL}/0"] * 2
            await trio.sleep(DAY + 2 * HOUR)
            assert len(fetched) < 70
            fetched.clear()
            await trio.sleep(DAY)
        assert sorted(fetched) == [f"test {URL}/0", f"test {URL}/1"]


@pytest.mark.exhaustive
async def test_key_compromise_is_found_again_until_the_key_is_stored(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_renewing(ari=True) as renewing:
        renewing.ca.crl_url = URL
        first = await renewing.harness.certificates.request(ALICE, certificate_params())
        crls = worker(renewing, lambda: renewing.ca.crl(first.cert, reason=x509.ReasonFlags.key_compromise), [])
        with monkeypatch.context() as patch:
            patch.setattr(renewing.harness.storage, "put", AsyncMock(side_effect=StorageUnavailable("timed out")))
            await crls.run_once()
        assert crls.deps.state.get_renewal_state(first.certificate).is_revoked
        await renewing.harness.certificates.renew(first.certificate.id, "revoked")
        assert (await crls.run_once())["revoked"] == 1
        assert (await crls.deps.collections.open(COMPROMISED_KEYS).stored.read_all()).entries


async def test_daily_check_covers_earlier_versions_and_reads_storage_once(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_renewing(ari=True) as renewing:
        renewing.ca.crl_url = URL
        first = await renewing.harness.certificates.request(ALICE, certificate_params())
        await renewing.harness.certificates.renew(first.certificate.id, "test")
        crls = worker(renewing, lambda: renewing.ca.crl(first.cert), [])
        assert await crls.run_once() == {"good": 1, "revoked": 1, "unknown": 0}
        assert not crls.revoked.has_leaked_key(first)
        monkeypatch.setattr(type(crls.deps.storage), "get", None)
        assert await crls.run_once() == {"good": 1, "revoked": 0, "unknown": 0}


@pytest.mark.exhaustive
async def test_revocation_releases_a_renewal_that_a_preset_limit_holds_back(autojump_clock: trio.abc.Clock) -> None:
    async with open_operating(limits="letsencrypt") as operating:
        renewing = operating.renewing
        renewing.ca.crl_url = URL
        issued = [
            await renewing.harness.certificates.request(ALICE, certificate_params(name=f"n{number}"))
            for number in range(5)
        ]
        await trio.sleep(10)
        await operating.start(all=True)
        await trio.sleep(HOUR)
        assert len(renewing.ca.placed) == 5
        await worker(renewing, lambda: renewing.ca.crl(issued[3].cert), []).run_once()
        await trio.sleep(10)
        assert [request.replaces for request in renewing.ca.requests[5:]] == [issued[3].cert]


@pytest.mark.exhaustive
@pytest.mark.parametrize(("download_seconds", "is_key_reused"), [(10, False), (HOUR, True)])
async def test_renewal_after_a_past_window_waits_a_limited_time_for_the_crl(
    autojump_clock: trio.abc.Clock, download_seconds: float, is_key_reused: bool
) -> None:
    async with open_renewing(ari=True) as renewing:
        ca = renewing.ca
        ca.crl_url = URL
        stored = await renewing.harness.certificates.request(ALICE, certificate_params(reuse_key=True))
        crl = ca.crl(stored.cert, reason=x509.ReasonFlags.key_compromise)
        async with run_in_background(renewing.run, worker(renewing, lambda: crl, [], download_seconds)):
            await trio.sleep(10)
            move_window_into_past(renewing, stored)
            await trio.sleep(40)
        current = await renewing.harness.certificates.get(stored.certificate.id)
        assert len(ca.placed) == 2
        assert (current.private_key == stored.private_key) is is_key_reused

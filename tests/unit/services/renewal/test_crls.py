"""CAs without renewal information that revoke certificates."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import timedelta

import attrs
import pytest
import trio
from cryptography import x509
from msgspec.structs import replace

from acme_manager.config.model import VAULT_PKI, IssuerConfig
from acme_manager.errors import InvalidRequest, IssuerUnavailable
from acme_manager.ports.issuance import IssuerMetadata
from acme_manager.services.certificate_store.versions import RevokedSerials
from acme_manager.services.renewal.ari import CrlRevocationChecker
from acme_manager.util.concurrency import run_in_background
from tests.fakes.ca import MemoryCa
from tests.unit.services.certificates.helpers import csr_for
from tests.unit.services.renewing import DAY, Renewing, open_renewing
from tests.unit.services.world import ALICE, certificate_params

URL = "http://ca.test/crl"


def worker(renewing: Renewing, answer: Callable[[], bytes], fetched: list[str]) -> CrlRevocationChecker:
    """Create a node's CRL worker, with the response that it gets for a CRL."""

    async def fetch(url: str, config: IssuerConfig, _environ: Mapping[str, str]) -> bytes:
        await trio.lowlevel.checkpoint()
        fetched.append(f"{config.name} {url}")
        return answer()

    world = renewing.world
    return CrlRevocationChecker(
        deps=world.base,
        store=world.issuing.store,
        revoked=RevokedSerials(world.cluster, world.base.clock),
        result_counter=CrlRevocationChecker.create_result_counter(renewing.registry),
        fetch=fetch,
    )


async def test_only_certificates_revoked_by_the_ca_are_renewed_within_a_day(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with open_renewing() as renewing:
        certificates, ca, fetched, revoked = renewing.world.certificates, renewing.ca, list[str](), list[str]()
        ca.crl_url = URL
        first, second = [
            await certificates.request(ALICE, certificate_params(domain=f"{label}.example")) for label in "ab"
        ]
        crls = worker(renewing, lambda: ca.crl(*revoked), fetched)
        async with run_in_background(renewing.run, crls):
            await trio.sleep(DAY)
            assert fetched == [f"test {URL}"]  # once for both
            assert renewing.world.state.renewals.get(first.certificate.key) is None
            revoked.append(first.cert)
            crls.revoked.record_revocation(first)  # by a leader that died before it could delete or mark it
            await trio.sleep(DAY)
        present = await certificates.get(first.certificate.id)
        assert (present.certificate.renewal_count, present.cert) != (0, first.cert)
        assert ca.requests[-1].replaces == first.cert
        assert await certificates.get(second.certificate.id) == second
        assert renewing.counted("acme_manager_crl_lookups_total", issuer="test", result="revoked") == 1


async def test_renewal_reports_revocation_as_its_reason() -> None:
    async with open_renewing() as renewing:
        renewing.ca.crl_url = URL
        stored = await renewing.world.certificates.request(ALICE, certificate_params())
        crls = worker(renewing, lambda: renewing.ca.crl(stored.cert), [])
        assert await crls.run_once() == {"good": 0, "revoked": 1, "unknown": 0}
        description = renewing.plans.describe_renewal(stored.certificate)
        assert description["reason"] == "the CA revoked the certificate at 2026-11-24 12:00 UTC"
        assert "ari" not in description


async def test_private_ca_revocation_is_detected_without_a_crl_url() -> None:
    async with open_renewing() as renewing:
        settings = renewing.world.base.context.settings
        stored, other = [
            await renewing.world.certificates.request(ALICE, certificate_params(domain=f"{label}.test"))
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
        assert renewing.world.state.renewals.get(other.certificate.key) is None


async def test_a_host_replaces_a_key_for_which_its_ca_has_revoked_the_certificate(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with open_renewing() as renewing:
        certificates, ca = renewing.world.certificates, renewing.ca
        ca.crl_url, csr = URL, csr_for("example.com")
        stored = await certificates.request(ALICE, certificate_params(csr=csr))
        crls = worker(renewing, lambda: ca.crl(stored.cert, reason=x509.ReasonFlags.key_compromise), [])
        async with run_in_background(renewing.run, crls):
            await trio.sleep(DAY)
        assert await certificates.get(stored.certificate.id) == stored
        view = renewing.plans.describe_renewal(stored.certificate)
        assert view["new_key_wanted"]
        assert "revoked for keyCompromise, or by the holder of the key: create another key" in view["last_error"]
        with pytest.raises(InvalidRequest, match="revoked for keyCompromise"):
            await certificates.update(ALICE, certificate_params(csr=csr, days=30))
        renewed = await certificates.update(ALICE, certificate_params(csr=csr_for("example.com")))
        assert "new_key_wanted" not in renewing.plans.describe_renewal(renewed.certificate)


def _away() -> bytes:
    raise IssuerUnavailable("away", 1)


@pytest.mark.parametrize("defect", ["away", "expired", "of another CA", "no CRL"])
async def test_unusable_crl_raises_no_alert(defect: str) -> None:
    async with open_renewing() as renewing:
        renewing.ca.crl_url, ca = URL, renewing.ca
        stored = await renewing.world.certificates.request(ALICE, certificate_params())
        answers: dict[str, Callable[[], bytes]] = {
            "away": _away,
            "expired": lambda: ca.crl(stored.cert, age=timedelta(days=8)),
            "of another CA": lambda: MemoryCa().crl(stored.cert),
            "no CRL": lambda: b"<html>",
        }
        crls = worker(renewing, answers[defect], [])
        assert await crls.run_once() == {"good": 0, "revoked": 0, "unknown": 1}
        assert renewing.world.state.renewals.get(stored.certificate.key) is None


async def test_crl_is_skipped_with_ari_or_for_an_already_reported_revocation() -> None:
    async with open_renewing(ari=True) as renewing:
        renewing.ca.crl_url, fetched = URL, list[str]()
        stored = await renewing.world.certificates.request(ALICE, certificate_params())
        crls = worker(renewing, _away, fetched)
        await crls.run_once()
        renewing.ca.said = IssuerMetadata(renewal_info=False)
        renewing.world.state.publish_certificate(replace(stored.certificate, revoked_at=1))
        await crls.run_once()
        assert fetched == []


async def test_revoked_certificate_is_due_although_it_has_just_been_renewed() -> None:
    async with open_renewing() as renewing:
        renewing.ca.crl_url = URL
        certificates = renewing.world.certificates
        first = await certificates.request(ALICE, certificate_params())
        renewed = await certificates.renew(first.certificate.id, "test")
        await worker(renewing, lambda: renewing.ca.crl(renewed.cert), []).run_once()
        now = renewing.world.base.clock.now()
        assert renewing.plans.plan_renewal(renewed.certificate, now).due < now + timedelta(minutes=1)

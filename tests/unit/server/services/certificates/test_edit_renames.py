"""An edit that changes a certificate's ID takes effect with its new version, or not at all."""

import itertools
from contextlib import suppress

import pytest
import trio
from cryptography import x509

from acme_manager.common.errors import AcmeManagerError, InvalidRequest, IssuanceFailed, IssuerUnavailable
from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.certificates.certificate import CertificateId, StoredCertificate
from tests.fakes.ca import MemoryCa
from tests.unit.server.services.certificates.interrupted_requests import WriteLimit, finish_requests
from tests.unit.server.services.harness import ALICE, Harness, certificate_params, open_harness

OLD_ID = CertificateId("alice", "test", "example.com")
NEW_DOMAIN = "new.example.com"
EDIT = certificate_params(domain=NEW_DOMAIN, name="new", revoke=True)
OLD = {OLD_ID.key: ["example.com"]}
NEW = {"alice/new": [NEW_DOMAIN]}


class CaFault:
    """Makes one step of a CA raise `error`, or without an error, hang until `released` is set."""

    def __init__(self) -> None:
        self.step = ""
        self.error: Exception | None = None
        self.reached = trio.Event()
        self.released = trio.Event()

    async def __call__(self, step: str) -> None:
        if step == self.step:
            self.reached.set()
            if self.error:
                raise self.error
            await self.released.wait()


async def read_names(harness: Harness) -> dict[str, list[str]]:
    """Return the names in each stored leaf, by the certificate's key."""
    names = {}
    for certificate in harness.certificates.list(ALL_CERTIFICATES):
        leaf = x509.load_pem_x509_certificate((await harness.certificates.get(certificate.id)).cert.encode())
        alternative_names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        names[certificate.key] = alternative_names.get_values_for_type(x509.DNSName)
    return names


async def settle(harness: Harness) -> None:
    for key in harness.jobs.running_keys():
        with suppress(AcmeManagerError):
            await harness.jobs.wait_until_finished(key)
    await finish_requests(harness)


async def assert_all_or_nothing(harness: Harness, first: StoredCertificate) -> bool:
    """Compare storage with the CA's records, and return whether the edit has taken effect."""
    is_issued = len(harness.ca.issued) == 2
    assert len(harness.ca.issued) <= 2
    assert await read_names(harness) == (NEW if is_issued else OLD)
    assert harness.ca.has_revoked(first.cert) == is_issued
    (certificate,) = harness.certificates.list(ALL_CERTIFICATES)
    stored = await harness.certificates.get(certificate.id)
    assert not harness.ca.has_revoked(stored.cert)
    assert (certificate.uid, certificate.edited_key) == (first.certificate.uid, "")
    assert not dict(harness.cluster.items("pending-move/"))
    if is_issued:
        assert not harness.services.orders.open_orders.records
        assert await harness.services.certificates.former_ids.find_renamed(OLD_ID) == certificate
    return is_issued


@pytest.mark.exhaustive
@pytest.mark.parametrize("step", ["order", "validate", "finalize", "download"])
@pytest.mark.parametrize("error", [IssuanceFailed("refused"), IssuerUnavailable("down"), None], ids=str)
@pytest.mark.parametrize("restarts", [False, True])
async def test_failing_ca_changes_nothing_until_it_delivers(step, error, restarts, autojump_clock) -> None:
    fault = CaFault()
    async with open_harness(ca=MemoryCa(fault)) as harness:
        first = await harness.certificates.request(ALICE, certificate_params())
        fault.step = step
        fault.error = error
        await harness.certificates.begin_update(ALICE, EDIT, moved_from=OLD_ID)
        await fault.reached.wait()
        await trio.sleep(1)
        assert await read_names(harness) == OLD
        assert not harness.ca.revoked
        fault.step = ""
        if not restarts:
            fault.released.set()
            await settle(harness)
            await check_outcome_and_repeat(harness, first)
            return
    async with open_harness(harness.storage, ca=harness.ca) as harness:
        await settle(harness)
        await check_outcome_and_repeat(harness, first)


async def check_outcome_and_repeat(harness: Harness, first: StoredCertificate) -> None:
    if await read_names(harness) == OLD:
        assert not harness.ca.revoked
        await harness.certificates.update(ALICE, EDIT, moved_from=OLD_ID)
    assert await read_names(harness) == NEW
    assert harness.ca.has_revoked(first.cert)


@pytest.mark.exhaustive
@pytest.mark.parametrize("restarts", [False, True])
async def test_edit_survives_a_failure_of_each_write(restarts, autojump_clock) -> None:
    outcomes = set()
    for allowed in itertools.count():
        async with open_harness() as harness:
            first = await harness.certificates.request(ALICE, certificate_params())
            with pytest.MonkeyPatch.context() as patch:
                limit = WriteLimit(patch, harness.storage, allowed)
                with suppress(AcmeManagerError):
                    await harness.certificates.update(ALICE, EDIT, moved_from=OLD_ID)
            names = await read_names(harness)
            assert names in (OLD, NEW, OLD | NEW)
            if not restarts:
                await settle(harness)
                outcomes.add(await assert_all_or_nothing(harness, first))
        if restarts:
            async with open_harness(harness.storage, ca=harness.ca) as harness:
                await settle(harness)
                outcomes.add(await assert_all_or_nothing(harness, first))
        if limit.left >= 0:
            break
    assert outcomes == {False, True}


async def test_changes_during_the_order_are_kept() -> None:
    fault = CaFault()
    async with open_harness(ca=MemoryCa(fault)) as harness:
        await harness.certificates.request(ALICE, certificate_params())
        fault.step = "finalize"
        await harness.certificates.begin_update(ALICE, EDIT, moved_from=OLD_ID)
        await fault.reached.wait()
        fault.step = ""
        await harness.certificates.change_labels(OLD_ID, ["env=prod"], [])
        await harness.certificates.request(ALICE, certificate_params(domain="other.example.com", name="new"))
        fault.released.set()
        await settle(harness)
        assert await read_names(harness) == {"alice/new": ["other.example.com"], "alice/new-2": [NEW_DOMAIN]}
        assert harness.state.certificates.get("alice/new-2").labels == "env=prod"
        assert len(harness.ca.revoked) == 1


async def test_earlier_versions_stay_revocable_under_the_new_id() -> None:
    async with open_harness() as harness:
        await harness.certificates.request(ALICE, certificate_params())
        await harness.certificates.renew(OLD_ID, "it is due")
        edited = await harness.certificates.update(ALICE, certificate_params(domain=NEW_DOMAIN), moved_from=OLD_ID)
        assert await read_names(harness) == {f"alice/test/{NEW_DOMAIN}": [NEW_DOMAIN]}
        assert not harness.ca.revoked
        await harness.removal.delete(edited.certificate.id, revoke=True)
        assert len(harness.ca.revoked) == 3


async def test_impossible_edits_order_nothing() -> None:
    async with open_harness() as harness:
        await harness.certificates.request(ALICE, certificate_params())
        await harness.certificates.request(ALICE, certificate_params(name="taken"))
        for params, reason in (
            (certificate_params(domain=NEW_DOMAIN, name="taken"), "belongs to another certificate"),
            (certificate_params(domain=NEW_DOMAIN, name="Taken"), "too similar"),
            (certificate_params(name="new"), "needs no new version"),
        ):
            with pytest.raises(InvalidRequest, match=reason):
                await harness.certificates.update(ALICE, params, moved_from=OLD_ID)
        assert len(harness.ca.placed) == 2

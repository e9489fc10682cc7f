"""Authorization of names and issuers on each path that creates or restores a certificate."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta

import attrs
import pytest
import trio
import trio.testing

from acme_manager.common.errors import IssuanceFailed, NameNotAllowed
from acme_manager.domain.access.restrictions import build_administrator_token
from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import append_creator_to_purpose
from acme_manager.domain.bulk_operations.operation import BulkOperationKind
from acme_manager.domain.request_bodies import OperationParams, RenewParams
from acme_manager.server.services.certificates.new_certificates import SERVER_CALLER
from tests.fakes.ca import MemoryCa
from tests.support.tokens import with_inferred_provenance
from tests.unit.server.acme_server.harness import open_acme_test_server
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.harness import ALICE, MovableClock, certificate_params, open_harness

BOB = attrs.evolve(ALICE, id="t-bob", username="bob")


def build_token(**fields):
    return with_inferred_provenance(attrs.evolve(ALICE, **fields))


def restrict(harness, issuer="test"):
    settings = harness.services.settings
    issuers = {**settings.issuers, issuer: attrs.evolve(settings.issuers[issuer], restricted=True)}
    settings.apply_config(attrs.evolve(settings.config, issuers=issuers))


def domains_of(harness, owner="alice"):
    return sorted(certificate.domain for certificate in harness.state.certificates.records_of_owner(owner))


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("caller", "team_issuers", "allowed"),
    [
        (ALICE, (), False),
        (build_token(issuers=("*",)), (), False),
        (build_token(issuers=("te*", "tes?", "[t]est")), (), False),
        (ALICE, ("*",), False),
        (build_token(issuers=("test",), purpose=append_creator_to_purpose("", "kim")), (), False),
        (build_token(issuers=("bare",)), ("test",), False),
        (build_token(issuers=("test",)), ("bare",), False),
        (build_token(issuers=("test",)), (), True),
        (build_token(issuers=("*", "Test")), (), True),
        (ALICE, ("*", "test"), True),
        (build_token(purpose=append_creator_to_purpose("", "kim")), ("test",), True),
        (build_administrator_token("alice"), (), True),
        (SERVER_CALLER, (), True),
    ],
)
async def test_restricted_issuer_needs_a_grant_by_name(caller, team_issuers, allowed):
    async with open_harness() as harness:
        restrict(harness)
        await harness.services.access.teams.save_team("alice", Team(issuers=team_issuers))
        choices = await harness.services.certificates.request_choices.list_choices(caller, any_owner=False)
        with suppress(NameNotAllowed):
            await harness.certificates.request(caller, certificate_params(domain="a.example"))
        assert bool(domains_of(harness, caller.username)) is allowed
        assert ("test" in [issuer.name for issuer in choices.issuers]) is allowed


async def test_certificate_from_before_the_restriction_renews_but_gains_no_name():
    async with open_harness() as harness:
        await harness.certificates.request(ALICE, certificate_params(domain="a.example"))
        restrict(harness)
        await harness.certificates.renew_for_caller(ALICE, RenewParams(issuer="test", domain="a.example"))
        await harness.certificates.update(ALICE, certificate_params(domain="a.example", key_type="ec384"))
        with pytest.raises(NameNotAllowed, match="the issuer 'test' is restricted"):
            await harness.certificates.update(ALICE, certificate_params(domain="a.example", san="admin.example"))
        choices = await harness.services.certificates.request_choices.list_choices(
            ALICE, any_owner=False, current_issuer="test"
        )
        assert "test" in [issuer.name for issuer in choices.issuers]


@pytest.mark.exhaustive
@pytest.mark.parametrize("first_csr", ["", csr_for("a.example")], ids=["server key", "CSR"])
async def test_certificate_of_a_restricted_issuer_gets_another_csr_key_only_with_a_grant(first_csr):
    async with open_harness() as harness:
        restrict(harness)
        granted = build_token(issuers=("test",))
        await harness.certificates.request(granted, certificate_params(domain="a.example", csr=first_csr))
        await harness.certificates.update(ALICE, certificate_params(domain="a.example", csr=first_csr, days=7))
        with pytest.raises(NameNotAllowed, match="the issuer 'test' is restricted"):
            await harness.certificates.update(ALICE, certificate_params(domain="a.example", csr=csr_for("a.example")))
        await harness.certificates.update(granted, certificate_params(domain="a.example", csr=csr_for("a.example")))


async def test_certificate_of_a_restricted_issuer_switches_to_a_server_key_only_with_a_grant():
    async with open_harness() as harness:
        restrict(harness)
        granted = build_token(issuers=("test",))
        await harness.certificates.request(granted, certificate_params(domain="a.example", csr=csr_for("a.example")))
        with pytest.raises(NameNotAllowed, match="the issuer 'test' is restricted"):
            await harness.certificates.update(ALICE, certificate_params(domain="a.example"))
        assert (await harness.certificates.update(granted, certificate_params(domain="a.example"))).private_key


async def test_certificate_cannot_change_to_a_restricted_issuer_or_gain_names_after_a_move_there():
    async with open_harness(fallback={"private": MemoryCa()}) as harness:
        restrict(harness, "private")
        await harness.certificates.request(ALICE, certificate_params(name="web", domain="a.example"))
        with pytest.raises(NameNotAllowed, match="'private' is restricted"):
            await harness.certificates.update(
                ALICE, certificate_params(name="web", domain="a.example", issuer="private")
            )
        await harness.operations.start_operation(
            BulkOperationKind.MOVE, OperationParams(all=True, to="private"), "administrator"
        )
        with pytest.raises(NameNotAllowed, match="'private' is restricted"):
            await harness.certificates.update(
                ALICE, certificate_params(name="web", domain="a.example", san="admin.example")
            )
        updated = await harness.certificates.update(
            ALICE, certificate_params(name="web", domain="a.example", key_type="ec384")
        )
        assert updated.certificate.moved_to == "private"
        with pytest.raises(NameNotAllowed, match="'private' is restricted"):
            await harness.certificates.update(
                ALICE, certificate_params(name="web", domain="a.example", san="admin.example")
            )


async def test_protected_name_for_a_moved_certificate_needs_approval_for_the_new_issuer():
    async with open_harness(fallback={"private": MemoryCa()}) as harness:
        await harness.certificates.request(ALICE, certificate_params(domain="a.example"))
        await harness.services.access.teams.save_team("pay", Team(protected_names=("pay.example",)))
        await harness.operations.start_operation(
            BulkOperationKind.MOVE, OperationParams(all=True, to="private"), "administrator"
        )
        with pytest.raises(NameNotAllowed):
            await harness.certificates.update(ALICE, certificate_params(domain="a.example", san="pay.example"))
        assert [request.issuer for request in harness.services.features.approvals.list_requests()] == ["private"]


@pytest.mark.exhaustive
async def test_acme_account_needs_a_grant_for_a_restricted_issuer():
    async with open_acme_test_server() as site:
        restrict(site.harness)
        assert "test" not in (await site.eab(await site.token()))["directories"]
        response, problem = await (await site.registered()).order("www.example.com")
        assert (response.status_code, problem["type"].rpartition(":")[2]) == (403, "unauthorized")
        assert "add 'test' to the allowed issuers of the token" in problem["detail"]
        await (await site.registered(issuers=("test",))).certificate("www.example.com")


@pytest.mark.exhaustive
async def test_acme_account_without_a_grant_renews_only_its_own_certificate():
    async with open_acme_test_server() as site:
        client = await site.registered()
        await client.certificate("www.example.com")
        restrict(site.harness)
        await client.certificate("www.example.com")

        other_client = await site.registered()
        assert (await other_client.order("www.example.com"))[0].status_code == 403
        assert (await client.order("www.example.com", "shop.example.com"))[0].status_code == 403


async def test_name_outside_the_team_limits_is_not_carried_to_another_issuer():
    async with open_harness(fallback={"other": MemoryCa()}) as harness:
        await harness.certificates.request(ALICE, certificate_params(name="old", domain="old.example"))
        await harness.services.access.teams.save_team("alice", Team(names=("*.shop.example",)))
        with pytest.raises(NameNotAllowed, match=r"may not request old\.example"):
            await harness.certificates.request(ALICE, certificate_params(domain="old.example", issuer="other"))
        with pytest.raises(NameNotAllowed, match=r"may not request old\.example"):
            await harness.certificates.update(
                ALICE, certificate_params(name="old", domain="old.example", issuer="other")
            )


@pytest.mark.exhaustive
@pytest.mark.parametrize("expired", [False, True])
@pytest.mark.parametrize(
    ("owner", "team"),
    [
        ("alice", Team(names=("b.example",))),
        ("alice", Team(issuers=("bare",))),
        ("alice", Team(max_certificates=1)),
        ("pay", Team(protected_names=("a.example",))),
    ],
)
async def test_restore_is_authorized_like_a_new_request(owner, team, expired):
    clock = MovableClock()
    async with open_harness(clock=clock) as harness:
        deleted = (await harness.certificates.request(ALICE, certificate_params(domain="a.example"))).certificate.id
        await harness.certificates.request(ALICE, certificate_params(domain="b.example"))
        await harness.removal.delete(deleted, revoke=False)
        if expired:
            clock.at += timedelta(days=400)
            await harness.removal.revocations.run_once()
        await harness.services.access.teams.save_team(owner, team)
        with pytest.raises(NameNotAllowed):
            await harness.services.certificates.restoration.restore(deleted, ALICE)
        await harness.reconciler.resync()
        assert domains_of(harness) == ["b.example"]
        await harness.services.access.teams.save_team(owner, Team())
        await harness.services.certificates.restoration.restore(deleted, ALICE)
        assert domains_of(harness) == ["a.example", "b.example"]


async def test_quota_counts_orders_in_progress():
    ca_answers, refusals = trio.Event(), []

    async def wait_for_ca(_step):
        await ca_answers.wait()

    async def request(domain):
        try:
            await harness.certificates.request(ALICE, certificate_params(domain=domain))
        except NameNotAllowed as error:
            refusals.append(str(error))

    async with open_harness(before=wait_for_ca) as harness:
        await harness.services.access.teams.save_team("alice", Team(max_certificates=2))
        async with trio.open_nursery() as nursery:
            for number in range(8):
                nursery.start_soon(request, f"n{number}.example")
            await trio.testing.wait_all_tasks_blocked()
            ca_answers.set()
        assert len(domains_of(harness)) == 2
        assert len(refusals) == 6
        assert "0 certificates and 2 in progress" in refusals[0]


async def test_failed_order_frees_its_share_of_the_quota():
    async def refuse_once(_step):
        if failures:
            raise failures.pop()

    failures = [IssuanceFailed("the CA refuses")]
    async with open_harness(before=refuse_once) as harness:
        await harness.services.access.teams.save_team("alice", Team(max_certificates=1))
        with pytest.raises(IssuanceFailed):
            await harness.certificates.request(ALICE, certificate_params(domain="a.example"))
        await harness.certificates.request(ALICE, certificate_params(domain="b.example"))


@pytest.mark.exhaustive
async def test_concurrent_transfers_and_restores_keep_to_the_quota():
    async def restore(certificate_id):
        with suppress(NameNotAllowed):
            await harness.services.certificates.restoration.restore(certificate_id, BOB)

    async with open_harness() as harness:
        for number in range(6):
            await harness.certificates.request(BOB, certificate_params(domain=f"n{number}.example"))
        await harness.services.access.teams.save_team("alice", Team(max_certificates=2))
        await harness.services.features.bulk.metadata_changes.transfer_certificates(
            OperationParams(owners=("bob",), to="alice"), lambda *_: None
        )
        assert len(domains_of(harness)) == 2

        deleted = [certificate.id for certificate in harness.state.certificates.records_of_owner("bob")]
        for certificate_id in deleted:
            await harness.removal.delete(certificate_id, revoke=False)
        await harness.services.access.teams.save_team("bob", Team(max_certificates=2))
        async with trio.open_nursery() as nursery:
            for certificate_id in deleted:
                nursery.start_soon(restore, certificate_id)
        assert len(domains_of(harness, "bob")) == 2

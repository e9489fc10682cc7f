"""The approval workflow: what an approval covers, who decides, and what survives restarts and upgrades."""

from __future__ import annotations

from datetime import timedelta

import attrs
import msgspec
import pytest
import trio

from acme_manager.common.errors import AccessDenied, ApprovalPending, Conflict, NameNotAllowed, NotFound
from acme_manager.domain.access.approval import ApprovalParticipant, ApprovalStatus
from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import Scope
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.features.approvals import workflow as approvals_module
from acme_manager.server.services.features.approvals.store import APPROVALS
from tests.fakes.ca import MemoryCa
from tests.fakes.single_node import SingleNode
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.harness import ALICE, FixedClock, MovableClock, certificate_params, open_harness
from tests.unit.server.services.monitoring.alerts.viewers import compute_viewed_alerts

NAME = "api.pay.example"
PROTECTING = Team(protected_names=("*.pay.example",))
ADMIN = ApprovalParticipant(name="Anna (API key)", is_admin=True)
REQUESTER = ApprovalParticipant(name=ALICE.id, token=ALICE)


def member_of(team, **restrictions):
    return ApprovalParticipant(name=f"oidc {team}-member", token=attrs.evolve(ALICE, username=team, **restrictions))


async def ask(harness, name=NAME, caller=ALICE, **params):
    """Request a certificate that needs approval, and return the ID of the approval request."""
    with pytest.raises(ApprovalPending) as pending:
        await harness.certificates.request(caller, certificate_params(domain=name, **params))
    return pending.value.ids[0]


def statuses(harness):
    return {
        (request.name, request.issuer): request.status
        for request in harness.services.features.approvals.list_requests()
    }


async def alert_titles(harness, owner):
    alerts = await compute_viewed_alerts(harness.services, owner)
    return [alert.title for alert in alerts if alert.page == "approvals"]


async def test_approval_covers_only_the_requested_issuer():
    async with open_harness(fallback={"other": MemoryCa()}) as harness:
        await harness.services.access.teams.save_team("pay", PROTECTING)
        request_id = await ask(harness)
        assert await ask(harness) == request_id
        assert await alert_titles(harness, "pay") == [f"alice requests approval for {NAME}"]
        await harness.services.features.approvals.approve(request_id, member_of("pay"))
        assert await alert_titles(harness, "alice") == [
            f"{NAME} for alice was approved: the certificate can now be issued"
        ]
        await harness.certificates.request(ALICE, certificate_params(domain=NAME))
        assert await alert_titles(harness, "alice") == await alert_titles(harness, "pay") == []
        await ask(harness, issuer="other")
        assert statuses(harness) == {(NAME, "test"): ApprovalStatus.APPROVED, (NAME, "other"): ApprovalStatus.PENDING}


async def test_every_protecting_team_must_approve_and_one_denial_blocks():
    async with open_harness() as harness:
        teams, approvals = harness.services.access.teams, harness.services.features.approvals
        await teams.save_team("pay", PROTECTING)
        await teams.save_team("security", Team(protected_names=(NAME,), contact="sec@example"))
        request_id = await ask(harness)
        await approvals.approve(request_id, member_of("pay"))
        await ask(harness)
        await approvals.deny(request_id, member_of("security"))
        await approvals.approve(request_id, member_of("pay"))
        with pytest.raises(NameNotAllowed, match=r"denied by security-member. Ask the team 'security' \(sec@example\)"):
            await harness.certificates.request(ALICE, certificate_params(domain=NAME))
        with pytest.raises(Conflict, match="its status is denied"):
            await approvals.withdraw(request_id, REQUESTER)
        await approvals.approve(request_id, member_of("security"))
        await teams.save_team("late", Team(protected_names=(NAME,)))
        await ask(harness)
        assert approvals.get_request(request_id, ADMIN).outstanding_teams == ["late"]
        await approvals.approve(request_id, ADMIN)
        await harness.certificates.request(ALICE, certificate_params(domain=NAME))


async def test_reason_is_in_the_requesters_alert_and_is_ignored_by_release_0_1_0():
    class EarlierDecision(msgspec.Struct):
        team: str
        status: ApprovalStatus
        by: str = ""
        at: int = 0

    async with open_harness() as harness:
        approvals = harness.services.features.approvals
        await harness.services.access.teams.save_team("pay", PROTECTING)
        denied = await approvals.deny(await ask(harness), member_of("pay"), "Use shop.example")
        (alert,) = await compute_viewed_alerts(harness.services, "alice")
        assert alert.detail == "Reason: Use shop.example"
        (decision,) = denied.decisions
        earlier = msgspec.json.decode(msgspec.json.encode(decision), type=EarlierDecision)
        rewritten = msgspec.json.decode(msgspec.json.encode(earlier), type=type(decision))
        assert rewritten == msgspec.structs.replace(decision, reason="")


async def test_pending_count_follows_requests_and_teams():
    async with open_harness() as harness:
        teams, approvals = harness.services.access.teams, harness.services.features.approvals

        async def count_pending():
            count = await approvals.count_pending_requests(ADMIN)
            assert count == list(statuses(harness).values()).count(ApprovalStatus.PENDING)
            return count

        await teams.save_team("pay", PROTECTING)
        await teams.save_team("security", Team(protected_names=("b.pay.example",)))
        approved, denied, withdrawn, _ = [await ask(harness, f"{label}.pay.example") for label in "abcd"]
        assert await count_pending() == 4
        assert await approvals.count_pending_requests(member_of("security")) == 1
        await approvals.approve(approved, ADMIN)
        await approvals.deny(denied, member_of("security"))
        await approvals.withdraw(withdrawn, REQUESTER)
        assert await count_pending() == 1
        await teams.save_team("security", Team())  # its denial no longer counts
        assert await count_pending() == 2
        await teams.save_team("alice", Team(approved_names=("d.pay.example",)))
        assert await count_pending() == 1
        await teams.save_team("pay", Team())
        assert await count_pending() == 0


async def test_repeated_count_neither_decodes_requests_nor_matches_names(monkeypatch):
    async with open_harness() as harness:
        await harness.services.access.teams.save_team("pay", PROTECTING)
        await ask(harness)
        assert await harness.services.features.approvals.count_pending_requests(ADMIN) == 1
        with monkeypatch.context() as patch:
            patch.delattr(msgspec.json, "decode")
            patch.delattr(Team, "protects_name")
            assert await harness.services.features.approvals.count_pending_requests(ADMIN) == 1


async def test_protecting_one_name_gives_no_wildcard_over_another_teams_names():
    async with open_harness() as harness:
        await harness.services.access.teams.save_team("pay", Team(protected_names=("pay.example",)))
        await harness.services.access.teams.save_team("alice", Team(protected_names=("www.example",)))
        await harness.certificates.request(ALICE, certificate_params(domain="www.example"))
        await ask(harness, "*.example", dns_challenge="dns")


async def test_requests_and_approvals_can_be_withdrawn():
    async with open_harness() as harness:
        approvals = harness.services.features.approvals
        await harness.services.access.teams.save_team("pay", PROTECTING)
        request_id = await ask(harness)
        with pytest.raises(AccessDenied, match="only 'alice' can withdraw"):
            await approvals.withdraw(request_id, member_of("pay"))
        await approvals.withdraw(request_id, REQUESTER)
        assert statuses(harness) == {}
        await approvals.approve(await ask(harness), member_of("pay"))
        with pytest.raises(AccessDenied):
            await approvals.withdraw(request_id, REQUESTER)
        await approvals.withdraw(request_id, member_of("pay"))
        with pytest.raises(Conflict, match="its status is withdrawn"):
            await approvals.approve(request_id, member_of("pay"))
        await approvals.approve(await ask(harness), member_of("pay"))
        stored = await harness.certificates.request(ALICE, certificate_params(domain=NAME))
        await approvals.withdraw(request_id, member_of("pay"))
        await harness.certificates.renew(stored.certificate.id, "due")


async def test_approvers_own_restrictions_apply():
    async with open_harness() as harness:
        approvals = harness.services.features.approvals
        await harness.services.access.teams.save_team("pay", PROTECTING)
        request_id = await ask(harness)
        for outsider in (
            member_of("blog"),
            member_of("pay", domains=("blog.example",)),
            member_of("pay", issuers=("other",)),
            member_of("pay", domains=(NAME,), certificates=(f"pay/test/{NAME}",)),
        ):
            assert await approvals.list_visible_requests(outsider) == []
            with pytest.raises(NotFound):
                await approvals.approve(request_id, outsider)
        for bystander in (
            REQUESTER,
            member_of("pay", scope=(Scope.READ,)),
            attrs.evolve(member_of("pay"), speaks_for_team=False),
            ApprovalParticipant(name="oidc sam", is_auditor=True),
        ):
            assert len(await approvals.list_visible_requests(bystander)) == 1
            for decide in (approvals.approve, approvals.deny):
                with pytest.raises(AccessDenied):
                    await decide(request_id, bystander)
        assert await approvals.list_visible_requests(member_of("pay", scope=(Scope.UPDATE,))) == []
        await approvals.approve(request_id, member_of("pay", domains=("*.pay.example",), issuers=("test",)))


async def test_repeating_requester_cannot_approve_the_request():
    async with open_harness() as harness:
        await harness.services.access.teams.save_team("pay", PROTECTING)
        request_id = await ask(harness)
        await ask(harness, caller=attrs.evolve(ALICE, id="oidc pay-member"))
        with pytest.raises(Conflict, match="can't approve your own request"):
            await harness.services.features.approvals.approve(request_id, member_of("pay"))


async def test_concurrent_decisions_all_count():
    async with open_harness() as harness:
        for team in ("pay", "security"):
            await harness.services.access.teams.save_team(team, PROTECTING)
        request_id = await ask(harness)
        async with trio.open_nursery() as nursery:
            for team in ("pay", "security"):
                nursery.start_soon(harness.services.features.approvals.approve, request_id, member_of(team))
        assert statuses(harness) == {(NAME, "test"): ApprovalStatus.APPROVED}


async def test_open_requests_are_limited_and_expire_but_approvals_stay(monkeypatch):
    monkeypatch.setattr(approvals_module, "MAX_OPEN_REQUESTS_PER_OWNER", 2)
    clock = MovableClock()
    async with open_harness(clock=clock) as harness:
        approvals = harness.services.features.approvals
        await harness.services.access.teams.save_team("pay", PROTECTING)
        await approvals.approve(await ask(harness), ADMIN)
        await approvals.deny(await ask(harness, "a.pay.example"), ADMIN)
        await ask(harness, "b.pay.example")
        with pytest.raises(NameNotAllowed, match="may have at most 2 pending or denied requests"):
            await harness.certificates.request(ALICE, certificate_params(domain="c.pay.example"))
        await ask(harness, "b.pay.example")
        await ask(harness, "c.pay.example", caller=attrs.evolve(ALICE, username="bob"))
        clock.at += timedelta(days=32)
        await harness.base.collections.clean_up()
        assert statuses(harness) == {(NAME, "test"): ApprovalStatus.APPROVED}


@pytest.mark.exhaustive
async def test_requests_survive_a_leader_change_and_a_restart():
    storage, cluster = MemoryStorage(FixedClock()), SingleNode()
    expected = {(NAME, "test"): ApprovalStatus.APPROVED, ("new.pay.example", "test"): ApprovalStatus.PENDING}
    async with open_harness(storage, cluster=cluster) as harness:
        await harness.services.access.teams.save_team("pay", PROTECTING)
        await harness.services.features.approvals.approve(await ask(harness), ADMIN)
        await ask(harness, "new.pay.example")  # the leader stops before it has stored this request
    async with open_harness(storage, cluster=cluster) as successor:
        assert statuses(successor) == expected
    async with open_harness(storage) as restarted:
        assert statuses(restarted) == expected


async def test_records_of_format_16_keep_their_meaning():
    async with open_harness(fallback={"other": MemoryCa()}) as harness:
        approvals, now = harness.services.features.approvals, to_unix_milliseconds(harness.services.clock.now())
        await harness.services.access.teams.save_team("pay", PROTECTING)
        await harness.services.access.teams.save_team("alice", Team(approved_names=(NAME, "unused.pay.example")))
        harness.cluster.put("asked/alice/open.pay.example", b'{"by":"t-1","at":%d,"person":"oidc pay-member"}' % now)
        harness.cluster.put("asked/alice/no.pay.example", b'{"by":"t-1","at":%d,"refused_by":"sam"}' % now)
        await harness.upgrade.storage.run_due_steps()
        ids = {request.name: request.id for request in approvals.list_requests()}
        for issuer in ("test", "other"):
            await harness.certificates.request(ALICE, certificate_params(domain=NAME, issuer=issuer))
            with pytest.raises(NameNotAllowed, match="denied by sam"):
                await harness.certificates.request(ALICE, certificate_params(domain="no.pay.example", issuer=issuer))
        with pytest.raises(Conflict, match="your own request"):
            await approvals.approve(ids["open.pay.example"], member_of("pay"))
        with pytest.raises(NotFound):  # it would cover issuers that this approver may not use
            await approvals.approve(ids["no.pay.example"], member_of("pay", issuers=("test",)))
        await approvals.withdraw(ids["unused.pay.example"], member_of("pay"))
        await ask(harness, "open.pay.example")
        assert harness.services.access.teams.get_team("alice").approved_names == (NAME,)
        assert statuses(harness) == {
            (NAME, ""): ApprovalStatus.APPROVED,
            ("no.pay.example", ""): ApprovalStatus.DENIED,
            ("open.pay.example", "test"): ApprovalStatus.PENDING,
        }


async def test_request_is_stored_before_the_requester_is_told():
    async with open_harness() as harness:
        await harness.services.access.teams.save_team("pay", PROTECTING)
        request_id = await ask(harness)
        assert await harness.base.collections.open(APPROVALS).stored.read(f"alice/{request_id}")

"""Approvals in the web UI: from the preflight check to the certificate that is issued after approval."""

from __future__ import annotations

from functools import partial

import attrs
import pytest
from msgspec.structs import replace

from acme_manager.common.config.model import ApiKey
from acme_manager.domain.access.approval import ApprovalParticipant
from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import COMBINABLE_SCOPES, Scope, hash_secret
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.services.harness import open_harness, token_params
from tests.unit.server.services.monitoring.catalogue.harness import certificate
from tests.unit.server.web.access.helpers import secret_of
from tests.unit.server.web.access.sso import GROUP, member
from tests.unit.server.web.browser import Browser, administrator, owner

pytestmark = pytest.mark.exhaustive

NAME = "api.pay.example"
PROTECTING = Team(protected_names=("*.pay.example",))
OTHER_ADMIN = ApprovalParticipant(name="Ben (API key)", is_admin=True)


async def request_certificate(browser, **fields):
    form = (await browser.get("certificate-request")).form("certificate-request")
    return await browser.submit(form, issuer="test", domain=NAME, **fields)


async def process_queue(api):
    await api.services.features.queued_requests.run_once()
    await api.settle()


async def approve_all(api):
    for request in api.services.features.approvals.list_requests():
        await api.services.features.approvals.approve(request.id, OTHER_ADMIN)
    await process_queue(api)


def issued_names(api):
    return [name.value for certificate in api.harness.state.certificates.records() for name in certificate.identifiers]


async def test_certificate_is_issued_once_it_is_approved():
    async with member() as site, audited(site.api):
        api, shop = site.api, site.browser
        await api.services.access.teams.save_team("pay", PROTECTING)
        form = (await shop.get("certificate-request")).form("certificate-request")
        preflight = await shop.post("certificate-check", form.with_({"issuer": "test", "domain": NAME}))
        assert "protected by the team 'pay'" in preflight.id("approval-required").text
        assert "/api/v1" not in preflight.id("approval-required").text
        assert "to fix first" not in preflight.text
        assert not api.services.features.approvals.list_requests()
        assert "purpose" in (await request_certificate(shop, purpose="x" * 301)).wrong()

        sent = await request_certificate(shop, purpose="<b>Checkout</b>")
        await process_queue(api)
        pending = await shop.follow(sent)
        assert "Pending approval" in pending.root.one("h1").text
        assert ("Withdraw request…" in pending.text, pending.has_form("approval-approve")) == (True, False)
        assert "1 certificate pending approval" in (await shop.get("certificates")).text
        stranger = await owner(api, *Scope, username="blog")
        assert NAME not in (await stranger.get("approvals")).text

        pay = await owner(api, *Scope, username="pay")
        home = await pay.get()
        assert f"shop requests approval for {NAME}" in home.text
        assert home.root.one("main").all("a", href="approvals")
        page = await pay.get("approvals")
        for fact in (NAME, "<b>Checkout</b>", "test", "alice"):
            assert fact in page.id("approval-list").text
        await pay.submit(await pay.open_confirmation(page, "approval-deny"))
        await process_queue(api)
        assert "Denied" in (await shop.follow(sent)).root.one("h1").text
        denied = await shop.get("approvals")
        assert "No certificate has been issued. Denied" in denied.id("unsuccessful").text
        assert "Dismiss" in denied.id("unsuccessful").text
        assert "Cancel certificate request" not in (await shop.follow(sent)).text
        repeated = await request_certificate(shop)
        assert "was denied" in repeated.text
        assert "was denied" not in repeated.id("preflight-results").text
        assert "Denied a request" in (await shop.get("audit")).text
        assert "need approval" not in denied.text
        assert "pending approval" not in (await shop.get("certificates")).text
        assert issued_names(api) == []
        await pay.submit((await pay.get("approvals")).form("approval-approve"))
        await process_queue(api)
        assert issued_names(api) == [NAME]
        assert not api.services.features.queued_requests.list_all()
        by_requester = {(it["action"], it.get("status")) for it in await entries(api) if it["actor"] == "oidc alice"}
        assert {("approval.request", 202), ("certificate.request", 202), ("certificate.issue", None)} <= by_requester
        withdrawn = await pay.submit(await pay.open_confirmation(await pay.get("approvals"), "approval-withdraw"))
        assert "The approval has been withdrawn." in (await pay.follow(withdrawn)).text
        assert "was withdrawn" in (await shop.get()).text


async def test_denial_is_confirmed_and_its_reason_is_shown_to_the_requester():
    reason = "Use <b>shop.example</b>"
    async with member() as site, audited(site.api):
        api, shop = site.api, site.browser
        await api.services.access.teams.save_team("pay", PROTECTING)
        sent = await request_certificate(shop)
        pay = await owner(api, *Scope, username="pay")
        form = await pay.open_confirmation(await pay.get("approvals"), "approval-deny")
        too_long = await pay.submit(form, reason="x" * 201)
        assert "at most 200" in too_long.wrong()["reason"]
        assert too_long.form("approval-deny").values["reason"] == "x" * 201
        assert [request.status for request in api.services.features.approvals.list_requests()] == ["pending"]

        await pay.submit(form, reason=reason)
        for page in (await shop.follow(sent), await shop.get("approvals"), await shop.get(), await pay.get("audit")):
            assert reason in page.text
        await approve_all(api)
        assert reason not in (await shop.get("approvals")).text
        assert (await pay.get(f"approval-deny?id={form.values['id']}")).status == 409


@pytest.mark.parametrize(
    ("changed_team", "error"),
    [
        (Team(groups=("others",)), "the permissions of the requester 'alice' were removed"),
        (Team(groups=(GROUP,), names=("*.shop.example",)), f"'shop' may not request {NAME}"),
    ],
)
async def test_request_is_authorized_again_after_approval(changed_team, error):
    async with member() as site:
        api = site.api
        await api.services.access.teams.save_team("pay", PROTECTING)
        await request_certificate(site.browser)
        await api.services.access.teams.save_team("shop", changed_team)
        await approve_all(api)
        assert issued_names(api) == []
        admin = await administrator(api)
        page = await admin.get("approvals")
        assert error in page.id("unsuccessful").text
        await admin.submit(page.form("approval-dismiss"))
        assert not api.services.features.queued_requests.list_all()


@pytest.mark.parametrize("event", ["token revoked", "token rotated", "request withdrawn", "protecting team deleted"])
async def test_nothing_is_issued_after(event):
    async with open_api() as api:
        await api.services.access.teams.save_team("pay", PROTECTING)
        token, bearer = await api.services.access.tokens.create_token(
            token_params(username="shop", scope=COMBINABLE_SCOPES)
        )
        shop = await Browser(api).log_in(bearer)
        pending = await shop.follow(await request_certificate(shop))
        if event == "token revoked":
            await api.services.access.tokens.revoke_token(token.id)
            await approve_all(api)
        elif event == "token rotated":
            await api.services.access.tokens.rotate_secret(token.id)
            await approve_all(api)
        elif event == "request withdrawn":
            withdrawn = await shop.submit(await shop.open_confirmation(pending, "approval-withdraw"))
            assert "The approval request has been withdrawn." in (await shop.follow(withdrawn)).text
        else:
            await api.services.access.teams.remove_team("pay")
            assert "pending approval" not in (await shop.get("certificates")).text
        await process_queue(api)
        assert issued_names(api) == []
        queue = api.services.features.queued_requests
        assert all(queue.explain_failure(queued) for queued in queue.list_all())


@pytest.mark.parametrize("meanwhile", ["renewed", "edited", "recreated"])
async def test_edit_is_applied_after_approval_unless_it_would_undo_another_change(meanwhile):
    async with member() as site:
        api, shop = site.api, site.browser
        await api.services.access.teams.save_team("pay", PROTECTING)
        form = (await shop.get("certificate-request")).form("certificate-request")
        await shop.submit(form, issuer="test", domain="shop.example")
        await api.settle()
        edit = (await shop.get("certificate-update?owner=shop&issuer=test&domain=shop.example")).form(
            "certificate-update"
        )
        assert (await shop.submit(edit, san=NAME)).goes_to == "approvals?said=approval-queued"
        await api.services.certificates.actions.renew(api.harness.state.certificates.records()[0].id, "due")
        if meanwhile == "recreated":
            await api.harness.removal.delete(api.harness.state.certificates.records()[0].id, revoke=False)
            await shop.submit(form, issuer="test", domain="shop.example")
            await api.settle()
        if meanwhile == "edited":
            await shop.submit(edit, labels="env=prod")
        await approve_all(api)
        assert (NAME in issued_names(api)) == (meanwhile == "renewed")


async def test_queued_request_survives_a_restart():
    async with open_api() as api:
        await api.services.access.teams.save_team("pay", PROTECTING)
        await request_certificate(await administrator(api), owner="shop")
        queued = api.services.features.queued_requests.list_all()
    async with open_harness(api.harness.storage) as restarted:
        assert restarted.services.features.queued_requests.list_all() == queued != []
        assert [request.status for request in restarted.services.features.approvals.list_requests()] == ["pending"]


async def test_administrator_approves_the_request_of_another_but_not_their_own():
    async with open_api() as api:
        keys = tuple(ApiKey(hash=hash_secret(name), purpose=name) for name in ("Anna", "Ben"))
        settings = api.services.settings
        settings.apply_config(attrs.evolve(settings.config, common=attrs.evolve(settings.common, api_keys=keys)))
        await api.services.access.teams.save_team("pay", PROTECTING)
        anna, ben = await Browser(api).log_in("Anna"), await Browser(api).log_in("Ben")
        await request_certificate(anna, owner="shop")
        own = await anna.get("approvals")
        assert not own.has_form("approval-approve")
        withdrawal = await anna.open_confirmation(own, "approval-withdraw")
        assert (await anna.post("approval-approve", withdrawal.values)).status == 409
        await ben.submit((await ben.get("approvals")).form("approval-approve"))
        await process_queue(api)
        assert issued_names(api) == [NAME]


async def test_pending_page_leads_to_the_certificate_however_the_name_was_spelled():
    async with member() as site:
        api, shop = site.api, site.browser
        await api.services.access.teams.save_team("pay", PROTECTING)
        form = (await shop.get("certificate-request")).form("certificate-request")
        sent = await shop.submit(form, issuer="test", domain="Bücher.PAY.example.")
        assert "Pending approval" in (await shop.follow(sent)).root.one("h1").text
        await approve_all(api)
        assert "Not deployed yet" in (await shop.follow(sent)).root.one("h1").text


async def test_approvals_and_audit_log_show_the_name_of_a_token():
    async with open_api() as api, audited(api):
        await api.services.access.teams.save_team("pay", PROTECTING)
        admin = await administrator(api)
        form = (await admin.get("token-create")).form("token-create")
        bearer = secret_of(await admin.submit(form, username="shop", token_name="ann", scope=("read", "create")))
        (token,) = api.services.access.tokens.list_tokens()
        await api.client.post(
            "/api/v1/certificate",
            json={"issuer": "test", "domain": NAME},
            headers={"Authorization": f"Bearer {bearer}"},
        )
        approvals = (await admin.get("approvals")).text
        assert "by token 'ann'" in approvals
        assert token.id not in approvals
        await entries(api)
        assert "ann (API token)" in (await admin.get("audit")).text


async def test_canceling_a_certificate_request_says_that_its_approval_request_stays():
    async with member() as site:
        api, shop = site.api, site.browser
        await api.services.access.teams.save_team("pay", PROTECTING)
        await request_certificate(shop)
        page = await shop.get("approvals")
        assert "Cancel certificate request" in page.id("queued").text
        canceled = await shop.follow(await shop.submit(page.form("approval-dismiss")))
        assert "Its approval requests are unchanged" in canceled.text
        assert not api.services.features.queued_requests.list_all()
        assert [request.status for request in api.services.features.approvals.list_requests()] == ["pending"]


async def remove_requester(api):
    await api.services.access.teams.save_team("shop", Team(groups=("others",)))


async def remove_approval_request(api):
    await api.services.features.approvals.remove_owner_requests("shop")


async def end_protection(api):
    await api.services.access.teams.save_team("pay", Team())


async def limit_team(api, **limits):
    await api.services.access.teams.save_team("shop", replace(api.harness.state.get_team("shop"), **limits))


async def fill_quota(api):
    await limit_team(api, max_certificates=1)
    api.harness.state.publish_certificate(certificate("other.example", "shop"))


@pytest.mark.parametrize(
    ("change", "reason"),
    [(fill_quota, "certificate quota is 1"), (partial(limit_team, names=("a.example",)), "a.example")],
)
async def test_requester_and_approver_learn_that_a_team_limit_stops_the_request(change, reason):
    async with member() as site:
        await site.api.services.access.teams.save_team("pay", PROTECTING)
        sent = await request_certificate(site.browser)
        await change(site.api)
        page = await site.browser.follow(sent)
        assert reason in page.text
        assert "automatically once it is approved" not in page.text
        admin = await administrator(site.api)
        approved = await admin.submit((await admin.get("approvals")).form("approval-approve"))
        assert "the certificate can't be issued" in (await admin.follow(approved)).text


@pytest.mark.parametrize("change", [remove_requester, remove_approval_request, end_protection])
async def test_request_that_no_approval_can_complete_is_not_promised(change):
    async with member() as site:
        api = site.api
        await api.services.access.teams.save_team("pay", PROTECTING)
        sent = await request_certificate(site.browser)
        admin = await administrator(api)

        async def list_promises():
            (queued,) = await (await api.client.get("/api/v1/approvals/queued", headers=ADMIN)).get_json()
            pages = (await admin.get("approvals"), await admin.follow(sent))
            return [not queued["error"], *("automatically once it is approved" in page.text for page in pages)]

        assert await list_promises() == [True, True, True]
        await change(api)
        assert await list_promises() == [False, False, False]
        await process_queue(api)
        for request in api.services.features.approvals.list_requests():
            if request.status == "pending":
                await api.services.features.approvals.approve(request.id, OTHER_ADMIN)
        await process_queue(api)
        assert issued_names(api) == []

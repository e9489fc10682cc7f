"""The scenes of the demo cluster, which has data on every page. In the last scenes, its nodes fail."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from urllib.parse import urlencode, urljoin

from playwright.sync_api import Page

from acme_manager.common.storage.keys import FENCE
from tests.browser.browser_user import BrowserUser
from tests.browser.demo import SHOP
from tests.browser.endpoints import build_endpoint_id
from tests.browser.environment import Stage
from tests.browser.pages import at_provider
from tests.browser.server_thread import ServerThread
from tests.browser.tour.harness import Scene, Visitors, check, click, expand, fill, follow, submit, wait_for
from tests.browser.tour.sample_data import SampleData, add_sample_data, add_web_team
from tests.support.faults import Answer
from tests.support.node import API_KEY
from tests.support.servers.openbao import CERTIFICATES

_SHOP = urlencode(SHOP)
_HOST = "owner=web&host=lb-1.example.test"
_SELECT_CERTIFICATE = check("[name=serials]")


def scenes(site: ServerThread[Stage], visitors: Visitors) -> Iterator[Scene]:
    """Yield the scenes in order."""
    stage = site.value
    admin = visitors.add(stage.url, API_KEY)
    yield from _bulk_operation_scenes(admin)  # first, while the demo's operation is running
    data = site.call(add_sample_data, stage)
    owner = visitors.add(stage.url, data.web_token)
    yield from _overview_scenes(admin)
    yield from _certificate_scenes(admin)
    yield from _certificate_form_scenes(owner)
    yield from _discovery_scenes(admin, owner, data)
    yield from _endpoint_scenes(admin, owner)
    yield from _host_scenes(admin, data)
    yield from _approval_scenes(admin, owner)
    yield from _issuer_and_report_scenes(admin)
    yield from _token_scenes(admin, data)
    yield from _team_and_receiver_scenes(admin)
    yield from _role_scenes(stage, visitors, owner, data)
    yield from _team_member_scenes(site, visitors, admin)
    yield Scene("operation-finished", admin, "operation?id=1", wait_for("Finished"))
    yield from _cluster_scenes(site, admin)


def _bulk_operation_scenes(admin: BrowserUser) -> Iterator[Scene]:
    yield Scene("operation", admin, "operation?id=1")
    yield Scene("operations", admin, "operations")
    yield Scene("operation-abort", admin, "operation-abort?id=1")
    form = "operation-new?owners=web&kind=replace"
    yield Scene("operation-new", admin, form, expand)
    yield Scene("operation-new-error", admin, form, fill("days", "-1"), submit("Preview"), status=400)
    yield Scene("operation-preview", admin, form, submit("Preview"))
    yield Scene("operation-labels", admin, "certificates", _SELECT_CERTIFICATE, submit("Edit labels"))
    yield Scene("operation-transfer", admin, "certificates", _SELECT_CERTIFICATE, submit("Change owner"))


def _overview_scenes(admin: BrowserUser) -> Iterator[Scene]:
    yield Scene("home", admin, "")
    yield Scene("home-expanded", admin, "", expand)
    open_silence_form = click(".alert:has(a[href^='certificate']) a[href^='alert-silence'] >> nth=0")
    yield Scene("alert-silence", admin, "", expand, open_silence_form, wait_for("The silence ends early"))
    yield Scene("home-account-menu", admin, "", click("#account-menu summary"))
    yield Scene("find", admin, "find?q=example")
    yield Scene("find-nothing", admin, "find?q=zzzz")
    search = click("[data-open-search]"), lambda page: page.keyboard.type("shop"), wait_for("shop.example.test")
    yield Scene("find-dialog", admin, "teams", *search)
    yield Scene("not-found", admin, "certificate?owner=web&issuer=public&domain=none.example.test", status=404)


def _certificate_scenes(admin: BrowserUser) -> Iterator[Scene]:
    yield Scene("certificates", admin, "certificates")
    yield Scene("certificates-selected", admin, "certificates?owner=db", _SELECT_CERTIFICATE)
    yield Scene("certificates-no-match", admin, "certificates?q=zzzz")
    yield Scene("certificate", admin, f"certificate?{_SHOP}", expand)
    yield Scene("certificate-menu", admin, f"certificate?{_SHOP}", click("#more-menu summary"))
    yield Scene("certificate-download", admin, f"certificate?{_SHOP}", click("#download-menu summary"))
    yield Scene("certificate-guide", admin, f"certificate?{_SHOP}&tab=installation&target=laptop")
    for tab in ("deployments", "history", "installation"):
        yield Scene(f"certificate-{tab}", admin, f"certificate?{_SHOP}&tab={tab}")
    for name, query in {
        "expired-on-host": "owner=web&issuer=public&domain=api.example.test",
        "renewal-failed": "owner=mail&issuer=public&domain=old.nowhere.example",
        "request-failed": "owner=web&issuer=public&domain=new.nowhere.example",
        "deleted": "owner=web&issuer=public&domain=staging.example.test",
        "of-acme-client": "owner=web&name=wiki.example.test-4b1f09ce27",
    }.items():
        yield Scene(f"certificate-{name}", admin, f"certificate?{query}")


def _certificate_form_scenes(owner: BrowserUser) -> Iterator[Scene]:
    yield Scene("form-request-empty", owner, "certificate-request")
    yield Scene("form-request", owner, "certificate-request?issuer=public&domain=*.blog.example.test", expand)
    yield Scene("form-request-csr", owner, "certificate-request", expand, check("[name=key][value=csr]"))
    yield Scene("form-request-protected", owner, "certificate-request?issuer=public&domain=new.pay.example.test")
    invalid_name = fill("domain", "not_a..name"), submit("Request")
    yield Scene("form-request-error", owner, "certificate-request?issuer=public", *invalid_name, status=400)
    for action in ("update", "revoke", "revoke-earlier", "replace-key", "delete", "pkcs12"):
        yield Scene(f"form-{action}", owner, f"certificate-{action}?{_SHOP}")
    yield Scene("form-import", owner, "certificate-import")
    yield Scene("form-import-error", owner, "certificate-import", submit("Import"), status=400)
    yield Scene("form-csr", owner, "csr-create")
    yield Scene("csr", owner, "csr-create?domain=bought.example.test", submit("Get the CSR"), expand)
    yield Scene("csrs", owner, "csrs")
    yield Scene("form-automate", owner, f"certificate-automate?{_SHOP}")
    yield Scene("form-revoke-error", owner, f"certificate-revoke?{_SHOP}", submit("Revoke"), status=400)
    yield Scene("form-copy", owner, f"certificate-copy?{_SHOP}")
    yield Scene("form-key", owner, f"certificate-key?{_SHOP}")
    yield Scene("form-pkcs12-error", owner, f"certificate-pkcs12?{_SHOP}", submit("Download"), status=400)


def _discovery_scenes(admin: BrowserUser, owner: BrowserUser, data: SampleData) -> Iterator[Scene]:
    yield Scene("discovery", admin, "findings")
    yield Scene("discovery-certificate", admin, f"finding?id={data.discovered_id}", expand)
    yield Scene("discovery-import", owner, "findings-add")
    yield Scene("discovery-import-error", owner, "findings-add", fill("text", "hello"), submit("Import"), status=400)
    yield Scene("discovery-delete", admin, f"finding-delete?id={data.discovered_id}")


def _endpoint_scenes(admin: BrowserUser, owner: BrowserUser) -> Iterator[Scene]:
    endpoint_id = build_endpoint_id("web")
    yield Scene("endpoints", admin, "endpoints")
    yield Scene("endpoint", owner, f"endpoint?id={endpoint_id}")
    yield Scene("endpoints-import", admin, "endpoints-import")
    yield Scene("endpoint-add", admin, "endpoint-form")
    yield Scene("endpoint-remove", owner, f"endpoint-remove?id={endpoint_id}")
    yield Scene("endpoints-lan", admin, "endpoints-lan?certificate=web/public/www.example.test")
    yield Scene("endpoints-of-certificate", owner, "endpoints-of-certificate?certificate=web/public/www.example.test")


def _host_scenes(admin: BrowserUser, data: SampleData) -> Iterator[Scene]:
    yield Scene("health", admin, "health")
    yield Scene("hosts", admin, "hosts")
    yield Scene("hosts-no-match", admin, "hosts?q=zzzz")
    yield Scene("host", admin, f"host?{_HOST}")
    yield Scene("host-sync-permission", admin, f"host?{_HOST}", click("#sync-permission summary"))
    grant_form = (click("#sync-permission summary"), click("#grant-names summary"))
    yield Scene("host-grant-form", admin, f"host?{_HOST}", *grant_form)
    public_suffix = (fill("grant_zones", "co.uk"), submit("Grant names"))
    yield Scene("host-grant-error", admin, f"host?{_HOST}", *grant_form, *public_suffix, status=400)
    yield Scene("host-add", admin, "host-add")
    yield Scene("host-add-error", admin, "host-add", submit("Continue with this certificate"), status=400)
    yield Scene("host-acme-target", admin, "host-add?target=simple-acme")
    install = f"host-add?certificate={'/'.join(SHOP.values())}"
    yield Scene("host-install-command", admin, install, submit("Get the install command"))
    yield Scene("host-migrate", admin, "host-migrate")
    yield Scene("host-migration", admin, "host-migrate", _receive_proposal)
    yield Scene("host-migration-confirmed", admin, "host-migrate", _confirm_proposal)
    yield Scene("install-commands", admin, "install-commands")
    yield Scene("host-lock-out", admin, f"host-lock-out?{_HOST}")
    yield Scene("host-lock-out-error", admin, f"host-lock-out?{_HOST}", submit("Lock out host"), status=400)
    yield Scene("host-move-keys", admin, "host-move-keys?owner=web&host=shop-1")
    yield Scene("hosts-dismiss", admin, f"hosts-dismiss?{_HOST}")
    yield Scene("host-remove", admin, f"host-remove?id={data.host_token_id}")


def _receive_proposal(page: Page) -> None:
    """Create an install command, and submit a host's proposal, which the open page then shows."""
    page.fill("[name=owner]", "web")
    page.select_option("[name=issuer]", SHOP["issuer"])
    submit("Get the install command")(page)
    code = re.search(r"/install/([\w-]+)", page.inner_text("#install-command"))[1]
    certificates = [
        {
            "key": site,
            "names": [f"{site}.example.test", f"www.{site}.example.test"],
            "used_by": [f"nginx (/etc/nginx/sites-available/{site}.example.test)"],
            "old_client": "certbot",
            "key_type": "rsa2048" if site == "lawyer" else "ec256",
        }
        for site in ("bakery", "dentist", "florist", "forum", "garage", "hotel", "lawyer", "museum", "wiki", "yoga")
    ]
    certificates[3]["unselected_reason"] = "a TLSA record pins the key"
    certificates[4]["stops"] = ["certbot's certificate garage.example.test will no longer be renewed."]
    proposal = {"certificates": certificates, "searched": ["/etc", "/usr/local/etc"]}
    body = {"code": code, "secret": "s" * 32, "host": "web-7", "proposal": proposal}
    assert page.request.post(urljoin(page.url, "/api/v1/invitation/migration"), data=body).ok
    wait_for("Migrate the selected certificates")(page)


def _confirm_proposal(page: Page) -> None:
    _receive_proposal(page)
    select_all = page.get_by_role("checkbox", name="Select all")
    select_all.press("Space")
    assert page.locator("[name=keys]:not(:checked)").count() == 0
    page.get_by_role("checkbox", name="yoga.example.test").press("Space")
    assert not select_all.is_checked()
    submit("Migrate the selected certificates")(page)


def _approval_scenes(admin: BrowserUser, owner: BrowserUser) -> Iterator[Scene]:
    yield Scene("approvals", admin, "approvals")
    yield Scene("approvals-of-requester", owner, "approvals")
    yield Scene("approvals-queued-certificate", owner, "certificate?owner=web&issuer=public&domain=pay.example.test")
    yield Scene("approvals-deny", admin, "approvals", follow("Deny"))
    yield Scene("approvals-withdraw-approval", admin, "approvals", follow("Withdraw approval"))
    yield Scene("approvals-withdraw-request", owner, "approvals", follow("Withdraw request"))
    yield Scene("approvals-acme-clients", admin, "acme-clients")
    yield Scene("approvals-acme-client-deny", admin, "acme-clients", follow("Deny"))
    yield Scene("approvals-acme-clients-clear", admin, "acme-clients", follow("Clear list"))


def _issuer_and_report_scenes(admin: BrowserUser) -> Iterator[Scene]:
    yield Scene("issuers", admin, "issuers")
    yield Scene("issuer", admin, "issuer?name=public", expand)
    yield Scene("issuer-rate-limits", admin, "ratelimits")
    yield Scene("dns", admin, "dns")
    yield Scene("dns-propagation", admin, "dns?tab=propagation")
    yield Scene("dns-supported", admin, "dns?tab=supported&q=cloud")
    test_zone = click(".dns-test-form button")
    yield Scene("dns-test", admin, "dns", fill("domain", "example.test"), test_zone, wait_for("The DNS test"))
    unknown_zone = fill("domain", "nowhere.example")
    yield Scene("dns-test-failed", admin, "dns", unknown_zone, test_zone, wait_for("The DNS test failed"))
    invalid_domain = fill("domain", "not_a..name")
    yield Scene("dns-test-error", admin, "dns", invalid_domain, test_zone, wait_for("not_a..name"), status=400)
    yield Scene("report-inventory", admin, "inventory")
    yield Scene("report-compliance", admin, "readiness")
    yield Scene("audit", admin, "audit")
    yield Scene("audit-no-match", admin, "audit?q=zzzz")
    yield Scene("audit-verify", admin, "audit-verify")


def _token_scenes(admin: BrowserUser, data: SampleData) -> Iterator[Scene]:
    token = f"id={data.token_id}"
    yield Scene("tokens", admin, "tokens")
    yield Scene("token", admin, f"token?{token}")
    yield Scene("token-eab", admin, f"token?{token}", click("#more-menu summary"), submit("EAB credentials"))
    yield Scene("token-create", admin, "token-create", expand)
    yield Scene("token-create-error", admin, "token-create", submit("Create token"), status=400)
    prefilled = f"token-create?certificate={'/'.join(SHOP.values())}"
    yield Scene("token-created", admin, prefilled, submit("Create token"))
    yield Scene("agent-token-create", admin, "agent-token-create", expand)
    yield Scene("agent-token-created", admin, f"agent-{prefilled}", submit("Create token"))
    yield Scene("acme-client-create", admin, "acme-client-create")
    yield Scene("tokens-without-host", admin, "tokens?type=without-host")
    for action in ("replace", "extend", "rotate", "limit", "revoke"):
        yield Scene(f"token-{action}", admin, f"token-{action}?{token}")
    yield Scene("token-revoke-error", admin, f"token-revoke?{token}", submit("Revoke token"), status=400)
    yield Scene("token-access-review", admin, f"access-review?token={data.token_id}")
    yield Scene("offboarding", admin, "offboarding")
    yield Scene("certificates-deleted", admin, "certificates-deleted")
    yield Scene("restore-review", admin, "restore-review")


def _team_and_receiver_scenes(admin: BrowserUser) -> Iterator[Scene]:
    yield Scene("teams", admin, "teams")
    yield Scene("team", admin, "team-details?owner=pay")
    yield Scene("team-new", admin, "team")
    invalid_team = fill("owner", "shop"), fill("names", "shop..example.test"), submit("Create team")
    yield Scene("team-new-error", admin, "team", *invalid_team, status=400)
    yield Scene("team-created", admin, "team", fill("owner", "db"), submit("Create team"))
    yield Scene("team-edit", admin, "team?owner=pay")
    yield Scene("team-delete", admin, "team-remove?owner=pay")
    yield Scene("team-delete-with-tokens", admin, "team-remove?owner=mail", expand)
    yield Scene("receivers", admin, "notifications")
    yield Scene("receivers-test-failed", admin, "notifications", submit("Send test"))
    yield Scene("receiver-new-slack", admin, "receiver-edit?type=slack")
    yield Scene("receiver-new-email", admin, "receiver-edit?type=email")
    yield Scene("receiver-new-webhook", admin, "receiver-edit?type=webhook")
    yield Scene("receiver-new-error", admin, "receiver-edit?type=slack", submit("Add receiver"), status=400)
    yield Scene("receiver-edit", admin, "receiver-edit?edited=pay-on-call")
    yield Scene("receiver-delete", admin, "receiver-delete?name=pay-on-call")


def _role_scenes(stage: Stage, visitors: Visitors, owner: BrowserUser, data: SampleData) -> Iterator[Scene]:
    stranger = visitors.add(stage.url)
    yield Scene("login", stranger, "login")
    yield Scene("login-error", stranger, "login", fill("secret", "wrong"), submit("Log in"), status=401)
    yield Scene("login-logged-out", stranger, "login?ended=1")
    yield Scene("role-owner-home", owner, "")
    yield Scene("role-owner-forbidden", owner, "teams", status=403)
    reader = visitors.add(stage.url, data.read_token)
    yield Scene("role-reader-certificate", reader, f"certificate?{_SHOP}")
    yield Scene("role-reader-hosts", reader, "hosts")
    member = _log_in_team_member(stage, visitors)
    yield Scene("role-member-home", member, "", click("#account-menu summary"))
    yield Scene("role-member-installation", member, f"certificate?{_SHOP}&tab=installation")


def _team_member_scenes(site: ServerThread[Stage], visitors: Visitors, admin: BrowserUser) -> Iterator[Scene]:
    site.call(add_web_team, site.value)
    member = _log_in_team_member(site.value, visitors)
    yield Scene("role-team-tokens", member, "tokens")
    yield Scene("role-team-details", member, "team-details?owner=web")
    invite = submit("Create invitation link")
    yield Scene("user-link", admin, "users", fill("name", "anna"), invite)
    yield Scene("user-invitation", admin, "users", fill("name", "ben"), invite, _open_invitation_link)
    yield Scene("users", admin, "users")
    yield Scene("user-demote", admin, "users", _open_demotion_form)
    yield Scene("user-remove", admin, "user-offboard?api_key=anna")
    yield Scene("user-offboard", admin, "user-offboard?user=alice")
    yield Scene("user-offboarded", admin, "user-offboard?user=alice", fill("typed", "alice"), submit("Offboard"))


def _cluster_scenes(site: ServerThread[Stage], admin: BrowserUser) -> Iterator[Scene]:
    stage = site.value
    yield Scene("cluster", admin, "cluster", expand)
    yield Scene("cluster-resync", admin, "cluster", expand, submit("Resync with storage"))
    [follower] = stage.cluster.others(stage.leader, stage.node)
    site.run(follower.program.kill)
    yield Scene("cluster-node-down", admin, "cluster", wait_for("Remove…"))
    yield Scene("cluster-remove-node", admin, "cluster", wait_for("Remove…"), follow("Remove"))
    site.run(stage.leader.program.kill)
    site.run(lambda: _prevent_takeover(stage))
    yield Scene("cluster-quorum-lost", admin, "", wait_for("Quorum lost"))
    yield Scene("cluster-read-only", admin, "certificates", wait_for("read-only"))


def _log_in_team_member(stage: Stage, visitors: Visitors) -> BrowserUser:
    member = at_provider(visitors.add(stage.below), "alice")
    member.leave_page()  # ends live updates, which would fail when the last scenes stop nodes
    return member


def _prevent_takeover(stage: Stage) -> None:
    """Make every claim of the fence record fail. Otherwise, the last node takes over within a minute."""
    conflict = Answer(400, body=b'{"errors": ["check-and-set parameter did not match the current version"]}')
    fence_path = re.escape(FENCE.build_path(CERTIFICATES))
    stage.cluster.to_bao.plan(conflict, on=f"^(POST|PUT) .*/data/{fence_path}", times=math.inf)


def _open_demotion_form(page: Page) -> None:
    page.goto(page.locator("a[href^=user-demote]").first.evaluate("link => link.href"))


def _open_invitation_link(page) -> None:
    page.goto(page.locator("main .copyable code").inner_text())

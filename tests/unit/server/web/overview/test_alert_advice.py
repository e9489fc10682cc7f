"""Each alert of docs/operations/alert-runbooks.md is shown with its remedy until the cause is fixed.

Alerts that need real servers are in tests/integration/alerts/test_runbook_advice.py.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from functools import partial
from typing import Any

import attrs
import httpx
import pytest

from acme_manager.common import errors
from acme_manager.common.config.stored_entries import with_stored_entries
from acme_manager.common.errors import AcmeProblemDocument
from acme_manager.domain.access.team import Team
from acme_manager.domain.alerts.runbook import DefiningFiles, build_runbook_link, get_runbook_entry
from acme_manager.domain.certificates.disclosure import KeyDisclosure, derive_key_identifier
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from acme_manager.server.issuance.responses import CaDirectoryForbidden, CaInternalError, NonAcmeResponse
from acme_manager.server.issuance.transport import CaResponse
from acme_manager.server.services.backup.backup import LastBackupRecord
from acme_manager.server.services.node_checks.monitors import check_foreign_cluster_nodes
from acme_manager.server.services.renewal.ari import MovedRenewalWindows, moved_window_entries
from acme_manager.server.services.runtime.readiness import HealthResults
from tests.fakes.single_node import SingleNode
from tests.integration.site import case
from tests.unit.server.api.cluster.forecasts import issued
from tests.unit.server.api.harness import ADMIN, Api, open_api
from tests.unit.server.api.issuers.issuer_settings import CA, send
from tests.unit.server.services.harness import ALICE, NOW, MovableClock, certificate_params
from tests.unit.server.services.limits.nodes import pause_new_orders
from tests.unit.server.services.monitoring.alerts.viewers import compute_viewed_alerts
from tests.unit.server.web.browser import Browser, administrator

pytestmark = pytest.mark.exhaustive

ACME = "urn:ietf:params:acme:error:"
FILES = DefiningFiles(issuer="config.yml")  # where the issuers of the harness are defined
CAUSES = {
    "ca_unavailable": errors.IssuerUnavailable("it does not answer"),
    "timeout": errors.IssuanceTimedOut("it took longer than 2 s"),
    "account": errors.AccountRefused("the account is deactivated"),
    "private_ca": errors.PrivateCaFault("unknown role: clients"),
    "wrong_certificate": errors.CertificateRejected("the certificate does not cover www.example.com", ""),
    "order_held": errors.OrderHeld("nothing was ordered: the issuer uses a staging CA"),
    "paused": errors.IssuanceFailed(
        "refused", AcmeProblemDocument(f"{ACME}rateLimited", "see https://ca.test/unpause")
    ),
    "caa": errors.IssuanceFailed("refused", AcmeProblemDocument(f"{ACME}caa", "forbidden")),
    "dns": errors.DnsFailed("the record is not visible"),
    "credentials": errors.DnsFailed("bad signature", cause="credentials"),
    "unknown_zone": errors.DnsFailed("no such zone", cause="zone"),
    "challenge": errors.IssuanceFailed("refused", AcmeProblemDocument(f"{ACME}connection", "nobody answers")),
    "response": errors.ChallengeFailed("the folder can't be written"),
    "key": errors.IssuanceFailed("refused", AcmeProblemDocument(f"{ACME}badCSR", "this key is known to others")),
    "rejected": errors.IssuanceFailed("refused", AcmeProblemDocument(f"{ACME}rejectedIdentifier", "not for us")),
    "configuration": errors.InputRejected("there is no such profile"),
    "cancelled": errors.OrderCancelled("the order was cancelled on request"),
    "hook": errors.OrderRejectedByHook("the plugin 'quota' says no"),
    "storage": errors.StorageUnavailable("Vault is sealed"),
    "cluster": errors.NotLeader("there is no leader"),
}


async def test_every_request_failure_shows_remedy_until_request_succeeds() -> None:
    broken: list[Exception] = []

    async def before(_step: str) -> None:
        if broken:
            raise broken[0]

    async with open_api(before=before) as api:
        admin = await administrator(api)
        for cause, error in CAUSES.items():
            with case(cause):
                runbook_entry, request_body = (
                    get_runbook_entry(cause),
                    {"issuer": "test", "domain": f"{cause.replace('_', '-')}.example.com"},
                )
                broken.append(error)
                response = await api.client.post("/api/v1/certificate", json=request_body, headers=api.token())
                assert response.status_code >= 400
                explained = await api.client.get((await response.get_json())["type"])
                (alerts,) = (await admin.json()).json["wrong"]
                assert alerts["condition"]["cause"] == cause
                assert alerts["condition"]["advice"].startswith(runbook_entry.with_files(FILES).advice)
                if cause in {"hook", "response", "storage", "ca_unavailable", "private_ca"}:
                    assert runbook_entry.combined_advice in await explained.get_data(as_text=True)
                broken.clear()  # the user has applied the remedy
                response = await api.client.post("/api/v1/certificate", json=request_body, headers=api.token())
                assert response.status_code == 201
                assert (await admin.json()).json["wrong"] == []


GATEWAY_RESPONSE = CaResponse(403, httpx.Headers(), b"", NOW, httpx.URL("https://ca.test/new-order"))
DISTANT_FAILURE = AcmeProblemDocument(f"{ACME}dns", "During secondary validation: query timed out")
DUPLICATES = AcmeProblemDocument(f"{ACME}rateLimited", "too many certificates for this exact set of identifiers")
SPECIFIC_CAUSES = {
    "duplicate limit": ("rate_limit", errors.IssuerRateLimited("refused", DUPLICATES)),
    "not ACME": ("ca_unavailable", NonAcmeResponse("test", "new order", GATEWAY_RESPONSE)),
    "secondary validation": ("dns", errors.DomainValidationFailed("refused", DISTANT_FAILURE)),
    "record missed": ("dns", errors.DnsRecordMissed("refused", AcmeProblemDocument(f"{ACME}dns", "NXDOMAIN"))),
    "CA stalled": ("ca_unavailable", errors.OrderStalled("the CA is still validating the names")),
    "CA directory": ("ca_unavailable", CaDirectoryForbidden("specified role not allowed by ACME policy")),
    "CA error": ("ca_unavailable", CaInternalError("the CA answered 500")),
    "order failed": ("rejected", errors.OrderLost("the order is gone")),
    "private CA refused": ("rejected", errors.PrivateCaRefused("common name not allowed by this role")),
    "login refused": ("storage", errors.StorageLoginRefused("invalid role or secret ID")),
    "rights": ("storage", errors.StorageDenied("permission denied")),
    "dnssec": ("dns", errors.IssuanceFailed("refused", AcmeProblemDocument(f"{ACME}dnssec", "bogus"))),
    "CA lookup": ("dns", errors.DomainValidationFailed("refused", AcmeProblemDocument(f"{ACME}dns", "NXDOMAIN"))),
    "propagation": ("dns", errors.DnsFailed("not visible", cause="propagation")),
    "TSIG response": ("dns", errors.DnsFailed("does not verify", cause="signature")),
    "no DNS credentials": ("unknown_zone", errors.DnsCredentialsMissing("no credentials")),
    "TSIG clock": ("dns", errors.DnsFailed("BADTIME", cause="clock")),
    "client": ("rejected", errors.AcmeClientLost("the ACME client did not reconnect")),
    "DNS provider unavailable": ("dns", errors.DnsFailed("status 503", cause="unavailable")),
    "internal": ("internal", errors.AcmeManagerError("unexpected")),
}


async def test_failures_with_the_same_api_cause_get_their_own_advice_and_link():
    raised = []

    async def before(_step):
        raise raised[-1]

    async with open_api(before=before) as api:
        admin, headers = await administrator(api), api.token()
        for key, (cause, error) in SPECIFIC_CAUSES.items():
            with case(key):
                raised.append(error)
                await api.client.post(
                    "/api/v1/certificate", json={"issuer": "test", "domain": "a.example"}, headers=headers
                )
                (group,) = (await admin.json()).json["wrong"]
                assert group["condition"]["cause"] == cause
                assert get_runbook_entry(key).with_files(FILES).advice in group["condition"]["advice"]
                assert (await admin.get()).root.one("a", href=build_runbook_link(key)).text == "Troubleshooting"


async def test_error_response_and_alert_have_the_advice_for_their_reader():
    async def before(_step):
        raise CAUSES["private_ca"]

    entry = get_runbook_entry("private_ca")
    request = {"issuer": "test", "domain": "a.example"}
    async with open_api(before=before) as api:
        for headers, in_error, in_alert in (
            (api.token(), entry.combined_advice, entry.user_advice),
            (ADMIN, entry.advice, f"{entry.advice} Then try again."),
        ):
            response = await api.client.post("/api/v1/certificate?owner=alice", json=request, headers=headers)
            assert (await response.get_json())["remedy"] == in_error
            alerts = await (await api.client.get("/api/v1/alerts", headers=headers)).get_json()
            assert [alert["remedy"] for alert in alerts if alert["certificates"]] == [in_alert]


async def test_advice_for_a_failed_issuer_check_depends_on_the_error_and_the_issuer_type():
    async with open_api() as api:
        view, settings, findings = (
            AdminView(api, await administrator(api)),
            api.services.settings,
            api.harness.issuer_health,
        )
        issuers = {
            **settings.issuers,
            "bare": attrs.evolve(settings.issuers["bare"], type="vault-pki", restricted=True),
        }
        settings.apply_config(attrs.evolve(settings.config, issuers=issuers))
        for key, issuer, error in (
            ("ca_unavailable", "test", errors.AcmeDirectoryUnavailable("no answer")),
            ("issuer account", "test", errors.AccountRefused("the account is deactivated")),
            ("private CA unavailable", "bare", errors.AcmeDirectoryUnavailable("Vault is sealed")),
            ("private_ca", "bare", errors.AccountRefused("storage denies read on pki/issuer")),
        ):
            findings.record_check(issuer, error)
            (for_owner,) = await compute_viewed_alerts(api.services, "alice")
            assert for_owner.detail.endswith(f"{str(error)[1:]}. {get_runbook_entry(key).user_advice}")
            async with view.expect_alert(key, issuer):
                findings.record_check(issuer, None)
        findings.record_check("test", None, chain_defect="the root 'CN=Old' is retired")
        async with view.expect_alert("CA chain", "test"):
            findings.record_check("test", None)
        findings.record_check("test", None, own_end=NOW)
        async with view.expect_alert("CA expiry", "test"):
            findings.record_check("test", None)


async def test_exposed_key_and_late_acme_client_alert_until_certificate_is_replaced() -> None:
    clock = MovableClock()
    async with open_api(clock=clock) as api:
        admin, certificates = await administrator(api), api.harness.state.certificates
        record = (await api.harness.certificates.request(ALICE, certificate_params(domain="a.example"))).certificate
        disclosure = KeyDisclosure(certificate=record.id.key, key=derive_key_identifier(record), found_at=0)
        api.harness.state.disclosures.publish(record.id.key, disclosure)
        (alerts,) = (await admin.json()).json["wrong"]
        assert alerts["condition"]["advice"] == get_runbook_entry("disclosed").advice
        await api.harness.certificates.renew(record.id, "somebody wants it")
        assert (await admin.json()).json["wrong"] == []
        late = issued("b.example", age=89, acme_account="a")
        certificates.put(late.id.key, late)
        (alerts,) = (await admin.json()).json["wrong"]
        assert alerts["condition"]["advice"] == get_runbook_entry("client").advice
        certificates.put(late.id.key, issued("b.example", age=0, acme_account="a"))  # the client has renewed
        assert (await admin.json()).json["wrong"] == []


PARTS = (
    *("issuers", "members", "clock", "deletions", "storage move", "tls", "storage disk", "dns route53", "plugin quota"),
    *("certificate acme.example.com", "expiry server certificate", "expiry CRL", "crl pki"),
)
"""The nodes' health checks. Their causes are tested in node_checks/test_monitors.py and elsewhere."""


@attrs.frozen
class AdminView:
    """An administrator's view of a node."""

    api: Api
    admin: Browser

    @asynccontextmanager
    async def expect_alert(self, runbook_key: str, *names: str, case: str = "external") -> AsyncIterator[None]:
        """Assert that the overview shows an alert and its remedy before the block, which fixes the cause, but not
        after.
        """
        runbook_entry = get_runbook_entry(runbook_key).with_case(case)
        (home,) = (await self.admin.json()).json["troubles"]
        assert home["title"] == runbook_entry.format_title(*names)
        assert all(step.text in home["detail"] for step in runbook_entry.alert_steps)
        assert (await self.admin.get()).root.all("a", href=build_runbook_link(runbook_key))
        yield
        assert (await self.admin.json()).json["troubles"] == []

    async def look(self, look: Any) -> None:
        await self.api.services.health.dependencies.run_probe(look)


class Node(SingleNode):
    """A node whose statistics and peers the test controls."""

    def __init__(self) -> None:
        super().__init__("node-1")
        self.others: list[dict[str, Any]] = []
        self.figures: dict[str, Any] = {}
        self.why: errors.Unavailable | None = None

    def describe_members(self) -> list[dict[str, Any]]:
        return [{"name": self.name, "state": "ACTIVE"}, *self.others]

    def get_statistics(self) -> dict[str, Any]:
        return self.figures

    def is_leader(self) -> bool:
        return self.why is None

    def explain_why_not_writable(self) -> errors.Unavailable:
        return self.why or super().explain_why_not_writable()


async def test_every_host_alert_shows_remedy_until_agent_reports_the_fix() -> None:
    clock = MovableClock()
    async with open_api(clock=clock) as api:
        view = AdminView(api, await administrator(api))
        record = (await api.harness.certificates.request(ALICE, certificate_params(domain="a.example"))).certificate
        has = partial(InstalledCertificate, issuer=record.issuer, domain=record.domain, name=record.name)
        current = has(fingerprint=record.fingerprint, served=ServedCertificateProbe(ok=True, serial=record.serial))
        clock.at += timedelta(hours=2)
        for use, installed in {
            "old_served": attrs.evolve(current, served=ServedCertificateProbe(serial="1")),
            "not_installed": has(fingerprint="before"),
            "refused": has(fingerprint="before", served=ServedCertificateProbe(why="no space left")),
            "not_served": attrs.evolve(current, served=ServedCertificateProbe(why="connection refused")),
            "undone": current,
        }.items():
            with case(use):
                undone = ("a.example: nobody lists it",) if use == "undone" else ()
                api.services.hosts.reports.accept_report(
                    "alice", AgentHostReport(host="web-1", certificates=(installed,), undone=undone)
                )
                (home,) = (await view.admin.json()).json["troubles"]
                assert "web-1" in home["title"]
                assert home["detail"].endswith(get_runbook_entry(use).alert_advice)
                api.services.hosts.reports.accept_report(
                    "alice", AgentHostReport(host="web-1", certificates=(current,))
                )
                assert (await view.admin.json()).json["troubles"] == []


async def test_every_cluster_alert_shows_remedy_until_fixed() -> None:
    node = Node()
    async with open_api(cluster=node) as api:
        view = AdminView(api, await administrator(api))
        for known, reason in (
            ("cluster", errors.NotLeader("nobody leads")),
            ("cluster without storage", errors.StorageUnavailable("Vault is sealed")),
            ("quorum", errors.NoQuorum("1 of 3 voters in reach")),
            ("joining", errors.ClusterNotReady("it has found nobody yet")),
        ):
            node.why = reason
            async with view.expect_alert(known):
                node.why = None
        node.others = [{"name": "node-2", "state": "Unhealthy", "address": "10.0.0.2:7946"}]
        async with view.expect_alert("node", "node-2"):
            node.others[0]["state"] = "ACTIVE"
        node.others[0]["trouble"] = "its storage is another one"
        async with view.expect_alert("wrong storage", "Node node-2"):
            del node.others[0]["trouble"]
        node.figures = {"strangers": ["10.0.0.9"]}
        look = partial(check_foreign_cluster_nodes, node)
        await view.look(look)
        async with view.expect_alert("strangers"):
            node.figures = {}
            await view.look(look)
        node.figures = {"format_blocked_by": ["10.0.0.3"]}
        async with view.expect_alert("format blocked", "10.0.0.3"):
            node.figures = {}
        node.figures = {"leader_elsewhere": "node-2"}
        async with view.expect_alert("forwarding"):
            node.figures = {}


async def test_every_node_alert_shows_remedy_until_fixed() -> None:
    clock = MovableClock()
    async with open_api(clock=clock) as api:
        view = AdminView(api, await administrator(api))
        services, findings = api.services, api.harness.issuer_health
        with case("what a node needs"):
            for part in PARTS:
                found: dict[str, str | None] = {part: "that is why"}

                async def look(found: HealthResults = found) -> HealthResults:
                    return found

                await view.look(look)
                assert get_runbook_entry(part).alert_advice in services.health.dependencies.errors_with_advice()[part]
                async with view.expect_alert(part, part.partition(" ")[2]):
                    found.clear()
                    await view.look(look)
            for alert, latest in (("storage", "Vault is sealed"), ("restored", "older: a. Shown until tomorrow")):
                services.health.checker.latest = {alert: latest}
                async with view.expect_alert(alert):
                    services.health.checker.latest = {}
            services.health.backup.timer_record = LastBackupRecord(NOW - timedelta(days=3), 3600)
            async with view.expect_alert("backup"):
                services.health.backup.timer_record = LastBackupRecord(NOW, 3600)

        with case("CAs"):
            findings.record_check("test", None, withdrawn={"classic": 2})
            async with view.expect_alert("profile", "test"):
                findings.record_check("test", None)
            findings.record_check("test", None, from_before=2, new_ca_since=NOW)
            async with view.expect_alert("other CA", "2 certificates", "test"):
                findings.record_check("test", None)
            windows = MovedRenewalWindows(number=10, latest=(NOW.timestamp(),), many_since=NOW.timestamp())
            moved_window_entries(api.harness.cluster).put("test", windows)
            async with view.expect_alert("windows", "test"):
                moved_window_entries(api.harness.cluster).remove("test")
            pause_new_orders(api.harness.budgets, "test", 60)
            async with view.expect_alert("rate_limit", "test", case="resets"):
                clock.at += timedelta(minutes=2)

        with case("what a node does by itself"):
            noted = partial(services.activity.worker_runs.record_run, "renewal", 60, leader_only=True)
            with pytest.raises(errors.IssuerUnavailable), noted():
                raise errors.IssuerUnavailable("no")
            async with view.expect_alert("worker", "renewal", "alone"):
                with noted():
                    pass

        with case("how it is reached"):
            services.activity.plain_http.set_exposed(True)
            services.activity.plain_http.record_refusal("10.0.0.5", "token 1", "alice", "acme-manager-client/1.0")
            async with view.expect_alert("plain http"):
                services.activity.plain_http.set_exposed(False)
            services.activity.plain_http.set_serves_plain_with_tls(True)
            services.activity.plain_http.record_caller("10.0.0.5", "alice", "acme-manager-client/1.0")
            async with view.expect_alert("plain callers"):
                services.activity.plain_http.set_serves_plain_with_tls(False)


@pytest.mark.parametrize("fix", [{"restricted": True, "fallback": ["bare"]}, {"fallback": []}])
async def test_stored_issuer_whose_fallback_became_restricted_is_reported_until_it_is_changed(fix):
    async with open_api() as api:
        admin = await administrator(api)
        settings = api.services.settings
        await send(api, "PUT /issuers/first", 201, CA | {"fallback": ["bare"]})
        issuers = {**settings.issuers, "bare": attrs.evolve(settings.issuers["bare"], restricted=True)}
        edited = attrs.evolve(settings.config, issuers=issuers)
        settings.apply_config(with_stored_entries(edited, settings.stored_entries))
        assert settings.issuers["first"].fallback == ()
        title = get_runbook_entry("blocked fallback").format_title("first")
        assert title in (await admin.get()).text
        await send(api, "PUT /issuers/first", 200, CA | fix)
        assert list(settings.issuers["first"].fallback) == fix["fallback"]
        assert title not in (await admin.get()).text


async def test_damaged_team_is_reported_until_it_is_created_again():
    path = "certificates/.acme-manager/teams/shop"
    async with open_api() as api:
        admin = await administrator(api)
        await api.harness.storage.put(path, {"record": "{", "names": 1}, expected=0)
        await api.harness.reconciler.resync()
        home_page = (await admin.get()).text
        assert get_runbook_entry("damaged records").title in home_page
        assert f"Unreadable: {path}" in home_page
        await api.services.access.teams.save_team("shop", Team())
        assert "Unreadable:" not in (await admin.get()).text
        await api.services.access.teams.remove_team("shop")

"""A team needs the approval of another owner for the names that the hosts of that owner serve."""

from __future__ import annotations

import attrs
import pytest

from acme_manager.common.errors import ApprovalPending
from acme_manager.domain.access.approval import ApprovalParticipant
from acme_manager.domain.access.team import Team
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from acme_manager.domain.hosts.sites import ReportedSite, SiteStatus
from tests.unit.server.services.harness import ALICE, certificate_params, open_harness

pytestmark = pytest.mark.exhaustive

NAME = "first.example.com"
SHOP = attrs.evolve(ALICE, id="shop-token", username="shop")
ADMIN = ApprovalParticipant(name="Anna (API key)", is_admin=True)


def report(harness, *, site_name="", status=SiteStatus.NEW, certificate_name=""):
    """Report a host of alice with a site, or with a certificate."""
    sites = (ReportedSite(web_server="nginx", names=(site_name,), status=status),) if site_name else ()
    certificates = (InstalledCertificate(name=certificate_name, fingerprint="f"),) if certificate_name else ()
    host_report = AgentHostReport(host="web1", sites=sites, certificates=certificates)
    harness.services.hosts.reports.accept_report("alice", host_report)


def find_approvers(harness, name=NAME):
    return harness.services.features.approvals.find_unapproved_names("shop", "test", [name]).get(name, [])


@pytest.mark.parametrize(
    ("site_name", "status", "team", "name", "needs_approval"),
    [
        (NAME, SiteStatus.NEW, Team(), NAME, True),
        (NAME, SiteStatus.OWN_CERTIFICATE, Team(), "*.example.com", True),
        ("*.example.com", SiteStatus.NEW, Team(), NAME, True),
        (NAME, SiteStatus.NEW, Team(), "second.example.com", False),
        (NAME, SiteStatus.REMOVED, Team(), NAME, False),
        (NAME, SiteStatus.NEW, Team(names=("*.example.com",)), NAME, False),
        (NAME, SiteStatus.NEW, Team(approved_names=(NAME,)), NAME, False),
        (NAME, SiteStatus.NEW, None, NAME, False),
    ],
)
async def test_which_requests_need_the_approval_of_a_sites_owner(site_name, status, team, name, needs_approval):
    async with open_harness() as harness:
        approvals = harness.services.features.approvals
        report(harness, site_name=site_name, status=status)
        declared_teams = {"alice": Team()} | ({} if team is None else {"shop": team})
        assert approvals.will_need_approval("shop", "test", name, declared_teams) == needs_approval
        if team is not None:
            await harness.services.access.teams.save_team("shop", team)

        assert find_approvers(harness, name) == ["alice"] * needs_approval


async def test_protection_follows_the_installed_certificate_until_the_host_is_removed():
    async with open_harness() as harness:
        approvals = harness.services.features.approvals
        await harness.services.access.teams.save_team("shop", Team())
        await harness.certificates.request(ALICE, certificate_params(name="mail", domain="mail.example.com", san=""))
        assert not find_approvers(harness, "mail.example.com")
        report(harness, certificate_name="mail")
        assert find_approvers(harness, "mail.example.com") == ["alice"]

        await harness.certificates.update(ALICE, certificate_params(name="mail", domain="mail.example.com", san=NAME))
        with pytest.raises(ApprovalPending):
            await harness.certificates.request(SHOP, certificate_params(domain=NAME, san=""))
        assert await approvals.count_pending_requests(ADMIN) == 1

        harness.services.hosts.reports.remove_host("alice/web1")
        assert await approvals.count_pending_requests(ADMIN) == 0
        await harness.certificates.request(SHOP, certificate_params(domain=NAME, san=""))


async def test_queued_request_outlasts_the_rebuild_of_the_host():
    async with open_harness() as harness:
        queue = harness.services.features.queued_requests
        await harness.services.access.teams.save_team("shop", Team())
        report(harness, site_name=NAME)
        params = certificate_params(domain=NAME, san="")
        with pytest.raises(ApprovalPending) as pending:
            await harness.certificates.request(SHOP, params)
        queued = await queue.add(SHOP, None, params, pending.value.ids)

        harness.services.hosts.reports.remove_host("alice/web1")
        await queue.run_once()
        report(harness, site_name=NAME)
        assert queue.list_all() == [queued]


async def test_owner_of_the_host_approves_and_existing_certificates_keep_renewing():
    async with open_harness() as harness:
        await harness.services.access.teams.save_team("shop", Team())
        existing = certificate_params(name="existing", domain="old.example.com", san="")
        await harness.certificates.request(SHOP, existing)
        report(harness, site_name="*.example.com")

        await harness.certificates.renew(CertificateId("shop", name="existing"), "due")
        await harness.certificates.update(SHOP, attrs.evolve(existing, key_type="ec384"))
        with pytest.raises(ApprovalPending, match="served by a host of the team 'alice'") as pending:
            await harness.certificates.update(SHOP, attrs.evolve(existing, san=NAME))

        approver = ApprovalParticipant(name=ALICE.id, token=ALICE)
        await harness.services.features.approvals.approve(pending.value.ids[0], approver)
        assert (await harness.certificates.update(SHOP, attrs.evolve(existing, san=NAME))).certificate.san == NAME


async def test_served_names_are_protected_after_a_restart():
    async with open_harness() as former:
        await former.services.access.teams.save_team("shop", Team())
        report(former, site_name=NAME)
        await former.services.hosts.reports.collection.synchronizer.flush()
    async with open_harness(former.storage) as harness:
        with pytest.raises(ApprovalPending):
            await harness.certificates.request(SHOP, certificate_params(domain=NAME, san=""))

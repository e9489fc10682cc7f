"""Plans name the hosts that a change cuts off, and `apply --yes` needs a further flag for such a change."""

from __future__ import annotations

import pytest

from acme_manager.admin_cli.declarative import impacts
from acme_manager.admin_cli.messages.errors import ApiError
from tests.unit.admin_cli.declarative.sample_host import FILE, report_host
from tests.unit.admin_cli.declarative.site import open_site

pytestmark = pytest.mark.exhaustive

WITHOUT_CERTIFICATE = "version: 1\ncertificates: []\n"
DISRUPTIVE_FILES = {
    "delete certificate web/www": WITHOUT_CERTIFICATE,
    "rename certificate web/www": FILE.replace("name: www", "name: front, moved_from: web/www"),
    "delete token web/agent": "version: 1\ntokens: []\n",
    "delete team web": "version: 1\nteams: []\n",
}


@pytest.mark.parametrize("title", DISRUPTIVE_FILES)
async def test_change_that_cuts_off_a_host_needs_the_flag(title):
    text = DISRUPTIVE_FILES[title] + "---\nversion: 1\nteams: [{owner: other}]\n"
    if title != "delete team web" and "teams" not in DISRUPTIVE_FILES[title]:
        text += "---\nversion: 1\nteams: [{owner: web}]\n"
    async with open_site() as site:
        await report_host(site, (await site.apply(FILE))["web/agent"]["token"])
        exported = await site.run("export")
        assert "web1" in (await site.run("diff", text, "--prune", ACME_MANAGER_API_KEY="auditor")).stdout

        refused = await site.run("apply", text, "--prune", "--yes", "--json")

        assert refused.exit_code == 1
        assert f"  - {title}: In use." in refused.stderr
        assert ("delete NAME --remove-entry" in refused.stdout) == (title == "delete certificate web/www")
        assert ["web1"] in [change["impact"]["hosts"] for change in refused.json()["changes"] if change["impact"]]
        assert await site.run("export") == exported
        assert await site.apply(text, "--prune", "--allow-in-use")


@pytest.mark.parametrize(("old", "new"), [("30d", "20d"), ("30d", "30d, domains: [typo.example]")])
async def test_an_update_that_affects_a_host_is_announced_but_needs_no_flag(old, new):
    async with open_site() as site:
        await report_host(site, (await site.apply(FILE))["web/agent"]["token"])
        updated = await site.run("apply", FILE.replace(old, new), "--yes")
        assert (updated.exit_code, "On hosts: web1" in updated.stdout) == (0, True), updated


async def test_update_that_loses_a_name_in_use_needs_the_flag():
    async with open_site() as site:
        await report_host(site, (await site.apply(FILE))["web/agent"]["token"])
        text = FILE.replace("a.example", "typo.example").replace("30d", "20d")
        exported = await site.run("export")

        refused = await site.run("apply", text, "--yes")

        assert (refused.exit_code, "Loses a.example" in refused.stderr) == (1, True), refused
        assert await site.run("export") == exported
        assert (await site.apply(text, "--allow-in-use"))["web/www"]["status"] == "applied"


async def test_harmless_changes_of_resources_in_use_need_no_flag():
    async with open_site() as site:
        await report_host(site, (await site.apply(FILE))["web/agent"]["token"])
        text = FILE.replace("name: agent", "name: new, moved_from: web/agent").replace(
            "a.example", "a.example, san: [b.example]"
        )
        assert [change["action"] for change in (await site.apply(text, "--prune")).values()] == ["rename", "replace"]


async def test_saved_plan_is_outdated_once_a_further_host_is_affected(tmp_path):
    options = ("--plan", str(tmp_path / "plan.json"), "--yes")
    async with open_site() as site:
        secret = (await site.apply(FILE))["web/agent"]["token"]
        await report_host(site, secret)
        await site.run("diff", WITHOUT_CERTIFICATE, "--prune", "--out", options[1])
        assert "add --allow-in-use" in (await site.run("apply", None, *options)).stderr
        await report_host(site, secret, "web2")
        assert "further hosts" in (await site.run("apply", None, *options, "--allow-in-use")).stderr
        assert site.list_certificates() == ["web/www"]


async def test_unknown_impact_is_not_taken_for_no_impact(monkeypatch):
    def fail(*_arguments, **_objects):
        raise ApiError(503, {}, server_url="")

    async with open_site() as site:
        await site.apply(FILE)
        monkeypatch.setattr(impacts, "fetch_impacts", fail)
        assert (await site.run("apply", WITHOUT_CERTIFICATE, "--prune", "--yes")).exit_code == 1
        assert site.list_certificates() == ["web/www"]
        allowed = await site.run("apply", WITHOUT_CERTIFICATE, "--prune", "--yes", "--allow-in-use")
        assert allowed.exit_code == 1

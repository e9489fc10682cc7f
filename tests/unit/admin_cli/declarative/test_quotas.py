"""Quotas count a whole plan, with its deletions and transfers."""

from __future__ import annotations

import json

import pytest

from acme_manager.common.errors import IssuanceFailed
from tests.unit.admin_cli.cli import SHOP, open_cli, work_in_empty_folder  # noqa: F401
from tests.unit.admin_cli.declarative.site import open_site

pytestmark = pytest.mark.exhaustive


def declare(name, owner="web", **keys):
    return {"owner": owner, "name": name, "issuer": "test", "domain": f"{name}.example", **keys}


def format_file(*certificates, **limits):
    teams = [{"owner": "web", "max_certificates": 2, **limits}, {"owner": "shop"}]
    return json.dumps({"version": 1, "teams": teams, "certificates": certificates})


async def test_team_at_its_quota_swaps_a_certificate():
    async with open_site() as site:
        await site.apply(format_file(declare("kept"), declare("old"), declare("other", "shop")))
        swapped = format_file(declare("kept"), declare("new"))
        for text, *options in (
            [swapped],
            [format_file(declare("kept"), declare("new"), declare("third")), "--prune"],
            # Only the pruned certificate entitles the team to this name.
            [format_file(declare("kept"), declare("new", domain="old.example"), names=["kept.example"]), "--prune"],
        ):
            result = await site.run("apply", text, "--yes", *options)
            assert (result.exit_code, "quota is 2" in result.stderr) == (2, True), result.stderr
            assert "would have at least 3 certificates with this plan" in result.stderr

        changes = await site.apply(swapped, "--prune")
        assert changes["web/new"]["note"] == "first deletes web/old, because the quota is full"
        assert site.list_certificates() == ["web/kept", "web/new"]

        await site.apply(format_file(declare("only"), max_certificates=1), "--prune")
        assert site.list_certificates() == ["web/only"]


async def test_failed_swap_restores_the_pruned_certificate():
    async def refuse(_step):
        raise IssuanceFailed("the CA refuses")

    async with open_site() as site:
        await site.apply(format_file(declare("a"), declare("b")))
        site.server.api.harness.ca._before = refuse
        result = await site.run("apply", format_file(declare("c"), declare("d")), "--yes", "--prune")
        assert (result.exit_code, result.stderr.count("it was restored")) == (1, 1), result.stderr
        assert site.list_certificates() == ["web/a", "web/b"]


async def test_transfers_free_and_take_quota():
    async with open_site() as site:
        await site.apply(format_file(declare("a"), declare("b")))
        await site.apply(format_file(declare("c"), declare("a"), declare("b", "shop", moved_from="web/b")))
        assert site.list_certificates() == ["shop/b", "web/a", "web/c"]
        await site.apply(format_file(declare("a"), declare("b", moved_from="shop/b")), "--prune")
        assert site.list_certificates() == ["web/a", "web/b"]


async def test_token_swaps_an_endpoint_at_the_limit(monkeypatch):
    monkeypatch.setattr("acme_manager.server.services.features.endpoints.store.MAX_ENDPOINTS_PER_OWNER", 1)
    async with open_cli() as cli:
        for address in ("old.shop.example", "new.shop.example"):
            text = json.dumps({"version": 1, "endpoints": [{"owner": "shop", "address": address, "agent": "web1"}]})
            await cli.run("apply -f - --yes --prune", SHOP, stdin=text)
            endpoints = cli.scene.services.features.endpoints.registry.endpoints.records()
            assert [endpoint.requested_name for endpoint in endpoints] == [address]


@pytest.mark.parametrize("domain", ["new.example", "old.example"])
async def test_swap_that_needs_approval_deletes_nothing(domain):
    def format_swap(**settings):
        teams = [
            {"owner": "web", "max_certificates": 1, "names": [domain], **settings},
            {"owner": "shop", "protected_names": [domain]},
        ]
        return json.dumps({"version": 1, "teams": teams, "certificates": [declare("new", domain=domain)]})

    async with open_site() as site:
        await site.apply(format_file(declare("old")))
        result = await site.run("apply", format_swap(), "--yes", "--prune")
        assert site.list_certificates() == ["web/old"]
        assert (result.exit_code, "needs approval" in result.stderr) == (2, True), result.stderr

        changes = await site.apply(format_swap(approved_names=[domain]), "--prune")
        assert ("web/old can't be restored" in changes["web/new"]["note"]) == (domain == "new.example")


async def test_swaps_must_fit_the_weekly_order_limit_together():
    async with open_site() as site:
        await site.apply(format_file(declare("a"), declare("b"), max_orders_per_week=3))
        swapped = format_file(declare("c"), declare("d"), max_orders_per_week=3)
        result = await site.run("apply", swapped, "--yes", "--prune")
        assert (result.exit_code, "weekly order limit" in result.stderr) == (2, True), result.stderr
        await site.apply(format_file(declare("c"), declare("d"), max_orders_per_week=4), "--prune")

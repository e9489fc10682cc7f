"""A saved plan is applied exactly as it was reviewed, or not at all."""

from __future__ import annotations

import json

import pytest

from acme_manager.common.storage import keys
from acme_manager.server.ring.storage_guard.identity import StorageIdentity, identity_to_json
from tests.unit.admin_cli.declarative.site import open_site

pytestmark = pytest.mark.exhaustive

BEFORE = """\
version: 1
teams: [{owner: web, contact: a}]
tokens: [{owner: web, name: kept, scope: [read]}, {owner: web, name: pruned, scope: [read]}]
certificates: [{owner: web, name: old, issuer: test, domain: a.example}]
"""
AFTER = """\
version: 1
teams: [{owner: web, contact: b}]
tokens: [{owner: web, name: kept, scope: [read]}, {owner: web, name: new, scope: [read]}]
certificates: [{owner: web, name: www, issuer: test, domain: a.example, moved_from: web/old}]
"""
CONCURRENT_CHANGES = {
    "a changed resource": "teams: [{owner: web, contact: a, max_certificates: 9}]",
    "an unchanged resource": "tokens: [{owner: web, name: kept, scope: [create]}]",
    "a pruned resource": "tokens: [{owner: web, name: pruned, scope: [read], purpose: needed}]",
    "a further resource to prune": "tokens: [{owner: web, name: further, scope: [read]}]",
    "a resource to create": "tokens: [{owner: web, name: new, scope: [read]}]",
    "the target of a rename": "certificates: [{owner: web, name: www, issuer: test, domain: b.example}]",
}


async def save_plan(site, path):
    created = await site.apply(BEFORE)
    options = ("--prune", "--owner", "web", "--out", str(path))
    assert (await site.run("diff", AFTER, *options, ACME_MANAGER_API_KEY="auditor")).exit_code == 1
    return created


async def test_saved_plan_has_no_secrets_and_is_applied_once(tmp_path):
    path = tmp_path / "plan.json"
    async with open_site() as site:
        created = await save_plan(site, path)
        hashes = [token.token_hash for token in site.services.access.tokens.list_tokens()]
        for secret in (created["web/pruned"]["token"], *hashes, "auditor", "PRIVATE"):
            assert secret not in path.read_text()
        await site.apply("version: 1\ntokens: [{owner: shop, name: unrelated, scope: [read]}]")

        changes = await site.apply(None, "--plan", str(path))

        assert list(changes) == ["web", "web/new", "web/www", "web/pruned"]
        assert await site.apply(AFTER, "--prune", "--owner", "web") == {}
        assert (await site.run("apply", None, "--plan", str(path), "--yes")).exit_code == 1


@pytest.mark.parametrize("case", CONCURRENT_CHANGES)
async def test_outdated_plan_changes_nothing(tmp_path, case):
    async with open_site() as site:
        await save_plan(site, tmp_path / "plan.json")
        await site.apply(f"version: 1\n{CONCURRENT_CHANGES[case]}")
        exported = await site.run("export")
        result = await site.run("apply", None, "--plan", str(tmp_path / "plan.json"), "--yes")
        assert result.exit_code == 1
        assert "the server has changed" in result.stderr
        assert await site.run("export") == exported


async def test_plan_is_refused_by_another_server(tmp_path):
    options = ("--plan", str(tmp_path / "plan.json"), "--dry-run")

    async def set_cluster_id(site, cluster_id, version):
        path = keys.IDENTITY.build_path(site.services.access.teams.deps.certificate_prefix)
        await site.server.api.harness.storage.put(
            path, identity_to_json(StorageIdentity(id=cluster_id)), expected=version
        )

    async with open_site() as first, open_site() as second:
        await first.run("diff", BEFORE, "--out", options[1])
        assert "another server" in (await second.run("apply", None, *options)).stderr
        await set_cluster_id(first, "a", 0)
        await set_cluster_id(second, "a", 0)
        await first.run("apply", BEFORE, "--dry-run", "--out", options[1])
        assert (await second.run("apply", None, *options)).exit_code == 0, "another node of the same cluster"
        await set_cluster_id(first, "b", 1)
        assert "another server" in (await first.run("apply", None, *options)).stderr


async def test_mistakes_with_plan_files_are_refused(tmp_path):
    path = tmp_path / "plan.json"
    resources = tmp_path / "acme.yml"
    resources.write_text(BEFORE)
    async with open_site() as site:
        assert "not a saved plan" in (await site.run("diff", BEFORE, "--out", str(resources))).stderr
        assert resources.read_text() == BEFORE
        assert "needs --dry-run" in (await site.run("apply", BEFORE, "--yes", "--out", str(path))).stderr
        await site.run("diff", BEFORE, "--out", str(path))
        for options in (["--prune"], ["--owner", "web"], ["-f", str(resources)]):
            assert (await site.run("apply", None, "--plan", str(path), "--yes", *options)).exit_code == 2
        saved = json.loads(path.read_text())
        edits = [{"plan_version": 2}, {"owners": [1]}, {"changes": None}, {"resources": {}}]
        for text in (BEFORE, path.read_text()[:-9], *(json.dumps(saved | edit) for edit in edits)):
            path.write_text(text)
            assert (await site.run("apply", None, "--plan", str(path), "--yes")).exit_code == 2
        assert not site.services.access.teams.list_teams()

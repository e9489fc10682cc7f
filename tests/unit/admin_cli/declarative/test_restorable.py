"""A plan says when a deleted certificate can be restored instead of ordered again."""

from __future__ import annotations

import shlex

import pytest

from tests.unit.admin_cli.declarative.site import open_site

pytestmark = pytest.mark.exhaustive


def declare(*names):
    entries = ", ".join(f"{{owner: web, name: {name}, issuer: test, domain: {name}.example}}" for name in names)
    return f"version: 1\ncertificates: [{entries}]\n"


async def test_plan_gives_the_command_that_restores_a_pruned_certificate():
    async with open_site() as site:

        async def get_notes(*names):
            result = await site.run("diff", declare("kept", *names), "--json", ACME_MANAGER_API_KEY="auditor")
            assert "Warning" not in result.stderr
            return {change["name"]: change["note"] for change in result.json()["changes"]}

        await site.apply(declare("kept", "a", "b", "c", "revoked"))
        assert (await site.run("certificate", None, "revoke", "web/revoked", "--yes")).exit_code == 0
        await site.apply(declare("kept"), "--prune")

        notes = await get_notes("a", "b", "revoked", "new")
        assert [name for name, note in notes.items() if "restore" in note] == ["web/a", "web/b"]
        for name in "abc":  # more deleted certificates than new ones
            assert f"restore web/{name}" in (await get_notes(name))[f"web/{name}"]

        command, *arguments = shlex.split(notes["web/a"].partition("acme-manager ")[2])
        assert (await site.run(command, None, *arguments)).exit_code == 0
        assert await get_notes("a") == {}

"""Whatever a person edits in a site's block for port 80, a real Apache answers the same on port 443 after `sync`."""

from __future__ import annotations

import random

import pytest

from acme_manager.agent.setup.sync import copies
from tests.integration.agent.redirecting_host import NEW, RedirectingHost, get_location
from tests.integration.agent.routed_host import get, write_edits
from tests.support.seeds import split_seeds

PATHS = ["/page", "/private", *(f"/{letter}" for letter in "abc")]
ROUNDS = 5
MAX_EDITS_PER_ROUND = 3
HTTPS_ONLY_PATH = "/secure"
OWN_REDIRECT = f"    Redirect permanent / https://{NEW}/\n"


@pytest.fixture
def host(tmp_path, monkeypatch):
    monkeypatch.setattr(copies.apache.WebServerDriver, "is_running", True)
    return RedirectingHost("apache2", tmp_path, monkeypatch, "    RewriteRule ^ /disabled [R]\n")


def follow_edits():
    plan = copies._plan_copies(())
    assert not plan.notices
    write_edits(plan.build_change().edits)
    assert not copies._plan_copies(()).updates, "a second run changes nothing"


def choose_setting(generator, folder):
    """Return lines whose effect depends on their order among the other lines for the same path."""
    path = generator.choice(PATHS)
    return generator.choice(
        [
            f"    Redirect {path} http://elsewhere.test/{generator.randrange(100)}\n",
            f"    Alias {path} {folder}/page\n",
            f"    <Location {path}>\n        Require all {generator.choice(['denied', 'granted'])}\n    </Location>\n",
            f"    RewriteEngine on\n    RewriteCond %{{REQUEST_URI}} ={path}\n    RewriteRule ^ - [G]\n",
        ]
    )


@pytest.mark.parametrize("seed", split_seeds(range(40), in_ci=4))
async def test_https_answers_as_port_80_does_after_any_edits(host, seed):
    generator = random.Random(seed)
    host.apply(host.plan(NEW, redirects=False))
    host.edit("    SSLEngine on\n", f"    SSLEngine on\n    Alias {HTTPS_ONLY_PATH} {host.folder}/page\n")
    settings = []
    for _ in range(ROUNDS):
        before = "".join(settings)
        for _ in range(generator.randint(1, MAX_EDITS_PER_ROUND)):
            index = generator.randrange(len(settings) + 1)
            removed = settings[index : index + generator.randrange(2)]
            del settings[index : index + len(removed)]
            added = generator.choice([[], removed, *[[choose_setting(generator, host.folder)]] * 3])
            index = generator.randrange(len(settings) + 1)
            settings[index:index] = added
        start = f":80>\n    ServerName {NEW}\n"
        host.edit(start + before, start + "".join(settings))
        follow_edits()
        async with host.running():
            assert [await get("https", NEW, path) for path in PATHS] == [await get("http", NEW, path) for path in PATHS]
            assert await get("https", NEW, HTTPS_ONLY_PATH) == (200, "content")


async def test_site_with_its_own_redirect_gets_https_without_a_loop(host):
    start = f":80>\n    ServerName {NEW}\n"
    host.edit(start, start + OWN_REDIRECT)
    original = host.server.config.read_text()
    change = host.plan(NEW)
    assert (change.left_out, change.warnings) == ({}, [])
    host.apply(change)
    host.change_routes(add=[NEW])
    assert not copies._plan_copies(()).updates
    host.change_routes(remove=[NEW])
    alias = f"    Alias /a {host.folder}/page\n"
    host.edit(OWN_REDIRECT, OWN_REDIRECT + alias)
    follow_edits()
    async with host.running():
        assert await get_location(NEW) == f"https://{NEW}/page"
        assert await get("https", NEW, "/a") == (200, "content")
    write_edits(host.plan_undo().edits)
    assert host.server.config.read_text() == original.replace(OWN_REDIRECT, OWN_REDIRECT + alias)

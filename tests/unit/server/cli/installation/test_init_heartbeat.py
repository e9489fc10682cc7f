"""`init --heartbeat` sets the heartbeat URL, and never shows the URL."""

from __future__ import annotations

import pytest

from acme_manager.common.cli.prompts import is_secret_variable
from acme_manager.server.cli.installation import init
from acme_manager.server.setup.installed_config import load_installed_config
from tests.unit.server.cli.installation.harness import NEW, fixture_places, fixture_run  # noqa: F401 fixtures

URL = "https://monitor.test/secret-token/"


@pytest.mark.exhaustive
@pytest.mark.parametrize("flags", [(), ("--secret-files",)])
def test_url_is_set_replaced_and_removed(flags, run, places, monkeypatch):
    for answer, words, exit_code, expected in (
        (URL, (*NEW, *flags), 0, URL),
        ("monitor.test/secret-token", (), 1, URL),
        (f"{URL}new", ("--dry-run",), 0, URL),
        (f"{URL}?status=up&ping=", (), 0, f"{URL}?status=up&ping="),
        ("none", (), 0, ""),
    ):
        monkeypatch.setenv("HEARTBEAT_URL", answer)
        assert "secret-token" not in run(init, *words, "--heartbeat", "--check=false", exit_code=exit_code)
        assert load_installed_config(places).common.heartbeat_url == expected


def test_prompt_does_not_echo_the_url():
    assert is_secret_variable("HEARTBEAT_URL")


@pytest.mark.parametrize("words", [(), ("--heartbeat",)])
def test_next_steps_mention_the_heartbeat_unless_a_url_is_set(run, monkeypatch, words):
    monkeypatch.setenv("HEARTBEAT_URL", URL)
    assert ("init --heartbeat" in run(init, *NEW, *words)) == (not words)

"""A person changes a site's file just after automatic sync has written it, and that makes the step fail."""

from __future__ import annotations

import pytest

from acme_manager.common.installation.host_commands import HostCommandFailed
from tests.unit.agent.cli.automatic_host import AutomaticHost

NAME = "new.test"
LINE_BY_STEP = {"route": "challenge-route", "certificate": "ssl_certificate "}


@pytest.fixture(name="host")
def fixture_host(tmp_path, monkeypatch, capsys):
    return AutomaticHost(tmp_path / "root", monkeypatch, capsys)


def add_rule(text, _original):
    return text.replace(f"server_name {NAME};", f"server_name {NAME};\n  deny 192.0.2.1;")


def save_old_version_with_rule(_text, original):
    return add_rule(original, original)


def edit_during_reload(host, line, edit):
    """Add a site, and edit its file at the first reload with `line` in the site. Return the list that gets the text."""
    host.add_site(NAME)
    original = host.sites.read_text()
    saved_texts = []

    def on_event():
        if host.events[-1] == "reload" and not saved_texts and line in host.read_site(NAME):
            saved_texts.append(edit(host.sites.read_text(), original))
            host.sites.write_text(saved_texts[0])
            raise HostCommandFailed("the site answers differently")

    host.on_event = on_event
    return saved_texts


@pytest.mark.parametrize(
    ("step", "edit"),
    [
        pytest.param("certificate", add_rule, marks=pytest.mark.guarantee),
        pytest.param("certificate", save_old_version_with_rule, marks=pytest.mark.exhaustive),
        pytest.param("route", add_rule, marks=pytest.mark.exhaustive),
        pytest.param("route", save_old_version_with_rule, marks=pytest.mark.exhaustive),
    ],
)
def test_edit_is_kept_and_the_next_run_finishes_the_site_at_once(host, step, edit):
    saved_texts = edit_during_reload(host, LINE_BY_STEP[step], edit)
    assert host.run() == {}
    assert [host.sites.read_text()] == saved_texts
    assert (host.state.error, host.state.examined_digest) == ("", "")
    assert f"has changed {host.sites} in the meantime" in host.output
    assert "Nothing was changed" not in host.output

    assert host.run() == {}
    assert all(line in host.read_site(NAME) for line in ("deny 192.0.2.1;", "ssl_certificate ", "challenge-route"))
    entry = host.places.load_config(pull_only=True).certificates_by_identity[f"le/{NAME}"]
    assert entry.post_cmd_run
    assert host.list_ordered_names() == [NAME]


@pytest.mark.exhaustive
def test_run_whose_rollback_fails_does_not_claim_that_nothing_was_changed(host):
    def fail_reloads():
        if host.events[-1] == "reload" and "agent" in host.events:
            raise HostCommandFailed("nginx can't be reloaded")

    host.add_site(NAME)
    host.on_event = fail_reloads
    assert host.run() == {NAME: "failed"}
    assert "but there are problems" in host.output
    assert "Nothing was changed" not in host.output

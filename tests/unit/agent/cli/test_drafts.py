"""Automatic sync neither loads nor orders a draft, and continues after a kill."""

from __future__ import annotations

import pytest

from tests.unit.agent.cli.reloading_host import ReloadingHost

TLS_LINE = b"ssl_certificate "
ROUTE_LINE = b"challenge-route"


@pytest.fixture(name="host")
def fixture_host(tmp_path, monkeypatch, capsys):
    """A host that has loaded the plain site new.test."""
    host = ReloadingHost(tmp_path / "root", monkeypatch, capsys)
    write_site(host, "new.test")
    host.load_files()
    return host


def locate_site(host, name):
    return host.folder / f"conf.d/{name}.conf"


def write_site(host, name):
    locate_site(host, name).write_text(f"server {{\n  listen 80;\n  server_name {name};\n}}\n")


def act_once(host, step, line, action):
    """Act after the first such step at which the file of new.test has the line."""

    def on_step(current_step):
        if current_step == step and line in locate_site(host, "new.test").read_bytes():
            host.on_step = lambda _step: None
            action()

    host.on_step = on_step


def expect_https(host, *names):
    assert host.is_run_due()
    assert host.run() == {}, host.output
    assert host.loaded_files == host.read_nginx_files()
    assert all(TLS_LINE in host.loaded_files[locate_site(host, name)] for name in names)
    assert (host.state.error, host.list_entries_without_hook()) == ("", [])


@pytest.mark.parametrize(
    ("step", "line"),
    [
        pytest.param("test", TLS_LINE, marks=pytest.mark.guarantee),
        pytest.param("baseline", b"", marks=pytest.mark.exhaustive),
        pytest.param("agent", ROUTE_LINE, marks=pytest.mark.exhaustive),
    ],
)
def test_draft_that_is_saved_during_a_step_waits_for_the_reload_of_a_person(host, step, line):
    act_once(host, step, line, lambda: write_site(host, "draft.test"))
    host.run()
    assert locate_site(host, "draft.test") not in host.loaded_files
    assert "draft.test" not in host.list_ordered_names()
    assert "waits until you reload nginx" in host.output
    assert (host.state.error, host.state.names, host.is_run_due()) == ("", {}, False)

    host.load_files()
    expect_https(host, "new.test", "draft.test")


@pytest.mark.exhaustive
def test_draft_that_is_saved_before_the_plan_is_not_proposed(host, monkeypatch):
    host.has_permission = False
    monkeypatch.setattr(
        "acme_manager.agent.cli.sync_steps.close_interrupted_requests", lambda _: write_site(host, "draft.test")
    )
    host.run()
    assert host.proposals == []


@pytest.mark.exhaustive
def test_file_that_is_reloaded_between_two_writes_of_the_agent_is_no_draft(host):
    def add_site():
        write_site(host, "other.test")
        host.load_files()

    act_once(host, "write", b"", add_site)
    host.run()
    expect_https(host, "new.test", "other.test")


@pytest.mark.exhaustive
def test_site_that_is_deleted_during_the_plan_fails_no_other_site(host):
    def delete_site():
        locate_site(host, "other.test").unlink()
        host.load_files()

    write_site(host, "other.test")
    host.load_files()
    act_once(host, "verification", b"", delete_site)
    assert host.run() == {}
    assert host.list_ordered_names() == ["new.test"]


@pytest.mark.exhaustive
def test_rollback_loads_no_draft_and_reports_that_the_failed_change_stays_loaded(host):
    site = locate_site(host, "new.test")
    host.has_losses = lambda: TLS_LINE in site.read_bytes()
    act_once(host, "comparison", TLS_LINE, lambda: write_site(host, "draft.test"))
    host.run()
    assert locate_site(host, "draft.test") not in host.loaded_files
    assert TLS_LINE not in site.read_bytes()
    assert "The failed change stays loaded until you reload" in host.state.error

    host.has_losses = lambda: False
    locate_site(host, "draft.test").unlink()
    expect_https(host, "new.test")


@pytest.mark.parametrize(
    ("step", "line"),
    [
        pytest.param("write", ROUTE_LINE, marks=pytest.mark.guarantee),
        pytest.param("write", TLS_LINE, marks=pytest.mark.exhaustive),
        pytest.param("reload", TLS_LINE, marks=pytest.mark.exhaustive),
    ],
)
def test_next_run_continues_after_a_kill(host, step, line):
    act_once(host, step, line, host.kill)
    assert host.run() is None
    assert host.list_entries_without_hook() == []
    expect_https(host, "new.test")


@pytest.mark.exhaustive
def test_rollback_in_the_middle_of_the_reload_of_a_person_is_loaded_before_the_next_change(host):
    files_read_by_nginx = {}

    def start_reload():
        write_site(host, "other.test")
        files_read_by_nginx.update(host.read_nginx_files())

    act_once(host, "test", TLS_LINE, start_reload)
    host.run()
    host.load_files()
    host.loaded_files = files_read_by_nginx
    are_files_loaded = []
    act_once(host, "baseline", b"", lambda: are_files_loaded.append(host.loaded_files == host.read_nginx_files()))
    expect_https(host, "new.test", "other.test")
    assert are_files_loaded == [True]


@pytest.mark.exhaustive
def test_rename_that_is_reloaded_during_the_rollback_is_no_draft(host):
    def rename_site():
        locate_site(host, "other.test").rename(locate_site(host, "renamed"))
        act_once(host, "write", b"", host.load_files)

    write_site(host, "other.test")
    write_site(host, "third.test")
    host.load_files()
    act_once(host, "test", TLS_LINE, rename_site)
    host.run()
    expect_https(host, "new.test", "renamed", "third.test")


@pytest.mark.exhaustive
def test_edit_of_a_killed_run_hides_no_draft_in_the_same_file(host):
    act_once(host, "write", ROUTE_LINE, host.kill)
    host.run()
    site = locate_site(host, "new.test")
    draft = site.read_bytes() + b"# draft\n"
    site.write_bytes(draft)
    reload_count = host.reload_count
    host.run()
    assert (site.read_bytes(), host.reload_count, host.is_run_due()) == (draft, reload_count, False)

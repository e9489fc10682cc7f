"""The work of `sync` for each site must not grow with the number of new sites. The tests count calls."""

from __future__ import annotations

from collections import Counter

import pytest

from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.installation import agent_files
from acme_manager.agent.setup.web_servers import nginx
from acme_manager.agent.web_config.files import ConfigFiles
from tests.unit.agent.cli.syncing_host import SyncingHost

pytestmark = pytest.mark.exhaustive


def count_calls(root, capsys, site_count: int) -> Counter[str]:
    """Return how often one `sync` for some new sites does each kind of work for an unchanged site."""
    calls = Counter[str]()
    with pytest.MonkeyPatch.context() as monkeypatch:
        host = SyncingHost(root, monkeypatch, capsys, "a.test")
        folder = host.sites.with_name("more-sites")
        folder.mkdir()
        host.sites.with_name("nginx.conf").write_text(f"http {{ include {folder}/*; include {host.sites}; }}")
        unchanged = folder / "internal"
        unchanged.write_text("server { listen 8080; server_name internal.test; }\n")
        for number in range(site_count):
            host.add_site(f"new{number}.test")

        def count(owner, name, is_counted) -> None:
            function = getattr(owner, name)

            def counting(*arguments, **options):
                calls[name] += is_counted(*arguments)
                return function(*arguments, **options)

            monkeypatch.setattr(owner, name, counting)

        count(ConfigFiles, "read_text", lambda _files, path: path == unchanged)
        count(ConfigFiles, "list_folder", lambda _files, path, *_: path == folder)
        count(nginx, "is_catch_all", lambda block: block.path == unchanged)
        count(agent_files, "load_agent_settings", lambda *_: True)
        assert [item["state"] for item in host.sync()["certificates"]] == ["done"] * site_count
    return calls


def test_further_new_sites_cause_no_further_reading_of_the_configuration(tmp_path, capsys):
    calls = count_calls(tmp_path / "few", capsys, 2)
    assert all(calls.values())
    assert calls == count_calls(tmp_path / "many", capsys, 6)
    assert calls["load_agent_settings"] <= 3


def test_plans_for_an_unchanged_host_share_their_readings(tmp_path, capsys):
    calls = count_calls(tmp_path, capsys, 0)
    assert calls["load_agent_settings"] <= 1
    assert calls["list_folder"] <= 4  # for the plans, the routes, and two checks of the files' owners


def test_last_agent_run_learns_which_certificates_have_changed(tmp_path, monkeypatch, capsys):
    host = SyncingHost(tmp_path, monkeypatch, capsys, "a.test")
    runs = []

    def run_agent_once(enroller, *_):
        runs.append((enroller.changed_identities, enroller.earlier_run is not None))
        return host._run_agent()

    monkeypatch.setattr(HostEnroller, "run_agent_once", run_agent_once)
    host.add_site("new.test")
    host.sync()
    assert runs == [(None, False), (["le/new.test"], True)]

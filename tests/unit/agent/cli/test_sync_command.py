"""`sync` with sites that wait for DNS or for a person. tests/integration/migration has real programs."""

from __future__ import annotations

import pytest

from acme_manager.agent.cli.service_flags import ServiceRemoveFlags
from acme_manager.agent.cli.service_remove import remove_service
from acme_manager.domain.hosts.migration import MigrationState
from acme_manager.domain.hosts.sync import NameStatus
from tests.unit.agent.cli.syncing_host import SyncingHost


@pytest.fixture(name="host")
def fixture_host(tmp_path, monkeypatch, capsys):
    return SyncingHost(tmp_path / "root", monkeypatch, capsys, "a.test", "www.a.test")


def list_states(result):
    return {item["names"][0]: item["state"] for item in result["certificates"]}


def add_waiting_site(host):
    host.add_site("new.test", "www.new.test")
    host.statuses = dict.fromkeys(["new.test", "www.new.test"], NameStatus.ELSEWHERE)
    assert (host.sync()["changed"], host.events) == (True, ["reload"])


def propose_sites(host, *names):
    for name in names:
        host.add_site(name)
    host.unpermitted_names.update(names)


def confirm(host, number=-1):
    host.proposals[number].decision = MigrationState.CONFIRMED


def test_site_that_waits_for_dns_keeps_its_route_and_gets_one_line(host):
    add_waiting_site(host)
    files = host.read_files()
    assert (host.sync()["changed"], host.events, host.read_files()) == (False, [], files)
    (line,) = (line for line in host.output.splitlines() if "new.test" in line)
    assert line.startswith("  new.test, www.new.test: does not point to this host")

    host.statuses = {}
    assert list_states(host.sync()) == {"new.test": "done"}
    assert remove_service(host.places, "le/new.test", ServiceRemoveFlags(yes=True)) == 0
    assert host.list_routed_sites() == {"a.test"}


def test_route_of_a_waiting_site_outlasts_other_commands_until_its_undo(host):
    files = host.read_files()
    add_waiting_site(host)
    assert remove_service(host.places, "le/a.test", ServiceRemoveFlags(yes=True)) == 0
    assert (host.list_routed_sites(), host.list_sockets()) == ({"new.test"}, ["LOOPBACK"])
    host.undo()
    host.undo()
    assert host.list_routed_sites() == {"a.test"}
    host.remove_site("new.test")
    assert host.read_files() == files


def test_relay_stops_once_the_last_waiting_site_is_gone(host):
    add_waiting_site(host)
    assert remove_service(host.places, "le/a.test", ServiceRemoveFlags(yes=True)) == 0
    host.remove_site("new.test")
    assert (host.sync()["changed"], host.list_sockets()) == (True, [])
    assert not host.sync()["changed"]


def test_shared_name_reloads_nothing_while_its_proposal_waits(host):
    host.add_site("pair.test")
    host.statuses = {"pair.test": NameStatus.SHARED}
    assert list_states(host.sync()) == {"pair.test": "waiting"}
    assert (host.sync()["changed"], host.events, len(host.proposals)) == (False, [], 1)

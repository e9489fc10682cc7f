"""`sync` with sites that wait for DNS or for a person. tests/integration/migration has real programs."""

from __future__ import annotations

import threading
from unittest.mock import Mock

import pytest

from acme_manager.agent.cli.service_flags import ServiceRemoveFlags
from acme_manager.agent.cli.service_remove import remove_service
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.obtain import order_limits
from acme_manager.agent.setup.sync import planning, runner
from acme_manager.agent.setup.web_servers.change import WebServerDriver, WebServerRefused
from acme_manager.agent.site_changes.history import load_history
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.common.errors import Conflict
from acme_manager.domain.hosts.migration import MigrationState, OrderState
from acme_manager.domain.hosts.sync import GrantStatus, NameResult, NameStatus
from tests.unit.agent.cli.syncing_host import SyncingHost

pytestmark = pytest.mark.exhaustive


@pytest.fixture(name="host")
def fixture_host(tmp_path, monkeypatch, capsys):
    return SyncingHost(tmp_path / "root", monkeypatch, capsys, "a.test", "www.a.test")


def list_states(result):
    return {item["names"][0]: item["state"] for item in result["certificates"]}


@pytest.fixture(name="recorded_names")
def fixture_recorded_names(host, monkeypatch):
    """Stand in for the state file, which the host's fake agent does not write."""
    monkeypatch.setattr(HostFacts, "installed_names", {"le/a.test": {"a.test", "www.a.test"}})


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


def test_confirmation_counts_only_for_its_unchanged_certificates(host):
    propose_sites(host, "same.test", "grown.test", "gone.test")
    host.sync()
    confirm(host)
    host.remove_site("gone.test")
    host.sites.write_text(host.sites.read_text().replace("grown.test;", "grown.test more.test;"))
    propose_sites(host, "later.test")
    assert list_states(host.sync()) == {"same.test": "done", "grown.test": "waiting", "later.test": "waiting"}
    assert host.list_ordered_names() == ["same.test"]
    confirm(host)
    assert list_states(host.sync()) == {"grown.test": "done", "later.test": "done"}
    assert host.list_ordered_names() == ["grown.test", "later.test", "same.test"]


def test_failed_order_of_a_confirmed_proposal_keeps_the_route_for_the_other_host_of_a_pair(host):
    propose_sites(host, "pair.test")
    host.sync()
    confirm(host)
    host.order_states["pair.test"] = OrderState.FAILED
    assert list_states(host.sync()) == {"pair.test": "failed"}
    assert "pair.test" in host.list_routed_sites()
    assert list_states(host.sync()) == {"pair.test": "done"}


def test_failed_order_of_a_granted_name_keeps_the_route_for_the_other_host_of_a_pair(host, monkeypatch):
    host.add_site("pair.test")
    granted = {"pair.test": NameResult(status=NameStatus.UNREACHABLE, grant=GrantStatus.GRANTED)}
    verify = host._verify
    monkeypatch.setattr(host, "_verify", lambda name: granted.get(name) or verify(name))
    host.order_states["pair.test"] = OrderState.FAILED
    assert (list_states(host.sync()), host.proposals) == ({"pair.test": "failed"}, [])
    assert "pair.test" in host.list_routed_sites()


def test_failed_order_for_a_name_that_reaches_only_this_host_leaves_nothing_behind(host):
    host.add_site("new.test")
    files = host.read_files()
    host.order_states["new.test"] = OrderState.FAILED
    result = host.sync()
    assert (list_states(result), result["changed"], host.read_files()) == ({"new.test": "failed"}, False, files)


def test_host_without_the_relay_orders_once_the_challenges_are_forwarded(host):
    host.relay_obstacle = "the relay needs systemd"
    propose_sites(host, "new.test")
    host.sync()
    confirm(host)
    assert (list_states(host.sync()), host.list_ordered_names()) == ({"new.test": "failed"}, [])
    assert "proxy_pass" in host.output

    host.manually_forwarded_names = {"new.test"}
    host.sync()
    confirm(host)
    assert list_states(host.sync()) == {"new.test": "done"}


def test_replaced_proposal_is_not_taken_for_a_refusal(host):
    propose_sites(host, "first.test")
    host.sync()
    propose_sites(host, "second.test")
    host.sync()
    assert list_states(host.sync()) == {"first.test": "waiting", "second.test": "waiting"}
    host.proposals[-1].decision = MigrationState.DECLINED
    assert list_states(host.sync()) == {"first.test": "skipped", "second.test": "skipped"}
    assert load_history(host.places.get_certificate_dir()).left_out_names == {"first.test", "second.test"}
    assert (list_states(host.sync()), len(host.proposals)) == ({}, 2)


def test_other_sync_runs_during_the_wait_and_later_sites_stay_untouched(host):
    def add_sites_and_confirm():
        host.add_site("permitted.test")
        assert list_states(host.sync()) == {"permitted.test": "done", "proposed.test": "waiting"}
        host.add_site("unseen.test")
        confirm(host)

    propose_sites(host, "proposed.test")
    host.during_wait = add_sites_and_confirm
    assert list_states(host.sync(waits=True)) == {"proposed.test": "done"}
    assert host.list_ordered_names() == ["permitted.test", "proposed.test"]


@pytest.mark.parametrize(
    ("meanwhile", "state"), [("deployed", "done"), ("replaced", "waiting"), ("removed", "waiting")]
)
def test_waiting_sync_repeats_nothing_that_has_been_overtaken(host, meanwhile, state):
    def overtake():
        if meanwhile == "replaced":
            propose_sites(host, "other.test")
        else:
            confirm(host)
        if meanwhile == "removed":
            host.remove_site("proposed.test")
        else:
            host.sync()

    propose_sites(host, "proposed.test")
    host.during_wait = overtake
    assert list_states(host.sync(waits=True)) == {"proposed.test": state}
    assert host.list_ordered_names() == (["proposed.test"] if meanwhile == "deployed" else [])
    assert not any(request.is_declined for request in Journal(host.places).index_host_requests().values())


def test_yes_drops_a_retired_name_that_would_fail_the_order_and_says_so(host):
    host.sites.write_text(host.sites.read_text().replace("a.test www.a.test;", "a.test new.a.test;"))
    host.statuses["www.a.test"] = NameStatus.MISSING
    (result,) = host.sync(prune=False)["certificates"]
    assert (result["state"], result["names"]) == ("done", ["a.test", "new.a.test"])
    assert "www.a.test is dropped, because it has no site" in result["detail"]


def test_name_that_the_default_site_has_lost_is_listed(host):
    text = host.sites.read_text().replace("443 ssl", "443 ssl default_server")
    host.sites.write_text(text.replace("a.test www.a.test;", "a.test;"))
    (notice,) = host.sync()["notices"]
    assert notice["subjects"] == ["www.a.test"]
    assert "stays on le/a.test, because a default site" in notice["message"]
    assert "certificate update a.test --remove-domain www.a.test" in notice["message"]
    assert "Nothing to change" not in host.output


@pytest.mark.parametrize("status", [NameStatus.NOT_CHECKED, NameStatus.ELSEWHERE], ids=["no permission", "no route"])
@pytest.mark.parametrize(("address", "is_dropped"), [("203.0.113.1", False), ("203.0.113.2", True)])
def test_default_site_gives_up_a_removed_name_that_dns_leads_elsewhere(host, status, address, is_dropped):
    text = host.sites.read_text().replace("443 ssl", "443 ssl default_server")
    host.sites.write_text(text.replace("a.test www.a.test;", "a.test;"))
    host.statuses["www.a.test"] = status
    host.addresses = {"a.test": "203.0.113.1", "www.a.test": address}
    host.sync(dry_run=True)
    assert ("drop www.a.test" in host.output) is is_dropped


@pytest.mark.parametrize("has_new_site", [False, True])
def test_rejected_configuration_is_an_error(host, has_new_site):
    if has_new_site:
        host.add_site("new.test")
    host.configuration_error = 'unknown directive "srver"'
    files = host.read_files()
    with pytest.raises(Conflict, match='nginx rejects its configuration: unknown directive "srver"'):
        host.sync()
    assert (host.read_files(), host.requests) == (files, {})


@pytest.mark.parametrize(
    "statuses",
    [
        [NameStatus.MISSING, NameStatus.ELSEWHERE, NameStatus.UNREACHABLE],
        pytest.param([NameStatus.MISSING] * 3, marks=pytest.mark.long),
        pytest.param([NameStatus.ELSEWHERE] * 3, marks=pytest.mark.long),
        pytest.param([NameStatus.UNREACHABLE] * 3, marks=pytest.mark.long),
    ],
)
def test_waiting_sites_take_no_place_in_a_full_plan(host, monkeypatch, statuses):
    monkeypatch.setattr(order_limits, "MAX_PROPOSED_CERTIFICATES", 2)
    monkeypatch.setattr(order_limits, "MAX_SYNCED_CERTIFICATES", 2)
    waiting = ["b.test", "c.test", "d.test"]
    host.statuses = dict(zip(waiting, statuses, strict=True))
    for name in (*waiting, "e.test", "f.test", "g.test"):
        host.add_site(name)
    for _ in range(3):
        host.sync()
    assert host.list_ordered_names() == ["e.test", "f.test", "g.test"]
    assert max(len(request.ordered) for request in host.requests.values()) == 2
    result = host.sync()
    assert [notice["subjects"] for notice in result["notices"]] == [[name] for name in waiting]
    assert (result["changed"], "does not fit" in host.output) == (False, False)


@pytest.mark.parametrize("has_agents_certificate", [True, False])
def test_undo_of_an_added_name_needs_force_if_the_site_gets_another_certificate(host, has_agents_certificate):
    host.add_site("b.test", file=None if has_agents_certificate else host.add_lineage("b.test"))
    if has_agents_certificate:
        host.sync()
    host.sites.write_text(host.sites.read_text().replace("b.test;", "b.test www.b.test;"))
    files = host.read_files()
    assert list_states(host.sync()) == {"b.test": "done"}
    assert ("still renewed by certbot" in host.output) is not has_agents_certificate
    if not has_agents_certificate:
        assert (host.setup("--undo", "--yes"), "www.b.test would get" in host.output) == (1, True)
    flags = () if has_agents_certificate else ("--force",)
    assert (host.setup("--undo", "--yes", *flags), host.read_files()) == (0, files), host.output


def test_result_reports_the_redirect_that_the_plan_has_announced(host):
    host.add_site("new.test")
    (item,) = host.sync()["certificates"]
    assert "new.test will be redirected" in host.output.partition("Plan:")[0]
    assert ("new.test are redirected" in item["detail"], "will be" in item["detail"]) == (True, False)


def test_plan_promises_no_order_for_a_site_that_is_refused(host, monkeypatch):
    def plan_change(driver, new, *arguments, plan=WebServerDriver.plan_change):
        if "refused.test" in new.names:
            raise WebServerRefused("the line is full")
        return plan(driver, new, *arguments)

    monkeypatch.setattr(WebServerDriver, "plan_change", plan_change)
    host.add_site("refused.test")
    host.add_site("new.test")
    assert list_states(host.sync(dry_run=True)) == {"refused.test": "failed", "new.test": "planned"}
    assert list_states(host.sync()) == {"refused.test": "failed", "new.test": "done"}
    plan = host.output.partition("Plan:")[2].partition("Ordering")[0]
    assert ("! refused.test" in plan, "the line is full" in plan, plan.count("order a certificate")) == (True, True, 1)
    assert host.list_ordered_names() == ["new.test"]


def test_sync_without_changes_reads_the_sites_once(host, monkeypatch):
    monkeypatch.setattr("acme_manager.agent.setup.web_servers.change._CHECKED_READINGS", {})  # as in a new process
    read_paths = []
    read_text = ConfigFiles.read_text
    monkeypatch.setattr(ConfigFiles, "read_text", lambda files, path: read_paths.append(path) or read_text(files, path))
    assert not host.sync()["changed"]
    assert read_paths.count(host.sites) == 1


@pytest.mark.usefixtures("recorded_names")
def test_configuration_test_and_planning_run_during_the_verification(host, monkeypatch):
    meeting = threading.Barrier(3, timeout=30)

    def meet_before(function):
        def call(*arguments):
            meeting.wait()
            return function(*arguments)

        return call

    verify_names = meet_before(planning.verify_names)
    monkeypatch.setattr(planning, "verify_names", lambda host, names, **_: verify_names(host, names) if names else {})
    for owner, name in ((runner, "plan_host"), (WebServerDriver, "test_configuration")):
        monkeypatch.setattr(owner, name, meet_before(getattr(owner, name)))
    assert not host.sync()["changed"]


def test_failure_of_the_planning_during_the_verification_is_an_error(host, monkeypatch):
    monkeypatch.setattr(runner, "plan_host", Mock(side_effect=OSError("the journal can't be read")))
    with pytest.raises(OSError, match="journal"):
        host.sync()


@pytest.mark.parametrize("has_new_name", [False, True])
@pytest.mark.usefixtures("recorded_names")
def test_plan_looks_for_a_load_balancer_only_before_an_order(host, monkeypatch, has_new_name):
    if has_new_name:
        host.sites.write_text(host.sites.read_text().replace("www.a.test;", "www.a.test new.a.test;"))
    verify_names = Mock(side_effect=planning.verify_names)
    monkeypatch.setattr(planning, "verify_names", verify_names)
    host.sync()
    checks = [(len(call.args[1]), call.kwargs["only_presence"]) for call in verify_names.call_args_list if call.args[1]]
    assert checks == ([(2, True), (3, False)] if has_new_name else [(2, True)])


@pytest.mark.usefixtures("recorded_names")
def test_names_of_a_failed_early_check_are_checked_again(host, monkeypatch):
    moved = dict.fromkeys(["a.test", "www.a.test"], NameResult(status=NameStatus.ELSEWHERE))
    monkeypatch.setattr(planning, "verify_names", Mock(side_effect=[Conflict("the challenge has expired"), moved]))
    assert [notice["subjects"] for notice in host.sync()["notices"]] == [["a.test"], ["www.a.test"]]


def test_undo_of_all_commands_resumes_no_renewal_of_a_removed_site(host):
    assert host.setup("--stop-old-client", "--yes") == 0
    host.remove_site("a.test")
    host.sync()
    assert (host.setup("--undo", "--all", "--yes"), host.list_stopped_renewals()) == (0, {"a.test"})
    assert "The renewals of certbot's certificate a.test stay off" in host.output

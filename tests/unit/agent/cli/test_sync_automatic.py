"""The runs of automatic sync, and the undo of one site. tests/integration/automatic has real programs."""

from __future__ import annotations

import random
import re
from datetime import timedelta
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from acme_manager.agent.automatic_sync.settings import AutomaticSyncSettings, load_settings
from acme_manager.agent.automatic_sync.state import get_state_path
from acme_manager.agent.cli import setup_host, sync_steps
from acme_manager.agent.server.client import ServerClient
from acme_manager.agent.server.errors import ServerUnavailable
from acme_manager.agent.setup.automatic import runner
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.host_request_client import HostRequestClient
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.sync.model import CopyResult, SyncNotice
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.hosts.migration import MigrationState, OrderState
from acme_manager.domain.hosts.sync import ExaminedCertificate, NameStatus
from tests.support.seeds import split_seeds
from tests.unit.agent.cli.automatic_host import AutomaticHost
from tests.unit.agent.cli.migrating_host import DEAD_NAME, FakeServer, MigratingHost
from tests.unit.agent.cli.syncing_host import SyncingHost

pytestmark = pytest.mark.exhaustive

MINUTE = 60
DAY = 86400


@pytest.fixture(name="host")
def fixture_host(tmp_path, monkeypatch, capsys):
    return AutomaticHost(tmp_path / "root", monkeypatch, capsys)


def revert_site(host, name):
    host.remove_site(name)
    host.add_site(name)


def test_run_adds_a_site_and_drops_nothing(host):
    host.remove_site("a.test")
    host.add_site("new.test")
    assert host.run() == {}
    assert "ssl_certificate" in host.read_site("new.test")
    assert set(host.places.load_config(pull_only=True).certificates_by_identity) == {"le/a.test", "le/new.test"}
    assert [(change.kind, change.names) for change in host.state.changes] == [("order", ("new.test",))]


def test_run_ends_a_looping_redirect_and_does_not_add_it_again(host):
    host.add_site("new.test")
    host.run()
    redirect_file = host.sites.parent / "acme-manager/new.test/redirect-to-https.conf"
    assert "return" in redirect_file.read_text()
    host.looping_names = ("new.test",)
    host.run()
    host.looping_names = ()
    host.run(after_seconds=DAY)
    assert "return" not in redirect_file.read_text()
    assert [change.kind for change in host.state.changes] == ["order", "loop"]


def test_run_that_ends_with_an_unexpected_error_is_reported_and_retried(host, monkeypatch):
    monkeypatch.setattr(runner, "HostSync", Mock(side_effect=RecursionError("a line of a file")))
    with pytest.raises(RecursionError):
        host.run()
    assert "unexpected RecursionError" in host.state.error
    assert "a line of a file" not in host.state.error
    assert host.state.is_retry_due(host.unix_now + DAY)


def test_log_of_a_run_has_no_lines_of_a_site(host):
    host.add_site("new.test")
    host.run()
    assert (str(host.sites) in host.output, "ssl_certificate" in host.output) == (True, False)


def test_apache_copies_follow_while_the_server_is_down_and_report_their_conflicts(host, monkeypatch):
    conflict = SyncNotice(subjects=["a.test"], message="has an outdated HTTPS block.", is_failure=True)
    step = Mock(describe=list, planned_result=CopyResult(names=["b.test"]), run=lambda: CopyResult(names=["b.test"]))
    monkeypatch.setattr(sync_steps, "CopyStep", lambda *_: step)
    with monkeypatch.context() as outage:
        outage.setattr(runner, "HostSync", Mock(side_effect=ServerUnavailable("the server is down")))
        host.run()
    assert [(change.kind, change.names) for change in host.state.changes] == [("copy", ("b.test",))]
    step.planned_result = CopyResult(notices=[conflict])
    assert (host.run(), host.exit_code) == ({"a.test": "outdated_copy"}, 3)
    step.planned_result = CopyResult()
    assert host.run() == {}


def test_switch_remembers_its_flags_and_reports_only_real_changes(host):
    assert not host.run_sync("--automatic")["changed"]
    assert host.run_sync("--automatic", "--no-redirect")["changed"]
    assert load_settings(host.places.config) == AutomaticSyncSettings(no_redirect=True)
    assert [host.run_sync("--no-automatic")["changed"] for _ in range(2)] == [True, False]
    host.add_site("new.test")
    assert (host.run(), host.list_ordered_names()) == ({}, [])


def list_redirected_names(host):
    texts = (file.read_text() for file in host.root.glob("etc/nginx/acme-manager/*/redirect-to-https.conf"))
    return sorted(name for text in texts for name in re.findall("Only for: (.*)", text))


def test_site_that_is_older_than_automatic_sync_gets_its_redirect_only_from_a_person(host):
    unconfirmed = {"old.test": "redirect_unconfirmed"}
    host.run_sync("--no-automatic")
    host.add_site("old.test")
    host.statuses["old.test"] = NameStatus.MISSING
    host.run_sync("--automatic")
    host.statuses.clear()
    host.add_site("new.test")
    host.run_sync("--automatic")  # as configuration management repeats the command
    assert "ssl_certificate" in host.read_site("old.test")
    assert (host.run(), host.exit_code, host.state.next_run_at) == (unconfirmed, 0, 0)
    assert list_redirected_names(host) == ["new.test"]

    get_state_path(host.places.get_certificate_dir()).unlink()
    host.sites.write_text(host.sites.read_text().replace("name old.test;", "name old.test www.old.test;"))
    assert (host.run(), list_redirected_names(host)) == (unconfirmed, ["new.test"])

    arguments = re.search("run `sudo acme-manager-client sync (.*?)`", host.state.names["old.test"].detail)[1]
    host.run_sync(arguments, "--yes")
    assert "may not follow it" in host.output
    assert (host.run(), list_redirected_names(host)) == ({}, ["new.test", "old.test", "www.old.test"])

    assert host.setup("--undo", "--yes") == 0, host.output
    assert (host.run(), list_redirected_names(host)) == (unconfirmed, ["new.test"])


def test_files_only_edits_no_site_and_prints_the_lines_for_its_template(host, monkeypatch):
    host.add_site("template.test")
    host.run()
    revert_site(host, "template.test")
    monkeypatch.setattr(HostFacts, "installed_names", {"le/template.test": {"template.test"}})
    host.run_sync("--automatic", "--files-only")
    link = host.places.get_certificate_dir() / "sites/template.test/fullchain.pem"
    assert f"  ssl_certificate {link};" in host.output
    link.unlink()
    host.run()
    host.run_sync("--yes")  # as an alert advises
    assert (link.exists(), "ssl_certificate" in host.read_site("template.test")) == (True, False)


def test_host_without_systemd_gets_a_cron_line(host):
    (host.root / "etc/cron.d").mkdir()
    host.run_sync("--automatic")
    (file,) = (host.root / "etc/cron.d").iterdir()
    assert " sync --automatic-run" in file.read_text()
    host.run_sync("--no-automatic")
    assert not file.exists()


@pytest.mark.parametrize("flags", ["--automatic --prune", "--automatic a.test", "--no-automatic --automatic"])
def test_flags_that_automatic_sync_would_ignore_are_refused(host, flags):
    with pytest.raises(SystemExit, match="2"):
        host.run_sync(*flags.split())


def test_name_with_late_dns_waits_without_an_order_or_a_timer(host):
    host.add_site("late.test")
    host.statuses["late.test"] = NameStatus.MISSING
    assert host.run() == {"late.test": "waits_for_dns"}
    assert (host.state.names["late.test"].last_status, host.state.next_run_at) == (NameStatus.MISSING, 0)
    assert (host.run(), host.events, host.list_ordered_names()) == ({"late.test": "waits_for_dns"}, [], [])
    host.statuses.clear()
    assert (host.run(), host.list_ordered_names()) == ({}, ["late.test"])


@pytest.mark.parametrize(("address", "state"), [("192.0.2.1", "failed"), ("192.0.2.2", "waits_for_dns")])
def test_unverifiable_name_fails_only_if_it_has_the_address_of_this_host(host, monkeypatch, address, state):
    async def find_names_without_visitors(names):
        return {"": [name for name in names[""][0] if address != "192.0.2.1"]}

    monkeypatch.setattr(runner, "find_names_without_visitors", find_names_without_visitors)
    host.add_site("silent.test")
    host.statuses["silent.test"] = NameStatus.UNREACHABLE
    assert host.run() == {"silent.test": state}


def test_unloaded_edits_stop_a_run_also_after_its_order(host):
    host.add_site("new.test")
    host.has_unloaded_edits = True
    host.run()
    assert (host.events, host.exit_code, host.state.examined_digest) == ([], 3, "")
    assert "waits until you reload nginx" in host.output

    def edit_during_order(path):
        host.has_unloaded_edits |= path == "/orders"

    host.has_unloaded_edits = False
    host.on_request = edit_during_order
    host.run()
    assert (host.events, host.state.error) == (["reload"], ""), "only the route, before the order"


def test_failed_order_is_retried_after_its_delay_or_after_an_edit_of_the_site(host):
    host.add_site("bad.test")
    host.fail_orders("bad.test")
    assert host.run() == {"bad.test": "failed"}
    assert host.state.next_run_at == host.unix_now + 5 * MINUTE
    host.run(after_seconds=4 * MINUTE)
    assert host.list_ordered_names() == ["bad.test"]
    host.run(after_seconds=MINUTE)
    assert (len(host.list_ordered_names()), host.state.next_run_at) == (2, host.unix_now + 15 * MINUTE)
    host.fail_orders()
    host.sites.write_text(host.sites.read_text().replace("bad.test;", "bad.test;\n  root /srv;"))
    assert host.run() == {}


def test_name_that_the_ca_rejects_does_not_hold_back_the_other_names_of_its_site(host):
    def reject_bad_name(_path):
        for request in host.requests.values():
            request.order_error = "a CAA record forbids a certificate for bad.shop.test."
            if not request.ordered and any("bad.shop.test" in item.names for item in request.selected.values()):
                request.order_states = {"shop.test": OrderState.FAILED}

    host.on_request = reject_bad_name
    host.add_site("shop.test", "bad.shop.test")
    for delay in (0, DAY):  # after a day without a run, both names are due again
        assert host.run(after_seconds=delay) == {"shop.test": "failed", "bad.shop.test": "failed"}
    assert host.run(after_seconds=MINUTE) == {"bad.shop.test": "failed"}
    assert "ssl_certificate" in host.read_site("shop.test")


def test_rejected_configuration_is_an_error_with_a_retry(host):
    host.configuration_error = "unknown directive"
    host.run()
    assert ("unknown directive" in host.state.error, host.state.next_run_at > host.unix_now) == (True, True)
    host.configuration_error = ""
    host.run()
    assert (host.state.error, host.state.next_run_at) == ("", 0)


def test_confirmed_proposal_is_deployed_by_the_next_run(host):
    host.add_site("pair.test")
    host.unpermitted_names.add("pair.test")
    assert host.run() == {"pair.test": "waits_for_confirmation"}
    assert host.state.proposal.id == host.proposals[0].status.id
    host.proposals[0].decision = MigrationState.CONFIRMED
    assert (host.run(), host.state.proposal, host.list_ordered_names()) == ({}, None, ["pair.test"])


def test_proposal_is_replaced_once_one_of_its_sites_is_served(host):
    for name in ("granted.test", "pair.test"):
        host.add_site(name)
        host.unpermitted_names.add(name)
    host.run()
    host.unpermitted_names.remove("granted.test")
    for _ in range(2):
        assert host.run() == {"pair.test": "waits_for_confirmation"}
        (proposal,) = (proposal for proposal in host.proposals if proposal.decision is MigrationState.PROPOSED)
        request = Journal(host.places).index_host_requests()[proposal.status.id]
        assert [list(candidate.names) for candidate in request.candidates.values()] == [["pair.test"]]
    assert len(host.proposals) == 2


def test_failed_additions_announce_no_removal_of_a_route(host):
    host.sites.write_text(host.sites.read_text().replace("server_name a.test", "server_name a.test www.a.test"))
    host.add_site("bad.test")
    host.fail_orders("a.test", "bad.test")
    assert host.run() == {"www.a.test": "failed", "bad.test": "failed"}
    assert ("challenge-route" in host.read_site("a.test"), "is removed" in host.output) == (True, False)


def add_site_of_another_host(host):
    host.add_site("moved.test")
    host.names_of_other_hosts.add("moved.test")
    host.statuses["moved.test"] = NameStatus.ELSEWHERE


def test_moved_site_waits_for_dns_without_a_proposal(host):
    add_site_of_another_host(host)
    for _ in range(2):
        assert (host.run(), host.list_ordered_names()) == ({"moved.test": "waits_for_dns"}, [])
    host.statuses.clear()
    assert (host.run(), host.list_ordered_names(), host.proposals) == ({}, ["moved.test"], [])


@pytest.mark.parametrize("ending", ["confirmed", "expired"])
def test_run_continues_the_proposal_of_a_person_for_a_moved_site(host, ending):
    add_site_of_another_host(host)
    host.run()
    host.run_sync("--yes", "--no-wait")
    (proposal,) = host.proposals
    assert host.state.is_retry_due(SystemClock().now().timestamp())
    assert (host.run(), host.state.proposal.id) == ({"moved.test": "waits_for_confirmation"}, proposal.status.id)
    if ending == "confirmed":
        proposal.decision = MigrationState.CONFIRMED
    else:
        del host.requests[proposal.status.id]
        assert host.run() == {"moved.test": "waits_for_dns"}
        host.statuses.clear()
    assert (host.run(), host.list_ordered_names(), host.proposals) == ({}, ["moved.test"], [proposal])


def test_proposal_is_watched_after_a_person_has_stopped_waiting(host, monkeypatch):
    def interrupt(_client):
        raise ServerUnavailable("the connection was lost")

    add_site_of_another_host(host)
    host.run()
    monkeypatch.setattr(HostRequestClient, "wait_for_decision", interrupt)
    host.run_sync("--yes")
    assert (len(host.proposals), host.state.is_retry_due(SystemClock().now().timestamp())) == (1, True)


def test_certificate_of_another_client_is_replaced_only_shortly_before_its_expiry(host):
    now = SystemClock().now()
    file = host.add_lineage("certbot.test", not_before=now - timedelta(days=80), not_after=now + timedelta(days=10))
    host.add_site("certbot.test", "alias.test", file=file)
    assert host.run(after_seconds=6 * DAY) == dict.fromkeys(["alias.test", "certbot.test"], "other_client")
    assert (host.events, host.state.next_run_at <= host.unix_now + DAY) == ([], True)
    assert host.run(after_seconds=2 * DAY) == {}
    assert str(file) not in host.read_site("certbot.test")


def test_site_that_keeps_being_reverted_is_given_up_until_a_person_acts(host):
    host.add_site("template.test")
    host.run()
    for _ in range(2):
        revert_site(host, "template.test")
        assert host.run(after_seconds=DAY) == {}
        assert "ssl_certificate" in host.read_site("template.test")
    revert_site(host, "template.test")
    host.add_site("new.test")
    for delay in (DAY, 100 * DAY):
        assert host.run(after_seconds=delay) == {"template.test": "reverted"}
        assert "acme-manager" not in host.read_site("template.test")
    assert "ssl_certificate" in host.read_site("new.test")
    host.run_sync("--yes")
    assert host.run() == {}


def test_waiting_site_that_keeps_losing_its_route_is_given_up(host):
    host.statuses["late.test"] = NameStatus.ELSEWHERE
    states = []
    for _ in range(4):
        revert_site(host, "late.test")
        states.append(host.run()["late.test"])
    assert (states, host.events) == ([*["waits_for_dns"] * 3, "reverted"], [])


@pytest.mark.parametrize("arguments", [(), ("new.test",)])
def test_undone_site_stays_plain_until_a_person_names_it(host, arguments):
    host.add_site("new.test")
    plain = host.read_site("new.test")
    host.run()
    assert host.setup("--undo", "--yes", "--force", *arguments) == 0, host.output
    assert (host.run(), host.events, host.read_site("new.test")) == ({}, [], plain)
    host.run_sync("--yes", "new.test")
    assert ("ssl_certificate" in host.read_site("new.test"), Journal(host.places).read_undone_names()) == (
        True,
        frozenset(),
    )


def test_undo_of_one_site_keeps_the_sites_of_the_same_and_of_later_runs(host):
    host.add_site("first.test")
    host.add_site("second.test")
    plain = host.read_site("first.test")
    host.run()
    host.add_site("third.test")
    host.run()
    others = [host.read_site(name) for name in ("a.test", "second.test", "third.test")]
    assert host.setup("--undo", "first.test", "--yes") == 0, host.output
    assert host.read_site("first.test") == plain
    assert [host.read_site(name) for name in ("a.test", "second.test", "third.test")] == others
    assert "le/first.test" not in host.places.load_config(pull_only=True).certificates_by_identity


def test_undo_of_a_site_that_no_command_has_edited_is_refused(host):
    host.add_site("plain.test")
    for name, cause in (("plain.test", "nothing to undo"), ("typo.test", "no site")):
        assert (host.setup("--undo", name, "--yes"), cause in host.output) == (1, True)


def test_undo_of_one_site_never_skips_that_site(host):
    host.add_site("new.test")
    host.run()
    host.sites.write_text(re.sub(r"(ssl_certificate_key \S+new.test)\S+;", r"\1.other;", host.sites.read_text()))
    before = host.sites.read_text()
    assert (host.setup("--undo", "new.test", "--yes", "--force"), "--force" in host.output) == (1, False)
    assert ("which has changed since" in host.output, host.sites.read_text()) == (True, before)


def test_undo_of_all_setups_turns_automatic_sync_off(host):
    assert host.setup("--undo", "--all", "--yes", "--force") == 0, host.output
    assert (host.places.has_automatic_sync, Journal(host.places).read_undone_names()) == (False, frozenset())


@pytest.mark.parametrize(
    "template", ["# acme-manager: ignore\n{site}", "{head}  #acme-manager:ignore (intranet)\n}}\n"]
)
def test_comment_excludes_a_site_until_a_person_names_it(host, template):
    head = "server {\n  listen 80;\n  server_name internal.test;\n"
    host.sites.write_text(host.sites.read_text() + template.format(site=head + "}\n", head=head))
    host.add_site("public.test")
    assert (host.run(), host.list_ordered_names()) == ({}, ["public.test"])
    assert not host.run_sync("--yes")["changed"]
    assert "internal.test: excluded by the comment" in host.output
    assert host.run_sync("--yes", "internal.test")["changed"]


def test_wildcard_does_not_take_an_excluded_site(host):
    host.sites.write_text(f"{host.sites.read_text()}# acme-manager: ignore\n")
    host.add_site("internal.wild.test")
    plain = host.read_site("internal.wild.test")
    host.add_site("*.wild.test")
    host.statuses["*.wild.test"] = NameStatus.NOT_CHECKED
    host.run()
    assert ("ssl_certificate" in host.read_site("*.wild.test"), host.read_site("internal.wild.test")) == (True, plain)


@pytest.mark.parametrize("seed", split_seeds(range(20), in_ci=1))
def test_no_sequence_of_runs_exceeds_the_limit_of_failed_validations(host, seed):
    """Let's Encrypt allows five failed validations an hour for a name. Other sites start runs at any time."""
    chance = random.Random(seed)
    host.add_site("bad.test")
    host.fail_orders("bad.test")
    order_times = []
    for number in range(12):
        if chance.random() < 0.6:
            host.add_site(f"site{number}.test")
        host.run(after_seconds=chance.choice([1, 30, 5 * MINUTE]))
        order_times += [host.unix_now] * (host.list_ordered_names().count("bad.test") - len(order_times))
    assert 0 < len(order_times) < 5


@pytest.mark.parametrize(
    ("flags", "answer", "is_on"),
    [
        ([], None, False),
        (["--automatic-sync"], None, True),
        ([], "", True),
        ([], "no", False),
        ([], EOFError, False),
        (["--yes"], "", False),
    ],
)
def test_install_command_turns_automatic_sync_on_by_its_flag_or_by_the_default_answer(
    tmp_path, monkeypatch, capsys, flags, answer, is_on
):
    async def refuse(*_):
        raise ServerUnavailable("no answer")

    host = MigratingHost(tmp_path / "root", monkeypatch, capsys)
    host.add_site("a.test", DEAD_NAME)
    monkeypatch.setattr(ServerClient, "send_sync_request", refuse)
    monkeypatch.setattr(setup_host, "_attach_stdin_to_terminal", lambda: answer is not None)
    monkeypatch.setattr("builtins.input", Mock(side_effect=[answer]))
    assert (host.migrate(*flags), host.places.has_automatic_sync) == (0, is_on), host.output
    assert (f"were left out: {DEAD_NAME}." in host.output) is is_on


def test_host_without_sites_enrolls_with_automatic_sync_and_can_undo_that(tmp_path, monkeypatch, capsys):
    async def refuse(*_):
        raise ServerUnavailable("no answer")

    def answer(path, params):
        paths.append(path)
        state = MigrationState.PROPOSED if path == "" else MigrationState.CONFIRMED
        return replace(host.server.status, state=state, token="dG9rZW46cw==" if path == "/token" else "")

    host = MigratingHost(tmp_path / "root", monkeypatch, capsys)
    paths = []
    monkeypatch.setattr(host.server, "answer", answer)
    monkeypatch.setattr(ServerClient, "send_sync_request", refuse)
    assert host.migrate("--automatic-sync") == 0, host.output
    assert (host.places.token.exists(), host.places.has_automatic_sync, "agent" in host.events) == (True, True, True)
    assert Journal(host.places).find_open_request() is None

    assert host.setup("--undo", "--yes") == 0, host.output
    assert (host.places.token.exists(), host.places.config.exists(), paths[-1]) == (False, False, "/results")


def test_plain_sites_of_a_migration_get_https_unless_a_person_has_left_them_out(tmp_path, monkeypatch, capsys):
    def migrate(host, *flags):
        for name in ("plain.test", "skipped.test", "deselected.test"):
            host.add_site(name)
        exit_code = MigratingHost.migrate(host, *flags)
        assert "still have no HTTPS: plain.test." in host.output
        assert "To redirect them to HTTPS then" in host.output
        return exit_code

    def answer(server, path, params, answer=FakeServer.answer):
        """Select deselected.test by default, like the only plain site of a host, and then confirm only a.test."""
        status = answer(server, path, params)
        if server.status.id != "id":  # a sync
            return status
        drafted = params.draft.certificates if path == "" and params.draft else ()
        return replace(
            status,
            unselected_reasons={
                item.key: "plain" for item in drafted if item.names[0] in {"plain.test", "skipped.test"}
            },
            certificates=status.certificates[:1],
            dropped_names=("skipped.test",),
        )

    monkeypatch.setattr(FakeServer, "answer", answer)
    monkeypatch.setattr(SyncingHost, "migrate", migrate)
    host = AutomaticHost(tmp_path / "root", monkeypatch, capsys)
    assert host.list_ordered_names() == ["plain.test"]


def test_plain_site_below_a_migrated_wildcard_is_not_listed_as_lacking_https(tmp_path, monkeypatch, capsys):
    def answer(server, path, params, answer=FakeServer.answer):
        status = answer(server, path, params)
        drafted = params.draft.certificates if path == "" and params.draft else ()
        plain_keys = [item.key for item in drafted if item.names[0] in {"ci.apps.test", "plain.test"}]
        selected = tuple(item for item in status.certificates if item.names[0] not in {"ci.apps.test", "plain.test"})
        return replace(status, unselected_reasons=dict.fromkeys(plain_keys, "plain"), certificates=selected)

    monkeypatch.setattr(FakeServer, "answer", answer)
    host = MigratingHost(tmp_path / "root", monkeypatch, capsys)
    host.add_site("default.test", file=host.add_lineage("default.test"))
    host.add_site("wiki.apps.test", file=host.add_lineage("*.apps.test", authenticator="dns-rfc2136"))
    host.add_site("ci.apps.test")
    host.add_site("plain.test")
    host.migrate()
    assert "still have no HTTPS: plain.test." in host.output


def test_plain_site_of_a_migration_stays_left_out_while_automatic_sync_is_off(host):
    host.run_sync("--no-automatic")
    host.add_site("plain.test")
    journal = Journal(host.places)
    (request,) = journal.index_host_requests().values()
    request.candidates["2"] = replace(request.candidates["1"], names=["plain.test"])
    request.undecided_names = ("plain.test",)
    with journal.lock():
        journal.save_host_request(request)
    assert not host.run_sync("--yes")["changed"]
    host.run_sync("--automatic", "--dry-run")
    assert "+ plain.test" in host.output


@pytest.mark.parametrize("is_provable", [True, False])
def test_certificate_with_dns_01_gets_a_name_without_a_person_if_its_names_are_provable(host, monkeypatch, is_provable):
    def examine(params, examine=host._examine):
        examined = ExaminedCertificate(confirmation_reason="DNS-01 needs a grant", may_switch_to_http=True)
        keys = [proposed.key for proposed in params.proposal.certificates]
        return replace(examine(params), certificates=dict.fromkeys(keys, examined))

    monkeypatch.setattr(host, "_examine", examine)
    host.remove_site("a.test")
    host.add_site("a.test", "www.a.test")
    if not is_provable:
        host.statuses["a.test"] = NameStatus.ELSEWHERE
    states = host.run()
    assert (bool(host.proposals), host.list_ordered_names()) == ((False, ["a.test"]) if is_provable else (True, []))
    assert states.get("www.a.test") == (None if is_provable else "waits_for_confirmation")


def test_run_has_the_confirmed_names_probed(host, monkeypatch):
    def answer(server, path, params, answer=FakeServer.answer):
        if path == "/orders":
            probes.append(params.probes_names)
        return answer(server, path, params)

    probes = []
    monkeypatch.setattr(FakeServer, "answer", answer)
    host.unpermitted_names.add("new.test")
    host.add_site("new.test")
    host.run()
    host.proposals[0].decision = MigrationState.CONFIRMED
    assert (host.run(), probes) == ({}, [True])

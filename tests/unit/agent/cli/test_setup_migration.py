"""The sequence of a host migration, with failures and interruptions. tests/integration/migration has real programs."""

from __future__ import annotations

import copy
import re
import shutil
import signal
from datetime import UTC, datetime
from unittest.mock import AsyncMock, Mock

import pytest
import trio
from msgspec.structs import replace

from acme_manager.agent.cli.service_flags import ServiceRemoveFlags
from acme_manager.agent.cli.service_remove import remove_service
from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.operations.access_release import HostAccess
from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.server.errors import ServerUnavailable
from acme_manager.agent.setup.challenges.model import strip_routes
from acme_manager.agent.setup.desired.model import Binding, DesiredState
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.installation.config_editor import ConfigEditor
from acme_manager.agent.setup.inventory import survey
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.plan.description import describe_plan
from acme_manager.agent.setup.plan.planner import plan_host
from acme_manager.agent.setup.targets import local_questions
from acme_manager.agent.setup.web_servers import nginx
from acme_manager.agent.state.model import CertificateStateEntry
from acme_manager.agent.state.state_file import open_state_file
from acme_manager.common.errors import Conflict
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.hosts.migration import MigrationState, OrderState
from tests.unit.agent.certbot_files import write
from tests.unit.agent.cli.migrating_host import DEAD_NAME, FakeServer, MigratingHost

pytestmark = pytest.mark.exhaustive

NAMES = ("a.test", "b.test", "new.test")
EVENTS = [
    *("POST ", "POST ", "POST /status"),
    *("reload", "POST /orders", "POST /status"),
    *("POST /token", "agent", "reload", "agent", "start", "POST /results"),
]


@pytest.fixture
def empty_host(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(local_questions.HookCommand, "explain_why_unrunnable", lambda _: "")
    return MigratingHost(tmp_path / "root", monkeypatch, capsys)


@pytest.fixture
def host(empty_host):
    """A host with two sites of certbot, one of them with a dead name, and a site without TLS."""
    empty_host.add_site("a.test", DEAD_NAME, file=empty_host.add_lineage("a.test", DEAD_NAME))
    empty_host.add_site("b.test", file=empty_host.add_lineage("b.test"))
    empty_host.add_site("new.test")
    return empty_host


def configure_postfix(host, file):
    write(host.root, {"etc/postfix/main.cf": f"smtpd_tls_cert_file = {file}\n"})


def expect_undo(host, files):
    assert host.setup("--undo", "--yes") == 0, host.output
    assert host.read_files() == files
    assert not list(host.places.journal.rglob("*.json"))


def test_all_certificates_share_each_reload_and_one_undo(host):
    files = host.read_files()
    assert host.migrate() == 0, host.output
    assert host.events == EVENTS
    host.expect_migrated(*NAMES)
    assert f"{DEAD_NAME}: dropped" in host.output
    assert "new.test: served by nginx on port 443" in host.output
    assert [file.stat().st_mode & 0o077 for file in host.places.journal.glob("*/request.json")] == [0]
    assert (host.migrate(), host.server.ordered) == (0, list(NAMES))
    expect_undo(host, files)
    assert set(host.server.results.values()) == {"undone"}


@pytest.mark.parametrize("step", ["route", "route check", "order", "approval", "installation", "switch"])
def test_failed_certificate_stays_with_certbot_and_holds_back_no_other(host, step):
    files = host.read_files()
    host.rejected_text = {"route": "*.conf;\n  listen 80;\n  server_name b.test", "switch": "le/b.test"}.get(step, "")
    host.unrouted = {"b.test": "status 403"} if step == "route check" else {}
    host.uninstallable = "b.test" if step == "installation" else ""
    if step in {"order", "approval"}:
        host.server.order_states["b.test"] = OrderState.FAILED if step == "order" else OrderState.AWAITING_APPROVAL
    assert host.migrate() == 3, host.output
    assert "b.test: not migrated, and stays with certbot" in host.output
    host.expect_migrated("a.test", "new.test", waiting_names=["b.test"] if step in {"order", "approval"} else [])

    host.rejected_text = ""
    host.unrouted = {}
    host.uninstallable = ""
    assert host.setup("--retry") == 0, host.output
    host.expect_migrated(*NAMES)
    assert host.server.ordered.count("a.test") == 1
    expect_undo(host, files)


def test_host_is_not_enrolled_if_every_certificate_fails(host):
    host.rejected_text = "/le/"
    assert host.migrate() == 3
    host.expect_migrated()
    assert not host.places.token.exists()


@pytest.mark.parametrize("is_retried", [False, True])
def test_failed_order_keeps_the_route_for_the_other_host_of_a_pair(empty_host, is_retried):
    host = empty_host
    host.add_site("a.test")
    files = host.read_files()
    host.server.order_states["a.test"] = OrderState.FAILED
    assert host.migrate() == 3, host.output
    assert (host.list_routed_sites(), host.list_sockets()) == ({"a.test"}, ["LOOPBACK"])
    assert not host.places.token.exists()
    if is_retried:
        assert host.setup("--retry") == 0, host.output
        host.expect_migrated("a.test")
    expect_undo(host, files)


def test_failed_order_releases_port_80(empty_host):
    host = empty_host
    host.http_server = None
    configure_postfix(host, host.add_lineage("mail.test", authenticator="standalone"))
    host.server.order_states["mail.test"] = OrderState.FAILED
    assert (host.migrate(), host.list_sockets()) == (3, [])


@pytest.fixture
def clone(empty_host):
    """A copy of a host with a host key for a.test and www.a.test, before the copy's own install command."""
    host = empty_host
    host.add_site("a.test", "www.a.test")
    host.server.status = replace(host.server.status, given_names=(("a.test", "www.a.test"),))
    assert host.migrate("--yes") == 0, host.output
    common = host.places.load_config(pull_only=True).common
    entry = CertificateStateEntry(issuer="le", domain="a.test", san="www.a.test", uid="original")
    trio.run(trio.run(open_state_file, common).set_entry, "le/a.test", entry)
    marker = get_certificate_paths(common, "le/a.test").host_key_marker
    marker.parent.mkdir(parents=True)
    marker.touch()
    host.server = FakeServer()
    return host


def test_clone_gets_a_certificate_for_the_names_of_its_renamed_site(clone, monkeypatch):
    monkeypatch.setenv("ACME_MANAGER_CODE", "aaaa-a3ub-vcgi-tric-gj2g-yvjm")
    clone.sites.write_text(clone.sites.read_text().replace("name a.test www.a.test;", "name staging.test;"))
    assert clone.migrate() == 0, clone.output
    assert [selection.names for selection in clone.server.selected.values()] == [("staging.test",)]
    (candidate,) = next(iter(HostFacts(clone.places).host_requests.values())).candidates.values()
    assert candidate.replaced_uid == "original"


def test_nothing_is_ordered_unless_all_sites_of_a_certificate_can_be_switched(empty_host):
    host = empty_host
    file = host.add_lineage("a.test", "b.test")
    host.add_site("a.test", file=file)
    site = f"server {{ listen 443 ssl; server_name b.test; ssl_certificate {file}; }}"
    write(host.root, {"etc/nginx/generated": f"# Ansible managed: do not edit\n{site}\n"})
    host.sites.write_text(f"{host.sites.read_text()}include generated;\n")
    files = host.read_files()
    assert (host.migrate(), host.server.ordered, host.read_files()) == (3, [], files)
    assert "another program generates" in host.output


def test_order_that_a_restart_of_the_server_has_lost_is_repeated(host):
    host.server.order_states["b.test"] = OrderState.NOT_ORDERED
    assert (host.migrate(), host.server.ordered) == (0, [*NAMES, "b.test"])


def test_run_that_is_killed_at_any_step_can_be_continued_or_undone(host, tmp_path, pytestconfig):
    files = host.read_files()
    snapshots = []

    def take_snapshot():
        snapshots.append((shutil.copytree(host.root, tmp_path / str(len(snapshots))), copy.deepcopy(host.server)))

    host.on_event = take_snapshot
    assert host.migrate() == 0
    host.on_event = lambda: None
    stride = 1 if pytestconfig.getoption("--long") else 3
    for folder, server in snapshots[::stride]:
        host.restore(folder)
        host.server = copy.deepcopy(server)
        if host.read_files() != files:
            expect_undo(host, files)
            host.restore(folder)
        host.server = server
        assert host.migrate() == 0, host.output
        host.expect_migrated(*NAMES)
        expect_undo(host, files)


@pytest.mark.parametrize("event_count", [3, 4, 6, 8, 9])
def test_ctrl_c_leaves_the_sites_with_certbot_until_the_retry(host, event_count):
    host.on_event = lambda: len(host.events) == event_count and signal.raise_signal(signal.SIGINT)
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)  # a test run in the background ignores it
    try:
        assert host.migrate() in {1, 130}
    finally:
        signal.signal(signal.SIGINT, handler)
    assert "setup --retry" in host.output
    assert ("/le/" in host.sites.read_text(), host.list_stopped_renewals()) == (False, set())
    assert host.setup("--retry") == 0, host.output
    host.expect_migrated(*NAMES)


@pytest.mark.parametrize(("decision", "retry_code"), [(MigrationState.PROPOSED, 0), (MigrationState.DECLINED, 1)])
def test_nothing_changes_without_a_confirmation(host, decision, retry_code):
    files = host.read_files()
    host.server.decision = decision
    assert (host.migrate(), host.read_files()) == (1, files)
    host.server.decision = MigrationState.CONFIRMED
    assert host.setup("--retry") == retry_code, host.output


def test_other_run_can_finish_the_migration_while_the_first_run_waits(host):
    exit_codes = []
    host.during_wait = lambda: exit_codes.append(host.setup("--retry"))
    assert (host.migrate(), exit_codes, host.server.ordered) == (0, [0], list(NAMES)), host.output
    host.expect_migrated(*NAMES)


def test_no_wait_only_submits_the_proposal(host):
    files = host.read_files()
    assert (host.migrate("--no-wait"), host.read_files(), host.events) == (3, files, ["POST ", "POST "])
    assert host.setup("--retry", "--no-wait") == 2
    assert host.setup("--retry") == 0, host.output
    host.expect_migrated(*NAMES)


def test_dry_run_shows_the_edits_and_submits_nothing(host):
    files = host.read_files()
    assert (host.migrate("--dry-run"), host.read_files(), host.events) == (0, files, ["POST "])
    assert host.output.count("+  ssl_certificate ") == 2
    assert not host.places.config.parent.exists()


def test_names_in_advance_need_a_confirmation_only_to_stop_a_renewal(host):
    host.add_lineage("b.test", authenticator="standalone")
    host.server.status = replace(host.server.status, given_names=(("b.test",),))
    assert (host.migrate(), "add --yes" in host.output) == (1, True)
    host.add_site("shop.test", "alias.test")
    host.server.status = replace(host.server.status, given_names=(("new.test",), ("shop.test",)))
    assert host.migrate() == 0, host.output
    host.expect_migrated("new.test", "shop.test")


def test_host_without_the_relay_gets_the_lines_before_any_order(host):
    host.relay_obstacle = "the relay needs systemd"
    assert (host.migrate(), host.server.ordered) == (3, [])
    assert "proxy_pass" in host.output
    assert (host.setup("--retry"), host.list_sockets()) == (0, [])


def test_certbot_renews_until_postfix_has_left_a_certificate_that_nginx_shares(host):
    configure_postfix(host, host.root / "etc/letsencrypt/live/b.test/fullchain.pem")
    assert host.migrate() == 3
    assert "postconf -e" in host.output
    assert "need a manual step, which the command will print: postfix" in host.output
    assert (host.server.results["b.test"], host.list_stopped_renewals()) == ("manual_step", set())

    host.unrouted = {"b.test": "status 403"}
    assert (host.setup("--retry"), host.server.results["b.test"]) == (3, "manual_step"), "nginx needs the certificate"
    host.unrouted = {}
    configure_postfix(host, host.root / "etc/ssl/acme-manager/mail/fullchain.pem")
    assert host.setup("--retry") == 0, host.output
    host.expect_migrated(*NAMES)
    (export,) = host.places.load_config(pull_only=True).certificates_by_identity["le/b.test"].exports
    assert export.post_cmd_run == "postfix reload"


def test_migration_of_dovecot_is_complete_only_without_the_old_lines(empty_host):
    host = empty_host
    old_line = f"ssl_cert = <{host.add_lineage('imap.test')}\n"
    new_line = f"ssl_cert = <{host.root}/etc/ssl/acme-manager/mail/fullchain.pem\n"
    write(host.root, {"etc/dovecot/dovecot.conf": "!include ssl.conf\n", "etc/dovecot/ssl.conf": old_line})
    assert host.migrate() == 3
    assert re.search(r"Point dovecot .*/etc/dovecot/ssl.conf", host.output)
    write(host.root, {"etc/dovecot/dovecot.conf": f"!include ssl.conf\n{new_line}"})
    assert host.setup("--retry") == 3
    assert re.search(r"Point dovecot .*/etc/dovecot/ssl.conf", host.output)
    write(host.root, {"etc/dovecot/ssl.conf": new_line})
    assert host.setup("--retry") == 0, host.output


def test_postfix_and_dovecot_get_only_the_lines_for_their_own_certificates(empty_host):
    host = empty_host
    configure_postfix(host, host.add_lineage("smtp.test"))
    write(host.root, {"etc/dovecot/dovecot.conf": f"ssl_cert = <{host.add_lineage('imap.test')}\n"})
    assert host.migrate() == 3
    entries = host.places.load_config(pull_only=True).certificates_by_identity
    for setting, name in (("smtpd_tls_chain_files = ", "smtp.test"), ("ssl_key = <", "imap.test")):
        (export,) = entries[f"le/{name}"].exports
        assert re.findall(f"{setting}(.*)/privkey.pem", host.output) == [str(export.folder)]


@pytest.mark.parametrize("selected_names", [("a.test", "b.test"), ("b.test",)])
def test_mail_program_with_two_certificates_gets_no_lines_for_all_names(empty_host, selected_names):
    host = empty_host
    default, by_name = host.add_lineage("a.test"), host.add_lineage("b.test")
    settings = f"ssl_cert = <{default}\nlocal_name b.test {{\n  ssl_cert = <{by_name}\n}}\n"
    write(host.root, {"etc/dovecot/dovecot.conf": settings})
    host.server.order_states = dict.fromkeys({"a.test"}.difference(selected_names), OrderState.FAILED)
    assert host.migrate() == 3
    assert "ssl_cert = <" not in host.output
    assert host.output.count("Point dovecot") == len(selected_names)


def test_other_service_needs_the_new_files_and_a_reload_command(host):
    write(host.root, {"etc/app/app.conf": f"cert = {host.root}/etc/letsencrypt/live/b.test/fullchain.pem\n"})
    assert (host.migrate(), "Point app" in host.output) == (3, True)
    write(host.root, {"etc/app/app.conf": ""})
    assert (host.setup("--retry"), "Point app" in host.output, "--reload-command" in host.output) == (3, False, True)
    folder = f"{host.root}/etc/ssl/acme-manager/app"
    editor = ConfigEditor.load(host.places)
    editor.update((*editor.locate_entry("le/b.test"), "exports", 0), {}, {"post_cmd_run": "systemctl reload app"})
    host.places.config.write_text(editor.text)
    assert folder in editor.text
    assert host.setup("--retry") == 0, host.output
    host.expect_migrated(*NAMES)


@pytest.mark.parametrize("has_other_certificate", [False, True])
def test_relay_keeps_port_80_only_if_no_other_renewal_needs_it(empty_host, has_other_certificate):
    host = empty_host
    host.http_server = None
    configure_postfix(host, host.add_lineage("mail.test", authenticator="standalone"))
    if has_other_certificate:
        host.add_lineage("other.test", authenticator="standalone")
    assert (host.migrate(), host.list_sockets()) == (3, [])
    assert ("port 80 stays free" in host.output) == has_other_certificate
    configure_postfix(host, host.root / "etc/ssl/acme-manager/mail/fullchain.pem")
    assert (host.setup("--retry"), host.list_sockets()) == ((3, []) if has_other_certificate else (0, ["PUBLIC"]))
    assert ("port 80 stays free for certbot's certificate other.test" in host.output) == has_other_certificate
    files = host.read_files()
    assert (host.setup("--undo", "--yes"), host.read_files()) == (1, files), "Postfix still reads the agent's files"
    assert "postconf -X smtpd_tls_chain_files" in host.output
    configure_postfix(host, host.root / "etc/letsencrypt/live/mail.test/fullchain.pem")
    assert (host.setup("--undo", "--yes"), host.list_sockets(), host.list_stopped_renewals()) == (0, [], set())


def test_script_gets_no_key_and_keeps_certbot_renewing(host):
    write(host.root, {"etc/cron.d/copy": f"@daily root rsync -L {host.root}/etc/letsencrypt/live/b.test/ nas:\n"})
    assert (host.migrate(), host.list_stopped_renewals()) == (0, set())
    assert host.output.count("Not selected by default") == 1, "only the site without a certificate"
    assert "exports" not in host.places.config.read_text()
    host.setup("--undo", "--dry-run")
    assert "the setup of a.test, b.test" in host.output


@pytest.mark.parametrize(
    ("authenticator", "is_port_80_used", "is_stopped"),
    [("nginx", True, False), ("standalone", True, True), ("standalone", False, False)],
)
def test_migration_stops_only_a_client_that_competes_for_port_80(
    empty_host, authenticator, is_port_80_used, is_stopped
):
    host = empty_host
    host.add_site("a.test", file=host.add_lineage("a.test", authenticator=f"{authenticator}\npost_hook = /bin/push"))
    if not is_port_80_used:
        host.http_server = None
        host.server.reachable_names = {"a.test"}
    assert host.migrate() == 0, host.output
    assert bool(host.list_stopped_renewals()) == is_stopped
    assert ("setup --stop-old-client" in host.output) != is_stopped
    assert ("certbot keeps renewing, and keeps running: /bin/push" in host.output) == (authenticator == "nginx")
    assert ("certbot listens on port 80 itself" in host.output) == (authenticator == "standalone")
    assert (host.setup("--undo", "--yes"), host.list_stopped_renewals()) == (0, set())


def test_proposal_names_the_file_of_a_site_without_tls(host):
    write(host.root, {"etc/nginx/blog": "server { listen 80; server_name blog.test; }\n"})
    host.sites.write_text(f"{host.sites.read_text()}include blog;\n")
    host.migrate("--dry-run")
    assert f"Used by: nginx ({host.root}/etc/nginx/blog)" in host.output


def test_repeated_command_omits_a_renewal_that_the_user_has_stopped(empty_host):
    host = empty_host
    folder = host.root / "root/.acme.sh/a.test"
    write(folder, {"a.test.conf": "Le_Domain='a.test'\n", "fullchain.cer": host.add_lineage("a.test").read_text()})
    shutil.rmtree(host.root / "etc/letsencrypt")
    host.add_site("a.test", file=folder / "fullchain.cer")
    assert (host.migrate(), "still renewed by acme.sh" in host.output) == (0, True)
    (folder / "a.test.conf").rename(folder / "a.test.conf.removed")
    assert (host.migrate(), "--stop-old-client" in host.output) == (0, False)
    assert host.setup("--undo", "--yes") == 0
    assert "run: mv " in host.output.splitlines()[-1]


def test_agent_forgets_the_certificates_that_return_to_certbot(host):
    host.rejected_text = "le/b.test"
    assert host.migrate() == 3
    common = host.places.load_config(pull_only=True).common
    state_file = trio.run(open_state_file, common)
    for name in ("a.test", "b.test"):
        trio.run(state_file.mark_as_created_here, f"le/{name}", Certificate(issuer="le", domain=name))
    assert (host.setup("--retry"), list(trio.run(open_state_file, common).entries)) == (3, ["le/a.test"])
    assert (host.setup("--undo", "--yes"), list(trio.run(open_state_file, common).entries)) == (0, [])


def test_undo_refuses_expired_files(host):
    assert host.migrate() == 0
    host.add_lineage("b.test", not_after=datetime(2020, 1, 1, tzinfo=UTC))
    files = host.read_files()
    assert (host.setup("--undo", "--yes"), host.read_files()) == (1, files)
    assert "expired" in host.output


def test_removal_and_undo_restore_renamed_copied_and_edited_sites(host):
    def edit(text):
        return text.replace(".test;\n", ".test;\n  gzip on;\n")

    original = host.sites.read_text()
    assert host.migrate() == 0
    host.sites.with_name("nginx.conf").write_text(f"http {{ include {host.sites}*; }}")
    migrated = host.sites.read_text()
    renamed = host.sites.rename(host.sites.with_suffix(".conf"))
    renamed.write_text(edit(migrated))
    copy = host.sites.with_suffix(".copy")
    copy.write_text(migrated.replace("listen 443", "listen 8443"))
    unloaded_copy = host.sites.with_name("unused")
    unloaded_copy.write_text(migrated)
    assert remove_service(host.places, "le/b.test", ServiceRemoveFlags(yes=True)) == 0
    for file in (renamed, copy):
        assert "le/b.test.fullchain" not in file.read_text()
        assert "le/a.test.fullchain" in file.read_text()
    assert host.setup("--undo", "--all", "--yes") == 0, host.output
    assert strip_routes(renamed.read_text()) == edit(original) != original
    assert strip_routes(copy.read_text()) == original.replace("listen 443", "listen 8443")
    assert unloaded_copy.read_text() == migrated


@pytest.mark.parametrize(
    ("old", "new", "marker", "reason"),
    [
        ("le/b.test.key", "other.key", "other.key", "the setup wrote `ssl_certificate_key"),
        ("server_name b.test", "server_name unknown.test", "le/b.test.fullchain", "nginx reads"),
    ],
)
def test_undo_and_removal_need_force_for_a_site_that_cannot_be_restored(host, old, new, marker, reason):
    assert host.migrate() == 0
    text = host.sites.read_text().replace(old, new)
    host.sites.write_text(text)
    line = next(number for number, line in enumerate(text.splitlines(), 1) if marker in line)
    refusal = f"{host.sites}:{line}: {reason}"
    files = host.read_files()
    host.events.clear()
    for flags in ((), ("--all",), ("--dry-run",)):
        assert host.setup("--undo", "--yes", *flags) == 1
        assert refusal in host.output
    with pytest.raises(Conflict, match=refusal):
        remove_service(host.places, "le/b.test", ServiceRemoveFlags(yes=True))
    assert (host.read_files(), host.events) == (files, [])
    assert host.setup("--undo", "--yes", "--force") == 0, host.output
    assert refusal in host.output
    assert "le/b.test.fullchain" in host.sites.read_text()
    assert "le/a.test.fullchain" not in host.sites.read_text()


def test_undo_needs_force_after_an_incomplete_search(host, monkeypatch):
    original = host.read_files()
    assert host.migrate() == 0
    files = host.read_files()
    for function, result in (("search_settings", ([], False)), ("read_web_servers", ([], ["unreadable sites"]))):
        with monkeypatch.context() as patches:
            patches.setattr(survey, function, Mock(return_value=result))
            assert (host.setup("--undo", "--yes"), host.read_files()) == (1, files)
            assert "it is unknown whether" in host.output
    monkeypatch.setattr(survey, "search_settings", lambda *_: ([], False))
    assert (host.setup("--undo", "--yes", "--force"), host.read_files()) == (0, original)
    assert "Warning: it is unknown whether" in host.output


@pytest.mark.parametrize("is_server_gone", [False, True])
def test_undo_without_the_server_restores_the_host_and_stays_pending(host, is_server_gone):
    def refuse_requests():
        if host.events[-1].startswith("POST"):
            raise ServerUnavailable("no answer")

    files = host.read_files()
    assert host.migrate() == 0
    host.on_event = refuse_requests
    assert (host.setup("--undo", "--yes"), host.read_files()) == (3, files)
    if is_server_gone:
        assert host.setup("--discard-pending", "--yes") == 0
        assert "may keep the certificates for a.test, b.test, new.test" in host.output
        assert "run `acme-manager token update id`" in host.output
        assert not list(host.places.journal.rglob("*.json"))
    else:
        host.on_event = lambda: None
        expect_undo(host, files)
        assert set(host.server.results.values()) == {"undone"}


def test_one_certificate_can_be_given_back(host, monkeypatch):
    files = host.read_files()
    assert host.migrate() == 0
    assert remove_service(host.places, "le/b.test", ServiceRemoveFlags(yes=True)) == 0
    text = host.sites.read_text()
    assert ("le/a.test" in text, "le/b.test" in text, host.list_stopped_renewals()) == (True, False, set())
    assert host.list_routed_sites() == {"a.test", "new.test"}
    monkeypatch.setattr(HostAccess, "can_read", AsyncMock(side_effect=[False, True]))
    assert (host.setup("--undo", "--yes"), host.sites.read_text()) == (1, text)
    assert "Run a new install command" in host.output
    assert host.setup("--undo", "--yes") == 0, host.output
    host.expect_migrated(*NAMES)
    expect_undo(host, files)


def test_everything_can_be_undone_after_a_returned_certificate_was_deleted(host):
    files = host.read_files()
    assert host.migrate() == 0
    assert remove_service(host.places, "le/b.test", ServiceRemoveFlags(yes=True)) == 0
    assert (host.setup("--undo", "--all", "--yes"), host.read_files()) == (0, files)


def test_undo_of_all_migrations_removes_the_routes_that_they_share(empty_host, monkeypatch):
    host = empty_host
    host.add_site("a.test", "added.test", file=host.add_lineage("a.test"))
    files = host.read_files()
    host.server.status = replace(host.server.status, given_names=(("a.test",),))
    assert host.migrate("--yes") == 0, host.output

    monkeypatch.setenv("ACME_MANAGER_CODE", "a3ub-gwu7-vcgi-tric-gj2g-yvjm")
    host.server = FakeServer()
    host.server.reachable_names = {"a.test"}
    host.server.status = replace(host.server.status, given_names=(("added.test", "a.test"),))
    assert host.migrate("--yes") == 0, host.output

    assert (host.setup("--undo", "--all", "--yes", "--force"), host.read_files()) == (0, files)
    assert "HTTPS will no longer work for added.test." in host.output
    assert "acme-manager host remove HOST" in host.output


def test_removed_mail_certificate_leaves_port_80_to_certbot(empty_host):
    host = empty_host
    host.http_server = None
    old_file = host.add_lineage("mail.test", authenticator="standalone")
    folder = host.root / "etc/ssl/acme-manager/mail"
    configure_postfix(host, old_file)
    host.migrate()
    configure_postfix(host, folder / "fullchain.pem")
    assert host.setup("--retry") == 0, host.output
    configure_postfix(host, old_file)
    for service in (str(folder), "le/mail.test"):
        assert remove_service(host.places, service, ServiceRemoveFlags(yes=True)) == 0
    assert (host.list_sockets(), host.list_stopped_renewals()) == ([], set())


def test_proposal_names_the_certificates_without_a_user(host):
    host.add_lineage("unused.test")
    host.migrate("--dry-run")
    assert "found to use the files: certbot's certificate unused.test." in host.output
    assert "still renewed" not in host.output, "the user may have removed the client's job"


def test_proposal_for_given_names_omits_the_services_of_other_certificates(host):
    configure_postfix(host, host.add_lineage("mail.test"))
    host.server.status = replace(host.server.status, given_names=(("new.test",),))
    assert host.migrate("--dry-run") == 0, host.output
    assert "postfix" not in host.output
    assert "Not selected" not in host.output


def test_proposal_explains_a_name_that_the_certificate_of_its_site_lacks(empty_host):
    empty_host.add_site("a.test", "dropped.test", file=empty_host.add_lineage("a.test"))
    empty_host.migrate("--dry-run")
    assert "the site has no certificate for these names" in empty_host.output


def test_second_command_and_flags_of_other_setups_are_refused(host):
    assert host.migrate("--target=mail") == host.setup("--migrate", "--undo") == 2
    with Journal(host.places).lock():
        assert (host.migrate(), "another command is changing" in host.output) == (1, True)
        assert (host.setup("--undo"), "another command is changing" in host.output) == (1, True)


def test_install_command_of_a_staging_certificate_leaves_a_trusted_mail_certificate(empty_host, monkeypatch):
    host = empty_host
    configure_postfix(host, host.add_lineage("mail.test"))
    enrollment = HostEnrollment("web", ["mail.test"], {"issuer": "le", "domain": "mail.test"}, "", staging=True)
    monkeypatch.setattr(HostEnroller, "submit_enrollment_token", lambda *_: enrollment)
    assert host.setup("--server=https://acme.test", "--target=mail", f"--folder={host.root}/mail", "--yes") == 1
    assert ("staging CA" in host.output, host.places.config.exists()) == (True, False)


@pytest.mark.parametrize("lacks_heartbeat", [False, True])
def test_last_lines_mention_the_heartbeat_while_the_server_has_none(empty_host, lacks_heartbeat):
    empty_host.add_site("new.test")
    empty_host.server.status = replace(empty_host.server.status, lacks_heartbeat=lacks_heartbeat)
    assert empty_host.migrate() == 0, empty_host.output
    assert ("init --heartbeat" in empty_host.output) == lacks_heartbeat


def test_plan_does_not_warn_about_a_name_that_gets_its_own_certificate_from_the_same_command(empty_host):
    empty_host.add_site("a.test", file=empty_host.add_lineage("a.test"))
    empty_host.add_site("b.test")
    bindings = [
        Binding(
            enrollment=HostEnrollment("alice", [name], {"issuer": "le", "domain": name}, ""),
            web_servers=[nginx.WEB_SERVER],
        )
        for name in ("a.test", "b.test")
    ]
    plan = plan_host(HostFacts(empty_host.places), DesiredState(bindings=bindings))
    description = "\n".join(describe_plan(plan))
    assert "names without a site on port 443" in description
    assert "clients will get TLS errors" not in description
    assert "No other name changes its certificate" not in description


def test_plan_has_one_list_of_other_names_and_no_warning_for_names_without_valid_https(empty_host):
    empty_host.add_site("z.test", file=empty_host.add_lineage("z.test"))
    empty_host.add_site("a.test late.a.test")
    empty_host.add_site("b.test late.b.test")
    bindings = [
        Binding(
            enrollment=HostEnrollment("alice", [name], {"issuer": "le", "domain": name}, ""),
            web_servers=[nginx.WEB_SERVER],
            redirects_to_https=True,
        )
        for name in ("z.test", "a.test", "b.test")
    ]
    plan = plan_host(HostFacts(empty_host.places), DesiredState(bindings=bindings))
    description = "\n".join(describe_plan(plan))
    assert description.count("These other names will change") == 1
    assert description.count("  late.b.test on port 443") == 1
    assert "clients will get TLS errors" not in description
    assert description.count("not its port 443") == 1

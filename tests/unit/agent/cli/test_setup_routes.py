"""Every install command adds the challenge route and runs the renewal test, and an undo reverts the route."""

from __future__ import annotations

import pytest

from acme_manager.agent.server.client import RenewalFailure
from tests.unit.agent.cli.installing_host import InstallingHost

pytestmark = pytest.mark.exhaustive

INCLUDE_LINE = "include acme-manager/challenge-route*.conf;"
NOT_REACHED = RenewalFailure("http-01", "192.0.2.1 does not forward the request", "run an install command")


@pytest.fixture(name="host")
def fixture_host(tmp_path, monkeypatch, capsys):
    host = InstallingHost(tmp_path, monkeypatch, capsys)
    host.add_site("a.test")
    host.add_site("b.test")
    return host


def test_each_undo_restores_the_files_and_the_last_stops_the_relay(host):
    original = host.read_files()
    assert host.install("a.test", "--dry-run") == 0
    assert f"+  {INCLUDE_LINE}" in host.output
    assert host.read_files() == original

    assert host.install("a.test") == 0, host.output
    assert (host.list_routed_sites(), host.list_sockets()) == ({"a.test"}, ["LOOPBACK"])
    after_first = host.read_files()
    assert host.install("b.test") == 0, host.output
    assert host.list_routed_sites() == {"a.test", "b.test"}

    host.undo()
    assert host.read_files() == after_first
    host.undo()
    assert host.read_files() == original


def test_route_stays_until_the_last_certificate_of_its_site_is_removed(host):
    original = host.sites.read_text()
    host.install("a.test")
    host.install("a.test", name="second")
    host.remove("nginx@a.test")
    assert host.list_routed_sites() == {"a.test"}
    host.remove("nginx")
    assert (host.sites.read_text(), host.list_sockets()) == (original, [])

    host.undo()
    assert (host.list_routed_sites(), host.list_sockets()) == ({"a.test"}, ["LOOPBACK"])
    assert host.setup("--undo", "--all", "--yes", "--force") == 0, host.output
    assert (host.sites.read_text(), host.list_sockets()) == (original, [])


def test_include_line_of_the_user_survives_an_undo(host):
    old_files = "  ssl_certificate /old.pem;\n  ssl_certificate_key /old.key;\n"
    tls_site = f"server {{\n  listen 443 ssl;\n  server_name a.test;\n{old_files}}}\n"
    host.sites.write_text(f"server {{\n  listen 80;\n  server_name a.test;\n  {INCLUDE_LINE}\n}}\n{tls_site}")
    original = host.read_files()
    assert host.install("a.test") == 0, host.output
    assert host.sites.read_text().count(INCLUDE_LINE) == 2
    host.undo()
    assert host.read_files() == original


@pytest.mark.parametrize("cause", ["another challenge", "no web server on port 80", "only files"])
def test_host_gets_no_route_and_no_relay(host, cause):
    if cause == "no web server on port 80":
        host.http_server = None
    flags = ["--web-server=none"] if cause == "only files" else []
    assert host.install("a.test", *flags, needs_route=cause != "another challenge") == 0, host.output
    assert (host.list_routed_sites(), host.list_sockets()) == (set(), [])


@pytest.mark.parametrize("relay_obstacle", ["", "the HTTP-01 relay needs systemd"])
def test_manual_lines_are_printed_only_if_the_renewal_test_needs_them(host, relay_obstacle):
    host.relay_obstacle = relay_obstacle
    host.unrouted = {"a.test": "status 502"}
    assert host.install("a.test") == 0, host.output
    assert (relay_obstacle or "status 502") in host.output
    assert "must forward" not in host.output
    assert "a.test.fullchain.pem" in host.sites.read_text()
    assert (host.list_routed_sites(), host.list_sockets()) == (set(), [])

    host.server.renewal_failures = {"a.test": [NOT_REACHED]}
    assert host.install("a.test") == 3
    assert "proxy_pass http://acme.test" in host.output

    host.relay_obstacle = ""
    host.unrouted = {}
    host.server.renewal_failures = {}
    assert host.setup("--retry", "--yes") == 0, host.output
    assert host.list_routed_sites() == {"a.test"}


@pytest.mark.parametrize("is_migration", [False, True])
@pytest.mark.parametrize("failures", [{"a.test": [NOT_REACHED]}, None])
def test_failure_behind_a_working_route_is_only_a_warning(host, failures, is_migration):
    host.server.renewal_failures = failures
    assert (host.migrate() if is_migration else host.install("a.test")) == 0, host.output
    for text in ("renewal test for a.test has failed", NOT_REACHED.detail, "A and AAAA records"):
        assert (text in host.output) == bool(failures)
    assert NOT_REACHED.remedy not in host.output


def test_migration_routes_a_name_that_reaches_the_server_through_another_host(host):
    original = host.read_files()
    host.server.reachable_names = {"a.test", "b.test"}
    assert host.migrate() == 0, host.output
    host.expect_migrated("a.test", "b.test")
    host.undo()
    assert host.read_files() == original


def test_removal_of_migrated_sites_removes_their_routes(host):
    original = host.sites.read_text()
    assert host.migrate() == 0, host.output
    host.remove("le/b.test")
    assert (host.list_routed_sites(), host.list_sockets()) == ({"a.test"}, ["LOOPBACK"])
    host.remove("le/a.test")
    assert (host.sites.read_text(), host.list_sockets()) == (original, [])


@pytest.mark.parametrize("is_migration", [False, True])
def test_include_line_is_not_advised_for_a_site_that_it_would_break(host, is_migration):
    site = "server {\n  listen 80;\n  server_name ~^(a)[.]test$;\n  return 301 https://$1.test/;\n}\n"
    host.sites.write_text("")
    host.add_site("a.test", file=host.add_lineage("a.test"))
    host.sites.write_text(site + host.sites.read_text().replace("  listen 80;\n", ""))
    host.unrouted = {"a.test": "status 301"}
    host.server.renewal_failures = {"a.test": [NOT_REACHED]}
    assert (host.migrate() if is_migration else host.install("a.test")) == 3, host.output
    assert "named captures" in host.output.rpartition("renewal test for a.test has failed")[2]
    assert "must forward" not in host.output

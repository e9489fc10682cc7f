"""Hosts that earlier releases have set up can be changed, retried and undone. tests/data/README.md lists the hosts."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator

import pytest

from tests.integration.site import case
from tests.unit.agent.released_hosts.host import POSTFIX_FILE
from tests.unit.agent.released_hosts.recording import Files, read_files
from tests.unit.agent.released_hosts.released_host import (
    AGENT_UNIT,
    PUBLIC_RELAY_UNIT,
    RELAY_UNIT,
    ReleasedHost,
    open_released_host,
)
from tests.unit.agent.released_hosts.server import URL

pytestmark = pytest.mark.exhaustive

UNDO = "setup --undo --yes"
UNDO_ALL = "setup --undo --all --yes"
RETRY = "setup --retry --yes"
STOP_OLD_CLIENT = "setup --stop-old-client --yes"
AUTOMATIC_RUN = "sync --automatic-run"
CERTIFICATE_FOLDER = "var/lib/acme-manager-client/certificates"
CERTBOT_SITES = {"shop.test", "blog.test"}
ALL_SITES = {*CERTBOT_SITES, "new.test"}
MIGRATED = ("0.5.0/migrated-nginx", "0.5.0/migrated-apache")
KILLED = tuple(
    f"{release}/killed-at-{step}"
    for release in ("0.5.0", "0.6.0")
    for step in ("routes", "orders", "download", "switch", "results")
)


def on_hosts(*recording_names: str, long: Iterable[str] = ()) -> pytest.MarkDecorator:
    """Run a test on these recordings. `--long` adds those in `long`, which other tests open in CI."""
    long_cases = [pytest.param(name, marks=pytest.mark.long) for name in long if name not in recording_names]
    return pytest.mark.parametrize("host", [*recording_names, *long_cases], indirect=True)


@pytest.fixture
def no_server_for_removals() -> None:
    """Override the fixture in conftest.py, because these hosts have a server."""


@pytest.fixture
def no_services() -> None:
    """Override the fixture in conftest.py, which would also hide the web servers of these hosts."""


@pytest.fixture(name="host")
def fixture_host(request, tmp_path, monkeypatch) -> Iterator[ReleasedHost]:
    with open_released_host(request.param, tmp_path, monkeypatch) as host:
        yield host


def undo_everything(host: ReleasedHost) -> None:
    host.run(UNDO_ALL)
    host.expect_original_state()


def has_reloaded_web_server(host: ReleasedHost) -> bool:
    return any(re.fullmatch(r"systemctl \S*reload\S* (nginx|apache2|httpd)", call) for call in host.take_calls())


def expect_sites_with_agent(host: ReleasedHost, names: set[str]) -> None:
    """Check that exactly these sites have an entry, access to the certificate, and its current files."""
    assert host.list_switched_sites() == names
    assert host.list_entries() == names
    assert host.server.granted_names == names
    assert AGENT_UNIT in host.list_enabled_units()


def expect_routes(host: ReleasedHost, names: set[str]) -> None:
    assert host.list_routed_sites() == names
    assert (RELAY_UNIT in host.list_enabled_units()) == bool(names)


def read_installed_files(host: ReleasedHost) -> Files:
    """Return all files except the state files, in which the agent notes each run."""
    files = read_files(host.root)
    return {name: file for name, file in files.items() if not name.startswith(f"{CERTIFICATE_FOLDER}/.acme-manager-")}


@on_hosts("0.4.0/nginx", "0.5.0/migrated-apache", "0.6.0/migrated-nginx")
def test_agent_installs_a_renewal_and_edits_no_site(host):
    names = host.list_entries()
    files = host.read_foreign_files()
    host.server.renew("shop.test")
    host.run_agent()
    expect_sites_with_agent(host, names)
    assert has_reloaded_web_server(host)
    assert host.read_foreign_files() == files


@on_hosts(
    "0.4.0/nginx", "0.5.0/apache", "0.6.0/nginx", "0.6.0/apache", "0.7.0/nginx", long=["0.4.0/apache", "0.5.0/nginx"]
)
def test_install_commands_are_undone_one_at_a_time(host):
    stopped_renewals = host.list_stopped_renewals()
    host.run(UNDO)
    expect_sites_with_agent(host, {"shop.test"})
    assert host.list_stopped_renewals() == stopped_renewals
    host.run(UNDO)
    host.expect_original_state()
    host.run(UNDO, exit_code=1)


@on_hosts("0.4.0/apache", "0.5.0/nginx")
def test_new_install_command_is_undone_alone(host):
    host.install("blog.test")
    expect_sites_with_agent(host, ALL_SITES)
    expect_routes(host, {"blog.test"})
    host.run(UNDO)
    expect_sites_with_agent(host, {"shop.test", "new.test"})
    expect_routes(host, set())
    undo_everything(host)


@on_hosts("0.5.0/apache", long=["0.4.0/nginx"])
def test_new_migration_takes_the_remaining_site(host):
    stopped_renewals = host.list_stopped_renewals()
    host.run(f"setup --server={URL} --migrate --yes")
    expect_sites_with_agent(host, ALL_SITES)
    assert host.server.state["results"] == {"blog.test": "migrated"}
    host.run(UNDO)
    expect_sites_with_agent(host, {"shop.test", "new.test"})
    assert host.list_stopped_renewals() == stopped_renewals
    undo_everything(host)


@on_hosts("0.4.0/nginx", long=["0.5.0/apache"])
def test_repeated_install_command_adds_the_route(host):
    host.install("shop.test")
    expect_sites_with_agent(host, {"shop.test", "new.test"})
    expect_routes(host, {"shop.test"})
    undo_everything(host)


@on_hosts("0.4.0/nginx", "0.5.0/apache")
def test_removed_site_returns_to_certbot(host):
    host.run("service remove le/shop.test --yes")
    expect_sites_with_agent(host, {"new.test"})
    assert host.list_stopped_renewals() == set()
    undo_everything(host)


@on_hosts("0.4.0/nginx", "0.5.0/migrated-nginx")
def test_undo_keeps_a_later_edit_of_a_site(host):
    name = "etc/nginx/sites-available/shop.test.conf"
    site = host.root / name
    site.write_text(site.read_text().replace("/var/www", "/srv/www"))
    host.run(UNDO_ALL)
    assert has_reloaded_web_server(host)
    expected = host.read_original_file(name).replace("/var/www", "/srv/www")
    comment = " # managed by Certbot"  # comes back only in an unedited site
    assert site.read_text().replace(comment, "") == expected.replace(comment, "")


@on_hosts("0.4.0/nginx")
def test_old_client_is_stopped_and_resumed(host):
    host.run(STOP_OLD_CLIENT)
    assert host.list_stopped_renewals() == {"shop.test"}
    host.run(UNDO)
    assert host.list_stopped_renewals() == set()
    expect_sites_with_agent(host, {"shop.test", "new.test"})


@on_hosts("0.4.0/unfinished-nginx", "0.5.0/unfinished-nginx", "0.6.0/unfinished-nginx")
def test_unfinished_site_is_retried(host):
    host.run(RETRY)
    expect_sites_with_agent(host, {"shop.test"})
    host.run(RETRY, exit_code=1)
    undo_everything(host)


@on_hosts("0.4.0/unfinished-files", "0.5.0/unfinished-files", "0.6.0/unfinished-files", "0.7.0/unfinished-files")
def test_unfinished_service_is_retried(host):
    host.run(RETRY)
    assert "reload-app app" in host.take_calls()
    assert host.list_reload_commands() == {"app": "reload-app app"}
    host.run(RETRY, exit_code=1)
    undo_everything(host)


@on_hosts("0.4.0/unfinished-nginx", "0.5.0/unfinished-files")
def test_unfinished_setup_is_undone(host):
    host.run(UNDO)
    host.expect_original_state()
    host.run(RETRY, exit_code=1)


@pytest.mark.skipif(os.geteuid() != 0, reason="0.4.0 has written `owner: root`, and only root can give files away")
@on_hosts("0.4.0/files", "0.5.0/files", "0.6.0/files")
def test_services_are_changed_and_removed(host):
    assert host.list_reload_commands() == {"app": "reload-app app", "db": "reload-app db"}
    host.run("service update app --reload-command='reload-app changed' --yes")
    host.run("service remove db --yes")
    assert host.list_reload_commands() == {"app": "reload-app changed"}
    host.take_calls()
    host.server.renew("app.test")
    host.run_agent()
    assert host.take_calls() == ["reload-app changed"]
    assert host.has_current_certificate(host.root / "srv/app/fullchain.pem", "app.test")
    assert not host.has_current_certificate(host.root / "srv/db/fullchain.pem", "app.test")
    undo_everything(host)


@on_hosts("0.5.0/changed-service", "0.6.0/changed-service")
def test_changed_service_is_changed_again(host):
    host.run("service update app --reload-command='reload-app again' --yes")
    assert host.list_reload_commands() == {"app": "reload-app again", "db": "reload-app db"}
    host.run(UNDO)
    assert host.list_reload_commands() == {"app": "reload-app changed", "db": "reload-app db"}
    undo_everything(host)


@on_hosts("0.5.0/removed-service", "0.6.0/removed-service", "0.7.0/removed-service")
def test_service_commands_are_undone_one_at_a_time(host):
    for reload_commands in (
        {"app": "reload-app changed", "db": "reload-app db"},
        {"app": "reload-app app", "db": "reload-app db"},
        {"app": "reload-app app"},
    ):
        host.run(UNDO)
        assert host.list_reload_commands() == reload_commands
    host.run(UNDO)
    host.expect_original_state()


@on_hosts(*MIGRATED)
def test_finished_migration_is_undone(host):
    files = host.read_foreign_files()
    assert len(host.list_reload_commands()) == len(ALL_SITES)
    host.run(RETRY, exit_code=1)
    host.run(STOP_OLD_CLIENT)
    host.run("setup --undo --dry-run")
    assert host.read_foreign_files() == files
    host.run(UNDO)
    host.expect_original_state()
    assert host.server.state["results"] == dict.fromkeys(ALL_SITES, "undone")


@on_hosts("0.6.0/migrated-nginx", "0.6.0/migrated-apache")
def test_migration_that_left_certbot_running_is_undone(host):
    expect_sites_with_agent(host, ALL_SITES)
    expect_routes(host, ALL_SITES)
    host.run(STOP_OLD_CLIENT)
    assert host.list_stopped_renewals() == CERTBOT_SITES
    undo_everything(host)


@on_hosts(*MIGRATED)
def test_new_install_command_replaces_the_routes_that_list_names(host):
    assert host.list_sites_with_old_route() == ALL_SITES
    host.install("shop.test")
    assert host.list_sites_with_old_route() == set()
    expect_sites_with_agent(host, ALL_SITES)
    expect_routes(host, ALL_SITES)
    host.run(UNDO)
    expect_sites_with_agent(host, ALL_SITES)
    expect_routes(host, ALL_SITES)
    assert host.list_stopped_renewals() == CERTBOT_SITES
    undo_everything(host)


@on_hosts("0.5.0/migrated-nginx", long=MIGRATED)
def test_migrated_site_returns_to_certbot(host):
    host.run("service remove le/blog.test --yes")
    expect_sites_with_agent(host, {"shop.test", "new.test"})
    expect_routes(host, {"shop.test", "new.test"})
    assert host.list_stopped_renewals() == {"shop.test"}
    undo_everything(host)


@on_hosts("0.5.0/returned-to-certbot")
def test_return_to_certbot_is_undone(host):
    host.run(UNDO)
    expect_sites_with_agent(host, ALL_SITES)
    expect_routes(host, ALL_SITES)
    undo_everything(host)


@on_hosts(
    "0.5.0/killed-at-routes",
    "0.6.0/killed-at-orders",
    "0.5.0/killed-at-download",
    "0.7.0/killed-at-switch",
    "0.6.0/killed-at-results",
    long=KILLED,
)
def test_killed_migration_is_retried(host):
    host.run(RETRY)
    expect_sites_with_agent(host, ALL_SITES)
    expect_routes(host, ALL_SITES)
    assert host.server.state["results"] == dict.fromkeys(ALL_SITES, "migrated")
    host.run(UNDO)
    host.expect_original_state()


@on_hosts("0.5.0/killed-at-switch")
def test_retry_loads_the_sites_that_a_killed_migration_has_edited(host):
    host.run(RETRY)
    assert has_reloaded_web_server(host)


@on_hosts(*KILLED)
def test_killed_migration_is_undone(host):
    host.run(UNDO)
    host.expect_original_state()


@on_hosts("0.5.0/unfinished-mail")
def test_migration_is_retried_after_its_manual_step(host):
    host.run(RETRY, exit_code=3)
    assert host.list_stopped_renewals() == set()
    folder = host.root / "etc/ssl/acme-manager/mail"
    (host.root / POSTFIX_FILE).write_text(f"smtpd_tls_chain_files = {folder}/privkey.pem {folder}/fullchain.pem\n")
    host.run(RETRY)
    assert host.has_current_certificate(folder / "fullchain.pem", "mail.test")
    assert host.list_enabled_units() == {AGENT_UNIT, PUBLIC_RELAY_UNIT}
    assert host.list_stopped_renewals() == {"mail.test"}, "certbot would need the relay's port"
    assert host.server.state["results"] == {"mail.test": "migrated"}


@on_hosts("0.5.0/migrated-mail", "0.6.0/migrated-mail", "0.7.0/migrated-mail")
def test_undo_gives_port_80_back_once_postfix_has_left_the_agent(host):
    host.run(UNDO, exit_code=1)
    assert host.list_enabled_units() == {AGENT_UNIT, PUBLIC_RELAY_UNIT}
    (host.root / POSTFIX_FILE).write_text(host.read_original_file(POSTFIX_FILE))
    host.run(UNDO)
    host.expect_original_state()


@on_hosts("0.7.0/automatic-nginx", "0.7.0/automatic-apache")
def test_host_with_automatic_sync_and_host_keys_continues_and_is_undone(host):
    names = {*ALL_SITES, "added.test"}
    with case("the first run changes only the rules of the redirect, and leaves nothing to undo"):
        files = read_installed_files(host)
        assert host.list_redirect_statuses("added.test") == ["301"]
        assert "308" in host.run(AUTOMATIC_RUN)
        assert host.list_redirect_statuses("added.test") == ["301", "308"]
        assert has_reloaded_web_server(host)
        changed = [name for name, file in read_installed_files(host).items() if file != files.get(name)]
        assert [name.rpartition("/")[2] for name in changed] == ["redirect-to-https.conf"]

    with case("idle runs change nothing"):
        files = read_installed_files(host)
        host.run_agent()
        assert "waiting.test" in host.run(AUTOMATIC_RUN)
        assert read_installed_files(host) == files
        assert not has_reloaded_web_server(host)
        expect_sites_with_agent(host, names)
        assert host.list_redirected_sites() == {"added.test"}

    with case("a renewal uses the key that the release has offered"):
        folder = host.root / CERTIFICATE_FOLDER
        offered_keys = [file.read_text() for file in folder.glob(".acme-manager/.offered/*/*.key")]
        host.server.renew("added.test")
        host.run_agent()
        expect_sites_with_agent(host, names)
        assert has_reloaded_web_server(host)
        assert (folder / "le/added.test.key").read_text() in offered_keys

    with case("the waiting site, whose age the release has not recorded, gets HTTPS, and a person adds its redirect"):
        host.server.add_to_dns("waiting.test")
        assert "sync waiting.test`" in host.run(AUTOMATIC_RUN)
        expect_sites_with_agent(host, {*names, "waiting.test"})
        assert host.list_redirected_sites() == {"added.test"}
        host.run("sync waiting.test --yes")
        assert host.list_redirected_sites() == {"added.test", "waiting.test"}
        assert not any(map(host.server.has_private_key, {*names, "waiting.test"}))

    with case("the site that the release has added is undone alone, and stays on HTTP"):
        host.run("setup --undo added.test --yes")
        host.run(AUTOMATIC_RUN)
        expect_sites_with_agent(host, {*ALL_SITES, "waiting.test"})
        assert host.list_redirected_sites() == {"waiting.test"}

    with case("everything is undone"):
        undo_everything(host)
        assert not (host.root / "etc/acme-manager/automatic-sync.json").exists()


@on_hosts("0.7.0/automatic-apache")
def test_https_block_that_the_release_has_copied_follows_an_edit(host):
    folder = host.root / "etc/apache2/sites-enabled"
    site = folder / "added.test.conf"
    site.write_text(site.read_text().replace("/var/www", "/srv/www"))
    host.run(AUTOMATIC_RUN)
    https_block = (folder / "blog.test_then_added.test.conf").read_text()
    assert re.findall(r"DocumentRoot (\S+)", https_block) == ["/srv/www/added.test"]

"""Runs `sync` on hosts with Apache and HAProxy, against a validating CA. `test_manage_sites.py` covers nginx."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from tests.integration.machines import Machine
from tests.integration.migration.certbot_hosts import (
    APACHE_NAME,
    HAPROXY_KEY_TYPES,
    SET_UP_APACHE,
    require_apache_plugin,
    set_up_haproxy,
)
from tests.integration.migration.lab import ZONE, Lab, open_lab, run_on
from tests.integration.migration.site_owner import (
    UNDO,
    enroll,
    expect_current_certificates,
    find_certificate,
    list_certificates,
    observe,
    renew_and_wait,
    sync_as_script,
    wait_for_https,
)
from tests.support import closing_check
from tests.support.namespace_hosts import why_no_hosts
from tests.support.program import find_program

pytestmark = pytest.mark.starts_first

NEW_APACHE_NAME = f"docs.{ZONE}"
RENAMED_APACHE_NAME = f"handbook.{ZONE}"
FIREWALLED_NAME = f"zoo.{ZONE}"
NEW_HAPROXY_NAME = f"status.{ZONE}"
EXCLUDED_HAPROXY_NAME = f"admin.{ZONE}"
# The challenge route can't skip a `redirect` line, so the CA follows the redirect to port 443. Unlike real CAs, Pebble
# sends the port in the Host header, which HAProxy would copy into the redirect. Only the `http-request` rules of a
# `defaults` section run before the route, so the port is stripped there.
REDIRECT_CHALLENGES_IN_HAPROXY = r"""
cat >without-port.cfg <<'END'
defaults without_port
    mode http
    timeout client 50s
    http-request replace-header Host (.*):80 \1
END
sed -i -e '/^defaults/e cat without-port.cfg' -e 's/^frontend web/& from without_port/' \
    -e 's/http-request redirect .*/redirect scheme https if !{ ssl_fc }/' /etc/haproxy/haproxy.cfg
systemctl reload haproxy
"""


async def test_certificates_follow_the_sites_of_apache_and_haproxy(tmp_path: Path) -> None:
    for program in ("systemd-nspawn", "certbot", "apache2", "haproxy"):
        find_program(program)
    require_apache_plugin()
    if reason := why_no_hosts():
        pytest.skip(reason)
    async with open_lab(tmp_path, ("apache", "haproxy"), preloads_agent=True, saves_cpu_time=True) as lab:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(edit_apache_sites, lab, lab.machines["apache"])
            nursery.start_soon(edit_haproxy_sites, lab, lab.machines["haproxy"])
        await closing_check.run_now()
        assert [alert for alert in lab.server.read_api("/alerts") if alert["severity"] != "info"] == []


async def edit_apache_sites(lab: Lab, machine: Machine) -> None:
    """Add a site, add and remove a name of certbot's former site, remove the new site, and rename the default site."""
    alias = f"www.{APACHE_NAME}"
    await lab.publish(machine, APACHE_NAME, alias, NEW_APACHE_NAME)
    await run_on(machine, SET_UP_APACHE)
    await enroll(lab, machine, "--allow-sync")
    with observe(lab, machine, APACHE_NAME).expect_no_failed_handshake():
        machine.file("/etc/apache2/sites-available/docs.conf").write_text(
            f"<VirtualHost *:80>\n  ServerName {NEW_APACHE_NAME}\n  DocumentRoot /var/www/html\n</VirtualHost>\n"
        )
        await run_on(
            machine,
            f"""
sed -i '/ServerName/a ServerAlias {alias}' /etc/apache2/sites-available/wiki*.conf
a2ensite docs
systemctl reload apache2
""",
        )
        await sync_as_script(machine)
        expect_current_certificates(lab, machine, APACHE_NAME, alias, NEW_APACHE_NAME)
        assert find_certificate(lab, alias)["names"] == [APACHE_NAME, alias]
        redirect = machine.run(f"curl -s -o /dev/null -w '%{{redirect_url}}' http://{NEW_APACHE_NAME}/page?query")
        assert redirect.strip() == f"https://{NEW_APACHE_NAME}/page?query"
        await renew_and_wait(lab, machine, [alias, NEW_APACHE_NAME])
        await deny_access_in_block_for_port_80(machine)

        await run_on(
            machine,
            """
sed -i /ServerAlias/d /etc/apache2/sites-available/wiki*.conf
a2dissite docs
systemctl reload apache2
""",
        )
        await sync_as_script(machine, "--prune")
        assert find_certificate(lab, APACHE_NAME)["names"] == [APACHE_NAME]
        assert frozenset([NEW_APACHE_NAME]) not in list_certificates(lab)
        expect_current_certificates(lab, machine, APACHE_NAME)
        assert not (await sync_as_script(machine, "--prune"))["changed"]

    await lab.publish(machine, RENAMED_APACHE_NAME)
    rename = f"s/ServerName {APACHE_NAME}/ServerName {RENAMED_APACHE_NAME}/"
    await run_on(machine, f"sed -i '{rename}' /etc/apache2/sites-available/wiki*.conf; systemctl reload apache2")
    await sync_as_script(machine, "--prune")
    expect_current_certificates(lab, machine, RENAMED_APACHE_NAME)
    assert frozenset([APACHE_NAME]) not in list_certificates(lab)
    await add_site_behind_firewall(lab, machine)


async def deny_access_in_block_for_port_80(machine: Machine) -> None:
    """The error that the edit causes on port 443 is no reason for a rollback."""
    section = r"<Location />\nRequire all denied\n</Location>"
    edit = f"sed -i '0,/DocumentRoot.*/s##&\\n{section}#' /etc/apache2/sites-available/docs.conf"
    await run_on(machine, f"{edit}; systemctl reload apache2")
    assert (await sync_as_script(machine))["changed"]
    assert machine.run(f"curl -sk -o /dev/null -w '%{{http_code}}' https://{NEW_APACHE_NAME}/").strip() == "403"


async def add_site_behind_firewall(lab: Lab, machine: Machine) -> None:
    """Add a site while port 443 drops packets. The site gets its redirect once the port is open."""
    firewall_rule = "ipproto tcp sport 443 blackhole"
    print_redirect = f"curl -s -o /dev/null -w '%{{redirect_url}}' http://{FIREWALLED_NAME}/"
    await lab.publish(machine, FIREWALLED_NAME)
    machine.file("/etc/apache2/sites-enabled/zoo.conf").write_text(
        f"<VirtualHost *:80>\n  ServerName {FIREWALLED_NAME}\n  DocumentRoot /var/www/html\n</VirtualHost>\n"
    )
    await run_on(machine, f"ip rule add {firewall_rule}; systemctl reload apache2")
    (notice,) = (await sync_as_script(machine))["notices"]
    assert (notice["subjects"], "but port 443 of" in notice["message"]) == ([FIREWALLED_NAME], True)
    assert machine.run(print_redirect).strip() == ""
    await run_on(machine, f"ip rule del {firewall_rule}")
    result = await sync_as_script(machine)
    assert (result["changed"], result["notices"]) == (True, [])
    assert machine.run(print_redirect).strip() == f"https://{FIREWALLED_NAME}/"


async def edit_haproxy_sites(lab: Lab, machine: Machine) -> None:
    """Add rules for a new name and for an excluded name, with automatic sync, and renew the new certificate."""
    await set_up_haproxy(lab, machine)
    await run_on(machine, REDIRECT_CHALLENGES_IN_HAPROXY)
    await enroll(lab, machine, "--allow-sync")
    await sync_as_script(machine, "--automatic")
    with observe(lab, machine, *HAPROXY_KEY_TYPES).expect_no_failed_handshake():
        await lab.publish(machine, NEW_HAPROXY_NAME, EXCLUDED_HAPROXY_NAME)
        for name, comment in ((NEW_HAPROXY_NAME, ""), (EXCLUDED_HAPROXY_NAME, " # acme-manager: ignore")):
            rule = f"use_backend application if {{ hdr(host) -i {name} }}{comment}"
            machine.run(f"sed -i '/default_backend/i\\    {rule}' /etc/haproxy/haproxy.cfg")
        await run_on(machine, "systemctl reload haproxy")
        await wait_for_https(machine, NEW_HAPROXY_NAME)
        assert frozenset([EXCLUDED_HAPROXY_NAME]) not in list_certificates(lab)
        expect_current_certificates(lab, machine, NEW_HAPROXY_NAME, *HAPROXY_KEY_TYPES)
        await renew_and_wait(lab, machine, [NEW_HAPROXY_NAME])
        assert not (await sync_as_script(machine, "--prune"))["changed"]
        alias = f"www.{NEW_HAPROXY_NAME}"
        await lab.publish(machine, alias)
        add_alias = f"s/-i {NEW_HAPROXY_NAME}/& {alias}/"
        await run_on(machine, f"sed -i '{add_alias}' /etc/haproxy/haproxy.cfg; systemctl reload haproxy")
        await wait_for_https(machine, alias)
        await run_on(machine, f"{UNDO} --force {NEW_HAPROXY_NAME}")  # the site's rule stays on port 443
        assert not any(NEW_HAPROXY_NAME in names for names in list_certificates(lab))
        assert not (await sync_as_script(machine, "--automatic"))["changed"]

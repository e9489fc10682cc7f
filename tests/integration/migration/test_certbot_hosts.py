"""Migrates three hosts from the real certbot with one command each, renews, and gives the sites back to certbot."""

from __future__ import annotations

import json
import re
import socket
from collections.abc import Collection
from pathlib import Path

import pytest
import trio

from tests.integration.agent.printed_lines import read_printed_lines
from tests.integration.machines import SETTLE_TIMEOUT_SECONDS, Machine
from tests.integration.migration.certbot_hosts import (
    APACHE_NAME,
    DEAD_NAME,
    HOOK,
    HOOK_LOG,
    MACHINES,
    MAIL_NAME,
    NGINX_PLUGIN_SITES,
    RSA_NAME,
    WEBROOT_NAME,
    set_up_with_certbot,
)
from tests.integration.migration.lab import API_PORT, ISSUER, OWNER, Lab, open_lab, run_on
from tests.integration.migration.observer import SMTP_PORT, Endpoint, Observer
from tests.integration.site import eventually
from tests.support import closing_check
from tests.support.namespace_hosts import why_no_hosts
from tests.support.program import find_program

pytestmark = pytest.mark.starts_first

APACHE_PLUGIN = trio.Path("/usr/lib/python3/dist-packages/certbot_apache")
EXIT_MANUAL_STEP = 3
NAME_SETS = [{*names} - {DEAD_NAME} for names in (*NGINX_PLUGIN_SITES, [APACHE_NAME], [MAIL_NAME])]
MIGRATED_NAMES = set().union(*NAME_SETS)
REMOVE_MAIL_LINES = "postconf -X smtpd_tls_chain_files; rm /etc/dovecot/local.conf; postfix reload; doveadm reload"
CONFIGURATION_TESTS = {"nginx": "nginx -t", "apache": "apachectl -t"}
HASH_CONFIGURATION = "find /etc/nginx /etc/apache2 -type f ! -path '*/acme-manager/*' | sort | xargs sha256sum"


async def test_one_command_for_each_host_replaces_certbot_and_an_undo_restores_certbot(tmp_path: Path) -> None:
    for program in ("systemd-nspawn", "certbot", "nginx", "apache2", "postconf", "dovecot"):
        find_program(program)
    if not await APACHE_PLUGIN.is_dir():
        pytest.skip("certbot's Apache plugin is not installed: apt install python3-certbot-apache")
    if reason := why_no_hosts():
        pytest.skip(reason)
    async with open_lab(tmp_path, MACHINES) as lab:
        nginx, apache, mail = lab.machines.values()
        with lab.internet.socket(socket.AF_INET, socket.SOCK_STREAM) as connection, pytest.raises(PermissionError):
            connection.connect((lab.server.program.place.address, API_PORT))
        await set_up_with_certbot(lab)
        configurations = [machine.run(HASH_CONFIGURATION) for machine in (nginx, apache)]
        observer = Observer(lab.internet, lab.root_pem, list_endpoints(lab))
        certbot_serials = observer.read_serials()

        with observer.expect_no_failed_handshake():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(migrate_nginx, lab, nginx)
                nursery.start_soon(migrate, lab, apache)
                nursery.start_soon(migrate_mail, lab, mail)
            expect_same_names_and_key_types(lab)
            assert list_names_with_current_certificate(lab, observer) == MIGRATED_NAMES
            assert list_certbot_renewals(nginx, apache, mail) == {WEBROOT_NAME}
            await renew_with_fresh_authorizations(lab, observer)

            await run_on(nginx, f"rm {HOOK_LOG}; certbot renew --force-renewal --cert-name {WEBROOT_NAME}")
            assert WEBROOT_NAME in nginx.file(HOOK_LOG).read_text()

            await follow_warning_about_tls_options(lab, apache)
            await closing_check.run_now()
            for machine in (nginx, apache):
                await purge_certbot_temporarily(machine)
            await lab.publish(nginx, DEAD_NAME)  # certbot's certificate still has that name
            async with trio.open_nursery() as nursery:
                for machine in (nginx, apache, mail):
                    nursery.start_soon(undo, machine)
            assert configurations == [machine.run(HASH_CONFIGURATION) for machine in (nginx, apache)]
            assert len(list_certbot_renewals(nginx, apache, mail)) == len(NAME_SETS) + 1
            changed = observer.read_serials().items() - certbot_serials.items()
            assert {endpoint.name for endpoint, _ in changed} == {WEBROOT_NAME}

        restored_serials = observer.read_serials()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_on, nginx, "certbot renew --force-renewal")
            nursery.start_soon(run_on, apache, "certbot renew --force-renewal")
            nursery.start_soon(run_on, mail, "certbot renew --force-renewal; postfix reload; doveadm reload")

        async def are_all_renewed() -> bool:
            return observer.read_serials().items().isdisjoint(restored_serials.items())

        await eventually(are_all_renewed)


def list_endpoints(lab: Lab) -> list[Endpoint]:
    nginx_names = {WEBROOT_NAME, *MIGRATED_NAMES} - {APACHE_NAME, MAIL_NAME}
    return [
        *(Endpoint(name, lab.addresses["nginx"]) for name in sorted(nginx_names)),
        Endpoint(APACHE_NAME, lab.addresses["apache"]),
        *(Endpoint(MAIL_NAME, lab.addresses["mail"], port) for port in (SMTP_PORT, 993)),
    ]


async def migrate(lab: Lab, machine: Machine, *, exit_code: int = 0) -> tuple[str, str]:
    """Run one install command, and confirm its proposal. Return what the host and the administrator's CLI print."""
    added = await lab.run_admin_cli("host", "add", "--owner", OWNER, "--issuer", ISSUER, "--json")
    migration = json.loads(added.stdout)
    confirmations = []

    async def confirm() -> None:
        arguments = ("host", "confirm", migration["id"], "--drop-missing", "--yes", "--no-wait")
        confirmations.append((await lab.run_admin_cli(*arguments)).stderr)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(confirm)
        output = await run_on(machine, migration["install_command"].replace("sudo ", ""), exit_code=exit_code)
    return output, confirmations[0]


async def migrate_nginx(lab: Lab, machine: Machine) -> None:
    output, confirmation = await migrate(lab, machine)
    assert "init --heartbeat" in output
    assert all(text in confirmation for text in (HOOK, f"Missing from DNS: {DEAD_NAME}", "/usr/local/etc")), (
        confirmation
    )


async def migrate_mail(lab: Lab, machine: Machine) -> None:
    output, _ = await migrate(lab, machine, exit_code=EXIT_MANUAL_STEP)
    assert list_certbot_renewals(machine) == {MAIL_NAME}, "Postfix and Dovecot still read certbot's files"
    machine.run(read_printed_lines(output, "For Postfix"))
    version = machine.run("dovecot --version")[:3]
    machine.file("/etc/dovecot/local.conf").write_text(read_printed_lines(output, f"Dovecot {version}"))
    await run_on(machine, re.findall(r"`sudo (acme-manager-client setup --retry)`", output)[0])


async def follow_warning_about_tls_options(lab: Lab, machine: Machine) -> None:
    """Give Apache and its undo records the line that release 0.5.0 has left, and run the command of the alert."""
    restore_line = "s|/etc/apache2/acme-manager/|/etc/letsencrypt/|"
    machine.run(f"""
grep -rl /etc/apache2/acme-manager/ /etc/apache2 /etc/acme-manager | xargs sed -i '{restore_line}'
rm -r /etc/apache2/acme-manager
systemctl kill --kill-who=main --signal=USR1 acme-manager-client
""")

    async def find_commands() -> list[str]:
        return re.findall(r"`sudo (acme-manager-client setup [^`]+)`", json.dumps(lab.server.read_api("/alerts")))

    await eventually(find_commands, SETTLE_TIMEOUT_SECONDS)
    command, *_ = await find_commands()
    await trio.to_thread.run_sync(machine.run_on_terminal, command)


async def purge_certbot_temporarily(machine: Machine) -> None:
    """Check that the web server loads after the purge script of Debian's package, and put certbot's folder back.

    The site that stays with certbot is disabled meanwhile. A restart would fail the observer's handshakes.
    """
    remaining_site = f"/etc/nginx/sites-enabled/{WEBROOT_NAME}"
    script = f"""
tar -C / -cf /root/certbot.tar --ignore-failed-read etc/letsencrypt var/log/letsencrypt .{remaining_site}
rm -f {remaining_site}
DEBIAN_FRONTEND=noninteractive /var/lib/dpkg/info/certbot.postrm purge
[ ! -e /etc/letsencrypt ]
{CONFIGURATION_TESTS[machine.name]}
tar -C / -xf /root/certbot.tar
"""
    await run_on(machine, script)


async def undo(machine: Machine) -> None:
    command = "acme-manager-client setup --undo --yes"
    if machine.name == "mail":
        refusal = await run_on(machine, f"{command} 2>&1", exit_code=1)
        assert "/etc/dovecot/local.conf" in refusal
        await run_on(machine, REMOVE_MAIL_LINES)
    await run_on(machine, command)


def list_certbot_renewals(*machines: Machine) -> Collection[str]:
    """Return the certificates that certbot renews, as its own parser reads the renewal files."""
    script = """
import configobj, pathlib
for file in pathlib.Path('/etc/letsencrypt/renewal').glob('*.conf'):
    settings = configobj.ConfigObj(str(file))['renewalparams']
    if 'autorenew' not in settings or settings.as_bool('autorenew'):
        print(file.stem)
"""
    return {name for machine in machines for name in machine.run(f'/usr/bin/python3 -c "{script}"').split()}


def expect_same_names_and_key_types(lab: Lab) -> None:
    key_types = {frozenset(item["names"]): item["key_type"].lower() for item in lab.server.read_api("/certificates")}
    assert key_types == {frozenset(names): "rsa2048" if RSA_NAME in names else "ec256" for names in NAME_SETS}


def list_names_with_current_certificate(lab: Lab, observer: Observer) -> Collection[str]:
    """Return the names that have the server's newest version on all their ports."""
    current = {int(certificate["serial"], 16) for certificate in lab.server.read_api("/certificates")}
    served = observer.read_serials()
    return {endpoint.name for endpoint in served} - {
        endpoint.name for endpoint in served if served[endpoint] not in current
    }


async def renew_with_fresh_authorizations(lab: Lab, observer: Observer) -> None:
    for machine in lab.machines.values():  # months later, the relay has long exited
        machine.run("systemctl stop acme-manager-client-relay.service")
    log_offset = len(lab.ca.program.log())
    ids_by_name = {name: item["id"] for item in lab.server.read_api("/certificates") for name in item["names"]}
    unvalidated = MIGRATED_NAMES
    for _ in range(5):  # Pebble reuses one authorization in 100, whatever its settings are
        await lab.run_admin_cli("certificate", "renew", *{ids_by_name[name] for name in unvalidated})
        log = lab.ca.program.log()[log_offset:]
        unvalidated = {name for name in unvalidated if f"http://{name}:80/.well-known/acme-challenge/" not in log}
        if not unvalidated:
            break
    assert not unvalidated

    async def are_all_deployed() -> bool:
        return list_names_with_current_certificate(lab, observer) == MIGRATED_NAMES

    await eventually(are_all_deployed, SETTLE_TIMEOUT_SECONDS)

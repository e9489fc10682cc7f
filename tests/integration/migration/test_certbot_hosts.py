"""Migrates hosts from the real certbot, lego and dehydrated, which keep renewing, and gives the sites back."""

from __future__ import annotations

import json
import re
import socket
import ssl
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import trio

from acme_manager.domain.hosts.service_snippets import AGENT_CERTIFICATE_FOLDER
from tests.integration.agent.printed_lines import build_dovecot_edit, read_printed_lines
from tests.integration.machines import SETTLE_TIMEOUT_SECONDS, Machine
from tests.integration.migration.certbot_hosts import (
    APACHE_NAME,
    DEAD_NAME,
    DEHYDRATED_NAME,
    HAPROXY_FOLDER,
    HAPROXY_KEY_TYPES,
    HOOK,
    HOOK_LOG,
    LEGO_JOB,
    LEGO_NAME,
    MACHINES,
    MAIL_NAME,
    NGINX_PLUGIN_SITES,
    REDIRECTING_NAME,
    RSA_NAME,
    SHOP_NAME,
    WEBROOT_NAME,
    format_lego_command,
    remove_apache,
    require_apache_plugin,
    set_up_haproxy,
    set_up_hosts,
)
from tests.integration.migration.lab import API_PORT, ISSUER, OWNER, ZONE, Lab, open_lab, run_on
from tests.integration.migration.observer import SMTP_PORT, Endpoint, Observer
from tests.integration.site import eventually
from tests.support import closing_check
from tests.support.namespace_hosts import why_no_hosts
from tests.support.program import find_program

pytestmark = pytest.mark.starts_first

EXIT_MANUAL_STEP = 3
NGINX_LINEAGES = {WEBROOT_NAME, *(names[0] for names in NGINX_PLUGIN_SITES)}
NAME_SETS = [
    *({*names} - {DEAD_NAME} for names in NGINX_PLUGIN_SITES),
    *({name} for name in (WEBROOT_NAME, LEGO_NAME, APACHE_NAME, DEHYDRATED_NAME, MAIL_NAME)),
]
STOP_COMMAND = "acme-manager-client setup --stop-old-client --yes"
RESTORED_SITE = f"/etc/nginx/sites-available/{REDIRECTING_NAME}"
MIGRATED_NAMES = set().union(*NAME_SETS)
DOVECOT_FILE = "/etc/dovecot/conf.d/10-ssl.conf"
RESTORE_MAIL_LINES = (
    f"postconf -X smtpd_tls_chain_files; cp /var/tmp/10-ssl.conf.orig {DOVECOT_FILE}; postfix reload; doveadm reload"
)
CONFIGURATION_TESTS = {"nginx": "nginx -t", "apache": "apachectl -t", "mail": "doveconf -x >/dev/null"}
HASH_CONFIGURATION = "find /etc/nginx /etc/apache2 -type f ! -path '*/acme-manager/*' | sort | xargs sha256sum"


async def test_old_clients_keep_renewing_after_a_migration_until_they_are_stopped(tmp_path: Path) -> None:
    for program in (
        "systemd-nspawn",
        "certbot",
        "lego",
        "dehydrated",
        "nginx",
        "apache2",
        "haproxy",
        "postconf",
        "dovecot",
    ):
        find_program(program)
    require_apache_plugin()
    if reason := why_no_hosts():
        pytest.skip(reason)
    async with open_lab(
        tmp_path, MACHINES, common={"server_managed_keys": False}, preloads_agent=True, saves_cpu_time=True
    ) as lab:
        nginx, apache, mail = lab.machines.values()
        with lab.internet.socket(socket.AF_INET, socket.SOCK_STREAM) as connection, pytest.raises(PermissionError):
            connection.connect((lab.server.program.place.address, API_PORT))
        await set_up_hosts(lab)
        configurations = [machine.run(HASH_CONFIGURATION) for machine in (nginx, apache)]
        old_site = nginx.file(RESTORED_SITE).read_text()
        observer = Observer(lab.internet, lab.root_pem, list_endpoints(lab))
        first_serials = observer.read_serials()

        with observer.expect_no_failed_handshake():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(migrate_nginx, lab, nginx)
                # Pebble is a private CA, and the host can't tell that an unknown client uses the issuer's CA.
                nursery.start_soon(migrate, lab, apache, "--select", DEHYDRATED_NAME)
                nursery.start_soon(migrate_mail, lab, mail)
            expect_same_names_and_key_types(lab)
            assert list_names_with_current_certificate(lab, observer) == MIGRATED_NAMES
            assert list_certbot_renewals(nginx, apache, mail) == {*NGINX_LINEAGES, APACHE_NAME}

            await renew_with_old_clients(lab)
            assert list_names_with_current_certificate(lab, observer) == MIGRATED_NAMES
            await renew_with_server(lab, observer, MIGRATED_NAMES)

            await add_name(lab, nginx)
            await expect_keys_only_on_hosts(lab)
            await restore_site_and_stop_certbot(lab, observer, nginx, old_site)
            await follow_warning_about_tls_options(lab, apache)
            await closing_check.run_now()
            for machine in (nginx, apache, mail):
                await purge_certbot_temporarily(machine)
            async with trio.open_nursery() as nursery:
                for machine in (nginx, apache, mail):
                    nursery.start_soon(undo, machine)
            assert configurations == [machine.run(HASH_CONFIGURATION) for machine in (nginx, apache)]
            assert list_certbot_renewals(nginx, apache, mail) == {*NGINX_LINEAGES, APACHE_NAME, MAIL_NAME}
            changed = observer.read_serials().items() - first_serials.items()
            renewed_names = {REDIRECTING_NAME, ZONE, WEBROOT_NAME, LEGO_NAME, APACHE_NAME, DEHYDRATED_NAME}
            assert {endpoint.name for endpoint, _ in changed} == renewed_names

        async with trio.open_nursery() as nursery:
            nursery.start_soon(renew_with_certbot, lab, mail, MAIL_NAME)  # needs the port that the relay had
            nursery.start_soon(migrate_haproxy, lab, apache)


def list_endpoints(lab: Lab) -> list[Endpoint]:
    apache_names = (APACHE_NAME, DEHYDRATED_NAME)
    nginx_names = MIGRATED_NAMES - {*apache_names, MAIL_NAME}
    return [
        *(Endpoint(name, lab.addresses["nginx"]) for name in sorted(nginx_names)),
        *(Endpoint(name, lab.addresses["apache"]) for name in apache_names),
        *(Endpoint(MAIL_NAME, lab.addresses["mail"], port) for port in (SMTP_PORT, 993)),
    ]


async def migrate(lab: Lab, machine: Machine, *options: str, exit_code: int = 0) -> tuple[str, str]:
    """Run one install command, and confirm its proposal with `options`. Return what the host and the CLI print."""
    added = await lab.run_admin_cli("host", "add", "--owner", OWNER, "--issuer", ISSUER, "--json")
    migration = json.loads(added.stdout)
    confirmations = []

    async def confirm() -> None:
        arguments = ("host", "confirm", migration["id"], "--drop-missing", "--yes", "--no-wait", *options)
        confirmations.append((await lab.run_admin_cli(*arguments)).stderr)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(confirm)
        output = await run_on(machine, migration["install_command"].replace("sudo ", ""), exit_code=exit_code)
    return output, confirmations[0]


async def migrate_nginx(lab: Lab, machine: Machine) -> None:
    output, confirmation = await migrate(lab, machine)
    assert "init --heartbeat" in output
    assert f"sudo {STOP_COMMAND.removesuffix(' --yes')}" in output
    assert f"Missing from DNS: {DEAD_NAME}" in confirmation


async def migrate_mail(lab: Lab, machine: Machine) -> None:
    output, _ = await migrate(lab, machine, exit_code=EXIT_MANUAL_STEP)
    assert list_certbot_renewals(machine) == {MAIL_NAME}, "Postfix and Dovecot still read certbot's files"
    machine.run(read_printed_lines(output, "For Postfix"))
    machine.run(f"cp {DOVECOT_FILE} /var/tmp/10-ssl.conf.orig; {build_dovecot_edit(output)}")
    await run_on(machine, re.findall(r"`sudo (acme-manager-client setup --retry)`", output)[0])


async def migrate_haproxy(lab: Lab, machine: Machine) -> None:
    """Check that clients get the server's certificates, also after certbot's hook has rewritten HAProxy's folder."""
    await remove_apache(machine)
    await set_up_haproxy(lab, machine)
    await migrate(lab, machine)
    endpoints = [Endpoint(name, machine.address) for name in HAPROXY_KEY_TYPES]
    hash_folder = f"sha256sum {HAPROXY_FOLDER}/*"
    old_hashes = set(machine.run(hash_folder).splitlines())
    await renew_with_certbot(lab, machine, *HAPROXY_KEY_TYPES)
    assert old_hashes.isdisjoint(machine.run(hash_folder).splitlines())
    machine.run("systemctl restart haproxy")  # unlike the hook's reload, a restart leaves no old process that answers
    for version in (None, ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3):
        observer = Observer(lab.internet, lab.root_pem, endpoints, version)
        assert list_names_with_current_certificate(lab, observer) == HAPROXY_KEY_TYPES.keys(), version
    await renew_with_server(lab, observer, set(HAPROXY_KEY_TYPES))


async def add_name(lab: Lab, machine: Machine) -> None:
    """Add the name that the migration has dropped, without a command on the host."""
    await lab.publish(machine, DEAD_NAME)
    await lab.run_admin_cli("certificate", "update", find_certificate_ids(lab)[SHOP_NAME], "--add-domain", DEAD_NAME)
    observer = Observer(lab.internet, lab.root_pem, [Endpoint(DEAD_NAME, machine.address)])
    await wait_for_current_certificates(lab, observer, {DEAD_NAME})


async def restore_site_and_stop_certbot(lab: Lab, observer: Observer, machine: Machine, old_site: str) -> None:
    """Check that a site's old file has a valid certificate, whose renewal stops only once the site is switched back."""
    site = machine.file(RESTORED_SITE)
    migrated_site = site.read_text()
    site.write_text(old_site)
    machine.run("systemctl reload nginx")
    await wait_for_current_certificates(lab, observer, MIGRATED_NAMES - {REDIRECTING_NAME, ZONE})
    output = await run_on(machine, STOP_COMMAND, exit_code=EXIT_MANUAL_STEP)
    assert list_certbot_renewals(machine) == {REDIRECTING_NAME}, output
    assert all(text in output for text in (RESTORED_SITE.replace("available", "enabled"), HOOK, LEGO_JOB)), output

    site.write_text(migrated_site)
    machine.run("systemctl reload nginx")
    await wait_for_current_certificates(lab, observer, MIGRATED_NAMES)
    machine.file(LEGO_JOB).unlink()
    await run_on(machine, STOP_COMMAND)
    assert not list_certbot_renewals(machine)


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
    """Check that the service's configuration loads after Debian's purge script, and put certbot's folder back.

    A restart would fail the observer's handshakes.
    """
    script = f"""
tar -C / -cf /root/certbot.tar --ignore-failed-read etc/letsencrypt var/log/letsencrypt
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
        assert DOVECOT_FILE in refusal
        await run_on(machine, RESTORE_MAIL_LINES)
    if machine.name == "nginx":
        await run_on(machine, command)
        assert list_certbot_renewals(machine) == {REDIRECTING_NAME}, "the undo covers the most recent stop"
        command += " --all"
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
    expected = dict.fromkeys(map(frozenset, NAME_SETS), "ec256")
    assert key_types == expected | {frozenset([RSA_NAME]): "rsa2048", frozenset([DEHYDRATED_NAME]): "ec384"}


async def expect_keys_only_on_hosts(lab: Lab) -> None:
    """Check that the server's storage and log have the hosts' certificates, but no private key of any host."""
    with lab.server.program.place.here():
        records = await read_stored_records(lab, "")
    server_text = json.dumps(records) + lab.server.program.log()
    for certificate in lab.server.read_api("/certificates"):
        record = records[f"certificates/{certificate['id']}"]
        assert record["cert"]
        assert not record.get("private_key")
    for machine in lab.machines.values():
        keys = [
            file.read_text() for file in machine.file(AGENT_CERTIFICATE_FOLDER).rglob("*.key") if not file.is_symlink()
        ]
        assert keys, machine.name
        for key in keys:
            _heading, first_line, *_ = key.splitlines()
            assert first_line not in server_text


async def read_stored_records(lab: Lab, folder: str) -> dict[str, Any]:
    """Return all records below a folder of the server's storage, by path."""
    records = {}
    for name in await lab.storage.keys(folder):
        if name.endswith("/"):
            records |= await read_stored_records(lab, folder + name)
        else:
            records[folder + name] = await lab.storage.read(folder + name)
    return records


def list_names_with_current_certificate(lab: Lab, observer: Observer) -> Collection[str]:
    """Return the names that have the server's newest version on all their ports."""
    current = {int(certificate["serial"], 16) for certificate in lab.server.read_api("/certificates")}
    served = observer.read_serials()
    return {endpoint.name for endpoint in served} - {
        endpoint.name for endpoint in served if served[endpoint] not in current
    }


async def wait_for_current_certificates(lab: Lab, observer: Observer, names: Collection[str]) -> None:
    """Wait until exactly these of the observer's names have the server's newest version."""

    async def are_current() -> bool:
        with suppress(ssl.SSLCertVerificationError):  # an added name has no certificate yet
            return list_names_with_current_certificate(lab, observer) == names
        return False

    await eventually(are_current, SETTLE_TIMEOUT_SECONDS)


def find_certificate_ids(lab: Lab) -> dict[str, str]:
    return {name: item["id"] for item in lab.server.read_api("/certificates") for name in item["names"]}


async def renew_with_fresh_authorizations(
    lab: Lab, names: Collection[str], renew: Callable[[Collection[str]], Awaitable[object]]
) -> None:
    """Call `renew` for the names that the CA has not validated again, until no name is left."""
    log_offset = len(lab.ca.program.log())
    unvalidated = names
    for _ in range(5):  # Pebble reuses one authorization in 100, whatever its settings are
        await renew(unvalidated)
        log = lab.ca.program.log()[log_offset:]
        unvalidated = {name for name in unvalidated if f"http://{name}:80/.well-known/acme-challenge/" not in log}
        if not unvalidated:
            break
    assert not unvalidated


async def renew_with_server(lab: Lab, observer: Observer, names: Collection[str]) -> None:
    for machine in lab.machines.values():  # months later, the relay has long exited
        machine.run("systemctl stop acme-manager-client-relay.service")
    ids = find_certificate_ids(lab)

    async def renew(unvalidated: Collection[str]) -> None:
        await lab.run_admin_cli("certificate", "renew", *{ids[name] for name in unvalidated})

    await renew_with_fresh_authorizations(lab, names, renew)
    await wait_for_current_certificates(lab, observer, names)


async def renew_with_command(lab: Lab, machine: Machine, command: str, *names: str) -> None:
    await renew_with_fresh_authorizations(lab, names, lambda _unvalidated: run_on(machine, command))


async def renew_with_certbot(lab: Lab, machine: Machine, *names: str) -> None:
    """Renew one certificate, or with several names, all certificates of the machine."""
    selection = f"--cert-name {names[0]}" if len(names) == 1 else ""
    await renew_with_command(lab, machine, f"certbot renew --force-renewal {selection}", *names)


async def renew_with_old_clients(lab: Lab) -> None:
    """Renew with three plugins of certbot and with dehydrated. Then renew with lego, while the server is cut off."""
    nginx = lab.machines["nginx"]
    apache = lab.machines["apache"]
    nginx.file(HOOK_LOG).unlink()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(renew_with_certbot, lab, apache, APACHE_NAME)
        await renew_with_certbot(lab, nginx, REDIRECTING_NAME)
        await renew_with_certbot(lab, nginx, WEBROOT_NAME)
    assert WEBROOT_NAME in nginx.file(HOOK_LOG).read_text()
    await renew_with_command(lab, apache, "dehydrated --cron --force", DEHYDRATED_NAME)

    await lab.network.cut_off(lab.server.program.place)
    await renew_with_command(lab, nginx, format_lego_command(lab, "renew --days 999 --no-random-sleep"), LEGO_NAME)
    await lab.network.heal()

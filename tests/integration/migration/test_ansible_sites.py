"""Runs the Ansible collection's example `sites.yml` on a certbot host and on a new host, against a validating CA."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path

import pytest
import trio
import yaml

from scripts.packages.collection import SOURCE
from scripts.support.markdown_pages import ROOT
from tests.integration.machines import Machine
from tests.integration.migration.lab import OWNER, ZONE, Lab, open_lab, run_on
from tests.integration.migration.site_owner import (
    expect_current_certificates,
    expect_nothing_changed,
    get_site_file,
    list_certificates,
    observe,
    renew_and_wait,
    set_up_certbot_site,
)
from tests.support import closing_check
from tests.support.namespace_hosts import why_no_hosts
from tests.support.program import find_program

pytestmark = pytest.mark.starts_first

MAIN, SHOP, DENTIST, LAWYER, INTRANET = (f"{label}.{ZONE}" for label in ("www", "shop", "dentist", "lawyer", "intra"))
EXIT_TASK_FAILED = 2
_VERSION = "1.0.0"
# The machines run the agent of this checkout, which the role has to accept as the installed package.
_PACKAGE_STATUS = f"""
Package: acme-manager-client
Status: install ok installed
Maintainer: nobody
Architecture: all
Version: {_VERSION}
Description: the checkout
"""


@pytest.fixture(autouse=True)
def _require_programs() -> None:
    for program in ("systemd-nspawn", "certbot", "nginx", "ansible-playbook"):
        find_program(program)
    if reason := why_no_hosts():
        pytest.skip(reason)


def install_collection(machine: Machine) -> None:
    shutil.copytree(
        ROOT / SOURCE, machine.file("/usr/share/ansible/collections/ansible_collections/acme_manager/deploy")
    )
    shutil.copytree(ROOT / SOURCE / "examples", machine.file("/srv/acme"))
    with machine.file("/var/lib/dpkg/status").open("a") as status:
        status.write(_PACKAGE_STATUS)


async def run_play(lab: Lab, machine: Machine, *options: str, exit_code: int = 0, **variables: object) -> str:
    """Run the example with the machine as its own control node, and return the output, which must have no secret."""
    api_key = lab.admin_environment["ACME_MANAGER_API_KEY"]
    variables |= {
        "ansible_connection": "local",
        "ansible_pipelining": True,
        "ansible_python_interpreter": "/usr/bin/python3",
        "acme_manager_version": _VERSION,
        "acme_manager_api_key": api_key,
        "agent_url": lab.admin_environment["ACME_MANAGER_URL"],
        "agent_pinned_key": lab.admin_environment["ACME_MANAGER_PINNED_KEY"],
        "agent_owner": OWNER,
    }
    machine.file("/srv/acme/hosts.json").write_text(json.dumps({"web": {"hosts": {machine.name: variables}}}))
    command = f"ANSIBLE_GATHERING=explicit ansible-playbook -vvv -i acme/hosts.json acme/sites.yml {' '.join(options)}"
    output = await run_on(machine, command, exit_code=exit_code)
    assert api_key not in output
    assert not re.search(r"\b[a-z0-9]{4}(-[a-z0-9]{4}){5}\b", output), "an enrollment token"
    return output


def count_changes(output: str) -> int:
    return int(re.findall(r"changed=(\d+) +unreachable", output)[-1])


async def test_one_play_migrates_a_certbot_host_and_adds_and_removes_a_site(tmp_path: Path) -> None:
    async with open_lab(tmp_path, ("web1", "web2"), saves_cpu_time=True) as lab:
        certbot_host, new_host = lab.machines.values()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(manage_certbot_host, lab, certbot_host)
            nursery.start_soon(manage_new_host, lab, new_host)
        with observe(lab, certbot_host, MAIN, ZONE, DENTIST).expect_no_failed_handshake():
            with expect_nothing_changed(lab, certbot_host):
                assert count_changes(await run_play(lab, certbot_host, **read_example_sites())) == 0
            await stop_certbot(certbot_host)
            await renew_and_wait(lab, certbot_host, [MAIN, DENTIST])
        await closing_check.run_now()
        assert list_certificates(lab).keys() == {frozenset([MAIN, ZONE]), frozenset([DENTIST]), frozenset([LAWYER])}
        assert [alert for alert in lab.server.read_api("/alerts") if alert["severity"] != "info"] == []
        assert lab.server.read_api("/enrollments") == []


def read_example_sites() -> dict[str, object]:
    return yaml.safe_load((ROOT / SOURCE / "examples/sites-inventory.yml").read_text())["web"]["hosts"]["web1"]


async def manage_certbot_host(lab: Lab, machine: Machine) -> None:
    await set_up_certbot_site(lab, machine, MAIN, ZONE)
    await set_up_certbot_site(lab, machine, SHOP)
    await lab.publish(machine, DENTIST)
    install_collection(machine)
    with observe(lab, machine, MAIN, ZONE).expect_no_failed_handshake():
        await run_play(lab, machine, **read_example_sites())
    expect_current_certificates(lab, machine, MAIN, ZONE, DENTIST)
    assert "letsencrypt" not in get_site_file(machine, MAIN).read_text()
    assert "autorenew = False" in machine.file(f"/etc/letsencrypt/renewal/{SHOP}.conf").read_text()


async def stop_certbot(machine: Machine) -> None:
    await run_on(machine, "acme-manager-client setup --stop-old-client --yes")
    assert "autorenew = False" in machine.file(f"/etc/letsencrypt/renewal/{MAIN}.conf").read_text()


async def manage_new_host(lab: Lab, machine: Machine) -> None:
    """Enroll a host without sites. Then list a site with a self-signed certificate, which has to keep its TLS."""
    await lab.publish(machine, LAWYER)
    install_collection(machine)
    machine.run("systemctl start nginx")
    await run_play(lab, machine, sites=[[LAWYER]])
    expect_current_certificates(lab, machine, LAWYER)

    machine.run(
        f"openssl req -x509 -newkey ed25519 -nodes -subj /CN={INTRANET} -addext subjectAltName=DNS:{INTRANET} "
        "-keyout /etc/ssl/own.key -out /etc/ssl/own.crt"
    )
    tls = "listen 443 ssl; ssl_certificate /etc/ssl/own.crt; ssl_certificate_key /etc/ssl/own.key;"
    machine.file("/etc/nginx/conf.d/own.conf").write_text(f"server {{ server_name {INTRANET}; {tls} }}\n")
    output = await run_play(lab, machine, "--check", sites=[[LAWYER], [INTRANET]], exit_code=EXIT_TASK_FAILED)
    assert f"would take TLS from {INTRANET}" in output

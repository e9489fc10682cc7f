"""An office keeps its easy-rsa root, and OpenVPN and FreeRADIUS admit exactly the unrevoked old and new clients."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from scripts.support.markdown_pages import ROOT, blocks
from tests.integration.agent.printed_lines import read_printed_lines
from tests.integration.existing_root import office
from tests.integration.existing_root.office import ADMITTED, REVOKED
from tests.integration.machines import SETTLE_TIMEOUT_SECONDS, Machine, open_machines
from tests.support import closing_check
from tests.support.program import WAIT_TIMEOUT_SECONDS, find_program

pytestmark = pytest.mark.starts_first

MANUAL = "docs/certificates/offline-root.md"
URL = "https://localhost:8989"
ISSUER = "private-client"
POLL_INTERVAL_SECONDS = 2


def read_inline_command(ending: str) -> str:
    """Return the command in the manual's prose that has an ending."""
    return re.findall(rf"`([^`\n]*{re.escape(ending)})`", (ROOT / MANUAL).read_text("utf-8"))[0]


def read_api(machine: Machine, path: str) -> Any:
    curl = f'curl -fsSk --max-time {WAIT_TIMEOUT_SECONDS} -H "X-API-Key: $(cat api-key)"'
    return json.loads(machine.run(f"{curl} '{URL}/api/v1{path}'"))


def start_server(machine: Machine) -> None:
    output = machine.run_on_terminal("acme-manager-server init --no-issuer --api-key-file=/srv/api-key")
    pin = re.findall(r"sha256//[\w+/=]+", output)[0]
    machine.wait_for(f"curl -fsSk {URL}/ready")
    machine.run(f"acme-manager login {URL} --pinned-key {pin} <api-key")


def use_existing_root(machine: Machine) -> None:
    """Follow the manual's steps, which the CLI has to print too."""
    printed_steps = machine.run(read_inline_command("--existing-root"))
    signing = next(block.text for block in blocks(MANUAL) if "easyrsa import-req" in block.text)
    for command in (
        read_inline_command("ca-request ca.csr"),
        *signing.splitlines(),
        read_inline_command("ca-signed signed.pem"),
        f"acme-manager issuer create {ISSUER} --private-ca clients",
    ):
        assert command in printed_steps
        machine.run(f"cd easy-rsa; {command}")
    machine.wait_for(f"curl -fsSk {URL}/api/v1/issuers/{ISSUER}/crl.pem")


def install_trust_files(machine: Machine, target: str) -> str:
    """Run a target's install command, and return the printed configuration lines."""
    output = machine.run(f"acme-manager host add --target {target} --issuer {ISSUER} --owner staff")
    command = re.findall("curl .*", output)[0].replace("| sudo ", "| ")
    return read_printed_lines(machine.run(f"{command} --yes"), "Set this in")


def add_new_clients(machine: Machine, *names: str) -> None:
    machine.run(f"acme-manager token create --owner staff --scope create,read --issuer {ISSUER} -o staff.token")
    for name in names:
        machine.run(f"""
            export ACME_MANAGER_TOKEN=$(cat staff.token)
            acme-manager certificate request {name} --issuer {ISSUER}
            acme-manager certificate download {name}
        """)
        office.write_profiles(machine, name)


def expect_clients(machine: Machine, expected: Mapping[str, str]) -> None:
    for connect in (office.connect_to_vpn, office.connect_to_wifi):
        for name, expected_result in expected.items():
            result = connect(machine, name)
            assert result == expected_result, f"{connect.__name__}, {name}: {result}"


def wait_until_refused(machine: Machine, name: str) -> None:
    """Start the agent's periodic run, until both services refuse a client. The test restarts no service."""
    for connect in (office.connect_to_vpn, office.connect_to_wifi):
        deadline = time.monotonic() + SETTLE_TIMEOUT_SECONDS
        while (result := connect(machine, name)) != REVOKED:
            assert time.monotonic() < deadline, f"{connect.__name__}: {result}\n{machine.run('journalctl -n 40')}"
            machine.run("systemctl kill --kill-who=main --signal=USR1 acme-manager-client")
            time.sleep(POLL_INTERVAL_SECONDS)


async def test_old_and_new_clients_connect_until_they_are_revoked(tmp_path: Path) -> None:
    for program in ("make-cadir", "openvpn", "freeradius", "eapol_test"):
        find_program(program)
    async with open_machines(tmp_path, {"office": ""}) as machines:
        machine = machines["office"]
        if not machine.file("/dev/net/tun").exists():
            pytest.skip("OpenVPN needs /dev/net/tun")
        office.set_up_office(machine)
        expected = {"old-valid": ADMITTED, "old-leaver": ADMITTED, "old-revoked": REVOKED}
        expect_clients(machine, expected)

        start_server(machine)
        async with closing_check.at_exit(partial(read_api, machine)):
            use_existing_root(machine)
            add_new_clients(machine, "new-valid", "new-leaver")
            office.configure_openvpn(machine, install_trust_files(machine, "openvpn"))
            office.configure_freeradius(machine, install_trust_files(machine, "freeradius"))
            expected |= {"new-valid": ADMITTED, "new-leaver": ADMITTED}
            expect_clients(machine, expected)

            machine.run("acme-manager certificate revoke new-leaver --yes")
            wait_until_refused(machine, "new-leaver")

            machine.run(f"cd easy-rsa; ./easyrsa revoke old-leaver; {read_inline_command('easyrsa gen-crl')}")
            machine.run(f"cp easy-rsa/pki/crl.pem root.crl; {read_inline_command('ca-signed root.crl')}")
            wait_until_refused(machine, "old-leaver")
            expect_clients(machine, expected | {"new-leaver": REVOKED, "old-leaver": REVOKED})

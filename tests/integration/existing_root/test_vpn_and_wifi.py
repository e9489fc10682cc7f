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
from tests.support.program import WAIT_TIMEOUT_SECONDS

pytestmark = pytest.mark.starts_first

MANUAL = "docs/certificates/own-ca.md"
URL = "https://localhost:8989"
ISSUER = "private-client"
POLL_INTERVAL_SECONDS = 3  # each poll starts a run of the agent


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
        read_inline_command("ca-import signed.pem"),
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
    """Issue client certificates. A client whose name starts with `bare` sends no chain."""
    for name in names:
        machine.run(f"""
            export ACME_MANAGER_TOKEN=$(cat staff.token)
            acme-manager certificate request {name} --issuer {ISSUER}
            acme-manager certificate download {name}
        """)
        if name.startswith("bare"):
            machine.run(f"openssl x509 -in {name}.crt -out leaf.pem; mv leaf.pem {name}.crt")
        office.write_profiles(machine, name)


def expect_clients(machine: Machine, expected: Mapping[str, str]) -> None:
    for connect in (office.connect_to_vpn, office.connect_to_wifi):
        for name, expected_result in expected.items():
            result = connect(machine, name)
            assert result == expected_result, f"{connect.__name__}, {name}: {result}"


def wait_for_result(machine: Machine, name: str, expected: str) -> None:
    """Start the agent's periodic run, until a client gets a result from both services. The test restarts no service."""
    for connect in (office.connect_to_vpn, office.connect_to_wifi):
        deadline = time.monotonic() + SETTLE_TIMEOUT_SECONDS
        while (result := connect(machine, name)) != expected:
            assert time.monotonic() < deadline, f"{connect.__name__}: {result}\n{machine.run('journalctl -n 40')}"
            machine.run("systemctl kill --kill-who=main --signal=USR1 acme-manager-client")
            time.sleep(POLL_INTERVAL_SECONDS)


def wait_for_ca_certificates(machine: Machine, count: int) -> None:
    """Have the server load an import, and start the agent's run until both services have the CA certificates."""
    machine.run("systemctl reload acme-manager")
    machine.wait_for(f"""
        systemctl kill --kill-who=main --signal=USR1 acme-manager-client
        sleep {POLL_INTERVAL_SECONDS}
        test "$(cat /etc/ssl/acme-manager/*/ca.pem | grep -c 'BEGIN CERTIFICATE')" = {2 * count}
    """)


def replace_intermediate(machine: Machine, expected: Mapping[str, str]) -> None:
    """Add a second intermediate, which changes nothing for clients. Then revoke the first intermediate."""
    signing = next(block.text for block in blocks(MANUAL) if "easyrsa import-req" in block.text)
    machine.run(f"""
        cd easy-rsa
        {read_inline_command("ca-request ca.csr")}
        {signing.replace("acme-manager", "second")}
        {read_inline_command("ca-import signed.pem")}
    """)
    wait_for_ca_certificates(machine, 3)
    for name in ("bare-valid", "bare-leaver"):
        wait_for_result(machine, name, expected[name])

    machine.run("cd easy-rsa; ./easyrsa revoke acme-manager; ./easyrsa gen-crl")
    machine.run(f"cp easy-rsa/pki/crl.pem root.crl; {read_inline_command('ca-import root.crl')}")
    wait_for_ca_certificates(machine, 2)
    add_new_clients(machine, "bare-next")
    wait_for_result(machine, "bare-next", ADMITTED)
    for connect in (office.connect_to_vpn, office.connect_to_wifi):
        assert connect(machine, "old-valid") == ADMITTED
        assert "unable to get local issuer certificate" in connect(machine, "bare-valid")
        assert re.search("certificate revoked|unable to get certificate CRL", connect(machine, "new-valid"))


async def test_old_and_new_clients_connect_until_they_are_revoked(tmp_path: Path) -> None:
    programs = ("make-cadir", "openvpn", "freeradius", "eapol_test")
    async with open_machines(tmp_path, {"office": ""}, programs) as machines:
        machine = machines["office"]
        if not machine.file("/dev/net/tun").exists():
            pytest.skip("OpenVPN needs /dev/net/tun")
        office.set_up_office(machine)
        expected = {"old-valid": ADMITTED, "old-leaver": ADMITTED, "old-revoked": REVOKED}
        expect_clients(machine, expected)

        start_server(machine)
        async with closing_check.at_exit(partial(read_api, machine)):
            use_existing_root(machine)
            machine.run(f"acme-manager token create --owner staff --scope create,read --issuer {ISSUER} -o staff.token")
            add_new_clients(machine, "new-valid", "bare-valid", "bare-leaver")
            office.configure_openvpn(machine, install_trust_files(machine, "openvpn"))
            office.configure_freeradius(machine, install_trust_files(machine, "freeradius"))
            expected |= dict.fromkeys(("new-valid", "bare-valid", "bare-leaver"), ADMITTED)
            expect_clients(machine, expected)

            machine.run("acme-manager certificate revoke bare-leaver --yes")
            wait_for_result(machine, "bare-leaver", REVOKED)

            machine.run(f"cd easy-rsa; ./easyrsa revoke old-leaver; {read_inline_command('easyrsa gen-crl')}")
            machine.run(f"cp easy-rsa/pki/crl.pem root.crl; {read_inline_command('ca-import root.crl')}")
            wait_for_result(machine, "old-leaver", REVOKED)
            expected |= {"bare-leaver": REVOKED, "old-leaver": REVOKED}
            expect_clients(machine, expected)

            replace_intermediate(machine, expected)

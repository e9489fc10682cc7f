"""What the owner of a host does every week: edit nginx's sites, run `sync`, and look at the result."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import trio

from acme_manager.domain.hosts.service_snippets import AGENT_CERTIFICATE_FOLDER
from tests.integration.machines import SETTLE_TIMEOUT_SECONDS, Machine
from tests.integration.migration.lab import ISSUER, OWNER, ZONE, Lab, add_nginx_site, run_on
from tests.integration.migration.observer import Endpoint, Observer
from tests.integration.site import eventually

SYNC = "acme-manager-client sync"
UNDO = "acme-manager-client setup --undo --yes"
EXIT_INCOMPLETE = 3
_HASH_FILES = "find /etc/nginx /etc/acme-manager -type f | sort | xargs sha256sum"


async def set_up_certbot_site(lab: Lab, machine: Machine, *names: str) -> None:
    add_nginx_site(machine, *names)
    await lab.publish(machine, *names)
    await run_on(machine, f"systemctl reload-or-restart nginx; certbot --nginx -d {','.join(names)}")


async def enroll(lab: Lab, machine: Machine, *options: str, skip: str = "") -> None:
    """Run the install command of `host add`, and confirm the host's proposal."""
    added = await lab.run_admin_cli("host", "add", "--owner", OWNER, "--issuer", ISSUER, "--json", *options)
    migration = json.loads(added.stdout)
    selection = ["--skip", skip] if skip else []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(lab.run_admin_cli, "host", "confirm", migration["id"], "--yes", "--no-wait", *selection)
        await run_on(machine, migration["install_command"].replace("sudo ", ""))


async def confirm_next_proposal(lab: Lab, machine: Machine) -> None:
    async def is_proposed() -> bool:
        return any(migration["state"] == "proposed" for migration in lab.server.read_api("/migrations"))

    await eventually(is_proposed, SETTLE_TIMEOUT_SECONDS)
    await lab.run_admin_cli("host", "confirm", machine.name, "--yes", "--no-wait")


def get_site_file(machine: Machine, site: str):
    return machine.file(f"/etc/nginx/sites-available/{site}")


def add_site(machine: Machine, *names: str, directives: str = "") -> None:
    add_nginx_site(machine, *names, directives=directives)
    machine.run("systemctl reload nginx")


def set_site_names(machine: Machine, site: str, *names: str) -> None:
    file = get_site_file(machine, site)
    file.write_text(re.sub(r"server_name [^;]+;", f"server_name {' '.join(names)};", file.read_text()))
    machine.run("systemctl reload nginx")


def disable_site(machine: Machine, site: str) -> None:
    machine.run(f"rm /etc/nginx/sites-enabled/{site}; systemctl reload nginx")


async def point_name(lab: Lab, name: str, machine: Machine | None) -> None:
    """Replace a name's address. None removes the name from DNS."""
    await lab.dns.remove(ZONE, name, "A")
    if machine:
        await lab.publish(machine, name)


async def sync_as_script(machine: Machine, arguments: str = "", *, exit_code: int = 0) -> Mapping[str, Any]:
    """Run `sync --yes --json`, and return the document. A failure shows the text for people."""
    script = f"set +e; {SYNC} --yes --json {arguments} >sync.json; [ $? = {exit_code} ]"
    await run_on(machine, script)
    return json.loads(machine.file("/srv/sync.json").read_text())


def list_certificates(lab: Lab) -> Mapping[frozenset[str], Mapping[str, Any]]:
    """Return the server's certificates by their names. No two certificates may have the same names."""
    certificates = lab.server.read_api("/certificates")
    by_names = {frozenset(certificate["names"]): certificate for certificate in certificates}
    assert len(by_names) == len(certificates), certificates
    return by_names


def find_certificate(lab: Lab, name: str) -> Mapping[str, Any]:
    (certificate,) = (certificate for names, certificate in list_certificates(lab).items() if name in names)
    return certificate


def list_installed_uids(machine: Machine) -> Collection[str]:
    """Return the UIDs in the agent's state file. The API shows no UIDs."""
    state_file = machine.file(AGENT_CERTIFICATE_FOLDER) / ".acme-manager-client.json"
    uids = set(re.findall(r'"uid": ?"([^"]+)"', state_file.read_text()))
    assert uids
    return uids


def observe(lab: Lab, machine: Machine, *names: str) -> Observer:
    return Observer(lab.internet, lab.root_pem, [Endpoint(name, machine.address) for name in names])


def expect_current_certificates(lab: Lab, machine: Machine, *names: str) -> None:
    """Check that a validating client gets the server's newest version for each name."""
    served = {endpoint.name: serial for endpoint, serial in observe(lab, machine, *names).read_serials().items()}
    assert served == {name: int(find_certificate(lab, name)["serial"], 16) for name in names}


async def wait_for_https(machine: Machine, name: str) -> None:
    """Wait until a site has a valid certificate without a command, and until the run of automatic sync has ended."""
    is_idle = "[ $(systemctl show --value --property=ActiveState acme-manager-client-sync) = inactive ]"
    command = f"curl -sS -o /dev/null https://{name}/ && {is_idle}"
    await trio.to_thread.run_sync(machine.wait_for, command, abandon_on_cancel=True)


async def renew_and_wait(lab: Lab, machine: Machine, names: Collection[str]) -> None:
    """Renew the certificates of some names, and wait until clients get the new versions."""
    before = observe(lab, machine, *names).read_serials()
    await lab.run_admin_cli("certificate", "renew", *{find_certificate(lab, name)["id"] for name in names})

    served = {}

    async def are_replaced() -> bool:
        served.update(observe(lab, machine, *names).read_serials())
        return set(served.values()).isdisjoint(before.values())

    await eventually(are_replaced, SETTLE_TIMEOUT_SECONDS)
    # No further handshake: during a reload, old and new workers accept connections side by side.
    assert served == {endpoint: int(find_certificate(lab, endpoint.name)["serial"], 16) for endpoint in before}


@contextmanager
def expect_nothing_changed(lab: Lab, machine: Machine) -> Iterator[None]:
    """Check that the block changes no file of the host and no certificate, and places no order."""

    def take_snapshot() -> object:
        serials = {names: certificate["serial"] for names, certificate in list_certificates(lab).items()}
        orders = lab.ca.program.log().count("Added order")
        return machine.run(_HASH_FILES), serials, orders, lab.server.read_api("/migrations")

    before = take_snapshot()
    yield
    assert take_snapshot() == before

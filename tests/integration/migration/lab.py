"""A private network with DNS, a validating CA, a server that the CA can't reach, and hosts with systemd."""

from __future__ import annotations

import ssl
import subprocess
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import attrs
import trio

from acme_manager.admin_cli.api.connection import compute_public_key_pin
from tests.integration.agent.web_host import TLS
from tests.integration.machines import Machine, boot_machine
from tests.support.namespace_hosts import Network, open_hosts
from tests.support.network_location import Place
from tests.support.node import API_KEY, Node, node
from tests.support.preloaded_script import preloaded_admin_cli
from tests.support.program import WAIT_TIMEOUT_SECONDS, find_program
from tests.support.servers.bind import bind
from tests.support.servers.dns_server import DnsServer
from tests.support.servers.openbao import OpenBao, openbao
from tests.support.servers.pebble import Pebble, pebble

ZONE = "example.com"
ISSUER = "pebble"
OWNER = "web"
API_PORT = 8989
_ADMIN_CLI = Path(sys.executable).with_name("acme-manager")
_DNS_PORT = 53
_HTTP_PORT = 80
_SYSTEM_ROOTS = "/etc/ssl/certs/ca-certificates.crt"
_CERTBOT_SETTINGS = """
server = {directory}
agree-tos = true
register-unsafely-without-email = true
non-interactive = true
no-random-sleep-on-renew = true
"""


@attrs.frozen(kw_only=True)
class Lab:
    """The running lab. The CA, DNS and the sites' visitors are at the place `internet`."""

    network: Network
    internet: Place
    dns: DnsServer
    ca: Pebble
    root_pem: str
    server: Node
    storage: OpenBao
    admin_environment: Mapping[str, str]
    machines: Mapping[str, Machine]
    addresses: Mapping[str, str]  # by machine
    cli_command: tuple[str, ...] = (str(_ADMIN_CLI),)

    async def publish(self, machine: Machine, *names: str) -> None:
        """Point names to a machine."""
        for name in names:
            await self.dns.add(ZONE, name, "A", self.addresses[machine.name])

    async def run_admin_cli(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run `acme-manager` on the server's host, and expect success."""

        def run() -> subprocess.CompletedProcess[str]:
            with self.server.program.place.entered():
                return subprocess.run(
                    [*self.cli_command, *arguments],
                    env=self.admin_environment,
                    stdin=subprocess.DEVNULL,
                    capture_output=True,
                    text=True,
                    timeout=3 * WAIT_TIMEOUT_SECONDS,
                    check=False,
                )

        result = await trio.to_thread.run_sync(run, abandon_on_cancel=True)
        assert result.returncode == 0, result.stdout + result.stderr
        return result


async def run_on(machine: Machine, script: str, *, exit_code: int = 0) -> str:
    """Run a script in a thread, so that several machines can work at once. Raises Failed for another exit code."""
    if exit_code:
        script = f"set +e; {script}; [ $? = {exit_code} ]"
    return await trio.to_thread.run_sync(machine.run, script, abandon_on_cancel=True)


def add_nginx_site(machine: Machine, *names: str, directives: str = "") -> None:
    """Add a site on port 80 that answers with its first name. nginx is not reloaded."""
    name = names[0]
    machine.file(f"/var/www/{name}").mkdir()
    machine.file(f"/var/www/{name}/index.html").write_text(name)
    machine.file(f"/etc/nginx/sites-available/{name}").write_text(
        f"server {{\n    listen 80;\n    server_name {' '.join(names)};\n    root /var/www/{name};\n{directives}}}\n"
    )
    machine.file(f"/etc/nginx/sites-enabled/{name}").symlink_to(f"../sites-available/{name}")


@asynccontextmanager
async def open_lab(
    folder: Path,
    machine_names: Sequence[str],
    *,
    server_command: tuple[str, ...] = (),
    common: Mapping[str, object] | None = None,
    preloads_agent: bool = False,
    saves_cpu_time: bool = False,
) -> AsyncIterator[Lab]:
    """Start the lab, which needs root. The machines trust the CA, and their certbot uses the CA by default.

    `server_command` starts another server than the one of this checkout. `common` has settings of the server.
    See `boot_machine` for `preloads_agent` and `saves_cpu_time`. The latter also preloads `acme-manager`, and is not
    for benchmarks.
    """
    async with open_hosts(folder, ["server", *machine_names]) as network, AsyncExitStack() as stack:
        server_place, *places = network.hosts
        internet = network.services
        _block_connections(internet, server_place)
        dns = await stack.enter_async_context(bind(folder, {ZONE: "zonesub ANY"}, fixed_port=_DNS_PORT))
        ca = await stack.enter_async_context(pebble(folder, address=internet.address, dns=dns.at, http_port=_HTTP_PORT))
        root_pem = (await ca.root()).decode()
        roots = folder / "roots.pem"
        roots.write_text(root_pem + ca.ca_pem.read_text())
        machines = {
            place.name: stack.enter_context(
                boot_machine(folder, place, preloads_agent=preloads_agent, saves_cpu_time=saves_cpu_time)
            )
            for place in places
        }
        for machine in machines.values():
            connect_machine(machine, dns, ca, roots)
        issuer = {"ca_dir_url": ca.directory, "ca_bundle": str(ca.ca_pem), "http_challenge": "builtin"}
        environ = {"ACME_MANAGER_DNS_RESOLVERS": f"{dns.address}:{dns.port}", "SSL_CERT_FILE": str(roots)}
        with server_place.here():
            bao = await stack.enter_async_context(openbao(folder))
            starting = node(
                folder,
                bao=bao,
                issuers={ISSUER: issuer},
                common=common,
                environ=environ,
                sections=TLS,
                port=API_PORT,
                command=server_command,
            )
            server = await stack.enter_async_context(starting)
        admin_cli = _ADMIN_CLI
        if saves_cpu_time:
            with server_place.entered():  # the commands inherit the network of the preloaded process
                admin_cli = stack.enter_context(preloaded_admin_cli(folder))
        yield Lab(
            network=network,
            internet=internet,
            dns=dns,
            ca=ca,
            root_pem=root_pem,
            server=server,
            storage=bao,
            admin_environment=_build_admin_environment(server),
            machines=machines,
            addresses={place.name: place.address for place in places},
            cli_command=(str(admin_cli),),
        )


def _block_connections(source: Place, destination: Place) -> None:
    """Block the ports on which services listen. Replies to the destination's own connections go to higher ports."""
    rule = ["rule", "add", "to", destination.address, "ipproto", "tcp", "dport", f"1-{API_PORT}", "prohibit"]
    with source.entered():
        subprocess.run([find_program("ip"), *rule], check=True, timeout=WAIT_TIMEOUT_SECONDS)


def connect_machine(machine: Machine, dns: DnsServer, ca: Pebble, roots: Path) -> None:
    """Make a machine use the DNS server, and trust the roots. Its certbot gets the CA as the default."""
    machine.run(f"rm -f /etc/resolv.conf; echo 'nameserver {dns.address}' >/etc/resolv.conf")
    machine.run(f"echo '127.0.1.1 {machine.name}' >>/etc/hosts")
    machine.file(_SYSTEM_ROOTS).write_text(roots.read_text())
    with machine.file("/etc/letsencrypt/cli.ini").open("a") as settings:
        settings.write(_CERTBOT_SETTINGS.format(directory=ca.directory))


def _build_admin_environment(server: Node) -> Mapping[str, str]:
    place = server.program.place
    with place.entered():
        certificate = ssl.get_server_certificate((place.address, API_PORT), timeout=WAIT_TIMEOUT_SECONDS)
    return {
        "ACME_MANAGER_URL": server.url,
        "ACME_MANAGER_API_KEY": API_KEY,
        "ACME_MANAGER_PINNED_KEY": compute_public_key_pin(ssl.PEM_cert_to_DER_cert(certificate)),
        "ACME_MANAGER_CONFIG_DIR": str(server.folder / "cli"),
    }

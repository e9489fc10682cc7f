"""Sites whose names a CA validates with HTTP-01, and changes that break their renewal, but not the sites."""

from __future__ import annotations

import subprocess
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socket import AF_INET6
from socketserver import TCPServer

import attrs

from acme_manager.agent.setup.challenges.nginx import ROUTE_LINES
from tests.integration.changing_world.server import Server
from tests.integration.machines import Machine, boot_machine
from tests.integration.migration.lab import ZONE, add_nginx_site, connect_machine, run_on
from tests.support.namespace_hosts import open_hosts
from tests.support.network_location import Place
from tests.support.program import WAIT_TIMEOUT_SECONDS, find_program
from tests.support.servers.bind import bind
from tests.support.servers.dns_server import DnsServer
from tests.support.servers.pebble import Pebble, pebble

ROUTE_NAME = f"route.{ZONE}"
SHOP_NAME = f"shop.{ZONE}"
MOVED_NAME = f"moved.{ZONE}"  # another customer's site, with the shop's certificate
CLUB_NAME = f"club.{ZONE}"
CHOIR_NAME = f"choir.{ZONE}"  # another customer's site, with the club's certificate
UNCOVERED_NAME = f"www.{CHOIR_NAME}"
CAA_NAME = f"caa.{ZONE}"
IPV6_NAME = f"ipv6.{ZONE}"
RELAY_NAME = f"relay.{ZONE}"
CLOSED_NAME = f"closed.{ZONE}"
SILENT_NAME = f"silent.{ZONE}"
ROUTER_NAME = f"router.{ZONE}"
STRANGER_IPV6 = "2001:db8::100"
CERTIFICATES_BY_HOST = {  # each name has its own site
    "web1": [(ROUTE_NAME,), (SHOP_NAME, MOVED_NAME), (CAA_NAME,), (IPV6_NAME,), (CLUB_NAME, CHOIR_NAME)],
    "web2": [(RELAY_NAME,)],
    "web3": [(SILENT_NAME,), (ROUTER_NAME,)],  # behind NAT
    "web4": [(CLOSED_NAME,)],
}
OTHER_HTTP_PORT = 8080
_SERVER_IPV6 = "2001:db8::1"
_ROUTER_ADDRESS = "192.0.2.200"
_DNS_PORT = 53
_HTTP_PORT = 80


@attrs.frozen(kw_only=True)
class PublicSites:
    """The machines, DNS and the CA. A stranger's web server runs at the place `internet`."""

    server: Server
    hosts: dict[str, Machine]
    server_place: Place
    internet: Place
    dns: DnsServer
    ca: Pebble

    async def set_up_host(self, name: str) -> None:
        """Create a host's sites and their DNS records, and run one install command for all of the sites."""
        host = self.hosts[name]
        for names in CERTIFICATES_BY_HOST[name]:
            add_nginx_site(host, *names)
            for site_name in names:
                await self.dns.add(ZONE, site_name, "A", _ROUTER_ADDRESS if site_name == ROUTER_NAME else host.address)
        options = " ".join(f"--domain {','.join(names)}" for names in CERTIFICATES_BY_HOST[name])
        if name == "web1":
            options += " --allow-sync"
            _give_relay_real_clock(host)
        command = await run_on(self.server.machine, f"acme-manager host add --owner web --unattended {options} 2>log")
        await run_on(host, f"systemctl restart nginx; {command.replace('sudo ', '')}")
        for names in CERTIFICATES_BY_HOST[name]:
            if len(names) > 1:
                _split_site(host, *names)

    def hide_nat_host(self) -> None:
        """Let the server find port 80 of one name closed, and a router's own page at the other name's address."""
        host = self.hosts["web3"]
        host.run(f"ip address add {_ROUTER_ADDRESS}/24 dev eth0")
        server = self.server.machine
        server.run(f"ip rule add to {host.address} ipproto tcp dport {_HTTP_PORT} prohibit")
        server.run(f"ip address add {_ROUTER_ADDRESS}/32 dev lo")
        with self.server_place.entered():  # the other machines must keep finding the host at that address
            Path("/proc/sys/net/ipv4/conf/eth0/arp_ignore").write_text("1")

    async def break_renewals(self) -> None:
        """Apply the six changes."""
        site_file = self.hosts["web1"].file(f"/etc/nginx/sites-available/{ROUTE_NAME}")
        lines = site_file.read_text().splitlines(keepends=True)
        site_file.write_text("".join(line for line in lines if ROUTE_LINES[0] not in line))
        self.hosts["web1"].run("systemctl reload nginx")
        await self.dns.remove(ZONE, MOVED_NAME, "A")
        await self.dns.add(ZONE, MOVED_NAME, "A", self.internet.address)
        # Pebble publishes no CAA identifier, so only an unknown critical property is certain to forbid it.
        await self.dns.add(ZONE, CAA_NAME, "CAA", '128 future "x"')
        await self.dns.add(ZONE, IPV6_NAME, "AAAA", STRANGER_IPV6)
        self.hosts["web2"].run("systemctl stop acme-manager-client-relay.socket acme-manager-client-relay.service")
        self.move_http_listeners("web4", _HTTP_PORT, OTHER_HTTP_PORT)

    async def add_uncovered_name(self) -> None:
        """Give a site a further name, and forget `sync`."""
        host = self.hosts["web1"]
        await self.dns.add(ZONE, UNCOVERED_NAME, "A", host.address)
        script = f"s/server_name {CHOIR_NAME}/& {UNCOVERED_NAME}/"
        host.run(f"sed -i '{script}' /etc/nginx/sites-available/{CHOIR_NAME}; systemctl reload nginx")

    def move_http_listeners(self, host_name: str, old_port: int, new_port: int) -> None:
        """Make all nginx sites of a host listen on another port."""
        script = rf"s/(listen +(\S+:)?){old_port}\b/\1{new_port}/"
        self.hosts[host_name].run(f"sed -i -E '{script}' /etc/nginx/sites-available/*; systemctl restart nginx")


@asynccontextmanager
async def open_public_sites(folder: Path) -> AsyncIterator[PublicSites]:
    """Boot the machines, and start DNS, the CA and the stranger's web server. Needs root."""
    async with (
        open_hosts(folder, ["server", *CERTIFICATES_BY_HOST]) as network,
        bind(folder, {ZONE: "zonesub ANY"}, fixed_port=_DNS_PORT) as dns,
        pebble(folder, address=network.services.address, dns=dns.at, http_port=_HTTP_PORT) as ca,
    ):
        roots = folder / "roots.pem"
        roots.write_text((await ca.root()).decode() + ca.ca_pem.read_text())
        addresses = "".join(f"{place.address} {place.name}\n" for place in network.hosts)
        with ExitStack() as stack:
            machines = {
                place.name: stack.enter_context(boot_machine(folder, place, addresses)) for place in network.hosts
            }
            for machine in machines.values():
                connect_machine(machine, dns, ca, roots)
            _add_ipv6_address(network.hosts[0], _SERVER_IPV6)
            _add_ipv6_address(network.services, STRANGER_IPV6)
            stack.enter_context(run_stranger(network.services))
            stack.enter_context(run_stranger(network.hosts[0]))  # the router's page
            server = Server(machines.pop("server"))
            yield PublicSites(
                server=server, hosts=machines, server_place=network.hosts[0], internet=network.services, dns=dns, ca=ca
            )


def _give_relay_real_clock(host: Machine) -> None:
    """Let the relay accept the files of name challenges, whose modification times libfaketime does not shift."""
    folder = host.file("/etc/systemd/system/acme-manager-client-relay.service.d")
    folder.mkdir(exist_ok=True)
    (folder / "real-clock.conf").write_text("[Service]\nUnsetEnvironment=LD_PRELOAD\n")
    host.run("systemctl daemon-reload")


def _split_site(host: Machine, first_name: str, second_name: str) -> None:
    """Give the second name of a site its own site, with the same certificate."""
    first_file = host.file(f"/etc/nginx/sites-available/{first_name}")
    text = first_file.read_text()
    names = f"{first_name} {second_name}"
    first_file.write_text(text.replace(names, first_name))
    second_text = text.replace(names, second_name).replace(" default_server", "")
    host.file(f"/etc/nginx/sites-available/{second_name}").write_text(second_text)
    host.run(f"ln -s ../sites-available/{second_name} /etc/nginx/sites-enabled/; systemctl reload nginx")


def _add_ipv6_address(place: Place, address: str) -> None:
    command = [find_program("ip"), "address", "add", f"{address}/64", "dev", "eth0", "nodad"]
    with place.entered():
        subprocess.run(command, check=True, timeout=WAIT_TIMEOUT_SECONDS)


@contextmanager
def run_stranger(place: Place) -> Iterator[None]:
    """Answer every request on port 80 with status 404, over IPv4 and IPv6."""

    class Handler(BaseHTTPRequestHandler):
        timeout = WAIT_TIMEOUT_SECONDS

        def do_GET(self) -> None:
            self.send_response_only(HTTPStatus.NOT_FOUND)
            self.end_headers()

    class DualStackServer(TCPServer):
        address_family = AF_INET6

    with place.entered():
        server = DualStackServer(("::", _HTTP_PORT), Handler)
    with server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()

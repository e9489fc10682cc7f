"""A hosting company's network: the server from `init`, two web hosts, DNS, a validating CA and another provider."""

from __future__ import annotations

import json
import math
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

import attrs
import trio

from tests.integration.automatic.ca_observer import CaObserver
from tests.integration.automatic.clock import LabClock
from tests.integration.automatic.visitor import Visitor
from tests.integration.automatic.web_hosts import ApacheHost, NginxHost, WebHost
from tests.integration.changing_world.inbox import Inbox, open_inbox
from tests.integration.changing_world.public_sites import run_stranger
from tests.integration.changing_world.server import Server
from tests.integration.changing_world.timeline import require_none
from tests.integration.machines import boot_machine
from tests.integration.migration.lab import OWNER, ZONE, connect_machine, run_on
from tests.support.faults import Forward, Reply, fault_proxy
from tests.support.namespace_hosts import open_hosts
from tests.support.servers.bind import bind
from tests.support.servers.dns_server import DnsServer
from tests.support.servers.pebble import pebble

_DNS_PORT = 53
_HTTP_PORT = 80


@attrs.frozen(kw_only=True)
class HostingLab:
    """The running lab. The other provider's web server answers every request with status 404."""

    server: Server
    nginx: WebHost
    apache: WebHost
    dns: DnsServer
    other_provider_address: str
    clock: LabClock
    ca_observer: CaObserver
    visitor: Visitor
    inbox: Inbox

    @property
    def hosts(self) -> Sequence[WebHost]:
        return (self.nginx, self.apache)

    async def enroll(self, host: WebHost, option: str) -> None:
        """Run the install command of `host add`, and confirm the host's proposal."""
        admin = self.server.machine
        added = await run_on(admin, f"acme-manager host add --owner {OWNER} {option} --json 2>/dev/null")
        migration = json.loads(added)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_on, admin, f"acme-manager host confirm {migration['id']} --yes --no-wait")
            await run_on(host.machine, migration["install_command"].replace("sudo ", ""))


@attrs.frozen
class _OneAtATime:
    """Forwards requests in turn, because two concurrent orders can deadlock Pebble."""

    _lock: trio.Lock = attrs.field(factory=trio.Lock)

    async def apply(self, forward: Forward) -> Reply:
        async with self._lock:
            return await forward()


@asynccontextmanager
async def open_hosting_lab(folder: Path) -> AsyncIterator[HostingLab]:
    """Boot the machines, and set up the server. All ACME clients reach the CA through the observer. Needs root."""
    async with (
        open_hosts(folder, ["server", "web1", "web2"]) as network,
        bind(folder, {ZONE: "zonesub ANY"}, fixed_port=_DNS_PORT) as dns,
        pebble(folder, address=network.services.address, dns=dns.at, http_port=_HTTP_PORT) as ca,
        fault_proxy(ca.directory.removesuffix("/dir")) as proxy,
    ):
        observed_ca = attrs.evolve(ca, directory=f"{proxy.url}/dir")
        root_pem = (await ca.root()).decode()
        roots = folder / "roots.pem"
        roots.write_text(root_pem + ca.ca_pem.read_text())
        addresses = "".join(f"{place.address} {place.name}\n" for place in network.hosts)
        with ExitStack() as stack:
            machines = [stack.enter_context(boot_machine(folder, place, addresses)) for place in network.hosts]
            for machine in machines:
                connect_machine(machine, dns, observed_ca, roots)
            stack.enter_context(run_stranger(network.services))
            server_machine, nginx_machine, apache_machine = machines
            clock = LabClock([nginx_machine, apache_machine], server_machine, ca)
            lab = HostingLab(
                server=Server(server_machine),
                nginx=NginxHost(nginx_machine),
                apache=ApacheHost(apache_machine),
                dns=dns,
                other_provider_address=network.services.address,
                clock=clock,
                ca_observer=CaObserver(ca, clock.now),
                visitor=Visitor(network.services, root_pem),
                inbox=stack.enter_context(open_inbox(clock)),
            )
            proxy.plan(_OneAtATime(), times=math.inf)
            proxy.observe = lab.ca_observer.observe
            await _set_up_server(lab, observed_ca.directory)
            yield lab


async def _set_up_server(lab: HostingLab, ca_directory: str) -> None:
    ca_options = f"--ca={ca_directory} --issuer=public --challenge=http-01 --contact=ops@{ZONE}"
    await trio.to_thread.run_sync(lab.server.set_up, lab.inbox.url, ca_options)  # the CA's proxy needs this thread
    await require_none(lab.server.find_startup_problems)
    lab.server.log_in()

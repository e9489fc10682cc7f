"""Sites on machines with nginx and an agent, and the events that change them.

A snapshot or a clone is a copy of the files of nginx and the agent. DNS is the /etc/hosts of all machines.
"""

from __future__ import annotations

import re
import threading
import time
import uuid
from collections.abc import Callable, Mapping

import attrs
from cryptography import x509

from tests.integration.changing_world.server import ISSUER, Server
from tests.integration.machines import Machine

_SITE_FILE = "/etc/nginx/conf.d/site.conf"
_CERTIFICATE_DIR = "/var/lib/acme-manager-client/certificates"
_SITE_PATHS = f"/etc/nginx {_CERTIFICATE_DIR}"
_DISK_PATHS = "/etc/nginx /etc/acme-manager /etc/default/acme-manager-client /var/lib/acme-manager-client"
_ARCHIVE = "/srv/files.tar"


@attrs.define(eq=False)
class Host:
    """A machine of a site, with what the events have done to the machine."""

    machine: Machine
    name: str
    snapshot: bytes = b""  # from the day on which the machine got the site
    has_agent: bool = False
    is_agent_running: bool = False
    has_tls_settings: bool = True

    def read_agent_status(self) -> str:
        return self.machine.run("systemctl show --property=StatusText --value acme-manager-client")

    def read_installed_serial(self, domain: str) -> int:
        file = self.machine.file(f"{_CERTIFICATE_DIR}/{ISSUER}/{domain}.crt")
        return x509.load_pem_x509_certificate(file.read_bytes()).serial_number

    def is_refused(self) -> bool:
        """Return True if the server has refused the token in the agent's last run."""
        return bool(re.search(r"last run: .*\btoken\b", self.read_agent_status()))

    def is_maintained(self) -> bool:
        """Return True if nothing keeps the agent from installing renewals."""
        return self.is_agent_running and not self.is_refused()

    def install_agent(self, install_command: str) -> None:
        """Run an install command, and wait for the agent's first run."""
        self.machine.run_on_terminal(install_command)
        self.machine.wait_for("systemctl show --property=StatusText acme-manager-client | grep 'last run'")
        self.has_agent = True
        self.is_agent_running = True
        self.has_tls_settings = True

    def separate_from_original(self, state_file: str) -> None:
        """Give a clone its own host name, and delete a file of the stopped agent."""
        self.name += "b"
        self.machine.run(f"systemctl stop acme-manager-client; hostname {self.name}")
        self.machine.run(f"rm {_CERTIFICATE_DIR}/{state_file}; systemctl start acme-manager-client")


@attrs.define(eq=False)
class Site:
    """A name with its own certificate. The `label` is part of that name, and of the names of the site's hosts."""

    label: str
    hosts: list[Host] = attrs.field(factory=list)  # DNS points to the first host
    renamed_at: dict[str, float] = attrs.field(factory=dict)  # monotonic time, by former host name
    may_lose_token: bool = False
    has_stale_row: bool = False
    has_failed: bool = False  # the visitor has got an error from one of the site's machines

    @property
    def domain(self) -> str:
        return f"{self.label}.example.test"

    @property
    def host(self) -> Host:
        """The host that visitors reach."""
        return self.hosts[0]

    def choose_host_name(self) -> str:
        """Return a name that no host has had."""
        return f"{self.label}-web{len(self.hosts) + len(self.renamed_at)}"

    def is_healthy(self) -> bool:
        """Return True if every machine of the site gets renewals, and serves them."""
        return not self.has_stale_row and all(host.has_tls_settings and host.is_maintained() for host in self.hosts)


class World:
    """The machines `server` and `visitor`, and the sites, which take the other machines as needed.

    Events at different sites can run in parallel threads.
    """

    def __init__(self, machines: Mapping[str, Machine], site_count: int) -> None:
        self._machines = list(machines.values())
        self.server = Server(machines["server"])
        self.visitor = machines["visitor"]
        self.sites = [Site(f"site{number}") for number in range(site_count)]
        self._spares = [machine for name, machine in machines.items() if name not in {"server", "visitor"}]
        self._blank_disk = _pack(self.visitor, _DISK_PATHS)
        self._base_records = self.visitor.file("/etc/hosts").read_text()
        self._dns_lock = threading.Lock()
        for site in self.sites:
            site.hosts.append(self._take_spare(site.choose_host_name()))
        self._publish_dns()

    def set_up_site(self, site: Site) -> None:
        self.server.request_certificate(site.domain)
        self._enroll(site)

    def rename(self, site: Site) -> None:
        """Give the host another name, and restart its agent as a reboot would."""
        site.renamed_at[site.host.name] = time.monotonic()
        site.host.name = site.choose_host_name()
        site.host.machine.run(f"hostname {site.host.name}; systemctl try-restart acme-manager-client")

    def clone(self, site: Site) -> None:
        """Start a copy of the host, with the same host name and its own machine ID. DNS stays."""
        clone = self._take_spare(site.host.name)
        clone.has_agent = site.host.has_agent
        clone.has_tls_settings = site.host.has_tls_settings
        _boot_from(clone, _pack(site.host.machine, _DISK_PATHS))
        site.hosts.append(clone)
        site.may_lose_token = True  # only one of the machines gets the next secret

    def rebuild(self, site: Site) -> None:
        """Install the host from scratch under its name, with a new install command."""
        site.host.has_agent = False
        _assign_machine_id(site.host.machine)
        _boot_from(site.host, self._blank_disk)
        self._enroll(site)
        # The manual says that the old row stays if the name and the identifier both change.
        site.has_stale_row = any(host["name"] in site.renamed_at for host in self.server.get("/hosts"))

    def restore_snapshot(self, site: Site) -> None:
        """Return the host to the day on which it got the site."""
        _boot_from(site.host, site.host.snapshot)
        site.host.has_tls_settings = "443" in site.host.machine.run(f"cat {_SITE_FILE}")
        site.may_lose_token = True

    def move_site(self, site: Site) -> None:
        """Copy the site and its certificate to a machine without an agent, and change DNS. The old host stays on."""
        new_host = self._take_spare(site.choose_host_name())
        new_host.has_tls_settings = site.host.has_tls_settings
        _unpack(new_host.machine, _pack(site.host.machine, _SITE_PATHS))
        new_host.machine.run("systemctl start nginx")
        new_host.snapshot = _pack(new_host.machine, _DISK_PATHS)
        site.hosts.insert(0, new_host)
        self._publish_dns()

    def overwrite_site_file(self, site: Site) -> None:
        """Deploy the site's original file, which lacks the TLS settings of the install command."""
        _deploy_site_file(site)
        site.host.has_tls_settings = False

    def stop_agent(self, site: Site) -> None:
        site.host.machine.run("systemctl stop acme-manager-client")
        site.host.is_agent_running = False

    def remove_host(self, site: Site) -> None:
        """Remove the host on the server, and revoke its token, although the machine still serves the site."""
        self.server.remove_host(site.host.name, is_token_shared=len(site.hosts) > 1 or bool(site.renamed_at))
        site.may_lose_token = True

    def _enroll(self, site: Site) -> None:
        host = site.host
        _deploy_site_file(site)
        host.install_agent(self.server.create_install_command(site.domain))
        host.snapshot = _pack(host.machine, _DISK_PATHS)

    def _take_spare(self, name: str) -> Host:
        machine = self._spares.pop()
        machine.run(f"hostname {name}")
        _assign_machine_id(machine)
        return Host(machine, name)

    def _publish_dns(self) -> None:
        with self._dns_lock:
            records = "".join(f"{site.host.machine.address} {site.domain}\n" for site in self.sites)
            for machine in self._machines:
                unfinished = machine.file("/etc/hosts.new")
                unfinished.write_text(self._base_records + records)
                unfinished.replace(machine.file("/etc/hosts"))


Event = Callable[[World, Site], None]
EVENTS: tuple[Event, ...] = (
    World.rename,
    World.clone,
    World.rebuild,
    World.restore_snapshot,
    World.move_site,
    World.overwrite_site_file,
    World.stop_agent,
    World.remove_host,
)
EVENTS_WITH_NEW_MACHINE = (World.clone, World.move_site)


def _deploy_site_file(site: Site) -> None:
    text = f"server {{\nlisten 80;\nserver_name {site.domain};\nlocation / {{ return 200; }}\n}}\n"
    site.host.machine.file(_SITE_FILE).write_text(text)
    site.host.machine.run("systemctl reset-failed; systemctl restart nginx")


def _assign_machine_id(machine: Machine) -> None:
    machine.run(f"umount /etc/machine-id || true; echo {uuid.uuid4().hex} >/etc/machine-id")


def _boot_from(host: Host, disk: bytes) -> None:
    host.machine.run(f"systemctl stop acme-manager-client nginx; systemctl reset-failed; rm -rf {_DISK_PATHS}")
    _unpack(host.machine, disk)
    host.machine.run("systemctl start nginx")
    if host.has_agent:
        host.machine.run("systemctl start acme-manager-client")
    host.is_agent_running = host.has_agent


def _pack(machine: Machine, paths: str) -> bytes:
    machine.wait_for(f"tar --create --ignore-failed-read --file={_ARCHIVE} {paths}")  # fails while the agent writes
    return machine.file(_ARCHIVE).read_bytes()


def _unpack(machine: Machine, archive: bytes) -> None:
    machine.file(_ARCHIVE).write_bytes(archive)
    machine.run(f"tar --extract --directory=/ --file={_ARCHIVE}")

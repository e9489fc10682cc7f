"""Runs the ACME client commands of docs/deployment/acme-clients.md on simulated hosts.

A host is this machine with its own `/etc`, `/var/lib` and `/var/log`, so the commands run unchanged and leave no trace.
Each host trusts the CA, as hosts in an organization do.
"""

from __future__ import annotations

import os
import shutil
import ssl
import subprocess
from base64 import b64encode
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path

import attrs
import httpx
import trio

from acme_manager.domain.acme_server.client_guides import AcmeClientGuide, load_acme_client_guides
from acme_manager.domain.hosts.service_snippets import SetupStep
from tests.integration.site import eventually
from tests.support.mounts import may_mount
from tests.support.node import AS_ADMINISTRATOR
from tests.support.program import LOOPBACK, PATH, NotInstalled, Program, free_port

PROGRAMS = {"certbot": "certbot", "lego 4": "lego", "uacme": "uacme", "dehydrated": "dehydrated"}
PROGRAMS |= {"Caddy": "caddy", "Apache": "apache2", "certbot for nginx": "nginx", "certbot for HAProxy": "haproxy"}
PROGRAMS |= {"Traefik": "traefik"}
"""By the clients' names. Those that are missing are in no archive of Debian."""
NOT_DUE = 1  # uacme's exit status
LARGE = {"Ansible": "ansible-playbook", "acme-client": "node"}
SERVERS_TRY_AGAIN = 240.0  # seconds; Caddy does after one minute, and then after two
OWN = ("etc", "var/lib", "var/log")  # folders that a host has for itself
ENTER = "".join(f'mount --bind "$0/{folder}" /{folder}; ' for folder in OWN) + 'cd "$0/root"; exec "$@"'
APACHE = """\
ServerRoot /etc/apache2
ServerName localhost
PidFile /var/log/apache.pid
ErrorLog /var/log/apache.log
Listen {address} https
User www-data
Group www-data
"""
NGINX = """\
pid /var/log/nginx.pid;
error_log /var/log/nginx.log;
events {{}}
http {{
    access_log off;
    server {{
        listen {address};
        server_name {name};
    }}
}}
"""
RENEW_IMMEDIATELY = ".apps.tls.automation.policies[].renewal_window_ratio = 1"
TRAEFIK = """
global: {{checkNewVersion: false, sendAnonymousUsage: false}}
entryPoints: {{web: {{address: "{address}"}}}}
providers: {{file: {{filename: /etc/traefik/routers.yml}}}}
"""
ROUTERS = """\
http:
  routers:
    shop: {{rule: "Host(`{name}`)", service: noop@internal, tls: {{certResolver: acme-manager}}}}
"""
PLAYBOOK = """\
- hosts: localhost
  gather_facts: false
  tasks:
    - include_tasks: {tasks}/main.yml
"""
MODULES = ("mpm_event", "authz_core", "socache_shmcb", "ssl", "md")


@attrs.define(kw_only=True)
class Host:
    """A host with one client on it."""

    folder: Path
    environ: dict[str, str]

    @classmethod
    def make(cls, folder: Path, root: bytes) -> Host:
        for own in OWN[1:]:
            (folder / own).mkdir(parents=True)
        (folder / "root").mkdir()
        subprocess.run(["cp", "-a", "/etc", folder], check=True)
        if (of_package := Path("/var/lib/dehydrated")).exists():
            shutil.copytree(of_package, folder / "var/lib/dehydrated")
            # An RSA key of 4,096 bits takes up to a minute.
            (folder / "etc/dehydrated/conf.d/test.sh").write_text("KEYSIZE=2048\n")
        (folder / "etc/hosts").write_text(f"{LOOPBACK} localhost\n")
        (folder / "etc/resolv.conf").unlink(missing_ok=True)
        (folder / "etc/resolv.conf").write_text(f"nameserver {LOOPBACK}\n")
        trusted = folder / "etc/ssl/certs/ca-certificates.crt"
        trusted.write_bytes(root)
        (folder / "bin").mkdir()
        (folder / "bin/systemctl").symlink_to("/bin/true")  # this host has no services
        (folder / "etc/ansible").mkdir(exist_ok=True)
        (folder / "etc/ansible/site.yml").write_text(PLAYBOOK.format(tasks=folder / "root/tasks"))
        (folder / "made").touch()
        return cls(
            folder=folder,
            environ={
                "PATH": os.pathsep.join([str(folder / "bin"), "/usr/bin", PATH]),
                "HOME": str(folder / "root"),
                "REQUESTS_CA_BUNDLE": str(trusted),  # pip's certbot has roots of its own
                "SSL_CERT_FILE": str(trusted),
                "NODE_EXTRA_CA_CERTS": str(trusted),
                "NODE_PATH": os.environ.get("NODE_PATH", ""),
                "ANSIBLE_COLLECTIONS_PATH": os.environ.get("ANSIBLE_COLLECTIONS_PATH", ""),
            },
        )

    def command(self, *words: str) -> tuple[str, ...]:
        return ("unshare", "--mount", "sh", "-ec", ENTER, str(self.folder), *words)

    async def enter(self, step: SetupStep) -> None:
        """Write the file of a step, or run its lines."""
        if step.where:
            home = "" if step.where.startswith("/") else "root"
            file = self.folder / home / step.where.removeprefix("/")
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(f"{step.text}\n")
            return
        await self.run("bash", "-ec", step.text)

    async def run(self, *words: str, fine: Collection[int] = (0,)) -> None:
        await run_client(self.command("timeout", "300", *words), self.environ, fine=fine)

    async def renew(self, client: AcmeClientGuide) -> None:
        """Run the client's cron job, if it has one."""
        for step in client.steps:
            if step.where.startswith("/etc/cron.d/"):
                *variables, line = (self.folder / step.where.removeprefix("/")).read_text().splitlines()
                command = line.split(maxsplit=6)[6]  # after five fields for the time, and the user
                fine = {0, NOT_DUE} if "uacme" in command else {0}
                await self.run("env", *variables, "sh", "-c", command, fine=fine)

    def has(self, certificate: str) -> bool:
        """Return True if a file on this host contains the certificate, possibly encoded once more."""
        body = certificate.partition("-----END")[0].encode()
        encoded = b64encode(body)[:-4]
        places = [self.folder / "root", *(self.folder / own for own in OWN)]
        # Thousands of files are older than the host, and `find` skips them much faster than Python.
        command = ["find", *places, "-type", "f", "-newer", self.folder / "made", "-print0"]
        paths = subprocess.run(command, capture_output=True, check=False).stdout.split(b"\0")[:-1]
        contents = (Path(os.fsdecode(path)).read_bytes() for path in paths)
        return any(body in content or encoded in content for content in contents)

    @asynccontextmanager
    async def running(self, *words: str) -> AsyncIterator[Program]:
        """Run a server until the block ends."""
        program = Program(argv=self.command(*words), folder=self.folder / "root", env=self.environ)
        program.start()
        try:
            yield program
        finally:
            program.kill()


async def run_client(command: Sequence[str], environ: Mapping[str, str], *, fine: Collection[int] = (0,)) -> str:
    """Run a client, and return its output.

    Retry if the server reports that there is no leader: a busy machine can cause a new election.
    """
    for _ in range(5):
        done = await trio.run_process(command, capture_stdout=True, stderr=subprocess.STDOUT, env=environ, check=False)
        output = done.stdout.decode()
        if done.returncode in fine or "one will be elected within seconds" not in output:
            break
    assert done.returncode in fine, output
    return output


@attrs.frozen(kw_only=True)
class Recipes:
    """Runs them with an ACME key. `api` may read the certificates, `root` is the certificate of the CA."""

    api: httpx.AsyncClient
    key: Mapping[str, str]
    root: bytes
    folder: Path

    async def follow_all(self, programs: Mapping[str, str] = PROGRAMS) -> str:
        """Obtain a certificate with each client concurrently. Return the reasons why clients were skipped."""
        if not may_mount():
            return "a host of its own for each client takes root, and a kernel that allows mounts"
        missing = [program for program in programs.values() if not shutil.which(program, path=PATH)]
        async with trio.open_nursery() as nursery:
            for client in load_acme_client_guides():
                if (program := programs.get(client.name)) and program not in missing:
                    nursery.start_soon(self._follow, client, program)
        return "; ".join(str(NotInstalled(program)) for program in missing)

    async def _follow(self, client: AcmeClientGuide, program: str) -> None:
        name = f"{program}.example.test"
        # Copying takes seconds, in which the proxy in front of storage has to keep running.
        host = await trio.to_thread.run_sync(Host.make, self.folder / program, self.root)
        values = {value: self.key[value] for value in ("directory", "kid", "hmac_key")}
        async with AsyncExitStack() as stack:
            port = 0
            if program == "nginx":
                port = await stack.enter_async_context(_nginx(host, name))
            for step in client.fill_placeholders(**values, name=name).steps:
                await host.enter(step)
            if program == "caddy":
                server = await stack.enter_async_context(_caddy(host))
            elif program == "traefik":
                server = await stack.enter_async_context(_traefik(host, name))
            elif program == "apache2":
                await stack.enter_async_context(_apache(host, name))
            elif program == "haproxy":
                port = await stack.enter_async_context(_haproxy(host))
            elif program == "ansible-playbook":
                await host.renew(client)
            await self._wait_for_first(host, name)
            await host.renew(client)
            if port:
                await eventually(lambda: _is_shown(host, port))
            if program in RENEWING:
                await self._want_another(name)
                await RENEWING[program](host, server)
                await eventually(lambda: self._is_there(host, name, renewals=1), SERVERS_TRY_AGAIN)

    async def _wait_for_first(self, host: Host, name: str) -> None:
        try:
            await eventually(lambda: self._is_there(host, name), SERVERS_TRY_AGAIN)
        except trio.TooSlowError as error:
            log = host.folder / "root/log"
            error.add_note(f"{name} has none: {log.read_text(errors='replace')[-4000:] if log.exists() else ''}")
            raise

    async def _is_there(self, host: Host, name: str, *, renewals: int = 0) -> bool:
        """Return True if the host and the inventory have the same certificate, and the inventory names its client."""
        listing = await self.api.get("/api/v1/certificate/metadata")
        if listing.status_code == httpx.codes.SERVICE_UNAVAILABLE:  # a busy machine can cause a new election
            return False
        listed = listing.raise_for_status().json() or []
        mine = next((certificate for certificate in listed if certificate["domain"] == name), None)
        if mine is None or mine.get("renewal_count", 0) < renewals:
            return False
        assert mine["acme_client"], mine
        address = f"/api/v1/certificate/{mine['issuer']}/{name}"
        response = await self.api.get(address, params={"name": mine["name"]})
        if response.status_code == httpx.codes.SERVICE_UNAVAILABLE:
            return False
        return host.has(response.raise_for_status().json()["cert"])

    async def _want_another(self, name: str) -> None:
        """Make the next order issue a new certificate, although it comes within an hour and with the same key."""

        async def begun() -> bool:  # not while a busy cluster elects a leader
            selection = {"names": [name]}
            answer = await self.api.post("/api/v1/operations/renew", json=selection, headers=AS_ADMINISTRATOR)
            return answer.status_code != httpx.codes.SERVICE_UNAVAILABLE and answer.raise_for_status().is_success

        await eventually(begun)


def _caddy(host: Host) -> AbstractAsyncContextManager[Program]:
    file = host.folder / "etc/caddy/Caddyfile"
    here = f"{{\n\tadmin off\n\tdefault_bind {LOOPBACK}\n\thttp_port {free_port()}\n\thttps_port {free_port()}\n"
    file.write_text(here + "}\n" + file.read_text())
    return host.running("caddy", "run", "--config", "/etc/caddy/Caddyfile")


def _traefik(host: Host, name: str) -> AbstractAsyncContextManager[Program]:
    file = host.folder / "etc/traefik/traefik.yml"
    lines = file.read_text().replace("    acme:\n", "    acme:\n      keyType: EC256\n")  # RSA takes seconds
    file.write_text(lines + TRAEFIK.format(address=f"{LOOPBACK}:{free_port()}"))
    file.with_name("routers.yml").write_text(ROUTERS.format(name=name))
    return host.running("traefik")


async def _renew_early(host: Host, caddy: Program) -> None:
    """Restart the client with a setting that makes each certificate due immediately."""
    await caddy.stop()
    adapted = f"caddy adapt --config /etc/caddy/Caddyfile | jq '{RENEW_IMMEDIATELY}' >/etc/caddy/caddy.json"
    await host.run("bash", "-o", "pipefail", "-ec", adapted)
    caddy.argv = host.command("caddy", "run", "--config", "/etc/caddy/caddy.json")
    caddy.start()


async def _expect_a_long_life(host: Host, traefik: Program) -> None:
    """Restart the client for one-year certificates, so that it renews those that expire within four months."""
    await traefik.stop()
    file = host.folder / "etc/traefik/traefik.yml"
    file.write_text(file.read_text().replace("    acme:\n", "    acme:\n      certificatesDuration: 8760\n"))
    traefik.start()


RENEWING = {"caddy": _renew_early, "traefik": _expect_a_long_life}
"""What makes servers that renew by themselves do it now."""


def _apache(host: Host, name: str) -> AbstractAsyncContextManager[None]:
    folder, address = host.folder / "etc/apache2", f"{LOOPBACK}:{free_port()}"
    site = (folder / f"sites-available/{name}.conf").read_text().replace("*:443", address)
    modules = "".join(f"LoadModule {module}_module /usr/lib/apache2/modules/mod_{module}.so\n" for module in MODULES)
    (folder / "apache2.conf").write_text(modules + APACHE.format(address=address) + site)
    return host.running("apache2", "-DFOREGROUND", "-f", "/etc/apache2/apache2.conf")


@asynccontextmanager
async def _nginx(host: Host, name: str) -> AsyncIterator[int]:
    """Run a server without TLS. certbot enters the port that this returns."""
    port = free_port()
    (host.folder / "etc/nginx/nginx.conf").write_text(NGINX.format(address=f"{LOOPBACK}:{free_port()}", name=name))
    (host.folder / "var/lib/nginx").mkdir()
    (host.folder / "etc/letsencrypt").mkdir(exist_ok=True)
    (host.folder / "etc/letsencrypt/cli.ini").write_text(f"https-port = {port}\n")
    async with host.running("nginx", "-g", "daemon off;"):
        yield port


@asynccontextmanager
async def _haproxy(host: Host) -> AsyncIterator[int]:
    file, port = host.folder / "etc/haproxy/haproxy.cfg", free_port()
    file.write_text(file.read_text().replace(":::443 v4v6", f"{LOOPBACK}:{port}"))
    async with host.running("haproxy", "-f", "/etc/haproxy/haproxy.cfg"):
        yield port


async def _is_shown(host: Host, port: int) -> bool:
    """Return True if a server presents a certificate of this host."""
    with suppress(OSError):
        return host.has(await trio.to_thread.run_sync(ssl.get_server_certificate, (LOOPBACK, port)))
    return False

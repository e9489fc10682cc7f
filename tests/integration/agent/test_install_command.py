"""A host gets its certificate with the install command from the web UI, run interactively or by a script."""

from __future__ import annotations

import os
import re
import shlex
import socket
import ssl
import subprocess
import sys
from base64 import b64encode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from html import unescape
from pathlib import Path

import attrs
import httpx
import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.config import dotenv
from tests.integration.site import case, eventually, leaf, open_site
from tests.parts.cluster import open_cluster
from tests.parts.node import API_KEY, AS_ADMINISTRATOR, Node
from tests.parts.preloaded import preloaded
from tests.parts.program import Program, new_folder

ROOT = Path(__file__).parents[3]
CLIENT = Path(sys.executable).with_name("acme-manager-client")
ADDRESS = f"127.{os.getpid() >> 16 & 127 | 64}.{os.getpid() >> 8 & 255}.{os.getpid() & 127 | 2}"
"""Where nothing else has port 443."""
IMPORTS = f"""
from acme_manager.cli import agent, setup_host
from acme_manager.agent import run, subcommands
from acme_manager.agent.verification import listeners, service_config
from tests.parts.zygote import NO_SERVICE_CONFIGS

service_config._CONFIG_ROOT = NO_SERVICE_CONFIGS
read_all = listeners._read_listening_sockets
listeners._read_listening_sockets = lambda process: (row for row in read_all(process) if row[1][0] == {ADDRESS!r})
"""
"""The agent sees what the test has started, and neither the other services of this machine nor their certificates."""
PLAIN = f"""\
    server {{
        listen {ADDRESS}:80 default_server;
        root /nowhere;
        server_name _;
        location / {{ return 200 "hello"; }}
    }}
"""
SECRET = b64encode(os.urandom(32)).decode()
TLS = {"tls": {"secret": SECRET}}


@attrs.frozen(kw_only=True)
class WebHost:
    """A host with nginx and the agent's program, whose files are in a folder."""

    folder: Path
    site: Path
    nginx: Program

    async def enter(self, line: str, *flags: str) -> subprocess.CompletedProcess[str]:
        """Run an install command with flags for `setup`, without a terminal."""
        line = line.replace(
            "| sudo sh", f"| sh -s -- -root={shlex.quote(str(self.folder))} -web-server=nginx {shlex.join(flags)}"
        )
        path = f"{self.folder}/bin:{os.environ['PATH']}"
        environ = {"PATH": path, "PYTHONPATH": str(ROOT), "no_proxy": "*", "SUDO_USER": "admin"}
        run = subprocess.run
        return await trio.to_thread.run_sync(
            lambda: run(
                ["setsid", "--wait", "sh", "-c", line],
                env=environ,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                timeout=120,
                check=False,
            )
        )

    async def run_agent(self) -> int:
        """Run the agent once as the service does, and return its exit code."""
        etc = self.folder / "etc"
        variables = dotenv.read_dotenv(etc / "default/acme-manager-client")
        files = {"config-path": "client-config.yml", "token-file": "token"}
        flags = [f"-client.{flag}={etc}/acme-manager/{name}" for flag, name in files.items()]
        command = [f"{self.folder}/bin/acme-manager-client", *variables["FLAGS"].split(), *flags, "-client.once"]
        environ = {"PATH": f"{self.folder}/bin:{os.environ['PATH']}", "PYTHONPATH": str(ROOT), **variables}
        return (await trio.run_process(command, env=environ, check=False)).returncode


@asynccontextmanager
async def web_host(folder: Path) -> AsyncIterator[WebHost]:
    where = new_folder(folder, "host")
    where.chmod(0o755)
    for name in ("bin", "etc/acme-manager", "etc/default"):
        (where / name).mkdir(parents=True)
    site, config = where / "site.conf", where / "nginx.conf"
    site.write_text(PLAIN)
    config.write_text(
        f"worker_processes 1;\npid {where}/pid;\nerror_log stderr;\nevents {{}}\nhttp {{\n    access_log off;\n"
        + "".join(
            f"    {kind}_temp_path {where}/{kind};\n" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        )
        + f"    include {site};\n}}\n"
    )
    command = where / "bin/nginx"
    command.write_text(f'#!/bin/sh\nexec /usr/sbin/nginx -e stderr -p {where} -c {config} "$@"\n')
    command.chmod(0o755)
    argv = ("nginx", "-e", "stderr", "-p", str(where), "-c", str(config), "-g", "daemon off;")
    nginx = Program(argv=argv, folder=where)
    nginx.start()

    async def listens() -> None:
        await (await trio.open_tcp_stream(ADDRESS, 80)).aclose()

    await nginx.ready(listens)
    try:
        with preloaded(folder, CLIENT, IMPORTS) as program:
            (where / "bin/acme-manager-client").symlink_to(program)
            yield WebHost(folder=where, site=site, nginx=nginx)
    finally:
        nginx.kill()


class Administrator:
    """An administrator who uses the web UI."""

    def __init__(self, client: httpx.AsyncClient) -> None:
        self.client = client

    async def send(self, page: str, **fields: str) -> str:
        """Fill in the form of a page that is sent to the same address."""
        html_page = (await self.client.get(f"/ui/{page}")).text
        token = re.search(r'name="form_token" value="([^"]+)"', html_page)
        assert token, html_page
        answer = await self.client.post(f"/ui/{page}", data={"form_token": token[1], **fields})
        return answer.text

    async def line(self, certificate: str) -> str:
        """Return the install command for a host."""
        page = await self.send("host-add", certificate=certificate)
        match = re.search(r"<pre[^>]*>(curl .*)</pre>", page)
        assert match, page
        return unescape(match[1])

    async def sees(self, certificate: str, text: str) -> bool:
        """Return True if the page with the install command now contains the text."""
        return text in unescape((await self.client.get("/ui/host-add", params={"certificate": certificate})).text)


def served_certificate(name: str) -> bytes:
    """Return the certificate that the host serves for a name, in DER."""
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with (
        socket.create_connection((ADDRESS, 443), timeout=30) as raw,
        context.wrap_socket(raw, server_hostname=name) as connection,
    ):
        return connection.getpeercert(binary_form=True) or b""


async def is_plain() -> bool:
    """Return True if nothing listens on the host's port 443."""
    try:
        served_certificate("example.test")
    except ConnectionRefusedError:
        return True
    return False


async def issue(node: Node, domain: str) -> bytes:
    async with node.client() as client:
        answer = await client.post("/api/v1/certificate", json={"issuer": "pebble", "domain": domain})
        assert answer.status_code == 201, answer.text
        return leaf(answer.json()).public_bytes(Encoding.DER)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can serve port 443")
async def test_install_command_makes_nginx_serve_a_certificate_and_the_ui_confirms_it(tmp_path: Path) -> None:
    async with (
        open_site(tmp_path, sections=TLS) as site,
        web_host(tmp_path) as host,
        site.node.anonymous() as client,
    ):
        admin = Administrator(client)
        await admin.send("login", secret=API_KEY)
        issued, key = await issue(site.node, "www.example.test"), "alice/pebble/www.example.test"
        line = await admin.line(key)
        assert "--pinnedpubkey" in line

        with case("nobody has agreed"):
            unconfirmed = await host.enter(line)
            assert unconfirmed.returncode == 1, unconfirmed.stdout
            assert "-yes" in unconfirmed.stdout.splitlines()[-1]
            assert host.site.read_text() == PLAIN
            assert not list((host.folder / "etc/acme-manager").iterdir())

        done = await host.enter(line, "-yes")
        assert done.returncode == 0, done.stdout
        assert "For renewals, run" in done.stdout
        assert served_certificate("www.example.test") == issued
        await eventually(lambda: admin.sees(key, "installed · serving on :443"))

        with case("a second use"):
            before = {file: file.read_bytes() for file in host.folder.rglob("etc/*/*") if file.is_file()}
            again = await host.enter(line, "-yes")
            assert (again.returncode, len(again.stdout.splitlines())) == (1, 1), again.stdout
            assert "was already used at" in again.stdout
            assert {file: file.read_bytes() for file in host.folder.rglob("etc/*/*") if file.is_file()} == before

        with case("a second certificate"):
            config = host.folder / "etc/acme-manager/client-config.yml"
            config.write_text(config.read_text().replace(f"{ADDRESS}:443", f"{ADDRESS}:1"))
            other = await issue(site.node, "shop.example.test")
            done = await host.enter(await admin.line("alice/pebble/shop.example.test"), "-yes")
            assert done.returncode == 0, done.stdout
            summary = done.stdout.partition("shop.example.test is installed")[2]
            assert "pebble/www.example.test is not served" in summary, done.stdout
            assert (served_certificate("shop.example.test"), served_certificate("www.example.test")) == (other, issued)
            assert (host.folder / "etc/acme-manager/token").read_bytes() == before[
                host.folder / "etc/acme-manager/token"
            ]

        with case("only the files"):
            await issue(site.node, "mail.example.test")
            done = await host.enter(await admin.line("alice/pebble/mail.example.test"), "-web-server=none")
            assert done.returncode == 0, done.stdout
            assert f"its files: {host.folder}/" in done.stdout
            assert {path.suffix for path in host.folder.rglob("pebble/mail.example.test*")} >= {".pem", ".key"}

        with case("a host that was removed comes back"):
            async with site.node.anonymous(**AS_ADMINISTRATOR) as api:
                (own,) = [
                    token
                    for token in (await api.get("/api/v1/token")).json()
                    if token.get("purpose", "").startswith("host ")
                ]
                (await api.delete(f"/api/v1/token/{own['id']}")).raise_for_status()
            done = await host.enter(await admin.line(key), "-yes")
            assert "www.example.test is installed" in done.stdout, done.stdout


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can serve port 443")
async def test_host_keeps_working_after_a_rename_and_without_the_enrolling_node(tmp_path: Path) -> None:
    name, new = "www.example.test", "new.example.test"
    async with (
        open_cluster(tmp_path, sections=TLS, common={"ring_keys": [SECRET]}) as cluster,
        web_host(tmp_path) as host,
    ):
        first = await cluster.wait_for_leader()
        issued = await issue(first, name)
        async with first.anonymous() as client:
            admin = Administrator(client)
            await admin.send("login", secret=API_KEY)
            done = await host.enter(await admin.line(f"alice/pebble/{name}"), "-yes")
        assert done.returncode == 0, done.stdout
        assert served_certificate(name) == issued

        first.program.kill()
        leader = await cluster.wait_for_leader(cluster.others(first))
        async with leader.client() as owner:
            edited = {"issuer": "pebble", "domain": name, "san": new}
            (await owner.put("/api/v1/certificate", json=edited)).raise_for_status()
        await issue(leader, new)
        assert await host.run_agent() == 0
        names = x509.load_der_x509_certificate(served_certificate(new)).extensions
        san = names.get_extension_for_class(x509.SubjectAlternativeName).value
        assert set(san.get_values_for_type(x509.DNSName)) == {name, new}
        assert not list(host.folder.rglob(f"pebble/{new}*")), "the other certificate is not for this host"

        with case("the way back needs no server"):
            host.site.write_text(f"# by hand\n{host.site.read_text()}")
            done = await host.enter(f"acme-manager-client setup -undo -yes -root={host.folder}")
            assert "The agent is stopped" in done.stdout, done.stdout
            assert host.site.read_text() == f"# by hand\n{PLAIN}"
            assert not list((host.folder / "etc").rglob("*.yml"))
            await eventually(is_plain)  # nginx closes the port only after it has confirmed the reload

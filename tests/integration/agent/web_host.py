"""A web server host, and the administrator who enrolls the host."""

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
import trio

from acme_manager.common.config import dotenv
from tests.support import closing_check
from tests.support.loopback_address import ADDRESS, reserve_address
from tests.support.program import WAIT_TIMEOUT_SECONDS, Program, get, new_folder
from tests.support.server_pool import pooled_script

ROOT = Path(__file__).parents[3]
CLIENT = Path(sys.executable).with_name("acme-manager-client")
IMPORTS = f"""
from acme_manager.agent.cli import main as agent
from acme_manager.agent.cli import setup_host
from acme_manager.agent.run import runner
from acme_manager.agent.cli import subcommands
from acme_manager.agent.host import listeners
from acme_manager.common.cli import start
from acme_manager.common.tls_probe import sampling
from acme_manager.domain.certificates import chain
from tests.support.fork_server import hide_machine_from_agent

start.import_plainly()
sampling._HANDSHAKES_PER_SERVER = 1  # each address has a single server
chain._PBKDF2_ROUNDS = 1000  # the key derivation of PKCS#12 is slow on purpose
hide_machine_from_agent()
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
NGINX_COMMAND = """\
#!/bin/sh
[ "$*" = -V ] && exec echo "--prefix={folder} --conf-path={config}"
master=$(cat {folder}/pid)
old_workers=$(cat /proc/$master/task/$master/children)
/usr/sbin/nginx -e stderr -p {folder} -c {config} "$@" || exit
if [ "$*" = "-s reload" ]; then
    for worker in $old_workers; do
        timeout {timeout} tail --pid=$worker --sleep-interval=0.05 --follow /dev/null || exit
    done
fi
"""
"""A reload waits until the old workers have exited, because they serve the old configuration and drop connections."""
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
        await trio.to_thread.run_sync(closing_check.before_command, line)
        if "--target=" not in shlex.join([line, *flags]):
            flags = ("--web-server=nginx", *flags)
        setup_flags = shlex.join([f"--root={self.folder}", *flags])
        line = re.sub(r"\| sudo sh( -s --)?", lambda _: f"| sh -s -- {setup_flags}", line)
        environ = {**self._environment, "no_proxy": "*", "SUDO_USER": "admin"}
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
        closing_check.make_due()
        etc = self.folder / "etc"
        variables = dotenv.read_dotenv(etc / "default/acme-manager-client")
        files = {"config-path": "client-config.yml", "token-file": "token"}
        flags = [f"--client.{flag}={etc}/acme-manager/{name}" for flag, name in files.items()]
        command = [f"{self.folder}/bin/acme-manager-client", *variables["FLAGS"].split(), *flags, "--client.once"]
        return (await trio.run_process(command, env={**self._environment, **variables}, check=False)).returncode

    @property
    def _environment(self) -> dict[str, str]:
        return {
            "PATH": f"{self.folder}/bin:{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT),
            "SSL_CERT_FILE": os.environ["SSL_CERT_FILE"],  # a single CA, because loading the system's CAs is slow
        }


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
    command.write_text(NGINX_COMMAND.format(folder=where, config=config, timeout=WAIT_TIMEOUT_SECONDS))
    command.chmod(0o755)
    (where / "bin/acme-manager-client").symlink_to(pooled_script(CLIENT, IMPORTS))
    argv = ("nginx", "-e", "stderr", "-p", str(where), "-c", str(config), "-g", "daemon off;")
    nginx = Program(argv=argv, folder=where)
    async with reserve_address():
        nginx.start()
        # The port is open before a worker and the PID file exist.
        await nginx.ready(lambda: get(f"http://{ADDRESS}/"))
        try:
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

    async def line(self, certificate: str, **fields: str) -> str:
        """Return the install command for a host."""
        page = await self.send("host-add", certificate=certificate, **fields)
        match = re.search(r"<pre[^>]*>(curl .*)</pre>", page)
        assert match, page
        assert "https://" in match[1], "Start the server with `sections=TLS`, because a user's server has TLS."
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

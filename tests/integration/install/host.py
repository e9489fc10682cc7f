"""A host without systemd, on which the agent and the web servers use their default paths and commands.

The host has its own processes, host name, /etc, /var and /run, and shares the private network of the test.
"""

from __future__ import annotations

import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from tempfile import TemporaryFile

import attrs
import trio

from tests.integration.agent.web_host import CLIENT
from tests.integration.health.server import TIMEOUT_SECONDS
from tests.integration.health.web_servers import WebServer
from tests.support import closing_check
from tests.support.key_exchange import OPENSSL_VARIABLES
from tests.support.preloaded_script import preloaded
from tests.support.program import PATH, Program, new_folder
from tests.support.python_roots import list_trust_store_mounts
from tests.support.source_tree import THIS_CHECKOUT, SourceTree

ROOTS_FILE = Path("/etc/ssl/certs/ca-certificates.crt")
_BOOT_SCRIPT = """
mkdir layers
mount -t tmpfs -o mode=755 none layers
for name in etc var; do
    mkdir layers/$name layers/$name.work
    mount -t overlay none -o "lowerdir=/$name,upperdir=layers/$name,workdir=layers/$name.work" /$name
done
mount -t tmpfs -o mode=755 none /run
mkdir /run/lock
rm -f /etc/resolv.conf
mount -t tmpfs -o mode=755 none /etc/ssl/certs # each start of HAProxy would load all public roots
touch booted
exec env --ignore-signal=CHLD sleep infinity # the kernel then reaps the orphans
"""
_AGENT_IMPORTS = """
import pathlib, sys
sys.path.insert(0, {source!r})
import cryptography.hazmat.backends.openssl, httpcore
from acme_manager.agent.run import runner
from acme_manager.agent.cli import subcommands
from acme_manager.agent.cli import main, setup_host
from acme_manager.agent.host import service_config

assert main.__file__.startswith({source!r})
# Searching all of the machine's /etc is slow, so the search covers only the folders of the web servers.
list_files = service_config._list_config_files
web_server_folders = [pathlib.Path("/etc", name) for name in ("nginx", "apache2", "haproxy")]

def list_web_server_files(folder):
    for searched in web_server_folders if folder == service_config._CONFIG_ROOT else [folder]:
        yield from list_files(searched)

service_config._list_config_files = list_web_server_files
"""
_AGENT_FILES = "/etc/acme-manager /etc/default/acme-manager-client /var/lib/acme-manager-client"


@attrs.frozen
class Service:
    program: str
    start_command: str
    pid_file: str


SERVICES = {
    "nginx": Service("nginx", "nginx", "/run/nginx.pid"),
    "apache": Service("apache2", "apachectl start", "{folder}/pid"),
    "haproxy": Service("haproxy", "haproxy -D -f /etc/haproxy/haproxy.cfg -p /run/haproxy.pid", "/run/haproxy.pid"),
}


def build_stop_script(pid_file: str) -> str:
    """Return a script that stops a daemon, and waits for its exit.

    The script repeats the signal, because nginx misses a signal that arrives just after nginx has written its PID file.
    """
    return f"pid=$(cat {pid_file}); while kill $pid 2>/dev/null; do sleep 0.05; done; rm -f {pid_file}"


@attrs.frozen(kw_only=True)
class Host:
    init_pid: int
    agent_program: Path

    async def run(self, script: str) -> tuple[int, str]:
        """Run a shell script as root without a terminal, and return its exit code and output."""
        await trio.to_thread.run_sync(closing_check.before_command, script)
        with trio.fail_after(TIMEOUT_SECONDS), TemporaryFile() as output:  # a daemon would keep a pipe open
            result = await trio.run_process(
                [*_build_enter_command(self.init_pid), "sh", "-ec", script],
                env={"PATH": f"{self.agent_program.parent}:{PATH}", **OPENSSL_VARIABLES},
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                check=False,
            )
            output.seek(0)
            return result.returncode, output.read().decode()

    def locate(self, path: Path) -> Path:
        """Return the path at which the test reaches a file of the host."""
        return Path(f"/proc/{self.init_pid}/root{path}")

    def write_file(self, path: Path, text: str) -> None:
        file = self.locate(path)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)

    async def reset(self, web_server: WebServer) -> None:
        """Become a new host with this web server's files, on which the agent has never run."""
        await self.forget_agent(get_host_name(web_server))
        exit_code, output = await self.run(
            f"mount --bind {web_server.folder}/conf {web_server.packaged_main_file.parent}"
        )
        assert exit_code == 0, output

    async def forget_agent(self, host_name: str) -> None:
        """Become a host with this name, on which the agent has never run."""
        exit_code, output = await self.run(f"rm -rf {_AGENT_FILES}; mkdir /etc/acme-manager; hostname {host_name}")
        assert exit_code == 0, output

    async def start(self, web_server: WebServer) -> str:
        """Start the web server. Return the error; empty if there is none."""
        service = SERVICES[web_server.name]
        pid_file = service.pid_file.format(folder=web_server.folder)
        exit_code, output = await self.run(f"{service.start_command}; until [ -s {pid_file} ]; do sleep 0.05; done")
        return f"exit code {exit_code}: {output}" if exit_code else ""

    async def stop(self, web_server: WebServer) -> None:
        """Stop the web server if it runs, and wait until its main process has exited."""
        pid_file = SERVICES[web_server.name].pid_file.format(folder=web_server.folder)
        await self.run(build_stop_script(pid_file))


@asynccontextmanager
async def open_host(parent: Path, agent_source: SourceTree, *, preload: str = "") -> AsyncIterator[Host]:
    """Yield a host whose agent is forked from a preloaded process, which first runs the Python code `preload`.

    All processes of the host end with the block.
    """
    folder = new_folder(parent, "host")
    unshare = ("unshare", "--mount", "--uts", "--pid", "--kill-child", "--mount-proc")
    mounts = "".join(f"mount --bind {source} {target}\n" for source, target in list_trust_store_mounts(folder))
    program = Program(argv=(*unshare, "sh", "-ec", mounts + _BOOT_SCRIPT), folder=folder)
    program.start()
    try:
        await program.ready(trio.Path(folder / "booted").stat)
        init_pid = int(await trio.Path(f"/proc/{program.pid}/task/{program.pid}/children").read_text())
        imports = _AGENT_IMPORTS.format(source=str(agent_source.folder)) + preload
        # As an orphan of the host, the preloaded process is reaped there, and can't delay the end of the namespace.
        via = (*_build_enter_command(init_pid), "env", "-C", str(THIS_CHECKOUT.folder), "setsid", "--fork")
        with preloaded(folder, CLIENT, imports, via=via) as agent_program:
            yield Host(init_pid=init_pid, agent_program=agent_program)
    finally:
        program.kill()


def get_host_name(web_server: WebServer) -> str:
    return web_server.folder.name.replace("_", "0")


def _build_enter_command(init_pid: int) -> tuple[str, ...]:
    return ("nsenter", f"--target={init_pid}", "--mount", "--uts", "--pid")

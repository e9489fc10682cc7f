"""Hosts with a real agent, nginx and HAProxy, and the ways in which their deployments go wrong."""

from __future__ import annotations

import shutil
import signal
from contextlib import ExitStack
from pathlib import Path

import attrs
import trio

from acme_manager.agent.files.layout import STATE_FILE_NAME
from acme_manager.agent.host.identity import get_reported_host_name
from acme_manager.agent.state.model import parse_state_file
from tests.integration.site import eventually
from tests.support.agent import Agent
from tests.support.fork_server import QUICK_PRESENCE
from tests.support.network_location import trusting
from tests.support.program import WAIT_TIMEOUT_SECONDS, Program, new_folder

ISSUER = "private"
PORTS = {"nginx": 443, "haproxy": 7001}  # the agent has to find out that the second port is worth a probe
_RELOAD_SIGNALS = {"nginx": signal.SIGHUP, "haproxy": signal.SIGUSR2}
_COMMANDS = {"nginx": ("nginx", "-e", "stderr", "-p", ".", "-c"), "haproxy": ("haproxy", "-W", "-db", "-f")}
_CONFIGS = {
    "nginx": """
daemon off; pid pid; error_log stderr;
events {{}}
http {{
    access_log off;
    client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp; uwsgi_temp_path temp; scgi_temp_path temp;
    server {{ listen {address}:{port} ssl; ssl_certificate {file}; ssl_certificate_key {file}; }}
}}
""",
    "haproxy": """
global
    nbthread 1
    maxconn 100
frontend site
    mode http
    timeout client 60s
    bind {address}:{port} ssl crt {file}
    http-request return status 200
""",
}


@attrs.define(kw_only=True, eq=False)
class Host:
    """A host with one certificate, which both services use. `name` is the name of the certificate and of its owner."""

    name: str
    address: str
    agent: Agent
    stack: ExitStack
    agent_process: Program = attrs.field(init=False)
    services: dict[str, Program] = attrs.field(factory=dict)
    leftover: Program | None = None

    @property
    def domain(self) -> str:
        return f"{self.name}.example.test"

    @property
    def _installed_file(self) -> Path:
        return self.agent.certificates / f"{self.name}.combined.pem"

    async def start(self) -> None:
        """Install the certificate, and then start the services and the agent, in the order of a boot."""
        self.write_hook()
        entry = {"name": self.name, "domain": self.domain, "issuer": ISSUER, "formats": ["combined"]}
        hook = f"sh {self.agent.folder}/hook"
        self.agent.configure(entry, verify=True, cmd_enabled=True, post_cmd_run=hook)
        first_run = await self.agent.run("--client.pull-only", "--client.once")
        assert first_run.returncode == 0, first_run
        for service in PORTS:
            self.configure_service(service)
            self.services[service] = await self._start_service(service)
        self.write_hook()
        flags = ("--client.pull-only", "--client.check-config-interval=4s", "--server.listen-address=")
        self.agent_process = self.stack.enter_context(self.agent.serving(*flags, environ={QUICK_PRESENCE: "1"}))

    async def _start_service(self, service: str) -> Program:
        argv = (*_COMMANDS[service], f"{self.agent.folder}/{service}.conf")
        program = Program(argv=argv, folder=new_folder(self.agent.folder, service))
        program.start()
        self.stack.callback(program.kill)

        async def shake_hands() -> None:
            async with await trio.open_tcp_stream(self.address, PORTS[service]) as connection:
                await trio.SSLStream(connection, trusting()).do_handshake()

        async def has_loaded() -> bool:  # a handshake may reach another HAProxy on the same port
            return service != "haproxy" or "Loading success" in program.log()

        await program.ready(shake_hands)
        await eventually(has_loaded, WAIT_TIMEOUT_SECONDS)
        return program

    async def start_leftover_haproxy(self) -> None:
        """Start a second HAProxy on the same port, which no hook reloads."""
        self.leftover = await self._start_service("haproxy")

    def write_hook(self, skipped_service: str = "") -> None:
        commands = [
            f"kill -{_RELOAD_SIGNALS[service].value} {program.pid}\n"
            for service, program in self.services.items()
            if service != skipped_service
        ]
        _replace_file(self.agent.folder / "hook", "".join(commands))

    def copy_certificate(self) -> Path:
        return Path(shutil.copy(self._installed_file, self.agent.folder / "copy.pem"))

    def configure_service(self, service: str, file: Path | None = None) -> None:
        text = _CONFIGS[service].format(address=self.address, port=PORTS[service], file=file or self._installed_file)
        _replace_file(self.agent.folder / f"{service}.conf", text)

    def reload_services(self) -> None:
        for service, program in self.services.items():
            program.send(_RELOAD_SIGNALS[service])

    def remove_faults(self) -> None:
        """Undo everything that a fault has changed. The services still need a reload."""
        if self.leftover is not None:
            self.leftover.kill()
            self.leftover = None
        for service in PORTS:
            self.configure_service(service)
        self.write_hook()
        if not self.agent_process.alive:
            self.agent_process.start()


def read_run_time(agent: Agent) -> float:
    """Return when the agent's latest run began."""
    return parse_state_file((agent.certificates / STATE_FILE_NAME).read_text(), get_reported_host_name()).ran_at


def _replace_file(path: Path, text: str) -> None:
    path.with_suffix(".new").write_text(text)
    path.with_suffix(".new").replace(path)

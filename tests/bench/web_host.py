"""A host with nginx and a real agent, whose commands `scripts/bench interfaces` measures."""

from __future__ import annotations

import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import attrs
import trio
import yaml

from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from tests.bench.servers import BenchFailed
from tests.support.program import LOOPBACK, free_port
from tests.support.request_defaults import with_cli_defaults
from tests.support.servers.nginx import nginx

_ISSUER = "test"
_TLS_SITE = "listen {address}:{port} ssl; ssl_certificate {files}.crt; ssl_certificate_key {files}.key; return 204;"


@attrs.frozen(kw_only=True)
class WebHost:
    """The agent's files below `root`, and its connection to the server."""

    root: Path
    url: str
    token: str = attrs.field(repr=False)

    @property
    def certificate_folder(self) -> Path:
        """The folder with the installed certificates and keys."""
        return self.root / "certificates" / _ISSUER

    async def run(self, *arguments: str) -> None:
        """Run `acme-manager-client`. Raises BenchFailed."""
        flags = [f"--client.config-path={AgentInstallation(self.root).config}", f"--client.manager-url={self.url}"]
        if arguments[0] == "service":
            flags = [f"--root={self.root}"]
        command = [Path(sys.executable).with_name("acme-manager-client"), *arguments, *flags]
        environ = {"PATH": os.environ["PATH"], "ACME_MANAGER_TOKEN": self.token}
        result = await trio.run_process(command, env=environ, capture_stdout=True, capture_stderr=True, check=False)
        if result.returncode:
            output = (result.stdout + result.stderr).decode()[-3000:]
            raise BenchFailed(f"acme-manager-client {arguments[0]} exited with {result.returncode}:\n{output}")

    def list_commands(self) -> Mapping[str, Callable[[], Awaitable[None]]]:
        """Return the everyday commands. A run includes deployment verification and discovery."""
        site = _build_site_name(0)
        commands = {
            "--client.once, without changes": ("--client.once",),
            "--dry-run": ("--dry-run",),
            "--config-check": ("--config-check",),
            "status": ("status",),
            "status NAME": ("status", site),
            "list": ("list",),
            "get NAME": ("get", site),
            "renew NAME --dry-run": ("renew", site, "--dry-run"),
            "run-hooks --dry-run": ("run-hooks", "--dry-run"),
            "report PATH": ("report", str(self.certificate_folder)),
            "service list": ("service", "list"),
        }
        return {name: partial(self.run, *arguments) for name, arguments in commands.items()}


def _build_site_name(number: int) -> str:
    return f"customer{number}.example"


def _has_private_network() -> bool:
    return Path("/proc/self/ns/net").readlink() != Path(f"/proc/{os.getppid()}/ns/net").readlink()


@asynccontextmanager
async def open_web_host(folder: Path, server_url: str, token: str, site_count: int) -> AsyncIterator[WebHost]:
    """Let the agent get a certificate for each site, and serve the sites during a block. Raises BenchFailed."""
    if not _has_private_network():
        raise BenchFailed("run this benchmark as root: without a private network, the agent probes other services")
    host = WebHost(root=folder, url=f"{server_url}/api/v1", token=token)
    names = list(map(_build_site_name, range(site_count)))
    settings = {
        "common": {"certificate_deploy": True, "certificate_dir": f"{host.certificate_folder.parent}/"},
        "certificate": [with_cli_defaults(issuer=_ISSUER, domain=name, san=f"www.{name}") for name in names],
    }
    config = AgentInstallation(folder).config
    config.parent.mkdir(parents=True)
    config.write_text(yaml.safe_dump(settings))
    os.utime(config, (0, 0))  # the agent waits until a new file has settled
    await host.run("--client.once")
    port = free_port()
    sites = {
        f"{name} www.{name}": _TLS_SITE.format(address=LOOPBACK, port=port, files=host.certificate_folder / name)
        for name in names
    }
    async with nginx(folder, sites):
        yield host

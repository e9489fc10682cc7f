"""A host in a folder, on which the agent's commands run unchanged: those of a release for a recording, and today's.

systemd and the web servers' programs are fakes. The files, the agent's runs and its hooks are real.
"""

from __future__ import annotations

import importlib
import io
import pkgutil
import shlex
import socket
from collections.abc import Callable
from contextlib import redirect_stderr, redirect_stdout
from functools import cache
from pathlib import Path
from types import ModuleType

import httpx
import pytest

from acme_manager import agent
from acme_manager.agent.cli import main
from acme_manager.agent.setup.transaction.comparison import ComparisonResult
from acme_manager.agent.setup.web_servers.change import WebServerDriver
from acme_manager.agent.site_changes import model as site_changes_model
from acme_manager.agent.verification.probe import TlsProbeResult
from acme_manager.common.config import dotenv
from tests.unit.agent.released_hosts.node_server import NodeServer
from tests.unit.agent.released_hosts.server import URL, FakeServer

POSTFIX_FILE = "etc/postfix/main.cf"
_MACHINE_ID = "0123456789abcdef"
_FOLDER_CONSTANTS = ("_DEBIAN_SERVER_ROOT", "_RED_HAT_SERVER_ROOT", "_SERVER_ROOT", "_ROUTE_FOLDER")
_MAIN_FILES = {"nginx": "etc/nginx/nginx.conf", "apachectl": "etc/apache2/apache2.conf"}
_PROGRAMS = {
    "nginx": '[ "$1" != -V ] || echo "--prefix=$root/etc/nginx --conf-path=$root/etc/nginx/nginx.conf"',
    "apachectl": "",
    "postfix": "",
    "reload-app": "",
    "a2enmod": 'shift; for name; do echo "LoadModule ${name}_module /dev/null" >$modules/$name.load; done',
    "a2dismod": "rm -f $modules/$2.load",
    "systemctl": """
for unit; do :; done
case $1 in
    enable) : >$root/run/enabled/$unit;;
    disable) rm -f $root/run/enabled/$unit;;
    is-enabled) [ -e $root/run/enabled/$unit ];;
    show) echo LoadState=loaded; [ ! -e $root/run/enabled/$unit ] || echo ActiveState=active;;
esac""",
}
_PROGRAM_START = """#!/bin/sh
root={root}
modules=$root/etc/apache2/mods-enabled
echo "${{0##*/}} $*" >>$root/calls
[ "${{0##*/}} $*" != "$FAILING_COMMAND" ] || exit 1
"""


class _ConfirmingComparison:
    """Confirms every change of a web server, without connections."""

    def __init__(self, outcomes, *_, **_options):
        self._key_types = {outcome: outcome.after[0].algorithm for outcome in outcomes if outcome.after}

    async def record_baseline(self):
        pass

    async def compare(self):
        return ComparisonResult(confirmed=self._key_types)

    async def find_unrestored_sites(self):
        return []


class Host:
    """Runs the agent's commands below `root`. `on_request` gets the path of each request before the server does."""

    def __init__(self, root: Path, server: FakeServer | NodeServer, monkeypatch: pytest.MonkeyPatch) -> None:
        self.root = root
        self.server = server
        self.on_request: Callable[[str], None] = lambda _path: None
        self._monkeypatch = monkeypatch
        self._install_programs()
        self._replace_machine()
        self._relocate_apache()

    def run(self, command: str, exit_code: int = 0) -> str:
        """Run `setup`, `sync` or `service` without a terminal, check the exit code, and return the standard output."""
        return _run_program([*shlex.split(command), f"--root={self.root}"], exit_code)

    def run_agent(self) -> None:
        """Run the agent once, with the files and variables of its service."""
        variables = dotenv.read_dotenv(self.root / "etc/default/acme-manager-client")
        folder = self.root / "etc/acme-manager"
        flags = [f"--client.config-path={folder}/client-config.yml", f"--client.token-file={folder}/token"]
        flags += [f"--client.manager-url={variables['ACME_MANAGER_URL']}", *shlex.split(variables["FLAGS"])]
        _run_program([*flags, "--client.once"], 0)

    def install(self, name: str, flags: str = "", exit_code: int = 0) -> None:
        """Run a new install command for a certificate."""
        self.server.offered_name = name
        self.run(f"setup --server={URL} --yes {flags}", exit_code)

    def take_calls(self) -> list[str]:
        """Return the command lines that the fake programs have got since the last call."""
        file = self.root / "calls"
        calls = [line.strip() for line in file.read_text().splitlines()]
        file.write_text("")
        return calls

    def _install_programs(self) -> None:
        (self.root / "bin").mkdir()
        (self.root / "calls").touch()
        for name, script in _PROGRAMS.items():
            program = self.root / "bin" / name
            program.write_text(f"{_PROGRAM_START.format(root=self.root)}{script}\n")
            program.chmod(0o755)
        self._monkeypatch.setenv("PATH", str(self.root / "bin"), prepend=":")

    def _replace_machine(self) -> None:
        def respond(request):
            self.on_request(request.url.path)
            return self.server.respond(request)

        def has_program(program):
            return program in _MAIN_FILES and (self.root / _MAIN_FILES[program]).exists()

        def list_listening_addresses(process_names):
            programs = ("apachectl" if name == "apache2" else name for name in process_names)
            return {("0.0.0.0", 80), ("0.0.0.0", 443)} if any(map(has_program, programs)) else set()

        async def verify_served_certificate(*_, **_options):
            postfix_file = self.root / POSTFIX_FILE
            return TlsProbeResult(ok=not (postfix_file.exists() and "letsencrypt" in postfix_file.read_text()))

        monkeypatch = self._monkeypatch
        monkeypatch.setenv("ACME_MANAGER_CODE", "gwu7-a3ub-vcgi-tric-gj2g-yvjm")
        monkeypatch.setenv("SSL_CERT_FILE", str(self.root / "roots.pem"))
        monkeypatch.setattr(WebServerDriver, "is_installed", property(lambda driver: has_program(driver.program)))
        monkeypatch.setattr(WebServerDriver, "is_running", WebServerDriver.is_installed)
        monkeypatch.setattr(socket, "gethostname", lambda: "web1")
        fakes = {
            "ProxyAwareHttpTransport": lambda *_, **_options: httpx.MockTransport(respond),
            "SiteComparison": _ConfirmingComparison,
            "SYSTEMD_RUNTIME_DIR": self.root / "run/systemd/system",
            "_MIN_POLL_INTERVAL_SECONDS": 0,
            "_attach_stdin_to_terminal": lambda: False,
            "_find_mounted_versions": set,
            "find_tcp_listeners": list,
            "find_unrouted_names": lambda *_: {},
            "is_address_in_use": lambda _address: False,
            "list_listening_addresses": list_listening_addresses,
            "probe_routes_once": lambda names, _: names,
            "read_machine_id": lambda *_: _MACHINE_ID,
            "verify_served_certificate": verify_served_certificate,
        }
        for name, fake in fakes.items():
            for module in _list_agent_modules(name):
                monkeypatch.setattr(module, name, fake)
        self.unused_fakes = [name for name in (*fakes, *_FOLDER_CONSTANTS) if not _list_agent_modules(name)]

    def _relocate_apache(self) -> None:
        """Move Apache's fixed paths below `root`. nginx reports its paths itself."""
        for name in _FOLDER_CONSTANTS:
            for module in _list_agent_modules(name):
                folder = getattr(module, name)
                if folder.is_absolute():
                    self._monkeypatch.setattr(module, name, self.root / folder.relative_to("/"))
        for module in _list_agent_modules("ROUTE_LINES"):
            lines = [line.replace(" /etc/", f" {self.root}/etc/") for line in module.ROUTE_LINES]
            self._monkeypatch.setattr(module, "ROUTE_LINES", lines)


def _run_program(arguments: list[str], exit_code: int) -> str:
    stdout = io.TextIOWrapper(io.BytesIO(), write_through=True)
    stderr = io.TextIOWrapper(io.BytesIO(), write_through=True)
    with redirect_stdout(stdout), redirect_stderr(stderr):
        actual_code = main.main(arguments)
    output = stdout.buffer.getvalue().decode()
    assert actual_code == exit_code, f"{arguments}: {actual_code}\n{output}{stderr.buffer.getvalue().decode()}"
    return output


def _list_agent_modules(name: str) -> list[ModuleType]:
    """Return the agent's modules that define or import a name. Those modules differ between releases."""
    modules = [module for module in _import_agent_modules() if name in vars(module)]
    # The result of comparing sites with certificates has the same name as the comparison that visits the sites.
    return [module for module in modules if getattr(module, name) is not site_changes_model.SiteComparison]


@cache
def _import_agent_modules() -> list[ModuleType]:
    """Import all modules, because a module that a command imports lazily would keep a fake after the test."""
    paths = [module.name for module in pkgutil.walk_packages(agent.__path__, f"{agent.__name__}.")]
    return [importlib.import_module(path) for path in paths if not path.endswith(".__main__")]

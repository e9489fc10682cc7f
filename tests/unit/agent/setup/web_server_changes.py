"""Plans and applies changes of web servers' files, and has the web servers validate the result."""

from __future__ import annotations

import subprocess
from pathlib import Path

from acme_manager.agent.setup.web_servers.change import WebServerConfigChange
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from acme_manager.common.installation.host_commands import find_executable
from acme_manager.domain.cluster.server_identity import ServerIdentity
from tests.support.program import NotInstalled
from tests.unit.server.services.harness import FixedClock

MODULES = "/usr/lib/apache2/modules/mod_{}.so"


def pem(folder: Path, name: str) -> tuple[Path, Path]:
    """A certificate and its key, which is in both files."""
    identity = ServerIdentity(name.encode())
    chain, key = folder / f"{name}.pem", folder / f"{name}.key"
    chain.write_text(identity.build_certificate_chain([name], FixedClock().now()) + identity.key)
    key.write_text(identity.key)
    return chain, key


def plan(module, names: list[str], paths: list[str]) -> WebServerConfigChange:
    return module.WEB_SERVER.plan_change(NewCertificate(names=names, paths=paths))


def applied(change: WebServerConfigChange) -> str:
    for edit in change.edits:
        edit.path.write_text(edit.after)
    return "".join(edit.diff for edit in change.edits)


def accepts(*command: str) -> None:
    program = find_executable(command[0])
    if program is None:
        raise NotInstalled(command[0])
    done = subprocess.run([program, *command[1:]], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr

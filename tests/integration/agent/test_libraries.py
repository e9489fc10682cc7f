"""The agent runs with only the packages of its lock file, and imports few of them. Its service imports no command."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

from acme_manager.agent.run.runner import UNREACHABLE
from tests.support.program import free_port

ROOT = Path(__file__).parents[3]
LOCK = ROOT / "config/locks/agent.lock"

# Each costs memory and processor time on every host: think of a late import before you add one.
ORDINARY = {
    "attr", "attrs", "cattrs", "certifi", "cryptography", "h11", "httpcore", "httpx", "idna", "msgspec", "outcome",
    "prometheus_client", "publicsuffixlist", "sniffio", "sortedcontainers", "structlog", "trio", "typing_extensions",
    "yaml",
}  # fmt: skip

# As a program of its own, so that nothing is loaded yet. Packages that the lock file lacks can't be imported.
PROGRAM = """
import re, sys
from importlib import import_module
from importlib.metadata import packages_distributions

def plain(name): return re.sub("[-_.]+", "-", name).lower()

locked = {plain(line.partition("==")[0]) for line in open(sys.argv.pop(1)) if "==" in line}
there = packages_distributions()
missing = {one for one, found in there.items() if not locked & set(map(plain, found))} - {"acme_manager"}

class OnlyLocked:
    def find_spec(name, path=None, target=None):
        if name.partition(".")[0] in missing:
            raise ModuleNotFoundError(f"no module {name!r} on this host", name=name)

sys.meta_path.insert(0, OnlyLocked)
from acme_manager.common.cli import start
code = start.client()
print(*{one.partition(".")[0] for one in sys.modules} & set(there) - {"acme_manager"})
for one in ("agent.cli.subcommands", "agent.cli.import_command", "common.storage.vault"):
    import_module(f"acme_manager.{one}")
sys.exit(code)
"""

SERVICE_PROGRAM = """
import signal, sys
from acme_manager.common.cli import start
signal.alarm(120)  # ends the wait for a log line
start.client()
print(*{name.split(".")[2] for name in sys.modules if name.startswith("acme_manager.agent.")}, file=sys.stderr)
"""


def test_an_ordinary_run_loads_few_libraries_and_needs_none_that_is_not_locked(tmp_path: Path) -> None:
    (tmp_path / "client-config.yml").write_text(
        f"common: {{certificate_deploy: true, certificate_dir: {tmp_path}/certificates, http_client_retry_max: 0}}\n"
        "certificate: [{domain: www.example.test, issuer: ca}]\n"
    )
    nobody = f"--client.manager-url=http://127.0.0.1:{free_port()}/api/v1"
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, str(LOCK), "--client.once", nobody],
        cwd=tmp_path,
        env={"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), "ACME_MANAGER_TOKEN": "dG9rZW4="},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == UNREACHABLE, done.stderr
    loaded = {module for module in done.stdout.splitlines()[-1].split() if not module.startswith("_")}
    assert {"trio"} < loaded <= ORDINARY


def test_service_imports_nothing_from_setup_or_from_the_commands(tmp_path: Path) -> None:
    config = tmp_path / "client-config.yml"
    config.write_text(
        f"common: {{certificate_deploy: true, certificate_dir: {tmp_path}/certificates, http_client_retry_max: 0,\n"
        "  verify: false, discover: false}\n"
        "certificate: [{domain: www.example.test, issuer: ca}]\n"
    )
    flags = [
        f"--client.config-path={config}",
        f"--client.manager-url=http://127.0.0.1:{free_port()}/api/v1",
        "--server.listen-address=",
    ]
    with subprocess.Popen(
        [sys.executable, "-c", SERVICE_PROGRAM, *flags],
        env={"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), "ACME_MANAGER_TOKEN": "dG9rZW4="},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as service:
        try:
            assert service.stdout is not None
            assert any("agent run incomplete" in line for line in service.stdout)
            service.send_signal(signal.SIGTERM)
            packages = set(service.communicate(timeout=120)[1].split())
        finally:
            service.kill()
    assert "run" in packages
    assert not packages & {"setup", "operations", "discovery"}

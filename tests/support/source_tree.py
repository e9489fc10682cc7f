"""The source of this checkout or of another commit, and the commands that run its programs."""

from __future__ import annotations

import subprocess
import sys
import tomllib
from pathlib import Path

import attrs

from tests.support.program import WAIT_TIMEOUT_SECONDS, ProgramFailed


@attrs.frozen
class SourceTree:
    """A folder with the project's source. Its programs run with the libraries of this checkout."""

    name: str
    folder: Path

    @property
    def server_command(self) -> tuple[str, ...]:
        """The command that starts the server, for the `command` of `node` and `open_cluster`."""
        return self._build_command("acme-manager-server")

    @property
    def agent_command(self) -> tuple[str, ...]:
        """The command that starts the agent, for the `command` of `Agent.serving`."""
        return self._build_command("acme-manager-client")

    @property
    def cli_command(self) -> tuple[str, ...]:
        """The command that starts the admin CLI."""
        return self._build_command("acme-manager")

    def _build_command(self, program: str) -> tuple[str, ...]:
        project = tomllib.loads((self.folder / "pyproject.toml").read_text())["project"]
        module, entry_point = project["scripts"][program].split(":")
        statements = (
            "import sys",
            f"sys.path[0] = {str(self.folder)!r}",
            f"from {module} import {entry_point}",
            f"sys.exit({entry_point}())",
        )
        return sys.executable, "-c", "; ".join(statements)

    def compile(self) -> None:
        """Write the bytecode, as an installation does, so that a measurement doesn't include the compiler."""
        subprocess.run([sys.executable, "-m", "compileall", "-q", self.folder / "acme_manager"], check=True)


THIS_CHECKOUT = SourceTree("this checkout", Path(__file__).parents[2])


def extract_commit(commit: str, folder: Path) -> SourceTree:
    """Write the files of a commit into a folder. Raises ProgramFailed if the Git history lacks the commit."""
    command = ["git", "-C", str(THIS_CHECKOUT.folder), "archive", commit]
    archive = subprocess.run(command, capture_output=True, check=False, timeout=WAIT_TIMEOUT_SECONDS)
    if archive.returncode:
        raise ProgramFailed(
            f"this checkout lacks commit {commit}: run `git fetch --unshallow`\n{archive.stderr.decode()}"
        )
    folder.mkdir(exist_ok=True)
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True, timeout=WAIT_TIMEOUT_SECONDS)
    return SourceTree(f"commit {commit}", folder)

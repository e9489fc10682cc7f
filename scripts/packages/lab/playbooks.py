"""Runs the collection's example playbook in the lab, and checks that its output has no secret."""

from __future__ import annotations

import re
import subprocess
import time
from collections.abc import Iterable, Mapping
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from scripts.packages.lab.processes import make_lab_subfolder, require, run

SECRETS_FILE = "group_vars/all/secrets.yml"
_PLAYBOOK_TIMEOUT_SECONDS = 7200
_API_TOKEN_PATTERN = re.compile(r"\b[MNOYZ][A-Za-z0-9+/]{47}O[A-Za-z0-9+/]{58}=")  # `UUID:SECRET` in base64
_RECAP_PATTERN = re.compile(r"(?m)^(\S+) +: ok=\d+ +changed=(\d+)")


class PlaybookResult(NamedTuple):
    """The hosts on which a run has changed something, and the file with its output."""

    changed_hosts: set[str]
    log: Path


def locate_project() -> Path:
    """Return the folder with the playbook and the inventory."""
    return make_lab_subfolder("ansible")


@cache
def read_secrets() -> dict[str, Any]:
    """Return the variables in the project's Ansible Vault file."""
    return yaml.safe_load(run("ansible-vault", "view", locate_project() / SECRETS_FILE))


def write_variables(group: str, variables: Mapping[str, object]) -> None:
    """Override variables of the example inventory for a group."""
    (make_lab_subfolder(f"ansible/group_vars/{group}") / "lab.yml").write_text(yaml.safe_dump(variables))


def run_playbook(*options: str, expected_error: str = "", **variables: object) -> PlaybookResult:
    """Run the playbook verbosely with extra variables. Raises Failed unless the run ends as expected."""
    project = locate_project()
    (project / "extra.yml").write_text(yaml.safe_dump(variables))
    log = make_lab_subfolder("logs") / f"playbook-{time.strftime('%H%M%S')}.log"
    command = ["ansible-playbook", "-vvv", "--diff", "--extra-vars=@extra.yml", *options, "site.yml"]
    with log.open("w") as file:
        exit_code = subprocess.run(
            ["timeout", "--verbose", str(_PLAYBOOK_TIMEOUT_SECONDS), *command],
            cwd=project,
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=file,
            check=False,
        ).returncode
    output = log.read_text()
    errors = "\n".join(re.findall(r'(?m)^(?:\[ERROR\].*|fatal: .*|    "msg": .*)', output))
    require(bool(exit_code) == bool(expected_error), f"the playbook exited with code {exit_code}: {log}\n{errors}")
    require(expected_error in errors, f"expected the error '{expected_error}': {log}\n{errors}")
    require_no_secret(output, str(log))
    return PlaybookResult({host for host, count in _RECAP_PATTERN.findall(output) if int(count)}, log)


def require_no_secret(text: str, source: str) -> None:
    """Raise Failed if a text contains one of the project's secrets, or any API token."""
    for name, value in read_secrets().items():
        secrets: Iterable[str] = value if isinstance(value, list) else [value]
        require(not any(secret in text for secret in secrets), f"{source} contains {name}")
    require(not _API_TOKEN_PATTERN.search(text), f"{source} contains an API token")

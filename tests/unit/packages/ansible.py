"""Runs Ansible with the collection, in a temporary home directory."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from scripts.packages import collection
from scripts.support.markdown_pages import ROOT
from tests.support.program import find_program

TIMEOUT_SECONDS = 300


def run_ansible(home: Path, program: str, *arguments: str | Path) -> str:
    environ = {"HOME": str(home), "PATH": f"{home}/bin:{os.environ['PATH']}:{sys.prefix}/bin", "LC_ALL": "C.UTF-8"}
    environ["ANSIBLE_REMOTE_TMP"] = str(home / "remote")
    command = [Path(find_program("ansible-playbook")).with_name(program), *arguments]
    process = subprocess.run(
        command, env=environ, cwd=home, input="", capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False
    )
    assert process.returncode == 0, process.stdout + process.stderr
    return process.stdout


def install_collection(home: Path) -> None:
    archive = collection.write_collection(ROOT, "1.2.0+3.gabcdef12", 0, home)
    run_ansible(home, "ansible-galaxy", "collection", "install", "--offline", archive)


def run_playbook(home: Path, tasks: list[dict[str, Any]]) -> None:
    """Run tasks on this host."""
    (home / "tasks.yml").write_text(json.dumps([{"hosts": "localhost", "gather_facts": False, "tasks": tasks}]))
    run_ansible(home, "ansible-playbook", "tasks.yml")

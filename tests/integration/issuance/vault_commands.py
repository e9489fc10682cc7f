"""Runs the manual's commands for a Vault PKI engine."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import trio

from scripts.support.markdown_pages import blocks
from tests.support.program import WAIT_TIMEOUT_SECONDS, find_program
from tests.support.servers.openbao import OpenBao, product

PAGE = list(blocks("docs/certificates/own-ca.md"))
SET_UP = next(block.text for block in PAGE if "secrets enable" in block.text)


async def run_vault_commands(commands: str, bao: OpenBao, folder: Path) -> None:
    """Run an administrator's commands, with whatever program that server has."""
    (folder / "vault").unlink(missing_ok=True)
    (folder / "vault").symlink_to(find_program(product().binary))
    environ = {
        "PATH": os.pathsep.join([str(folder), str(Path(sys.executable).parent), os.environ["PATH"]]),
        "HOME": str(folder),
        **dict.fromkeys(("VAULT_ADDR", "BAO_ADDR"), bao.url),
        **dict.fromkeys(("VAULT_TOKEN", "BAO_TOKEN"), bao.root_token),
    }
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        await trio.run_process(["bash", "-euc", commands], capture_stdout=True, env=environ, cwd=folder)

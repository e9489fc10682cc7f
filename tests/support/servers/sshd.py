"""Runs OpenSSH's server on loopback."""

from __future__ import annotations

import os
import pwd
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from shutil import which

import trio

from tests.support.program import LOOPBACK, PATH, Program, free_port, new_folder


@asynccontextmanager
async def sshd(folder: Path) -> AsyncIterator[Mapping[str, str]]:
    """Run an SSH server that accepts one key of this user, and yield the variables for connecting to it."""
    home = new_folder(folder, "sshd")
    for name in ("host", "client"):
        await trio.run_process(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", home / name])
    port, user = free_port(), pwd.getpwuid(os.geteuid()).pw_name
    (home / "known").write_text(f"[{LOOPBACK}]:{port} {(home / 'host.pub').read_text()}")
    settings = {"HostKey": home / "host", "AuthorizedKeysFile": home / "client.pub", "PidFile": "none"}
    settings |= {"ListenAddress": f"{LOOPBACK}:{port}", "StrictModes": "no", "UsePAM": "no", "PermitRootLogin": "yes"}
    settings["SetEnv"] = f"HOME={home}"  # or each login runs this user's .bashrc, which can take seconds
    settings["Subsystem"] = "sftp internal-sftp"
    settings["KexAlgorithms"] = "curve25519-sha256"  # the default takes ten times the CPU time
    (home / "config").write_text("".join(f"{name} {value}\n" for name, value in settings.items()))
    program = Program(
        argv=(which("sshd", path=PATH) or "sshd", "-D", "-e", "-f", str(home / "config")),
        folder=home,
    )
    Path("/run/sshd").mkdir(exist_ok=True)  # noqa: ASYNC240 as Debian's unit does
    program.start()

    async def answers() -> None:
        async with await trio.open_tcp_stream(LOOPBACK, port) as stream:
            assert await stream.receive_some(4) == b"SSH-"

    try:
        await program.ready(answers)
        yield {
            "SSH_HOST": f"{user}@{LOOPBACK}",
            "SSH_PORT": str(port),
            "SSH_IDENTITY": str(home / "client"),
            "SSH_KNOWN_HOSTS": str(home / "known"),
        }
    finally:
        program.kill()

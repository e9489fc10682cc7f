"""Fake agentless devices. By default, each serves the certificate that its destination program wrote to its folder."""

from __future__ import annotations

import hashlib
import json
import ssl
import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import attrs
import trio

from tests.support.tls import server_files

# The program runs hundreds of times, so it imports as little as possible.
_PROGRAM = f"""#!{sys.executable} -S
import json, os, pathlib, sys, time
folder, action = pathlib.Path(os.environ["FOLDER"]), sys.argv[1]
said, state = json.load(sys.stdin), (folder / "state").read_text()
with (folder / "runs").open("a") as file:
    print(action, file=file)
while state == "waits":
    time.sleep(0.05)
    state = (folder / "state").read_text()
if action == "describe":
    print(json.dumps({{"version": 1, "name": "test", "actions": os.environ.get("ACTIONS", "").split()}}))
elif os.environ["PASSWORD"] != "secret of " + folder.name:
    print(json.dumps({{"error": f"no access with {{os.environ['PASSWORD']}}", "cause": "credentials"}}))
    sys.exit(1)
elif state == "refuses":
    print("the key was", said.get("key"), file=sys.stderr)
    print(json.dumps({{"error": "the import was refused"}}))
    sys.exit(1)
elif state == "hangs":
    import subprocess
    print(subprocess.Popen(["sleep", "600"], start_new_session=True).pid, file=(folder / "child").open("w"), flush=True)
    subprocess.Popen(["sleep", "600"]).wait()
elif action == "deploy" and state != "lies":
    (folder / "served.pem").write_text((said["key"] or (folder / "own.key").read_text()) + said["fullchain"])
    if state == "does half":
        print(json.dumps({{"error": "the reload failed"}}))
        sys.exit(1)
elif action == "request":
    import subprocess
    key = folder / "own.key"
    made = ["openssl", "req", "-new", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    made += ["-subj", "/CN=" + said["domain"], "-keyout", key, "-out", "csr.pem"]
    subprocess.run(made, check=True, capture_output=True)
    print(json.dumps({{"csr": open("csr.pem").read()}}))
elif action == "verify" and said["certificate"] not in (folder / "served.pem").read_text():
    print(json.dumps({{"error": "it has another one"}}))
    sys.exit(1)
"""


@attrs.frozen
class Device:
    """A fake device.

    Its state is `well`, `lies` (falsely reports success), `does half`, `refuses`, `hangs` or `waits`.
    """

    name: str
    folder: Path
    at: str = ""

    @property
    def runs(self) -> list[str]:
        """Return the actions that the destination program was called with."""
        return (self.folder / "runs").read_text().split() if (self.folder / "runs").exists() else []

    def become(self, state: str) -> None:
        (self.folder / "state").write_text(state)

    def entry(self, program: Path, **more: Any) -> Mapping[str, Any]:
        """Return the device's entry in the agent configuration."""
        env = {"FOLDER": str(self.folder), "PASSWORD": f"file:{self.folder / 'password'}", **more.pop("env", {})}
        checksum = hashlib.sha256(program.read_bytes()).hexdigest()
        return {"name": self.name, "program": str(program), "checksum": checksum, "env": env, "check": self.at, **more}


def program_in(folder: Path) -> Path:
    """Write the destination program."""
    path = folder / "to-a-device"
    path.write_text(_PROGRAM)
    path.chmod(0o755)
    return path


@asynccontextmanager
async def device(folder: Path, name: str) -> AsyncIterator[Device]:
    """Start a device with its factory certificate. A device started in the same folder keeps its state."""
    home = folder / name
    if not home.exists():
        home.mkdir()
        files = server_files(home)
        (home / "served.pem").write_text(files.key.read_text() + files.chain.read_text())
        (home / "password").write_text(f"secret of {name}")
        (home / "state").write_text("well")

    async def serve(stream: trio.SocketStream) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(home / "served.pem")
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            async with trio.SSLStream(stream, context, server_side=True, https_compatible=True) as tls:
                await tls.do_handshake()
                await tls.receive_some(1)

    async with trio.open_nursery() as nursery:
        port = int((home / "port").read_text()) if (home / "port").exists() else 0
        listeners = await trio.open_tcp_listeners(port, host="127.0.0.1")
        port = listeners[0].socket.getsockname()[1]
        (home / "port").write_text(str(port))
        await nursery.start(trio.serve_listeners, serve, listeners)
        yield Device(name, home, f"127.0.0.1:{port}")
        nursery.cancel_scope.cancel()


def noted(folder: Path) -> Mapping[str, Any]:
    """Return the deployments to destinations that the agent's state file records."""
    state: Mapping[str, Any] = json.loads((folder / ".acme-manager-client.json").read_text())["handovers"]
    return state

"""Commands that root starts, for a server that runs as a user of its own."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import httpx
import pyrage
import pytest
import trio
import yaml

from tests.integration.site import eventually
from tests.support.fork_server import completed
from tests.support.program import PATH, Program, free_ports, get

pytestmark = [
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user"),
    pytest.mark.starts_first,
]

USER, ADDRESS, ABSENT = 65534, "127.0.0.1", "127.0.0.2"
AS_USER = ("setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups")
SOURCE = Path(__file__).parents[3]
ENVIRONMENT = {"PYTHONPATH": f"{SOURCE}:{sysconfig.get_path('purelib')}", "HOME": "/", "PATH": PATH}


def server() -> Sequence[str]:
    """The command of the server, with a Python that this user may run."""
    for python in (sys.executable, shutil.which(f"python3.{sys.version_info[1]}", path="/usr/local/bin:/usr/bin")):
        argv = (python or "", "-W", "ignore", "-m", "acme_manager")
        if (
            python
            and not subprocess.run(
                [*AS_USER, "sh", "-c", '"$@"', "sh", *argv, "--version"],
                env=ENVIRONMENT,
                check=False,
                capture_output=True,
            ).returncode
        ):
            return argv
    pytest.skip("another user can't run this program here")


def installed(folder: Path) -> Sequence[str]:
    """An installation as packages make it: root's configuration, and a folder for the server. Returns the flags."""
    folder.chmod(0o755)
    port, api, ring = free_ports(3)
    (folder / "state").mkdir()
    os.chown(folder / "state", USER, USER)
    config = {
        "common": {"ring_members": [f"{ADDRESS}:{ring}", f"{ABSENT}:{ring}"]},
        "issuer": {"none": {"ca_dir_url": "https://127.0.0.1:1/dir", "http_challenge": "kvring"}},
        "storage": {
            "embedded": {
                "path": str(folder / "state" / "storage"),
                "secret_file": str(folder / "secret"),
                "port": port,
            }
        },
    }
    for name, content in (("secret", "x" * 32), ("config.yml", yaml.safe_dump(config))):
        (folder / name).write_text(content)
        os.chown(folder / name, 0, USER)
        (folder / name).chmod(0o640)
    return (
        f"--config-path={folder}/config.yml",
        f"--env-config-path={folder}/.env",
        f"--ring.instance-addr={ADDRESS}",
        f"--ring.instance-port={ring}",
        f"--server.listen-address={ADDRESS}:{api}",
    )


@pytest.fixture
def folder() -> Iterator[Path]:
    """A folder that every user can reach; pytest's own are for root."""
    with TemporaryDirectory() as made:
        yield Path(made)


async def test_root_commands_leave_storage_owned_by_the_server_user(folder: Path) -> None:
    program, flags, own = server(), installed(folder), folder / "own"
    own.mkdir(mode=0o700)
    key = pyrage.x25519.Identity.generate()
    (own / "key").write_text(str(key))

    async def command(*words: str) -> str:
        with trio.fail_after(120):
            if program[0] == sys.executable:  # a fork starts its own Python again, as the server's user
                done = await completed([*words, *flags], folder=folder, env=ENVIRONMENT)
            else:
                done = await trio.run_process(
                    [*program, *words, *flags], env=ENVIRONMENT, capture_stdout=True, capture_stderr=True, check=False
                )
        output = (done.stdout + done.stderr).decode()
        assert done.returncode == 0, output
        return output

    def of_others() -> list[Path]:
        return [path for path in (folder / "state").rglob("*") if path.lstat().st_uid != USER]

    async def works() -> bool:
        with suppress(httpx.TransportError):
            return (await get(f"http://{flags[-1].partition('=')[2]}/ready")).status_code == 200
        return False

    node = Program(argv=(*AS_USER, *program, *flags), folder=folder, env=ENVIRONMENT)
    node.start()
    try:
        with trio.fail_after(60):
            while "storage create" not in node.log():  # noqa: ASYNC110 it waits for the other member
                await trio.sleep(0.2)
        assert "can join it later" in await command("storage", "create")
        await eventually(works)
        await command("storage", "snapshot", str(own))
        backup = ("backup", str(own / "backup"), f"--backup.recipient={key.to_public()}")
        await command(*backup)
        assert of_others() == []
        await node.stop()
        await command(*backup)
        assert of_others() == []
        shutil.rmtree(folder / "state" / "storage")
        await command("restore", str(own / "backup"), f"--backup.identity-file={own}/key")
        assert of_others() == []
        assert {file.stat().st_uid for file in own.iterdir()} == {0}
        for left in ("without", "tmp"):  # by commands of earlier releases
            shutil.rmtree(folder / "state" / "storage" / left, ignore_errors=True)
            (folder / "state" / "storage" / left).unlink(missing_ok=True)
            (folder / "state" / "storage" / left).touch(mode=0o600)
        node.start()
        await eventually(works)
        await node.stop()
        os.chown(folder / "state" / "storage" / "data" / "complete", 0, 0)
        node.start()
        with trio.fail_after(60):
            while node.alive:  # noqa: ASYNC110 it ends by itself
                await trio.sleep(0.1)
        assert "complete belongs to root, but the server runs as" in node.log()
    finally:
        node.kill()

"""Tests plugin sessions: records that exist only as long as the process that wrote them."""

from __future__ import annotations

import hashlib
import sys
from pathlib import Path

import pytest
import trio

from acme_manager.common.config.model import Plugin
from acme_manager.common.errors import DnsFailed
from acme_manager.server.dns.plugin import DnsPluginSessions, PluginDnsProvider
from tests.integration.dns.shipped import runner
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.unit.common.sandbox.programs import runs

BEGIN = """
import json, os, socket, sys
request = json.loads(sys.stdin.readline())
path = os.environ["ZONE_FILE"]
def hold():
    open(path, "w").write(request["value"])
    connection = socket.socket(socket.AF_UNIX)
    connection.connect(request["socket"])
    connection.recv(1)
    os.remove(path)
"""
NAME = "_acme-challenge.example.test"


async def no_zone(_name: str) -> str:
    return "example.test"


def provider(folder: Path, body: str, timeout: float = 20.0) -> PluginDnsProvider:
    path = folder / "plugin.py"
    path.write_text(BEGIN + body)
    path.chmod(0o755)
    plugin = Plugin(
        name="holding",
        path=path,
        checksum=hashlib.sha256(path.read_bytes()).hexdigest(),
        timeout=timeout,
        env={"ZONE_FILE": str(folder / "zone")},
    )
    return PluginDnsProvider(
        plugin=plugin,
        runner=runner(),
        find_zone=no_zone,
        interpreter=(sys.executable, "-I"),
        sessions=DnsPluginSessions(),
    )


async def test_a_record_is_there_until_it_is_removed(tmp_path: Path) -> None:
    holding = provider(tmp_path, "hold()")
    async with holding.open_session_scope():
        await holding.put_txt(NAME, "one")
        await holding.put_txt(NAME, "one")
        assert (tmp_path / "zone").read_text() == "one"
        await holding.remove_txt(NAME, "one")
        assert not (tmp_path / "zone").exists()


async def test_record_is_removed_after_order_is_cancelled(tmp_path: Path) -> None:
    holding = provider(tmp_path, "hold()")
    with trio.CancelScope() as order:
        async with holding.open_session_scope():
            await holding.put_txt(NAME, "one")
            order.cancel()
            try:
                await trio.sleep_forever()
            finally:
                with trio.move_on_after(WAIT_TIMEOUT_SECONDS, shield=True):
                    await holding.remove_txt(NAME, "one")
    assert not (tmp_path / "zone").exists()


async def test_open_sessions_end_with_their_scope(tmp_path: Path) -> None:
    holding = provider(tmp_path, "hold()\nimport time\ntime.sleep(3600)")
    zone_file = str(tmp_path / "zone")  # the path is in the environment of this plugin only
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        async with holding.open_session_scope():
            await holding.put_txt(NAME, "one")
            assert runs(zone_file)
    assert runs(zone_file) == []


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("body", "error"),
    [
        ('print(\'{"error": "no such zone", "cause": "zone"}\')\nsys.exit(1)', "no such zone"),
        ("sys.exit(0)", "exited without keeping the TXT record"),
        ("import time\ntime.sleep(3600)", "did not create the TXT record .* within 0.5 s"),
    ],
)
async def test_a_record_that_was_not_written_is_an_error(tmp_path: Path, body: str, error: str) -> None:
    holding = provider(tmp_path, body, timeout=0.5 if "sleep" in body else 20.0)
    async with holding.open_session_scope():
        with pytest.raises(DnsFailed, match=error):
            await holding.put_txt(NAME, "one")


async def test_session_process_crash_is_reported_on_removal(tmp_path: Path) -> None:
    holding = provider(tmp_path, "os.remove = lambda _: os.kill(os.getpid(), 9)\nhold()")
    async with holding.open_session_scope():
        await holding.put_txt(NAME, "one")
        with pytest.raises(DnsFailed, match="failed to change the TXT record"):
            await holding.remove_txt(NAME, "one")

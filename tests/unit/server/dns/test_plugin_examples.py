"""Tests that the examples in docs/reference/plugin-protocol.md work as documented."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
import trio
from structlog.testing import capture_logs

from acme_manager.common.config.model import Plugin
from acme_manager.common.errors import DnsFailed
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.server.dns.plugin import PluginDnsProvider, parse_plugin_description
from scripts.support.markdown_pages import blocks
from tests.fakes.dns import MemoryLookup
from tests.fakes.plugins import plugin, plugin_runner

DNS, HOOK = (block.text for block in blocks("docs/reference/plugin-protocol.md") if block.run == "tested")
NAME = "_acme-challenge.example.com"


def example(folder: Path, text: str, **env: str) -> Plugin:
    first, _, body = text.partition("\n")
    return plugin(folder, body, first=first, env=env)


def provider(plugin: Plugin) -> PluginDnsProvider:
    return PluginDnsProvider(
        plugin=plugin, runner=plugin_runner(), find_zone=MemoryLookup({}, ("example.com",)).find_zone
    )


def test_examples_have_at_most_22_lines() -> None:
    assert max(text.count("\n") for text in (DNS, HOOK)) <= 22


async def test_dns_example_describes_itself(tmp_path: Path) -> None:
    result = await plugin_runner().run(example(tmp_path, DNS, API_TOKEN="t"), "describe", ["describe"])
    description = parse_plugin_description(result.output)
    assert description is not None
    assert len(description.required) == 1
    with capture_logs() as logs:
        result = await plugin_runner().run(example(tmp_path, DNS, API_TOKEN="t"), "nonsense", ["nonsense"])
    assert result.returncode > 0
    assert "usage:" in logs[0]["stderr"]


@asynccontextmanager
async def api(status: int, requests: list[str]) -> AsyncIterator[str]:
    """Run an HTTP server that responds to each request with `status`, and yield its URL."""

    async def respond(stream: trio.SocketStream) -> None:
        requests.append((await stream.receive_some(65536)).decode())
        await stream.send_all(f"HTTP/1.1 {status} X\r\nContent-Length: 0\r\nConnection: close\r\n\r\n".encode())
        await stream.aclose()

    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    async with run_in_background(partial(trio.serve_listeners, respond, [listener])):
        yield f"http://127.0.0.1:{listener.socket.getsockname()[1]}"


@pytest.mark.exhaustive
async def test_dns_example_calls_api_and_reports_error_statuses(tmp_path: Path) -> None:
    requests: list[str] = []
    async with api(200, requests) as url:
        writer = provider(example(tmp_path, DNS, API_TOKEN="planted", API_URL=url))
        await writer.put_txt(NAME, "one")
        await writer.remove_txt(NAME, "one")
    assert [text.split(" HTTP")[0] for text in requests] == [f"PUT /txt/{NAME}.", f"DELETE /txt/{NAME}."]
    assert all("Authorization: Bearer planted" in text and text.endswith("value=one") for text in requests)
    for status, message in ((403, "does not accept the token"), (500, "answered with status 500")):
        async with api(status, requests) as url:
            with pytest.raises(DnsFailed, match=message):
                await provider(example(tmp_path, DNS, API_TOKEN="planted", API_URL=url)).put_txt(NAME, "one")
    with pytest.raises(DnsFailed, match="answered with status 000"):
        await provider(example(tmp_path, DNS, API_TOKEN="t", API_URL=url)).put_txt(NAME, "one")


@pytest.mark.parametrize(
    ("names", "passes"),
    [
        ("www.example.com,example.com", True),
        ("*.example.com", True),
        ("www.example.com,evil.test", False),
        ("badexample.com", False),
    ],
)
async def test_hook_example_rejects_foreign_domains(tmp_path: Path, names: str, passes: bool) -> None:
    result = await plugin_runner().run(example(tmp_path, HOOK), "hook", [names, "letsencrypt", "dns"])
    assert (result.returncode == 0) is passes


async def test_lego_exec_script_works_unchanged(tmp_path: Path) -> None:
    records = tmp_path / "records"
    script = f"""
case "$1" in
    present) echo "$2 $3" >>{records} ;;
    cleanup) sed -i "/^$2 $3$/d" {records} ;;
    *) exit 1 ;;
esac"""
    writer = provider(plugin(tmp_path, script))
    await writer.put_txt(NAME, "one")
    assert records.read_text() == f"{NAME}. one\n"
    await writer.remove_txt(NAME, "one")
    assert records.read_text() == ""

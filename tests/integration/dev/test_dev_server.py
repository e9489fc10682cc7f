"""Runs `acme-manager-server --dev` as a user does, and checks its output, the commands that it prints, and its exit."""

from __future__ import annotations

import json
import os
import re
import signal
from contextlib import suppress
from functools import partial
from pathlib import Path
from zipfile import ZipFile

import httpx
import trio

from acme_manager.common.ports.issuance import IssuanceStep
from scripts.support.markdown_pages import pages
from tests.integration.dev.processes import until_gone
from tests.integration.dev.server import READY, SERVER, TIMEOUT_SECONDS, DevServer, dev_server
from tests.integration.site import case
from tests.support.manual import run_for_dev
from tests.support.program import free_port
from tests.support.tls import self_signed

FORMER_DATA = Path(__file__).parents[2] / "data" / "dev-data-1.zip"
ONE_OWNER_PAGE = "docs/certificates/dns-01.md"  # needs a server on which no other page has added an owner


async def paste_printed_commands(server: DevServer, home: Path) -> str:
    """Run the banner's commands in a new shell, and return the certificate that they have downloaded."""
    script = server.printed_commands + "test -s www.example.test.key\ncp www.example.test.crt ~/downloaded.crt"
    environ = {"PATH": os.environ["PATH"], "HOME": str(home), "TMPDIR": str(home)}
    await trio.run_process(["bash", "-ec", script], env=environ)
    return await trio.Path(home, "downloaded.crt").read_text()


async def call_api(server: DevServer, method: str, path: str, body: object = None) -> dict[str, str]:
    headers = {"Authorization": f"Bearer {server.variables['TOKEN']}"}
    async with httpx.AsyncClient(headers=headers, verify=False, trust_env=False, timeout=TIMEOUT_SECONDS) as client:
        response = await client.request(method, f"{server.variables['URL']}/api/v1/{path}", json=body)
    return response.raise_for_status().json()


async def issue(server: DevServer) -> dict[str, str]:
    return await call_api(server, "POST", "certificate", {"domain": "www.example.test", "issuer": "dev"})


async def read(server: DevServer, domain: str) -> dict[str, str]:
    return await call_api(server, "GET", f"certificate/dev/{domain}")


def left_in(folder: Path) -> list[str]:
    return [entry.name for entry in folder.iterdir()]


async def test_first_certificate_is_issued_and_printed_and_documented_commands_work(tmp_path: Path) -> None:
    async with dev_server(tmp_path / "tmp", command=True) as server:
        await server.listen(until=READY)
        for word in ("HTTP_PROXY", "VAULT_NAMESPACE", "does not work"):
            assert word not in server.output_text
        steps = re.findall(r"^demo\.example\.test: (.+?) [0-9.]+ s$", server.output_text, re.MULTILINE)
        assert steps == [step.value for step in IssuanceStep if step is not IssuanceStep.REVOKED]
        assert "names    demo.example.test" in server.output_text
        assert "issuer   ACME Manager development root" in server.output_text
        downloaded = await paste_printed_commands(server, tmp_path)
        assert downloaded.startswith((await read(server, "www.example.test"))["cert"])
        (certbot,) = re.findall(r"^ +(REQUESTS_CA_BUNDLE=(?:.+\\\n)+.+)$", server.output_text, re.MULTILINE)
        path = f"{SERVER.parent}:{os.environ['PATH']}"  # where the tests have their certbot
        done = await trio.run_process(
            ["bash", "-c", certbot], capture_stdout=True, capture_stderr=True, env={"PATH": path}
        )
        assert "Successfully received certificate" in done.stdout.decode()
        assert await run_for_dev(tmp_path, server.variables, [page for page in pages() if page != ONE_OWNER_PAGE])
        openbao = server.openbao
        assert await server.stop() == 0
    await until_gone(openbao)
    assert left_in(tmp_path / "tmp") == []


async def test_data_folder_preserves_state_and_survives_taken_ports(
    tmp_path: Path,
) -> None:
    options = ["--dev.data", str(tmp_path / "data")]
    async with dev_server(tmp_path / "tmp", *options) as first:
        await first.listen(until=READY)
        issued = await issue(first)
        assert await run_for_dev(tmp_path, first.variables, [ONE_OWNER_PAGE])
        assert await first.stop() == 0
    async with dev_server(tmp_path / "tmp", *options, "--dev.first-certificate=") as second:
        await second.listen(until=READY)
        assert (await read(second, "www.example.test"))["cert"] == issued["cert"]
        assert second.printed_commands == first.printed_commands
        assert "demo.example.test" not in second.output_text
        assert await second.stop(signal.SIGINT) == 0
    assert left_in(tmp_path / "tmp") == []
    ports = {int(port) for name, port in json.loads(state_of(tmp_path)).items() if name.endswith("_port")}
    async with trio.open_nursery() as nursery:
        for port in ports:
            await nursery.start(partial(trio.serve_tcp, hang_up, port, host="127.0.0.1"))
        async with dev_server(tmp_path / "tmp", *options, "--dev.first-certificate=late.example.test") as third:
            await third.listen(until=READY)
            assert "names    late.example.test" in third.output_text
            assert (await read(third, "demo.example.test"))["domain"] == "demo.example.test"
            with case("a killed server leaves no OpenBao running"):
                openbao = third.openbao
                os.kill(third.process.pid, signal.SIGKILL)
                third.process.wait(TIMEOUT_SECONDS)
                await until_gone(openbao)
        nursery.cancel_scope.cancel()


def state_of(tmp_path: Path) -> str:
    return (tmp_path / "data" / "state.json").read_text()


async def hang_up(stream: trio.SocketStream) -> None:
    await stream.aclose()


async def test_a_signal_during_the_start_cleans_up_too(tmp_path: Path) -> None:
    async with dev_server(tmp_path / "tmp") as server:
        with trio.fail_after(TIMEOUT_SECONDS):
            while not list((tmp_path / "tmp").glob("*/storage/log")):  # noqa: ASYNC110 there is no event to wait for
                await trio.sleep(0.005)
        assert await server.stop() == 0, server.output_text
    assert left_in(tmp_path / "tmp") == []


async def test_a_signal_before_it_is_ready_ends_it_quietly(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port()}"
    async with (
        dev_server(tmp_path / "tmp", f"--server.listen-address={address}") as server,
        httpx.AsyncClient() as asks,
    ):
        with trio.fail_after(TIMEOUT_SECONDS):
            while True:
                with suppress(httpx.TransportError):
                    await asks.get(f"http://{address}/ready")
                    break
                await trio.sleep(0.005)
        assert await server.stop(signal.SIGINT) == 0
    assert "Error" not in server.output_text
    assert "Press Ctrl-C" not in server.output_text


async def test_starts_with_data_of_an_early_release_self_signed_tls_and_invalid_first_certificate(
    tmp_path: Path,
) -> None:
    with ZipFile(FORMER_DATA) as former:
        former.extractall(tmp_path / "data")
    certificate, key = self_signed(tmp_path)
    flags = (f"--dev.data={tmp_path}/data", f"--server.tls-cert-file={certificate}", f"--server.tls-key-file={key}")
    async with dev_server(tmp_path / "tmp", *flags, "--dev.first-certificate=*.*.example.test") as server:
        await server.listen(until=READY)
        assert "The first certificate was not issued: POST /api/v1/certificate returned 400" in server.output_text
        assert (await read(server, "demo.example.test"))["domain"] == "demo.example.test"
        assert "BEGIN CERTIFICATE" in await paste_printed_commands(server, tmp_path)
        assert (await read(server, "www.example.test"))["domain"] == "www.example.test"
        assert await server.stop() == 0

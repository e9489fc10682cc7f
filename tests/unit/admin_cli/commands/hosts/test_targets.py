"""`host add` and the API answer with the command or the steps for a target."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from structlog.testing import capture_logs

from tests.unit.admin_cli.small_site import Site
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.api.socket_server import serving
from tests.unit.server.services.harness import ALICE, certificate_params

pytestmark = pytest.mark.exhaustive

ADD = "host add example.com"


@asynccontextmanager
async def open_site() -> AsyncIterator[Site]:
    with capture_logs():
        async with open_api() as api, serving(api.client.app) as server:
            await api.harness.certificates.request(ALICE, certificate_params(key_type="ec256"))
            yield Site(api, server.url)


async def test_target_is_only_a_flag_of_the_command() -> None:
    async with open_site() as site:
        assert "| sudo sh\n" in await site.run(ADD)
        assert "sh -s -- --target=java --yes\n" in await site.run(f"{ADD} --target java --unattended")
        output = await site.run(f"{ADD} --target synology --json")
        enrollment, _ = json.JSONDecoder().raw_decode(output)
        assert enrollment["install_command"].endswith("| sudo sh -s -- --target=synology")
        assert "--password-file=FILE" in output
        code = enrollment["enrollment_token"]
        script = await site.api.client.get(f"/install/{code}")
        admission = await site.api.client.post("/api/v1/invitation/host", json={"code": code, "host": "web-1"})
        for response in (script, admission):
            assert response.status_code == 200
            assert b"synology" not in await response.get_data()


async def test_no_enrollment_token_is_created_without_a_usable_command() -> None:
    async with open_site() as site:
        assert "synology" in await site.run("host list-targets nas")
        assert "Trust the root on Android" in await site.run(f"{ADD} --target laptop")
        assert "wacs.exe --baseuri" in await site.run(f"{ADD} --target simple-acme")
        assert "no install command" in await site.run(f"{ADD} --target laptop --unattended", expect=2)
        for target in ("laptop", "zyxel-gs1900", "files; id"):
            body = {"issuer": "test", "domain": "example.com", "target": target}
            response = await site.api.client.post("/api/v1/enrollments?owner=alice", json=body, headers=ADMIN)
            assert response.status_code == 400
        assert "No open install commands" in await site.run("host list-install-commands")


async def test_advice_for_a_target_that_needs_rsa_works() -> None:
    async with open_site() as site:
        refusal = await site.run(f"{ADD} --target zyxel-gs1900", expect=1)
        await site.run(refusal.split("`")[1].removeprefix("acme-manager ") + " --yes")
        assert "--target=zyxel-gs1900" in await site.run(f"{ADD} --target zyxel-gs1900")


async def test_terminal_asks_until_one_target_matches(monkeypatch: pytest.MonkeyPatch) -> None:
    answers = iter(["no such thing", "nas", "Podman"])
    monkeypatch.setattr("acme_manager.admin_cli.commands.hosts.install_commands.can_prompt", lambda: True)
    monkeypatch.setattr("acme_manager.admin_cli.commands.hosts.install_commands.is_terminal", lambda _stream: True)
    monkeypatch.setattr("click.prompt", lambda *_, **__: next(answers))
    async with open_site() as site:
        assert "--target=container\n" in await site.run(ADD)
        assert "sh -s -- --yes\n" in await site.run(f"{ADD} --unattended")

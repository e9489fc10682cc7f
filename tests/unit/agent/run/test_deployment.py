"""When a service's hook is repeated, and when silence is an outage. Each `host.run()` is a new agent, as with cron."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from unittest.mock import AsyncMock

import pytest
import trio

from acme_manager.agent.config_file.run_lock import lock_config_for_run
from acme_manager.agent.hooks.command import run_hook_command
from acme_manager.agent.run.apply import hooks as hooks_module
from acme_manager.agent.run.runner import COMMAND_FAILED, INCOMPLETE, OK
from acme_manager.agent.verification import verifier
from acme_manager.agent.verification.boot import Boot, read_current_boot
from acme_manager.agent.verification.last_check import read_last_checks
from tests.support.reloadable_service import ReloadableService, build_entry_settings, open_two_services
from tests.unit.agent.harness import Host, host

__all__ = ["host"]
pytestmark = pytest.mark.exhaustive

WWW = {"domain": "www.example.com", "issuer": "ca", "name": "www"}


@pytest.fixture(autouse=True)
def no_reload_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(verifier, "RELOAD_WAIT_SECONDS", 0)


@asynccontextmanager
async def deploy(host: Host, **settings: str) -> AsyncIterator[dict[str, ReloadableService]]:
    async with open_two_services(host.folder, host.certificates / "www") as services:
        host.configure(WWW | build_entry_settings(services) | settings, cmd_enabled=True)
        assert (await host.run()).problems == []
        assert [service.take_hook_runs() for service in services.values()] == [1, 1]
        yield services


async def run_after(host: Host, minutes: int) -> tuple[int, str]:
    """Return a later run's exit code, and the export's status."""
    host.clock.at += timedelta(minutes=minutes)
    result = await host.run()
    return result.exit_code, read_last_checks(host.runner().load_config().config)[f"{host.folder}/export"].status


def configure_hooks(host: Host, export_hook: str, **entry: object) -> None:
    export = {"folder": f"{host.folder}/export", "post_cmd_run": export_hook}
    host.configure({**WWW, "exports": [export], **entry}, cmd_enabled=True)


async def test_service_gets_ten_minutes_after_its_hook_and_a_retry_hides_no_outage(host: Host) -> None:
    async with deploy(host) as services:
        services["mail"].set_hook_behavior("starts slowly")
        host.server.renew_by_itself("www")
        assert [await run_after(host, minutes) for minutes in (0, 9)] == [(OK, "starting")] * 2
        assert services["mail"].take_hook_runs() == 1
        assert await run_after(host, 2) == (INCOMPLETE, "not served")
        services["mail"].start()
        assert await run_after(host, 60) == (OK, "served")
        assert services["mail"].take_hook_runs() == 1


async def test_service_gets_ten_minutes_after_a_boot(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    assert read_current_boot().id == read_current_boot().id != ""
    async with deploy(host) as services:
        services["mail"].stop()
        assert await run_after(host, 60) == (INCOMPLETE, "not served")
        services["mail"].start()
        await host.run()
        services["mail"].stop()
        monkeypatch.setattr(verifier, "read_current_boot", lambda: Boot(id="next", age_seconds=120))
        assert [(await run_after(host, minutes))[1] for minutes in (0, 7, 2)] == ["starting", "starting", "not served"]
        assert services["mail"].take_hook_runs() == 0


@pytest.mark.parametrize(("behavior", "exit_code"), [("works", OK), ("starts slowly", COMMAND_FAILED)])
async def test_hook_that_timed_out_is_not_repeated_once_it_has_worked(host: Host, monkeypatch, behavior, exit_code):
    async def run_and_time_out(command, *arguments) -> str:
        await run_hook_command(command, *arguments)
        return command.timeout_message

    async with deploy(host) as services:
        services["mail"].set_hook_behavior(behavior)
        monkeypatch.setattr(hooks_module, "run_hook_command", run_and_time_out)
        host.server.renew_by_itself("www")
        assert (await host.run()).exit_code == exit_code
        await run_after(host, 9)
        services["mail"].start()
        assert [await run_after(host, 60) for _ in range(2)] == [(OK, "served")] * 2
        assert [service.take_hook_runs() for service in services.values()] == [1, 1]


@pytest.mark.parametrize(
    ("hook", "attempts"),
    [("systemctl try-restart app", 3), ("docker restart app", 3), ("systemctl reload app", 6)],
)
async def test_only_our_restart_hooks_back_off_after_an_error(host: Host, monkeypatch, hook: str, attempts: int):
    run_command = AsyncMock(return_value="'program' exited with code 1")
    monkeypatch.setattr(hooks_module, "run_hook_command", run_command)
    configure_hooks(host, hook)
    for _ in range(6):
        exit_code, status = await run_after(host, 4)
        assert (exit_code != OK, status) == (True, "reload failed")
        assert "reload_failed" in [step["code"] for step in host.server.reports[-1]["manual_steps"]]
    assert run_command.call_count == attempts


async def test_identical_hooks_run_once_and_exports_come_last(host: Host, monkeypatch) -> None:
    run_command = AsyncMock(return_value="")
    monkeypatch.setattr(hooks_module, "run_hook_command", run_command)
    hooks = ["export", "export", "own", "common"]
    exports = [{"folder": f"{host.folder}/{index}", "post_cmd_run": hook} for index, hook in enumerate(hooks)]
    host.configure({**WWW, "post_cmd_run": "own", "exports": exports}, cmd_enabled=True, post_cmd_run="common")
    await host.run()
    calls = [(call.args[0].text, call.args[1]) for call in run_command.call_args_list]
    assert calls == [("own", ["www"]), ("common", ["www"]), ("export", ["www"])]


@pytest.mark.parametrize("fails_in_export", [True, False])
async def test_export_causes_no_rollback_and_gets_no_rejected_version(host: Host, fails_in_export: bool) -> None:
    configure_hooks(host, "true")
    await host.run()
    old = host.text("www.crt")
    failing = host.only_with("www")
    export_hook, own_hook = (failing, "true") if fails_in_export else ("true", failing)
    configure_hooks(host, export_hook, post_cmd_run=own_hook, rollback=True)
    new = host.server.renew_by_itself("www").cert
    assert (await host.run()).exit_code == COMMAND_FAILED
    assert (host.folder / "export/fullchain.pem").read_text().startswith(new if fails_in_export else old)


async def test_agent_waits_while_a_command_deploys_a_service(host: Host) -> None:
    host.configure(WWW)
    async with lock_config_for_run(host.runner().flags.config_path, exclusive=True):
        with trio.move_on_after(0.5):
            await host.run()
    assert host.server.calls == []
    assert (await host.run()).exit_code == OK


async def test_tls_version_that_a_new_key_type_locks_out_is_a_failure(host: Host) -> None:
    async with deploy(host, key_type="rsa2048") as services:
        services["mail"].ciphers = "aRSA"
        services["web"].ciphers = "aDSS"  # TLS 1.2 has not worked before either
        host.configure({**WWW, **build_entry_settings(services), "key_type": "ec256"}, cmd_enabled=True)
        assert [await run_after(host, 60) for _ in range(2)] == [(INCOMPLETE, "not served")] * 2
        assert "refuses TLS 1.2" in host.server.reports[-1]["certificates"][0]["served"]["why"]
        services["mail"].ciphers = "aRSA:aECDSA"
        assert await run_after(host, 5) == (OK, "served")
        assert services["mail"].take_hook_runs() == 1

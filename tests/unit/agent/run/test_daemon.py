"""The agent as a service: run triggers, intervals and shutdown."""

from __future__ import annotations

import os
import signal
from collections.abc import AsyncIterator
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import attrs
import pytest
import trio
from msgspec.structs import replace

from acme_manager.agent.files.layout import STATE_FILE_NAME
from acme_manager.agent.run import daemon as client_agent
from acme_manager.agent.run.daemon import AgentService, run_agent_service
from acme_manager.agent.run.runner import INCOMPLETE, OK, AgentRunner, AgentRunResult
from acme_manager.common.errors import ConfigInvalid
from acme_manager.common.sandbox.run import become_subreaper
from acme_manager.common.util.systemd import SystemdNotifier
from acme_manager.domain.certificates.certificate import encode_quoted_text
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.unit.agent.harness import Host, host
from tests.unit.common.util.fake_systemd import FakeSystemd

__all__ = ["host"]

WWW = {"domain": "www.example.com", "issuer": "ca"}


def agent_of(host: Host, **flags: object) -> AgentService:
    runner = host.runner(**flags)
    return AgentService(runner=runner)


async def signals(*numbers: int) -> AsyncIterator[int]:
    for number in numbers:
        await trio.lowlevel.checkpoint()
        yield number


@pytest.mark.parametrize(
    ("failures", "max_delay"), [(0, 300.0), (1, 5.0), (2, 10.0), (4, 40.0), (9, 300.0), (1000, 300.0)]
)
def test_failed_run_is_retried_sooner_with_jitter(host: Host, failures: int, max_delay: float) -> None:
    agent = agent_of(host)
    delays = {agent.compute_next_run_delay(failures) for _ in range(50)}
    least = 0.5 if failures else 0.9
    assert all(least * max_delay <= pause <= max_delay for pause in delays)
    assert len(delays) > 1


async def until_a_run_was_good(host: Host) -> None:
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        while not host.counted("client_last_run_timestamp_seconds"):  # noqa: ASYNC110 a metric has no event
            await trio.sleep(0.01)


async def test_result_of_the_last_run_is_sent_to_systemd(host: Host, tmp_path: Path) -> None:
    host.configure()
    agent = agent_of(host)
    with closing(FakeSystemd(str(tmp_path / "notify"))) as systemd:
        agent.systemd = SystemdNotifier(systemd.environ)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(agent.run_until_stopped)
            messages = systemd.new_messages()
            with trio.fail_after(WAIT_TIMEOUT_SECONDS):
                while len(messages) < 2:
                    await trio.sleep(0.01)
                    messages += systemd.new_messages()
            await agent.handle_signals(signals(signal.SIGHUP, signal.SIGTERM))
        messages += systemd.new_messages()
    assert messages[:2] == [
        {"READY": "1", "STATUS": "the first run is in progress"},
        {"STATUS": "last run: no problems"},
    ]
    assert [next(iter(message)) for message in messages[2:]] == ["RELOADING", "READY", "STOPPING"]


@pytest.mark.exhaustive
async def test_reload_forces_a_retry_once_a_server_responds(
    host: Host, monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.abc.Clock
) -> None:
    """Until then, runs do not repeat failed actions, such as logins that can lock an account."""
    host.configure(WWW)
    agent, runs, run = agent_of(host), list[bool](), AgentRunner.plan_and_apply

    async def noted(runner: AgentRunner, *, forced: bool, **options: bool) -> AgentRunResult:
        runs.append(forced)
        host.server.away = len(runs) < 4
        if len(runs) == 6:
            agent.stopping.set()
        return await run(runner, forced=forced, **options)

    monkeypatch.setattr(AgentRunner, "plan_and_apply", noted)
    await agent.handle_signals(signals(signal.SIGHUP))
    await agent.run_until_stopped()
    assert runs == [True, False, False, False, True, False]


@pytest.mark.exhaustive
async def test_edit_ends_the_backoff_of_one_service_and_a_signal_that_of_all(host: Host, monkeypatch) -> None:
    run_command = AsyncMock(return_value="'docker' exited with code 1")
    monkeypatch.setattr("acme_manager.agent.run.apply.hooks.run_hook_command", run_command)
    agent = agent_of(host)

    async def list_restarts(container: str) -> list[str]:
        export = {"folder": f"{host.folder}/export", "post_cmd_run": f"docker restart {container}"}
        host.configure({**WWW, "post_cmd_run": "docker restart web", "exports": [export]}, cmd_enabled=True)
        run_command.reset_mock()
        await agent._run_and_log_errors(forced=True, cleanup=False)
        return [call.args[0].arguments[-1] for call in run_command.call_args_list]

    assert await list_restarts("typo") == ["web", "typo"]
    assert await list_restarts("mail") == ["mail"]
    await agent.handle_signals(signals(signal.SIGHUP))
    assert await list_restarts("mail") == ["web", "mail"]


@pytest.mark.exhaustive
async def test_run_failures_are_reported_until_a_run_succeeds(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    host.configure(WWW)
    agent, record = agent_of(host), host.certificates / STATE_FILE_NAME
    await agent._run_and_log_errors(forced=False, cleanup=False)
    (installed,) = host.server.reports[-1]["certificates"]
    saved_record = record.rename(host.folder / "kept")
    record.symlink_to(record)
    await agent._run_and_log_errors(forced=False, cleanup=False)
    last = host.server.reports[-1]
    assert (last["certificates"], last["undone"]) == (
        [installed],
        [f"run failed: [Errno 40] Too many levels of symbolic links: '{record}'"],
    )
    record.unlink()
    saved_record.rename(record)
    await agent._run_and_log_errors(forced=False, cleanup=False)
    assert "undone" not in host.server.reports[-1]

    monkeypatch.setattr(
        "acme_manager.agent.run.runner.add_local_host_state", Mock(side_effect=RuntimeError("a mistake"))
    )
    await agent_of(host)._run_and_log_errors(forced=False, cleanup=False)  # the first one after an update
    last = host.server.reports[-1]
    assert last["certificates"][0]["fingerprint"] == installed["fingerprint"]
    assert last["undone"] == ["run failed: RuntimeError: a mistake"]


async def test_signals_trigger_a_run_and_stop_the_service(host: Host) -> None:
    host.configure()
    agent = agent_of(host)
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(agent.run_until_stopped)  # returns after the stop signal
            await until_a_run_was_good(host)
            host.configure(WWW)
            await agent.handle_signals(signals(signal.SIGUSR1))
            while not host.server.stored:  # noqa: ASYNC110 the server has none
                await trio.sleep(0.01)
            await agent.handle_signals(signals(signal.SIGTERM))
    assert host.server.calls == ["create"]


async def test_orphaned_processes_are_reaped(host: Host) -> None:
    """As process 1 of a container, the agent becomes the parent of all orphans."""
    become_subreaper()
    gate, pid = host.folder / "gate", host.folder / "pid"
    os.mkfifo(gate)
    left = f"(read line < {gate}) & echo $! > {pid}"
    host.configure(WWW, cmd_enabled=True, post_cmd_run=f"sh -c '{left}'")
    agent = agent_of(host)
    with trio.fail_after(60), trio.open_signal_receiver(signal.SIGCHLD) as signals:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(agent.handle_signals, signals)
            nursery.start_soon(agent.run_until_stopped)
            await until_a_run_was_good(host)
            orphan = Path("/proc") / pid.read_text().strip()
            assert orphan.exists()
            await trio.to_thread.run_sync(gate.write_text, "go on\n")
            while orphan.exists():  # noqa: ASYNC110 its end has no event
                await trio.sleep(0.01)
            nursery.cancel_scope.cancel()


async def test_config_change_triggers_a_run(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("acme_manager.agent.run.daemon._CONFIG_POLL_INTERVAL_SECONDS", 0.01)
    host.configure()
    agent = agent_of(host)
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(agent.watch_config_files)
            number = 0
            while not agent.wakeup.notify_count:  # the first poll may come after a change
                number += 1
                host.configure({**WWW, "labels": f"n={number}"})
                await trio.sleep(0.05)
            nursery.cancel_scope.cancel()


async def test_device_password_change_triggers_a_run(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("acme_manager.agent.run.daemon._CONFIG_POLL_INTERVAL_SECONDS", 0.01)
    password = host.folder / "password"
    password.write_text("old")
    env = {"SSH_HOST": "nas", "SSHPASS": f"file:{password}"}
    host.configure(destinations=[{"name": "nas", "program": "ssh", "env": env}])
    agent = agent_of(host)
    await agent.runner.plan_and_apply()
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(agent.watch_config_files)
            while not agent.wakeup.notify_count:  # the first poll may come after a change
                password.write_text(f"{password.read_text()}!")
                await trio.sleep(0.05)
            nursery.cancel_scope.cancel()


async def test_a_reload_after_a_change_makes_one_run(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    """A second run would repeat failed orders."""
    polled_paths, get_fingerprints = list[Path](), client_agent.get_file_fingerprints
    monkeypatch.setattr(client_agent, "_CONFIG_POLL_INTERVAL_SECONDS", 0.01)
    monkeypatch.setattr(
        client_agent, "get_file_fingerprints", lambda path: polled_paths.append(path) or get_fingerprints(path)
    )
    host.configure()
    agent = agent_of(host)
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(agent.watch_config_files)
            while len(polled_paths) < 2:  # noqa: ASYNC110 a look has no event
                await trio.sleep(0.01)
            host.configure(WWW)
            await agent.handle_signals(signals(signal.SIGHUP))
            rings, last = agent.wakeup.notify_count, len(polled_paths)
            while len(polled_paths) < last + 5:  # noqa: ASYNC110
                await trio.sleep(0.01)
            nursery.cancel_scope.cancel()
    assert agent.wakeup.notify_count == rings


async def test_invalid_config_changes_only_a_metric(host: Host) -> None:
    host.configure(WWW)
    assert (await host.run()).exit_code == OK
    (host.folder / "client-config.yml").write_text("common: 1")
    agent = agent_of(host, check_config_interval=0.001)
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(agent.run_until_stopped)
            while not host.counted("certificate_config_error"):  # noqa: ASYNC110 a metric has no event
                await trio.sleep(0.01)
            agent.stopping.set()
    assert host.counted("certificate_config_error") == 1
    assert (host.certificates / "ca/www.example.com.crt").exists()


@pytest.mark.exhaustive
@pytest.mark.parametrize("text", ["common: 1", "certificate: [{", "", None])
async def test_a_service_goes_on_with_the_last_configuration_but_deletes_nothing(host: Host, text: str | None) -> None:
    other = {**WWW, "domain": "other.example.org"}
    host.configure(WWW, other)
    runner, file = host.runner(), host.folder / "client-config.yml"
    assert (await runner.plan_and_apply()).exit_code == OK
    host.configure(WWW, delay_before_delete="1h")
    assert (await runner.plan_and_apply()).exit_code == OK
    file.unlink() if text is None else host.write(text)
    host.clock.at += timedelta(hours=2)
    renewed = host.server.renew_by_itself("ca/www.example.com")
    outcome = await runner.plan_and_apply()
    assert (outcome.exit_code, host.counted("certificate_config_error")) == (INCOMPLETE, 1)
    assert str(file) in outcome.problems[0]
    assert host.text("ca/www.example.com.crt") == renewed.cert
    assert host.server.stored.keys() == {"ca/www.example.com", "ca/other.example.org"}
    host.configure(WWW)
    assert (await runner.plan_and_apply()).exit_code == OK
    assert host.counted("certificate_config_error") == 0
    assert host.server.stored.keys() == {"ca/www.example.com"}


async def test_a_service_opens_vault_once_for_all_runs(host: Host, nursery: trio.Nursery) -> None:
    runner = host.runner()
    runner.keep_resources_between_runs(nursery)
    host.configure(WWW, backup=True)
    for _ in range(2):
        assert (await runner.plan_and_apply()).exit_code == OK
    assert host.vault.opened == 1


async def test_pull_mode_does_not_start_without_certificate_dir(host: Host) -> None:
    host.configure(certificate_deploy=False, certificate_dir=None)
    with trio.fail_after(WAIT_TIMEOUT_SECONDS), pytest.raises(ConfigInvalid):
        await run_agent_service(host.runner(pull_only=True, listen_address=""), host.registry)


async def test_in_pull_mode_certificates_of_acme_clients_stay_with_their_clients(host: Host) -> None:
    host.configure(WWW, backup=True)
    await host.run()
    ((key, stored),) = host.server.stored.items()
    theirs = replace(
        stored.certificate, name="theirs", quoted_csr=encode_quoted_text("of its host"), acme_account="an account"
    )
    host.server.stored["theirs"] = attrs.evolve(stored, certificate=replace(theirs, uid="theirs"))
    host.configure(certificate_dir=str(host.folder / "puller"))
    outcome = await host.run(pull_only=True)
    assert outcome.exit_code == OK
    assert (host.folder / "puller" / f"{key}.crt").exists()

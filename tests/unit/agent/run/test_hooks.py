"""Post commands are retried until they succeed, regardless of interruptions."""

from __future__ import annotations

import errno
import json
import os
import stat
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import attrs
import pytest
import trio

from acme_manager.agent.cli.subcommands import AgentSubcommands
from acme_manager.agent.files.formats import key_matches_csr
from acme_manager.agent.run.apply.hooks import HookRunner
from acme_manager.agent.run.apply.installer import CertificateInstaller
from acme_manager.agent.run.plan.model import StepAction
from acme_manager.agent.run.runner import COMMAND_FAILED, INCOMPLETE, OK, UNREACHABLE
from acme_manager.agent.server.errors import ServerUnavailable
from acme_manager.domain.certificates.keys import hash_pem_text
from tests.unit.agent.fake_server import Server
from tests.unit.agent.harness import Host, fill, host

pytestmark = pytest.mark.exhaustive

__all__ = ["host"]

WWW: dict[str, Any] = {"domain": "www.example.com", "issuer": "ca"}
OTHER: dict[str, Any] = {"domain": "other.example.com", "issuer": "ca"}
NAME, OTHERS_NAME = "ca/www.example.com", "ca/other.example.com"
RECORD = ".acme-manager-client.json"


def noting(file: Path, *, then: str = "true") -> str:
    """Return a command that appends the changed certificates to a file."""
    return f"sh -c 'echo $ACME_MANAGER_CHANGED >> {file}; {then}'"


async def test_a_command_that_failed_runs_again_until_it_succeeds(host: Host) -> None:
    common, own, broken = (host.folder / name for name in ("common", "own", "broken"))
    broken.touch()
    certificate = {**WWW, "post_cmd_run": noting(own)}
    command = noting(common, then=f"test ! -e {broken}")
    host.configure(certificate, cmd_enabled=True, post_cmd_run=command)
    assert [(await host.run()).exit_code for _ in range(2)] == [COMMAND_FAILED, COMMAND_FAILED]
    (undone,) = host.server.reports[-1]["undone"]
    (step,) = host.server.reports[-1]["manual_steps"]
    assert (step["code"], step["certificate"]) == ("reload_failed", NAME)
    failed = "'sh -c echo … ; test …' exited with code 1"
    assert undone.startswith(
        f"{NAME}: services may still use an earlier version of the certificate, because {failed}: "
    )
    host.server.away = True
    assert (await host.run()).exit_code == UNREACHABLE
    host.server.away = False
    broken.unlink()
    assert [(await host.run()).exit_code for _ in range(2)] == [OK, OK]
    assert "undone" not in host.server.reports[-1]
    assert common.read_text() == f"{NAME}\n" * 4
    assert own.read_text() == f"{NAME}\n"  # it succeeded the first time


async def test_a_command_that_succeeds_while_the_disk_is_full_is_not_repeated(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    hook_log, agent = host.folder / "told", host.runner()
    host.configure(WWW, cmd_enabled=True, post_cmd_run=noting(hook_log))
    with monkeypatch.context() as disk:
        fill(disk)
        for _ in range(3):
            await agent.plan_and_apply()
            host.clock.at += timedelta(minutes=5)
    assert [(await agent.plan_and_apply()).exit_code, (await host.run()).exit_code] == [OK, OK]
    assert hook_log.read_text() == f"{NAME}\n"
    host.server.renew_by_itself(NAME)
    await agent.plan_and_apply()
    assert hook_log.read_text() == f"{NAME}\n" * 2


async def run_until(host: Host, monkeypatch: pytest.MonkeyPatch, owner: type, method: str) -> None:
    """Run the agent, and abort the run when it calls the given method."""
    with monkeypatch.context() as dying, trio.CancelScope() as process:

        async def killed(*_: object) -> None:
            process.cancel()
            await trio.lowlevel.checkpoint()

        dying.setattr(owner, method, killed)
        await host.run()
    assert process.cancelled_caught


async def test_a_command_that_was_not_reached_runs_after_the_restart(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    hook_log = host.folder / "told"
    host.configure(WWW, cmd_enabled=True, post_cmd_run=noting(hook_log))
    await run_until(host, monkeypatch, HookRunner, "run_post_commands")
    assert not hook_log.exists()
    assert (await host.run()).exit_code == OK
    assert hook_log.read_text() == f"{NAME}\n"


async def test_failed_command_is_retried_after_the_state_file_is_lost(host: Host) -> None:
    hook_log, broken = host.folder / "told", host.folder / "broken"
    broken.touch()
    host.configure(WWW, cmd_enabled=True, post_cmd_run=noting(hook_log, then=f"test ! -e {broken}"))
    assert (await host.run()).exit_code == COMMAND_FAILED
    (host.certificates / RECORD).unlink()
    broken.unlink()
    assert [(await host.run()).exit_code for _ in range(2)] == [OK, OK]
    assert hook_log.read_text() == f"{NAME}\n" * 2


async def test_a_command_also_runs_where_folders_can_not_be_flushed(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fsync(descriptor: int) -> None:
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            raise OSError(errno.EINVAL, "Invalid argument")

    monkeypatch.setattr(os, "fsync", fsync)
    host.configure(WWW, cmd_enabled=True, post_cmd_run=noting(hook_log := host.folder / "told"))
    assert (await host.run()).exit_code == OK
    assert hook_log.read_text() == f"{NAME}\n"


async def test_skipped_command_runs_once_when_commands_are_enabled(host: Host) -> None:
    hook_log = host.folder / "told"
    host.configure(WWW, cmd_enabled=False, post_cmd_run=noting(hook_log))
    assert [(await host.run()).exit_code for _ in range(2)] == [OK, OK]
    assert not hook_log.exists()
    host.configure(WWW, cmd_enabled=True, post_cmd_run=noting(hook_log))
    await host.run()
    assert hook_log.exists()
    hook_log.unlink()
    await host.run()
    assert not hook_log.exists()


async def test_a_version_whose_installation_was_interrupted_is_rolled_back_once(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    rolling = {**WWW, "rollback": True}
    host.configure(rolling)
    await host.run()
    old, command = host.text(f"{NAME}.crt"), host.only_with(NAME)
    host.server.renew_by_itself(NAME)
    await run_until(host, monkeypatch, CertificateInstaller, "_write_state_entry")
    assert host.text(f"{NAME}.crt") != old
    host.configure(rolling, cmd_enabled=True, post_cmd_run=command)
    assert (await host.run()).exit_code == COMMAND_FAILED
    assert host.text(f"{NAME}.crt") == old
    assert {result.step.action for result in (await host.run()).step_results} == {StepAction.KEEP}


async def test_the_command_for_a_deleted_certificate_runs_again_too(host: Host) -> None:
    hook_log = host.folder / "told"
    host.configure(WWW, OTHER)
    await host.run()
    host.configure(OTHER, cmd_enabled=True, post_cmd_run="false")
    assert (await host.run()).exit_code == COMMAND_FAILED
    assert list(host.server.stored) == [OTHERS_NAME]
    host.configure(OTHER, cmd_enabled=True, post_cmd_run=noting(hook_log))
    assert [(await host.run()).exit_code for _ in range(2)] == [OK, OK]
    assert hook_log.read_text() == f"{NAME}\n"


async def test_no_command_runs_if_nothing_could_be_installed(host: Host) -> None:
    hook_log = host.folder / "told"
    host.configure({**WWW, "owner": "no-such-user"}, cmd_enabled=True, post_cmd_run=noting(hook_log))
    assert [(await host.run()).exit_code for _ in range(2)] == [INCOMPLETE, INCOMPLETE]
    assert not hook_log.exists()


async def test_a_rollback_ends_the_retries_only_for_the_certificates_that_were_rolled_back(host: Host) -> None:
    hook_log = host.folder / "told"
    rolling = {**WWW, "rollback": True}
    host.configure(rolling, OTHER)
    await host.run()
    host.server.renew_by_itself(NAME)
    host.server.renew_by_itself(OTHERS_NAME)
    command = noting(hook_log, then='test "$ACME_MANAGER_CHANGED" = ' + NAME)
    host.configure(rolling, OTHER, cmd_enabled=True, post_cmd_run=command)
    assert (await host.run()).exit_code == COMMAND_FAILED
    assert set(json.loads(host.text(RECORD))["commands"]) == {OTHERS_NAME}


async def test_a_version_that_was_rolled_back_is_tried_again_after_a_day(host: Host) -> None:
    rolling = {**WWW, "rollback": True}
    host.configure(rolling)
    await host.run()
    old = host.text(f"{NAME}.crt")
    new = host.server.renew_by_itself(NAME).cert
    host.configure(rolling, cmd_enabled=True, post_cmd_run=host.only_with(NAME))
    assert (await host.run()).exit_code == COMMAND_FAILED
    assert host.text(f"{NAME}.crt") == old
    host.configure(rolling, cmd_enabled=True, post_cmd_run="true")
    host.clock.at += timedelta(hours=23)
    await host.run()
    assert host.text(f"{NAME}.crt") == old
    host.clock.at += timedelta(hours=1)
    assert (await host.run()).exit_code == OK
    assert host.text(f"{NAME}.crt") == new


async def test_new_version_stays_if_the_command_also_fails_with_the_previous_version(host: Host) -> None:
    rolling, tried = {**WWW, "rollback": True}, host.folder / "tried"
    host.configure(rolling)
    await host.run()
    new = host.server.renew_by_itself(NAME).cert
    host.configure(
        rolling, cmd_enabled=True, post_cmd_run=f"sh -c 'cat {host.certificates}/{NAME}.crt >> {tried}; exit 1'"
    )
    assert [(await host.run()).exit_code for _ in range(2)] == [COMMAND_FAILED, COMMAND_FAILED]
    assert host.text(f"{NAME}.crt") == new
    assert tried.read_text().count("BEGIN") == 3  # from then on, only the command is repeated
    assert tried.read_text().count(new) == 2
    host.configure(rolling, cmd_enabled=True, post_cmd_run="true")
    assert (await host.run()).exit_code == OK
    assert host.counted("local_certificate_rollbacks_total") == 0


@pytest.mark.parametrize("clock_fault", ["no clock", "the host's clock"])
async def test_no_rollback_to_a_certificate_that_expires_before_the_next_attempt(host: Host, clock_fault: str) -> None:
    rolling = {**WWW, "rollback": True}
    host.configure(rolling)
    await host.run()
    command, host.server.ahead = host.only_with(NAME), timedelta(days=60)
    new, now = host.server.renew_by_itself(NAME).cert, host.clock.at + timedelta(days=89, hours=1)
    host.clock.at = now if clock_fault == "no clock" else now - timedelta(days=2)
    host.server.server_time = now
    host.configure(rolling, cmd_enabled=True, post_cmd_run=command)
    assert (await host.run()).exit_code == COMMAND_FAILED
    assert host.text(f"{NAME}.crt") == new


async def test_identical_commands_run_once_for_all_certificates(host: Host) -> None:
    hook_log, own = host.folder / "told", host.folder / "own"
    reload = noting(hook_log)
    certificates = [{**WWW, "post_cmd_run": reload}, {**WWW, "name": "shop", "post_cmd_run": noting(own)}, OTHER]
    host.configure(*certificates, cmd_enabled=True, post_cmd_run=reload)
    assert (await host.run()).exit_code == OK
    assert sorted(hook_log.read_text().split()) == sorted([NAME, OTHERS_NAME, "shop"])
    assert hook_log.read_text().count("\n") == 1
    assert own.read_text() == "shop\n"


async def test_command_that_kills_the_agent_is_retried_with_backoff(host: Host) -> None:
    hook_log = host.folder / "told"
    host.configure(WWW, cmd_enabled=True, post_cmd_run=noting(hook_log, then="sleep 100"))

    async def run_until_hook_logs() -> None:
        before = hook_log.read_text() if hook_log.exists() else ""
        with trio.fail_after(60):
            async with trio.open_nursery() as agent:
                agent.start_soon(host.run)
                while not hook_log.exists() or hook_log.read_text() == before:  # noqa: ASYNC110 a file has no event
                    await trio.sleep(0.01)
                agent.cancel_scope.cancel()

    for minutes in (4, 8, 16):
        await run_until_hook_logs()
        assert (await host.run()).exit_code == OK  # it may be another agent that runs the command
        host.clock.at += timedelta(minutes=minutes - 1)
        outcome = await host.run()
        assert outcome.exit_code == INCOMPLETE
        assert (
            "the agent was stopped while post_cmd_run was running; post_cmd_run is retried after 00:"
            in outcome.problems[0]
        )
        host.clock.at += timedelta(minutes=1)
    assert hook_log.read_text() == f"{NAME}\n" * 3
    host.configure(WWW, cmd_enabled=True, post_cmd_run=noting(hook_log))
    assert [(await host.run()).exit_code for _ in range(2)] == [OK, OK]
    assert hook_log.read_text() == f"{NAME}\n" * 4


@pytest.mark.parametrize("revocation_known", [True, False])
async def test_no_rollback_to_a_revoked_certificate(host: Host, revocation_known: bool) -> None:
    """If the server can't report revocations, a version that the configuration revokes counts as revoked."""
    rolling = {**WWW, "rollback": True}
    host.configure(rolling)
    await host.run()
    old, new = host.text(f"{NAME}.crt"), host.server.renew_by_itself(NAME).cert
    host.configure(rolling, revoke_on_update=not revocation_known, cmd_enabled=True, post_cmd_run=host.only_with(NAME))
    if revocation_known:
        host.server.recalled.add(hash_pem_text(old))
    else:
        host.server.reports_versions = False
    assert (await host.run()).exit_code == COMMAND_FAILED
    assert host.text(f"{NAME}.crt") == new


@pytest.mark.parametrize("reason", ["revoked", "expires"])
async def test_rollback_is_undone_once_the_previous_version_is_unusable(host: Host, reason: str) -> None:
    rolling = {**WWW, "rollback": True}
    host.configure(rolling)
    await host.run()
    old, host.server.ahead = host.text(f"{NAME}.crt"), timedelta(days=60)
    host.clock.at += timedelta(days=70)
    new = host.server.renew_by_itself(NAME).cert
    host.configure(rolling, cmd_enabled=True, post_cmd_run=host.only_with(NAME))
    assert [(await host.run()).exit_code for _ in range(2)] == [COMMAND_FAILED, INCOMPLETE]
    assert host.text(f"{NAME}.crt") == old
    if reason == "revoked":
        host.server.recalled.add(hash_pem_text(old))
    else:  # earlier releases also went back to what was about to expire
        host.clock.at += timedelta(days=19, hours=12)
        record = json.loads(host.text(RECORD))
        record["certificates"][NAME]["given_up_at"] = host.clock.at.timestamp()
        (host.certificates / RECORD).write_text(json.dumps(record))
    assert (await host.run()).exit_code == COMMAND_FAILED
    assert host.text(f"{NAME}.crt") == new


async def test_replaced_certificate_is_revoked_after_the_commands_succeed(host: Host) -> None:
    entry, broken = {**WWW, "rollback": True}, host.folder / "broken"
    host.configure(entry)
    await host.run()
    old, command = host.text(f"{NAME}.crt"), f"sh -c 'test ! -e {broken} || {host.only_with(NAME)}'"
    common = {"revoke_on_update": True, "verify": False, "cmd_enabled": True, "post_cmd_run": command}
    broken.touch()
    host.configure({**entry, "san": "api.example.com"}, **common)
    assert (await host.run()).exit_code == COMMAND_FAILED
    assert (host.text(f"{NAME}.crt"), host.server.revoked) == (old, [])
    broken.unlink()
    host.server.losing_answers = True
    assert (await host.run(forced=True)).exit_code == INCOMPLETE
    assert host.text(f"{NAME}.crt") != old
    host.server.losing_answers = False
    host.server.revoked.clear()
    assert [(await host.run()).exit_code for _ in range(2)] == [OK, OK]
    assert host.server.revoked == ["www.example.com"]


async def test_nothing_is_revoked_before_the_service_was_reloaded(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    host.configure(WWW)
    await host.run()
    broken = host.folder / "broken"
    broken.touch()
    common = {"revoke_on_update": True, "verify": False, "cmd_enabled": True, "post_cmd_run": f"test ! -e {broken}"}
    host.configure({**WWW, "san": "api.example.com"}, **common)
    with monkeypatch.context() as lost:
        lost.setattr(Server, "is_version_revoked", AsyncMock(side_effect=ServerUnavailable("no answer")))
        assert (await host.run()).exit_code == INCOMPLETE
    assert host.server.revoked == []
    assert (await host.run()).exit_code == COMMAND_FAILED
    assert host.server.revoked == []
    broken.unlink()
    assert (await host.run(forced=True)).exit_code == OK
    assert host.server.revoked == ["www.example.com"]


async def test_key_of_a_rolled_back_version_is_not_mistaken_for_a_new_key(host: Host) -> None:
    entry = {**WWW, "rollback": True, "key_renewal": "renew"}
    host.configure(entry)
    await host.run()
    command = host.only_with(NAME)
    host.configure({**entry, "san": "api.example.com"}, cmd_enabled=True, post_cmd_run=command)
    assert (await host.run()).exit_code == COMMAND_FAILED
    given_up = host.server.stored[NAME].certificate.csr
    host.configure({**entry, "san": "shop.example.com"})
    assert (await host.run()).exit_code == OK
    assert not key_matches_csr(host.text(f"{NAME}.key"), given_up)


async def test_run_hooks_finds_a_broken_hook_without_a_server_and_records_nothing(host: Host) -> None:
    calls = host.folder / "calls"
    host.configure(WWW)
    await host.run()
    state = host.text(RECORD)
    host.server.away = True
    for last_command, exit_code in (("false", COMMAND_FAILED), ("true", OK)):
        host.configure(WWW, OTHER, cmd_enabled=True, post_cmd_run=noting(calls, then=last_command))
        assert await AgentSubcommands(runner=host.runner()).run("run-hooks", []) == exit_code
    host.configure(WWW, cmd_enabled=False, post_cmd_run=noting(calls))
    await AgentSubcommands(runner=host.runner()).run("run-hooks", [NAME])
    assert calls.read_text() == f"{NAME}\n" * 2  # the other certificate is not installed
    assert host.text(RECORD) == state


async def install_other_certificate(host: Host) -> None:
    host.configure(OTHER)
    await attrs.evolve(host.runner(), unconfigured=[OTHERS_NAME]).plan_and_apply()
    assert host.server.reports, "the first run makes the host known"
    host.server.reports.clear()


async def test_run_that_only_installs_new_files_defers_its_report_and_leaves_no_hook_due(host: Host) -> None:
    await install_other_certificate(host)
    host.configure(OTHER, WWW)
    result = await attrs.evolve(host.runner(), unconfigured=[NAME]).plan_and_apply()
    assert (result.exit_code, host.server.reports) == (OK, [])
    assert (host.certificates / f"{NAME}.crt").exists()
    assert not json.loads(host.text(RECORD)).get("deliveries")
    host.configure(OTHER, {**WWW, "post_cmd_run": noting(host.folder / "noted")}, cmd_enabled=True)
    assert (await host.run()).exit_code == OK
    assert host.server.reports
    assert not (host.folder / "noted").exists()


@pytest.mark.parametrize(
    ("certificates", "is_server_away", "exit_code"),
    [
        ([{**WWW, "post_cmd_run": "false"}], False, COMMAND_FAILED),
        ([WWW, {**WWW, "domain": "third.example.com"}], False, OK),
        ([WWW], True, UNREACHABLE),
    ],
)
async def test_report_is_not_deferred_after_a_hook_another_deployment_or_a_problem(
    host: Host, certificates: list[dict[str, Any]], is_server_away: bool, exit_code: int
) -> None:
    await install_other_certificate(host)
    host.configure(OTHER, *certificates, cmd_enabled=True)
    host.server.away = is_server_away
    result = await attrs.evolve(host.runner(), unconfigured=[NAME]).plan_and_apply()
    assert (result.exit_code, bool(host.server.reports)) == (exit_code, not is_server_away)

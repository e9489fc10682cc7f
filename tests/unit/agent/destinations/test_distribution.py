"""Deployment to agentless destinations, which is complete once the destination serves the certificate."""

from __future__ import annotations

import json
import os
from datetime import timedelta

import attrs
import pytest
import structlog
import trio
from structlog.testing import capture_logs
from trio.testing import MockClock

from acme_manager.agent.cli.subcommands import AgentSubcommands
from acme_manager.agent.config_file.load import LastValidConfigCache
from acme_manager.agent.destinations import scheduling
from acme_manager.agent.run.runner import INCOMPLETE, OK, AgentRunner
from acme_manager.common.errors import NotFound
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.concurrency import run_in_background
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.unit.agent.destinations.devices import device, noted, program_in
from tests.unit.agent.destinations.harness import FW, NAME, configure, impatient, later, metric, reported
from tests.unit.agent.harness import Host, fill, host

pytestmark = pytest.mark.exhaustive

__all__ = ["host", "impatient"]


async def test_deployment_is_retried_when_the_device_reports_success_but_serves_the_old_certificate(host: Host) -> None:
    async with device(host.folder, "fw") as fw:
        fw.become("lies")
        configure(host, fw)
        ran = await host.run()
        assert ran.exit_code == INCOMPLETE
        assert "fw.example.com is not served by fw: 127.0.0.1" in ran.problems[0]
        assert "serves a different certificate" in reported(host, "fw")["served"]["why"]
        await host.run()
        assert fw.runs == ["deploy"]  # a pause, since each try may harm
        fw.become("well")
        later(host, minutes=5)
        assert (await host.run()).exit_code == OK
        assert reported(host, "fw")["served"]["ok"]
        assert reported(host, "fw")["fingerprint"] == host.server.stored[NAME].certificate.fingerprint
        later(host, days=1)
        await host.run()
        assert (fw.runs, host.server.calls) == (["deploy"] * 2, ["create"])


async def test_device_that_was_offline_for_two_days_is_deployed_to_in_the_next_run(host: Host) -> None:
    async with device(host.folder, "fw") as fw:
        configure(host, fw)
        await host.run()
    host.server.renew_by_itself(NAME)
    fw.become("refuses")  # as it does not answer
    for _ in range(12):
        assert (await host.run()).exit_code == INCOMPLETE
        later(host, hours=4)
    tries = len(fw.runs)
    assert tries < 12
    async with device(host.folder, "fw") as fw:
        fw.become("well")
        assert (await host.run()).exit_code == OK
        assert (len(fw.runs), host.server.calls) == (tries + 1, ["create"])


async def test_first_failure_pauses_the_rollout_for_a_day_and_is_reported_once(host: Host) -> None:
    async with (
        device(host.folder, "one") as device_one,
        device(host.folder, "two") as device_two,
        device(host.folder, "six") as device_six,
    ):
        device_one.become("refuses")
        configure(host, device_one, device_two, device_six)
        with capture_logs() as logs:
            first, *others = (await host.run()).problems
        assert "not served by one: the import was refused" in first
        assert [problem.partition(" until ")[0] for problem in others] == ["delivery to two, six is postponed"]
        assert not reported(host, "two")["served"].get("ok")
        assert "PRIVATE KEY-----\\n" not in str(logs)
        assert "the key was ****" in str(logs)
        later(host, hours=20)
        await host.run(forced=True)
        assert (len(device_one.runs), device_two.runs, device_six.runs) == (2, [], [])
        later(host, hours=5)  # the failure has been reported by now, and the other certificates must not expire
        await host.run()
        assert (device_two.runs, device_six.runs) == (["deploy"], ["deploy"])


async def test_requested_redeployment_skips_the_backoff_once(host: Host) -> None:
    async with (
        device(host.folder, "one") as device_one,
        device(host.folder, "two") as device_two,
        device(host.folder, "six") as device_six,
    ):
        device_one.become("refuses")
        device_two.become("refuses")
        configure(host, device_one, device_two, device_six)
        runner = host.runner()
        await runner.plan_and_apply()
        for _ in range(2):  # the server keeps repeating the request
            runner.redeliveries.add_redelivery_requests({"two": 1, "somebody else's": 1}, ["one", "two", "six"])
            await runner.plan_and_apply()
        assert (device_one.runs, device_two.runs, device_six.runs) == (["deploy"], ["deploy"], [])


async def test_a_wrong_password_affects_only_its_own_device_and_is_never_shown(host: Host) -> None:
    async with device(host.folder, "one") as device_one, device(host.folder, "two") as device_two:
        configure(host, device_one, device_two)
        program = program_in(host.folder)
        wrong_entry = {**device_one.entry(program), "env": {"FOLDER": str(device_one.folder), "PASSWORD": "not it"}}
        host.configure({**FW, "destinations": ["one", "two"]}, destinations=[wrong_entry, device_two.entry(program)])
        with capture_logs() as logs:
            (problem,) = (await host.run()).problems
        assert "not served by one: no access with ****" in problem
        assert reported(host, "two")["served"]["ok"]
        assert "not it" not in str([logs, host.server.reports, noted(host.certificates)])
        await host.run()
        assert device_one.runs == ["deploy"]  # devices lock accounts after repeated failed logins


async def test_hanging_program_is_killed_with_its_children_and_a_modified_program_is_not_run(
    host: Host, forward_clock: MockClock
) -> None:
    async with device(host.folder, "fw") as fw:

        async def wait_for_its_child() -> None:
            while not (fw.folder / "child").exists() or not (fw.folder / "child").read_text():  # noqa: ASYNC110 nobody tells us
                await trio.sleep(0.01)
            forward_clock.jump(600)

        fw.become("hangs")
        configure(host, fw, timeout=600)
        async with run_in_background(wait_for_its_child):
            assert "did not finish within 600 s" in (await host.run()).problems[0]
        with pytest.raises(ProcessLookupError):
            os.kill(int((fw.folder / "child").read_text()), 0)
        fw.become("well")
        with (host.folder / "to-a-device").open("a") as file:
            file.write("# changed\n")
        later(host, minutes=11)
        assert "does not match its checksum" in (await host.run(forced=True)).problems[1]
        assert fw.runs == ["deploy"]


async def test_destination_without_a_port_is_verified_through_its_program(host: Host) -> None:
    async with device(host.folder, "cloud") as cloud:
        cloud.become("lies")
        configure(host, cloud, check="", env={"ACTIONS": "verify"})
        assert "it has another one" in (await host.run()).problems[0]
        cloud.become("well")
        later(host, minutes=5)
        assert (await host.run()).exit_code == OK
        runs = len(cloud.runs)
        await host.run()
        assert len(cloud.runs) == runs  # that may cost money
        (cloud.folder / "served.pem").write_text("")  # the certificate was removed manually
        later(host, minutes=61)
        assert (await host.run()).exit_code == OK
        assert cloud.runs[runs:] == ["describe", "verify", "deploy", "describe", "verify"]
        (cloud.folder / "password").write_text("another")
        later(host, minutes=61)
        for _ in range(2):
            assert (await host.run()).exit_code == OK  # that says nothing about the certificate
            assert "no access" in reported(host, "cloud")["unseen"]
            assert (metric(host, "served"), metric(host, "served_unseen")) == (None, 1)
        assert cloud.runs[-2:] == ["describe", "verify"]
        (cloud.folder / "password").write_text("secret of cloud")
        runs = len(cloud.runs)
        configure(host, cloud, check="")
        host.server.renew_by_itself(NAME)
        for _ in range(2):  # the program reports success, which can't be verified
            ran = await host.run()
            assert (ran.exit_code, ran.problems) == (OK, [])  # so that a timer of before does not fail for ever
            assert "not verified: add 'check: host:port'" in ran.unverified[0]
            assert host.counted("client_last_run_timestamp_seconds") == host.clock.at.timestamp()
            assert (metric(host, "served"), metric(host, "served_unseen")) == (None, 1)
            assert "the result is not verified" in reported(host, "cloud")["unseen"]
        assert cloud.runs[runs:] == ["describe", "deploy", "describe"]


async def test_failed_verification_is_never_shown_as_served(host: Host, capsys: pytest.CaptureFixture[str]) -> None:
    async with device(host.folder, "cloud") as cloud:
        configure(host, cloud, check="", env={"ACTIONS": "verify"})
        await host.run()
        (cloud.folder / "served.pem").write_text("")
        (cloud.folder / "password").write_text("expired")
        later(host, minutes=61)
        await host.run()
        commands = AgentSubcommands(runner=host.runner())
        assert await commands.run("status", ()) == OK
        assert "cloud: not verified: no access" in capsys.readouterr().out
        assert await commands.run("deliver", ["cloud"]) == INCOMPLETE
        assert cloud.runs.count("deploy") == 2
        assert await commands.run("status", ()) == INCOMPLETE
        (cloud.folder / "password").write_text("secret of cloud")
        assert await commands.run("deliver", ["cloud"]) == OK
        assert host.server.stored[NAME].cert in (cloud.folder / "served.pem").read_text()
        assert await commands.run("status", ()) == OK


async def test_a_service_that_was_not_reloaded_is_not_served_although_its_files_are_there(host: Host) -> None:
    async with device(host.folder, "cloud") as cloud:
        cloud.become("does half")
        configure(host, cloud, check="", env={"ACTIONS": "verify"})
        for _ in range(2):
            assert "the reload failed" in (await host.run()).problems[0]
            later(host, minutes=9)
        assert cloud.runs.count("deploy") == 2
        assert not reported(host, "cloud")["served"].get("ok")
        cloud.become("well")
        later(host, minutes=9)
        assert (await host.run()).exit_code == OK
        assert reported(host, "cloud")["served"]["ok"]


async def test_unverified_deployment_is_repeated_on_request_and_revokes_nothing(host: Host) -> None:
    async with device(host.folder, "cloud") as cloud:
        destinations = [{**cloud.entry(program_in(host.folder)), "check": ""}]
        for names in ("", "more.example.com"):
            entry = {**FW, "destinations": ["cloud"], "san": names}
            host.configure(entry, destinations=destinations, revoke_on_update=True)
            assert (await host.run()).unverified
        assert (cloud.runs.count("deploy"), host.server.revoked) == (2, [])
        (cloud.folder / "served.pem").write_text("")  # it was reset
        await AgentSubcommands(runner=host.runner()).run("deliver", ["cloud"])
        assert host.server.stored[NAME].cert in (cloud.folder / "served.pem").read_text()
        runner = host.runner()
        runner.redeliveries.add_redelivery_requests({"cloud": 1}, ["cloud"])
        for _ in range(2):
            await runner.plan_and_apply()
        assert cloud.runs.count("deploy") == 4


async def test_manual_deployment_to_one_destination_after_a_dry_run(
    host: Host, capsys: pytest.CaptureFixture[str]
) -> None:
    async def deliver(*names: str, **flags: bool) -> tuple[int, str]:
        code = await AgentSubcommands(runner=host.runner(**flags)).run("deliver", names)
        return code, capsys.readouterr().out

    async with device(host.folder, "one") as device_one, device(host.folder, "two") as device_two:
        device_one.become("refuses")
        configure(host, device_one, device_two, env={"ACTIONS": "preview"})
        await host.run()
        code, output = await deliver("two", dry_run=True)
        assert (code, device_two.runs) == (OK, ["describe", "preview"])
        assert "the login works; a delivery would replace the certificate; 127.0.0.1" in output
        (device_two.folder / "password").write_text("another one")
        code, output = await deliver("two", dry_run=True)
        assert (code, "no access with ****" in output) == (INCOMPLETE, True)
        (device_two.folder / "password").write_text("secret of two")
        code, output = await deliver("two", json=True)
        expected = json.dumps([{"destination": "two", "certificate": NAME, "result": "served"}], indent=2)
        assert (code, output.endswith(f"{expected}\n")) == (OK, True)
        assert device_one.runs == ["deploy"]
        (host.folder / "to-a-device").chmod(0o644)
        code, output = await deliver("two", dry_run=True)
        assert (code, "is not executable" in output) == (INCOMPLETE, True)
        with pytest.raises(NotFound, match="no destination 'three'"):
            await deliver("three")


async def test_key_generated_by_the_device_never_leaves_it(host: Host) -> None:
    async with device(host.folder, "bmc") as bmc:
        own = {**FW, "destinations": ["bmc"], "device_key": True}
        host.configure(own, destinations=[bmc.entry(program_in(host.folder))])
        with capture_logs() as logs:
            assert (await host.run()).exit_code == OK
            host.server.renew_by_itself(NAME)
            assert (await host.run()).exit_code == OK
            assert (bmc.runs, host.server.calls) == (["request", "deploy", "deploy"], ["create"])
            host.configure({**own, "san": "more.example.com"}, destinations=[bmc.entry(program_in(host.folder))])
            assert (await host.run()).exit_code == OK
        assert (bmc.runs[3:], host.server.calls) == (["request", "deploy"], ["create", "update"])
        assert reported(host, "bmc")["served"]["ok"]
        files = [path.read_text() for path in host.certificates.rglob("*") if path.is_file()]
        assert "PRIVATE KEY" not in str([files, logs, host.server.reports, host.server.stored])
        assert [
            report["certificates"]
            for report in host.server.reports
            if report["host"] != "bmc" and "certificates" in report
        ] == []
        host.configure()
        assert "run: acme-manager-client delete" in (await host.run()).problems[0]


async def test_a_device_is_asked_for_one_key_however_long_the_ca_takes(host: Host) -> None:
    async with device(host.folder, "bmc") as bmc:
        host.configure(
            {**FW, "destinations": ["bmc"], "device_key": True}, destinations=[bmc.entry(program_in(host.folder))]
        )
        runner, host.server.slow = host.runner(), True
        assert [(await runner.plan_and_apply()).exit_code for _ in range(3)] == [OK] * 3
        host.server.slow = False
        assert (await runner.plan_and_apply()).exit_code == OK
        assert bmc.runs == ["request", "deploy"]


async def test_replaced_device_gets_a_certificate_for_its_new_key(host: Host) -> None:
    async with device(host.folder, "bmc") as bmc:
        maker = (bmc.folder / "served.pem").read_text()
        host.configure(
            {**FW, "destinations": ["bmc"], "device_key": True}, destinations=[bmc.entry(program_in(host.folder))]
        )
        assert (await host.run()).exit_code == OK
        (bmc.folder / "served.pem").write_text(maker)
        (bmc.folder / "own.key").unlink()
        host.server.renew_by_itself(NAME)  # with the stored CSR, before the agent contacts the device
        later(host, days=1)
        assert (await host.run()).exit_code == INCOMPLETE
        assert host.server.calls == ["create"]  # it may have refused that for another reason
        later(host, days=3)
        assert [(await host.run()).exit_code for _ in range(2)] == [INCOMPLETE, OK]
        assert host.server.stored[NAME].cert in (bmc.folder / "served.pem").read_text()
        assert bmc.runs == ["request", "deploy", "deploy", "deploy", "request", "deploy"]
        assert host.server.calls == ["create", "update"]


async def test_device_keeps_a_newer_certificate_until_the_restored_server_reissues(host: Host) -> None:
    async with device(host.folder, "bmc") as bmc:
        host.configure(
            {**FW, "destinations": ["bmc"], "device_key": True}, destinations=[bmc.entry(program_in(host.folder))]
        )
        await host.run()
        snapshot = dict(host.server.stored)
        host.server.renew_by_itself(NAME)
        await host.run()
        newer = (bmc.folder / "served.pem").read_text()
        host.server.stored, host.server.failing = snapshot, True
        assert (await host.run()).exit_code == INCOMPLETE
        assert (bmc.folder / "served.pem").read_text() == newer
        host.server.failing = False
        assert (await host.run()).exit_code == OK
        assert host.server.stored[NAME].cert in (bmc.folder / "served.pem").read_text()
        assert host.server.calls[-1] == "update"
        calls = len(host.server.calls)
        assert (await host.run()).exit_code == OK
        assert len(host.server.calls) == calls


async def test_device_keeps_its_valid_certificate_while_the_server_has_an_expired_version(host: Host) -> None:
    async with device(host.folder, "bmc") as bmc:
        host.configure(
            {**FW, "destinations": ["bmc"], "device_key": True}, destinations=[bmc.entry(program_in(host.folder))]
        )
        await host.run()
        valid = (bmc.folder / "served.pem").read_text()
        host.server.ahead = timedelta(days=-100)
        host.server.renew_by_itself(NAME)
        for _ in range(2):
            assert "by this host's clock" in (await host.run()).problems[0]
            assert (bmc.folder / "served.pem").read_text() == valid
        assert host.server.calls == ["create"]
        host.server.ahead = timedelta()
        renewed = host.server.renew_by_itself(NAME)
        assert (await host.run()).exit_code == OK
        assert renewed.cert in (bmc.folder / "served.pem").read_text()


async def test_unconfigured_certificate_stays_while_a_destination_serves_it(host: Host) -> None:
    async with device(host.folder, "fw") as fw:
        stays, maker = {**FW, "domain": "stays.example.com"}, (fw.folder / "served.pem").read_text()
        for listed, code in ([{**FW, "destinations": ["fw"]}], OK), ([], INCOMPLETE):
            host.configure(stays, *listed, destinations=[fw.entry(program_in(host.folder))], revoke_on_delete=True)
            outcome = await host.run()
            assert outcome.exit_code == code
        assert "but the destination fw still serves it: deliver another" in outcome.problems[0]
        assert host.server.calls == ["create", "create"]
        (fw.folder / "served.pem").write_text(maker)
        assert (await host.run()).exit_code == OK
        assert host.server.calls == ["create", "create", "revoke"]


async def test_the_old_certificate_is_revoked_only_when_no_destination_has_it(
    host: Host, capsys: pytest.CaptureFixture[str]
) -> None:
    async with device(host.folder, "fw") as fw:
        configure(host, fw)
        entry = {**FW, "bundle": True, "destinations": ["fw"]}
        destinations = [fw.entry(program_in(host.folder))]
        host.configure(entry, destinations=destinations, revoke_on_update=True)
        await host.run()
        fw.become("refuses")
        host.configure({**entry, "san": "more.example.com"}, destinations=destinations, revoke_on_update=True)
        await host.run()
        assert host.server.revoked == []
        fw.become("well")
        await host.run(forced=True)
        assert host.server.revoked == ["fw.example.com"]
        capsys.readouterr()
        await AgentSubcommands(runner=host.runner(json=True)).run("status", [NAME])
        assert [row["delivered"] for row in json.loads(capsys.readouterr().out)] == ["yes"]


async def test_corrected_password_is_tried_immediately_even_after_a_restart(host: Host) -> None:
    async with device(host.folder, "fw") as fw:
        password = fw.folder / "password"
        password.write_text("the old one")
        configure(host, fw)
        host.server.ahead = SystemClock().now() - host.clock.at
        host.clock.at = SystemClock().now()
        for _ in range(2):
            assert "no access" in (await host.run()).problems[0]
        assert fw.runs == ["deploy"]
        password.write_text("secret of fw")
        host.clock.at = SystemClock().now()
        assert (await host.run()).exit_code == OK


async def test_program_based_verification_adds_no_logins_with_a_wrong_password(host: Host) -> None:
    async with device(host.folder, "fw") as fw:
        configure(host, fw, check="", env={"ACTIONS": "verify", "PASSWORD": "the old one"})
        for _ in range(3):
            assert "no access" in (await host.run()).problems[0]
        assert fw.runs == ["describe", "verify", "deploy"]


async def test_unresponsive_device_blocks_only_its_own_deployment(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scheduling, "_FOREGROUND_WAIT_SECONDS", 0.0)
    async with device(host.folder, "fw") as fw, trio.open_nursery() as nursery:
        fw.become("waits")
        configure(host, fw)
        runner = host.runner()
        runner.keep_resources_between_runs(nursery)
        for _ in range(3):
            assert "continue in the background" in (await runner.plan_and_apply()).problems[0]
        host.server.renew_by_itself(NAME)
        await runner.plan_and_apply()
        assert host.server.stored[NAME].cert in host.text("ca/fw.example.com.crt")
        fw.become("well")
        with trio.fail_after(WAIT_TIMEOUT_SECONDS):
            while host.server.stored[NAME].cert not in (fw.folder / "served.pem").read_text():  # noqa: ASYNC110 no event
                await trio.sleep(0.01)
        nursery.cancel_scope.cancel()


async def test_status_shows_deployment_results(host: Host, capsys: pytest.CaptureFixture[str]) -> None:
    async def status() -> str:
        capsys.readouterr()
        await AgentSubcommands(runner=host.runner(json=True)).run("status", ())
        return str(json.loads(capsys.readouterr().out)[0]["delivered"])

    async with device(host.folder, "one") as device_one, device(host.folder, "two") as device_two:
        device_one.become("refuses")
        configure(host, device_one, device_two)
        await host.run()
        assert await status() == "one: the import was refused; two: due"
        device_one.become("well")
        await host.run(forced=True)
        assert await status() == "yes"


@pytest.mark.parametrize("verifier", ["itself", "by its program"])
async def test_two_certificates_do_not_replace_each_other_endlessly(
    host: Host, capsys: pytest.CaptureFixture[str], verifier: str
) -> None:
    mail = {"domain": "mail.example.com", "issuer": "ca"}

    async with device(host.folder, "one") as device_one, device(host.folder, "two") as device_two:
        more = {} if verifier == "itself" else {"check": "", "env": {"ACTIONS": "verify"}}
        there = [each.entry(program_in(host.folder), **more) for each in (device_one, device_two)]
        host.configure({**FW, "destinations": ["one"]}, {**mail, "destinations": ["one"]}, destinations=there)
        runner = host.runner()
        for _ in range(7):
            delivered, ran = device_one.runs.count("deploy"), await runner.plan_and_apply()
            later(host, hours=12)
        assert device_one.runs.count("deploy") == delivered <= 5  # which of them comes first in a run is open
        (problem,) = ran.problems
        first, second = sorted([NAME, "ca/mail.example.com"], key=lambda identity: not problem.startswith(identity))
        assert problem.startswith(
            f"{first} is not served by one: the destination serves {second} instead, which is also"
        )
        capsys.readouterr()
        with structlog.testing.capture_logs():  # in tests, the warning about the unused destination goes to stdout
            await AgentSubcommands(runner=host.runner(json=True)).run("status", (first,))
        assert f"the destination serves {second}" in json.loads(capsys.readouterr().out)[0]["delivered"]

        host.server.renew_by_itself(second)
        assert (
            (await runner.plan_and_apply())
            .problems[0]
            .startswith(f"{first} is not served by one: the destination serves {second}")
        )
        assert device_one.runs.count("deploy") == delivered + 1
        host.configure({**FW, "destinations": ["one"]}, {**mail, "destinations": ["two"]}, destinations=there)
        later(host, days=1)
        assert [(await runner.plan_and_apply()).exit_code for _ in range(2)] == [OK, OK]


async def test_unsupported_key_type_is_not_deployed(host: Host) -> None:
    (host.folder / "acme.sh").write_text("")  # which nobody starts
    env = {"ACMESH_HOME": str(host.folder), "ACMESH_HOOK": "zyxel_gs1900"}
    host.configure(
        {**FW, "destinations": ["switch"]}, destinations=[{"name": "switch", "program": "acmesh", "env": env}]
    )
    invalid_setting, failed_delivery = (await host.run()).problems
    for problem in (invalid_setting, failed_delivery):
        assert "Zyxel GS1900 does not support ec256 keys: set 'key_type: rsa2048' on the certificate" in problem


async def test_unverifiable_destination_is_deployed_to_once_after_the_state_file_is_lost(host: Host) -> None:
    async with device(host.folder, "one") as device_one, device(host.folder, "two") as device_two:
        configure(host, device_one, device_two, check="")
        await host.run()
        (host.certificates / ".acme-manager-client.json").unlink()
        for _ in range(3):
            assert (await host.run()).unverified
            later(host, minutes=5)
        assert (device_one.runs.count("deploy"), device_two.runs.count("deploy")) == (2, 2)


async def test_unverifiable_destination_is_deployed_to_once_on_a_full_disk(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with device(host.folder, "one") as device_one:
        configure(host, device_one, check="")
        agent = host.runner()
        with monkeypatch.context() as disk:
            fill(disk)
            for _ in range(3):
                await agent.plan_and_apply()
                later(host, minutes=5)
        assert (await agent.plan_and_apply()).unverified
        assert device_one.runs.count("deploy") == 1


async def test_running_deployment_is_not_mistaken_for_an_interrupted_one(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scheduling, "_FOREGROUND_WAIT_SECONDS", 0.0)
    async with device(host.folder, "slow") as slow:
        configure(host, slow, check="")
        slow.become("waits")
        runner = host.runner()
        async with trio.open_nursery() as runner.delivery_scheduler.nursery:
            await runner.plan_and_apply()
            with trio.fail_after(WAIT_TIMEOUT_SECONDS):
                while not slow.runs:  # noqa: ASYNC110 a program writes that
                    await trio.sleep(0.01)
            await runner.plan_and_apply()
            slow.become("well")
        runner.delivery_scheduler.nursery = None
        later(host, minutes=5)
        assert (await runner.plan_and_apply()).problems == []
        assert slow.runs.count("deploy") == 1


@pytest.mark.parametrize("meanwhile", ["the agent runs", "the agent is off"])
async def test_unverifiable_destination_is_redeployed_when_its_address_changes(host: Host, meanwhile: str) -> None:
    def started() -> AgentRunner:
        return attrs.evolve(host.runner(), last_configuration=LastValidConfigCache(host.folder))

    async with device(host.folder, "old") as old, device(host.folder, "new") as new:
        configure(host, old, check="")
        runner = started()
        await runner.plan_and_apply()
        runner = started() if meanwhile == "the agent is off" else runner
        program = program_in(host.folder)
        host.configure({**FW, "destinations": ["old"]}, destinations=[{**new.entry(program, check=""), "name": "old"}])
        for _ in range(2):
            assert (await runner.plan_and_apply()).unverified
        assert (old.runs.count("deploy"), new.runs.count("deploy")) == (1, 1)

"""Agent runs with a real folder and an in-memory server. No failure loses a valid certificate or key."""

from __future__ import annotations

import json
import os
import shutil
import stat
from datetime import timedelta
from typing import Any
from unittest.mock import AsyncMock

import attrs
import pytest
import trio
from cryptography.hazmat.primitives.serialization.pkcs12 import load_pkcs12
from msgspec.structs import replace
from prometheus_client import generate_latest
from structlog.testing import capture_logs

from acme_manager.agent.cli.import_command import run_import_command
from acme_manager.agent.cli.subcommands import AgentSubcommands
from acme_manager.agent.files.formats import (
    detect_key_type,
    generate_private_key_pem,
    key_matches_certificate,
    key_matches_csr,
)
from acme_manager.agent.run.apply.installer import CertificateInstaller
from acme_manager.agent.run.daemon import run_agent_once
from acme_manager.agent.run.runner import COMMAND_FAILED, INCOMPLETE, OK, UNREACHABLE
from acme_manager.common.errors import StorageUnavailable
from acme_manager.common.storage.keys import build_private_key_backup_path
from acme_manager.domain.certificates.keys import hash_pem_text, parse_leaf_certificate
from tests.unit.agent.certbot_files import NOW, certbot
from tests.unit.agent.fake_server import Server
from tests.unit.agent.files.jks import read_jks
from tests.unit.agent.harness import Host, host
from tests.unit.agent.sample_certificate import NAME, WWW, read_installed_pair

pytestmark = pytest.mark.exhaustive

__all__ = ["host"]

OTHER: dict[str, Any] = {"domain": "other.example.com", "issuer": "ca"}
STAYS: dict[str, Any] = {"domain": "stays.example.com", "issuer": "ca"}
RECORD = ".acme-manager-client.json"


async def test_certificate_is_requested_once_and_kept(host: Host) -> None:
    host.configure(WWW, certificate_file_perm=0o644)
    assert (await host.run()).exit_code == OK
    _, key = read_installed_pair(host)
    assert key.startswith("-----BEGIN PRIVATE KEY-----")
    assert stat.S_IMODE((host.certificates / f"{NAME}.key").stat().st_mode) == 0o600
    assert stat.S_IMODE((host.certificates / f"{NAME}.crt").stat().st_mode) == 0o644
    assert list(host.certificates.rglob("pending.key")) == []
    assert (await host.run()).exit_code == OK
    pasted = {"domain": "https://WWW.example.com/", "san": "“api.example.com.”"}
    host.configure(WWW | pasted, certificate_file_perm=0o644)
    assert (await host.run()).exit_code == OK
    assert host.server.calls == ["create"]
    assert host.counted("local_certificate_operations_total", issuer="ca", operation="created") == 1


async def test_concurrent_runs_get_one_certificate(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    host.configure(WWW)
    requests, both, create = list[Any](), trio.Event(), Server.create_certificate

    async def create_once_both_ask(server: Server, params: Any, **options: Any) -> Any:
        requests.append(params["csr"])
        if len(requests) == 2:
            both.set()
        await both.wait()
        return await create(server, params, **options)

    async def run() -> None:
        assert (await host.run()).exit_code == OK

    monkeypatch.setattr(Server, "create_certificate", create_once_both_ask)
    with trio.fail_after(60):
        async with trio.open_nursery() as agents:
            agents.start_soon(run)
            agents.start_soon(run)
    _, key = read_installed_pair(host)
    assert [key_matches_csr(key, request) for request in requests] == [True, True]


async def test_key_survives_a_lost_create_response(host: Host) -> None:
    host.configure(WWW)
    host.server.losing_answers = True
    assert (await host.run()).exit_code == INCOMPLETE
    waiting = next(host.certificates.rglob("pending.key"))
    assert stat.S_IMODE(waiting.stat().st_mode) == 0o600
    key = waiting.read_text()
    host.server.losing_answers = False
    assert (await host.run()).exit_code == OK
    assert read_installed_pair(host)[1] == key
    assert host.server.calls == ["create"]


async def test_new_key_survives_a_lost_update_response(host: Host) -> None:
    host.configure(WWW)
    await host.run()
    before = read_installed_pair(host)
    host.configure({**WWW, "key_type": "ec384"})
    host.server.failing = True
    assert (await host.run()).exit_code == INCOMPLETE
    assert read_installed_pair(host) == before
    host.server.failing, host.server.losing_answers = False, True
    assert (await host.run()).exit_code == INCOMPLETE
    assert read_installed_pair(host) == before
    host.server.losing_answers = False
    assert (await host.run()).exit_code == OK
    assert detect_key_type(read_installed_pair(host)[1]) == "ec384"
    assert host.server.calls == ["create", "update", "update"]


async def test_renewal_keeps_the_key_and_metadata_changes_keep_the_certificate(host: Host) -> None:
    host.configure(WWW)
    await host.run()
    first, key = read_installed_pair(host)
    host.server.renew_by_itself(NAME)
    await host.run()
    second = read_installed_pair(host)
    assert (second[0] != first, second[1]) == (True, key)
    host.configure({**WWW, "labels": "env=prod", "renewal_days": "10-20"})
    assert (await host.run()).exit_code == OK
    assert read_installed_pair(host) == second
    assert host.server.stored[NAME].certificate.labels == "env=prod"
    assert host.server.stored[NAME].certificate.renewal_days == "10-20"
    assert host.server.calls == ["create", "update"]


async def test_slow_ca_is_not_a_failure(host: Host) -> None:
    host.configure(WWW)
    host.server.slow = True
    outcome = await host.run()
    assert (outcome.exit_code, outcome.problems, host.server.stored) == (OK, [], {})
    assert host.counted("local_steps_total", action="create", status="under way") == 1
    host.server.slow = False
    assert (await host.run()).exit_code == OK
    read_installed_pair(host)


@pytest.mark.parametrize(
    ("runs", "attempts"),
    [
        (30, 6),
        pytest.param(60, 8, marks=pytest.mark.long),
    ],
)
async def test_failing_order_is_retried_hourly_and_immediately_when_forced(
    host: Host, runs: int, attempts: int
) -> None:
    host.configure(WWW, STAYS, cmd_enabled=True, pre_cmd_run=f"sh -c 'echo >> {host.folder}/told'", cmd_shell=True)
    runner, host.server.failing = host.runner(), True
    for _ in range(runs):
        outcome = await runner.plan_and_apply()
        assert [("the CA is away" in problem) for problem in outcome.problems] == [True, True]
        host.clock.at += timedelta(minutes=5)
    assert "is retried in" in outcome.problems[0]
    assert host.server.calls == 2 * attempts * ["create"]
    assert len((host.folder / "told").read_text().splitlines()) == attempts
    host.server.failing = False
    assert (await runner.plan_and_apply(forced=True)).exit_code == OK
    read_installed_pair(host)


async def test_nothing_changes_while_the_server_is_down(host: Host) -> None:
    host.configure(WWW)
    await host.run()
    before = read_installed_pair(host)
    host.server.away = True
    host.configure()
    assert (await host.run()).exit_code == UNREACHABLE
    assert read_installed_pair(host) == before
    assert host.counted("client_server_unreachable") == 1


async def test_mass_deletion_requires_a_higher_limit(host: Host) -> None:
    host.configure(WWW, OTHER, STAYS)
    await host.run()
    host.configure(STAYS)
    assert (await host.run()).exit_code == INCOMPLETE
    assert len(host.server.stored) == 3
    assert (await host.run(max_deletions="unlimited")).exit_code == OK
    assert list(host.server.stored) == ["ca/stays.example.com"]
    files = [path for path in host.certificates.rglob("*") if not (path.is_dir() or ".retained" in path.parts)]
    assert {path.name.partition(".")[0] for path in files} == {"", "stays", "key-origins"}
    assert host.counted("local_certificate_deleted_total") == 2


async def test_nothing_is_deleted_until_its_replacement_exists(host: Host) -> None:
    host.configure(WWW, STAYS)
    await host.run()
    before = read_installed_pair(host)
    host.configure(OTHER, STAYS)
    host.server.failing = True
    outcome = await host.run()
    assert outcome.problems[-1] == "1 deletion(s) postponed until the steps for all other certificates have succeeded"
    assert host.counted("client_deletions_held_back") == 1
    assert read_installed_pair(host) == before
    host.server.failing = False
    assert (await host.run()).exit_code == OK
    read_installed_pair(host, "ca/other.example.com")
    assert list(host.server.stored) == ["ca/stays.example.com", "ca/other.example.com"]
    assert host.counted("client_deletions_held_back") == 0


@pytest.mark.parametrize("is_allowed", [False, True])
async def test_only_the_entry_confirms_the_loss_of_a_name_in_use(host: Host, monkeypatch, is_allowed: bool) -> None:
    host.configure({**WWW, "san": "old.example.com"})
    await host.run()
    update = AsyncMock(side_effect=host.server.update_certificate)
    monkeypatch.setattr(Server, "update_certificate", update)
    host.configure({**WWW, "san": "", "allow_in_use": is_allowed})
    assert (await host.run()).exit_code == OK
    assert update.call_args.args[0].get("allow_in_use", False) is is_allowed


async def test_certificates_of_other_hosts_and_of_a_lost_state_file_are_kept(host: Host) -> None:
    host.configure(WWW)
    await host.run()
    (host.certificates / RECORD).write_text("{")
    host.configure()
    assert (await host.run()).exit_code == OK
    assert list(host.server.stored) == [NAME]
    read_installed_pair(host)
    assert (host.certificates / f"{RECORD}.unreadable").read_text() == "{"


async def test_delayed_deletion_is_cancelled_when_the_certificate_is_configured_again(host: Host) -> None:
    host.configure(WWW, STAYS)
    await host.run()
    for configured in ((), (WWW,), ()):
        host.configure(*configured, STAYS, delay_before_delete="1d")
        await host.run()
        host.clock.at += timedelta(hours=13)
    await host.run()
    assert NAME in host.server.stored
    host.clock.at += timedelta(hours=12)
    await host.run()
    assert list(host.server.stored) == ["ca/stays.example.com"]


@pytest.mark.parametrize("days", [365, -365])
async def test_a_clock_that_is_wrong_for_a_minute_deletes_nothing_and_delays_nothing(host: Host, days: int) -> None:
    host.configure(WWW, STAYS)
    await host.run()
    host.configure(STAYS, delay_before_delete="7d")
    right, wrong_time = host.clock.at, host.clock.at + timedelta(days=days)
    for at in (wrong_time, right, wrong_time, right):
        host.clock.at, host.server.server_time = at, right
        await host.run()
        assert host.counted("client_clock_ahead_seconds") == (at - right).total_seconds()
        assert NAME in host.server.stored
    host.clock.at = host.server.server_time = right + timedelta(days=6)
    await host.run()
    assert NAME in host.server.stored
    host.clock.at = host.server.server_time = right + timedelta(days=7, minutes=1)
    await host.run()
    assert NAME not in host.server.stored


async def test_certificate_from_a_ca_with_a_fast_clock_is_installed_once_valid(host: Host) -> None:
    host.configure(WWW)
    await host.run()
    before, host.server.ahead = read_installed_pair(host), timedelta(minutes=10)
    host.server.renew_by_itself(NAME)
    outcome = await host.run()
    assert (
        outcome.exit_code,
        [result.order_pending for result in outcome.step_results],
        read_installed_pair(host),
    ) == (
        OK,
        [True],
        before,
    )
    host.clock.at += timedelta(minutes=10)
    assert (await host.run()).exit_code == OK
    assert read_installed_pair(host) != before
    host.server.ahead = timedelta(hours=3)  # this host's clock must be behind: the old one may have expired
    before = read_installed_pair(host)
    host.server.renew_by_itself(NAME)
    assert (await host.run()).exit_code == OK
    assert read_installed_pair(host) != before


async def test_version_with_a_rollback_time_in_the_future_is_retried(host: Host) -> None:
    host.configure({**WWW, "rollback": True})
    await host.run()
    before = read_installed_pair(host)
    host.server.renew_by_itself(NAME)
    host.clock.at += timedelta(days=30)
    host.configure({**WWW, "rollback": True}, cmd_enabled=True, post_cmd_run=host.only_with(NAME))
    assert (await host.run()).exit_code == COMMAND_FAILED
    assert read_installed_pair(host) == before
    host.clock.at -= timedelta(days=30)
    host.configure({**WWW, "rollback": True}, cmd_enabled=True, post_cmd_run="true")
    assert (await host.run()).exit_code == OK
    assert read_installed_pair(host) != before


async def test_files_of_the_go_agent_are_recognized_and_unchanged(host: Host) -> None:
    host.configure(WWW)
    await host.run()
    texts = {ending: host.text(f"{NAME}{ending}") for ending in (".crt", ".ca.crt", ".key")}
    for left in host.certificates.rglob("*"):
        if not left.is_dir() or left.is_symlink():
            left.unlink()
    for ending, text in texts.items():
        path = host.certificates / f"{NAME}{ending}"
        path.write_text(text)
        path.chmod(0o600)
    assert (await host.run()).exit_code == OK
    assert not (host.certificates / f"{NAME}.crt").is_symlink()
    assert json.loads(host.text(RECORD))["certificates"][NAME]["ours"]
    host.server.renew_by_itself(NAME)
    assert (await host.run()).exit_code == OK
    assert read_installed_pair(host)[0] != texts[".crt"]
    assert host.server.calls == ["create"]


async def test_version_is_rolled_back_after_a_command_failure_until_a_forced_run(host: Host) -> None:
    tried = host.folder / "tried"
    host.configure({**WWW, "rollback": True})
    await host.run()
    before = read_installed_pair(host)
    command = f"sh -c 'echo x >> {tried}; {host.only_with(NAME)}'"
    host.configure({**WWW, "rollback": True, "key_type": "ec384"}, cmd_enabled=True, post_cmd_run=command)
    outcome = await host.run()
    assert outcome.exit_code == COMMAND_FAILED
    assert f"rolled back to the previous version: {NAME}" in outcome.problems
    assert read_installed_pair(host) == before
    assert tried.read_text() == "x\nx\n"
    assert host.counted("local_cmd_run_failed_total") == 1
    assert (await host.run()).exit_code == INCOMPLETE
    assert read_installed_pair(host) == before
    assert tried.read_text() == "x\nx\n"
    host.configure({**WWW, "rollback": True, "key_type": "ec384"}, cmd_enabled=True, post_cmd_run="true")
    assert (await host.run(forced=True)).exit_code == OK
    # The key of the version that was given up was not lost.
    assert detect_key_type(read_installed_pair(host)[1]) == "ec384"
    assert host.server.calls == ["create", "update"]


async def test_without_rollback_the_new_version_stays_and_is_reported(host: Host) -> None:
    host.configure({**WWW, "post_cmd_run": "false"}, cmd_enabled=True)
    outcome = await host.run()
    assert (outcome.exit_code, outcome.problems) == (COMMAND_FAILED, ["'false' exited with code 1"])
    read_installed_pair(host)


async def test_failed_pre_command_blocks_server_changes_but_not_renewals(host: Host) -> None:
    host.configure(WWW, STAYS)
    await host.run()
    renewed = host.server.renew_by_itself(NAME)
    host.configure(WWW, OTHER, cmd_enabled=True, pre_cmd_run="false")
    outcome = await host.run()
    assert (outcome.exit_code, outcome.problems[-1]) == (COMMAND_FAILED, "'false' exited with code 1")
    assert host.server.calls == ["create", "create"]
    assert read_installed_pair(host)[0] == renewed.cert


async def test_commands_run_for_what_was_installed_though_something_else_failed(host: Host) -> None:
    hook_log = host.folder / "told"
    host.configure(WWW)
    await host.run()
    host.server.renew_by_itself(NAME)
    host.server.failing = True
    command = f"sh -c 'echo $ACME_MANAGER_CHANGED >> {hook_log}'"
    host.configure(WWW, OTHER, cmd_enabled=True, post_cmd_run=command)
    assert (await host.run()).exit_code == INCOMPLETE
    assert hook_log.read_text() == f"{NAME}\n"


async def test_hosts_sharing_a_certificate_do_not_keep_replacing_it(host: Host) -> None:
    host.configure(WWW)
    host.server.others = {"theirs": ""}
    await host.run()
    before = read_installed_pair(host)
    theirs = Host(folder=host.folder / "theirs", server=host.server)
    theirs.folder.mkdir()
    theirs.configure({**WWW, "key_type": "ec384"})
    await theirs.run()
    calls = list(host.server.calls)
    host.configure({**WWW, "key_type": "ec384"})
    outcome = await host.run()
    assert outcome.exit_code == INCOMPLETE
    assert "does not match the key on this host" in outcome.problems[0]
    assert "does not match the key on this host" in host.server.reports[-1]["undone"][0]
    assert read_installed_pair(host) == before
    assert host.server.calls == calls
    host.lose(f"{NAME}.key")
    assert (await host.run()).exit_code == OK
    read_installed_pair(host)


@pytest.mark.parametrize("rebuilt", [False, True])
async def test_manually_placed_key_gets_one_certificate(host: Host, rebuilt: bool) -> None:
    host.configure(WWW)
    await host.run()
    given = generate_private_key_pem("ec256")
    if rebuilt:
        shutil.rmtree(host.certificates)
        (host.certificates / NAME).parent.mkdir(parents=True)
    for _ in range(3):  # as configuration management does it each time
        (host.certificates / f"{NAME}.key").write_text(given)
        assert (await host.run()).exit_code == OK
        assert read_installed_pair(host)[1] == given
    assert host.server.calls == ["create", "update"]


async def test_a_lost_key_comes_back_from_the_backup_also_in_pull_mode(host: Host) -> None:
    host.configure(WWW, backup=True)
    await host.run()
    certificate, key = read_installed_pair(host)
    (host.certificates / f"{NAME}.key").unlink()
    assert (await host.run()).exit_code == OK
    assert read_installed_pair(host) == (certificate, key)
    host.configure(certificate_dir=str(host.folder / "puller"), certificate_deploy=False)
    assert (await host.run(pull_only=True)).exit_code == OK
    assert (host.folder / "puller" / f"{NAME}.key").read_text() == key
    assert host.server.calls == ["create"]


async def test_in_pull_mode_nothing_changes_on_the_server_and_names_stay_in_the_folder(host: Host) -> None:
    host.configure(WWW, backup=True)
    await host.run()
    evil = replace(host.server.stored[NAME].certificate, name="../../evil", uid="evil")
    host.server.stored["evil"] = attrs.evolve(host.server.stored[NAME], certificate=evil)
    assert (await host.run(pull_only=True)).exit_code == OK
    assert list(host.folder.parent.glob("**/evil*")) == []
    assert host.server.calls == ["create"]


async def test_file_name_collisions_are_reported_in_pull_mode(host: Host) -> None:
    host.configure(*(OTHER | {"name": name} for name in ("shop", "shop.cer")), backup=True)
    await host.run()
    host.configure(certificate_dir=str(host.folder / "puller"), certificate_ca_file_ext=".cer.crt", backup=True)
    with capture_logs() as logs:
        assert (await host.run(pull_only=True)).exit_code == OK
    reasons = [
        entry["reason"] for entry in logs if entry["event"].startswith("two certificates have the same file name")
    ]
    assert reasons == [
        "'shop' and 'shop.cer' would both have a file 'shop.cer.crt': give the newer certificate a different `name`"
    ]
    assert (host.folder / "puller/shop.cer.crt").read_text() == host.server.stored["shop.cer"].cert


async def test_cleanup_removes_only_files_written_by_the_agent(host: Host, capsys: pytest.CaptureFixture[str]) -> None:
    host.configure(WWW, OTHER, backup=True)
    await host.run()
    host.configure(certificate_dir=str(host.folder / "puller"))
    await host.run(pull_only=True)
    foreign = host.folder / "puller/foreign.crt"
    foreign.write_text("not ours")
    del host.server.stored[NAME]
    await host.run(pull_only=True)
    assert (host.folder / "puller" / f"{NAME}.crt").exists()
    runner = host.runner(pull_only=True, cleanup_enabled=True)
    assert await AgentSubcommands(runner=runner).run("", ()) == OK
    assert f"remove  {NAME}" in capsys.readouterr().out
    assert await run_agent_once(runner) == OK
    assert not (host.folder / "puller" / f"{NAME}.crt").exists()
    assert foreign.exists()


async def test_fingerprint_mismatch_is_installed_once_and_reported(host: Host) -> None:
    hook_log = host.folder / "told"
    host.configure(WWW, cmd_enabled=True, post_cmd_run=f"sh -c 'echo x >> {hook_log}'")
    await host.run()
    stored = host.server.stored[NAME]
    host.server.stored[NAME] = attrs.evolve(stored, certificate=replace(stored.certificate, fingerprint="f" * 64))
    await host.run()
    labels = {"issuer": "ca", "name": "", "domain": WWW["domain"]}
    assert host.counted("local_certificate_metadata_mismatch", **labels) == 1
    assert hook_log.read_text() == "x\n"
    del host.server.stored[NAME]
    host.configure(WWW | {"domain": "other.example.com"})
    await host.run()
    assert host.counted("local_certificate_metadata_mismatch", **labels) == 0, "it is told of what is gone"


async def test_formats_and_modes_are_repaired_from_the_installed_files(host: Host) -> None:
    host.configure(WWW)
    await host.run()
    _, key = read_installed_pair(host)
    host.configure({**WWW, "formats": ["combined"]}, certificate_file_perm=0o644)
    assert (await host.run()).exit_code == OK
    assert host.text(f"{NAME}.combined.pem").startswith(key)
    assert stat.S_IMODE((host.certificates / f"{NAME}.crt").stat().st_mode) == 0o644
    assert {done.step.action for done in (await host.run()).step_results} == {"keep"}
    assert host.server.calls == ["create"]


async def test_unconfigured_format_is_removed(host: Host) -> None:
    host.configure({**WWW, "formats": ["combined", "der"]})
    await host.run()
    host.configure({**WWW, "formats": ["der"]})
    assert [done.step.action for done in (await host.run()).step_results] == ["repair"]
    assert not (host.certificates / f"{NAME}.combined.pem").is_symlink()
    assert (host.certificates / f"{NAME}.der").exists()
    assert [done.step.action for done in (await host.run()).step_results] == ["keep"]


async def test_file_extension_may_equal_that_of_a_format(host: Host) -> None:
    for formats in ([], ["fullchain"]):
        host.configure({**WWW, "formats": formats}, certificate_file_ext=".fullchain.pem")
        assert (await host.run()).exit_code == (INCOMPLETE if formats else OK)  # as with --config-check
        assert [done.step.action for done in (await host.run()).step_results] == ["keep"]
        assert host.text(f"{NAME}.fullchain.pem") == host.server.stored[NAME].cert


async def test_keystores_are_rebuilt_when_their_settings_change(host: Host) -> None:
    formats = {"formats": ["pkcs12", "jks"]}
    host.configure({**WWW, **formats})
    await host.run()
    for changed in (
        {"format_password": "Secret-1"},
        {"format_password": "Secret-2"},
        {"format_password": "Secret-2", "format_alias": "UniFi"},
        {"format_password": "Secret-2", "format_alias": "UniFi", "pkcs12_legacy": True},
        {},
    ):
        host.configure({**WWW, **formats, **changed})
        assert [done.step.action for done in (await host.run()).step_results] == ["repair"]
        assert [done.step.action for done in (await host.run()).step_results] == ["keep"]
        password, alias = str(changed.get("format_password", "")), str(changed.get("format_alias", WWW["domain"]))
        store = (host.certificates / f"{NAME}.p12").read_bytes()
        entry = load_pkcs12(store, password.encode() or None).cert
        assert entry is not None
        assert entry.friendly_name == alias.encode()
        java = (host.certificates / f"{NAME}.jks").read_bytes()
        assert read_jks(java, password or "changeit", host.clock.at)[0] == alias.lower()
        openssl = ["openssl", "pkcs12", "-info", "-noout", "-passin", f"pass:{password}"]
        process = await trio.run_process(openssl, stdin=store, capture_stderr=True, check=False)
        assert (b"pbeWithSHA1And3-KeyTripleDES-CBC" in process.stderr) is ("pkcs12_legacy" in changed)


async def test_existing_key_format_is_preserved(host: Host) -> None:
    old, new = "-----BEGIN EC PRIVATE KEY-----", "-----BEGIN PRIVATE KEY-----"
    entry = {**WWW, "formats": ["combined"], "key_renewal": "renew"}
    host.configure({**entry, "key_format": "traditional"})
    await host.run()
    assert read_installed_pair(host)[1].startswith(old)
    host.configure({**entry, "san": "other.example.com"})
    assert [done.step.action for done in (await host.run()).step_results] == ["remake"]
    _, key = read_installed_pair(host)
    assert key.startswith(old)
    assert host.text(f"{NAME}.combined.pem").startswith(key)
    host.configure({**entry, "san": "other.example.com", "key_format": "pkcs8"})
    assert [done.step.action for done in (await host.run()).step_results] == ["repair"]
    assert read_installed_pair(host)[1].startswith(new)
    assert [done.step.action for done in (await host.run()).step_results] == ["keep"]


async def test_next_run_restores_service_access_to_folders(host: Host) -> None:
    host.configure(WWW)
    await host.run()
    store = host.certificates / ".acme-manager"
    store.chmod(0o700)
    assert [done.step.action for done in (await host.run()).step_results] == ["repair"]
    assert stat.S_IMODE(store.stat().st_mode) == 0o711
    assert [done.step.action for done in (await host.run()).step_results] == ["keep"]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
async def test_files_created_by_root_belong_to_the_unprivileged_agent(host: Host) -> None:
    host.configure(WWW)
    await host.run()
    for path in (host.certificates, *host.certificates.rglob("*")):
        os.chown(path, 4711, 4712, follow_symlinks=False)
    host.server.renew_by_itself(NAME)
    host.configure(WWW, OTHER)
    assert (await host.run()).exit_code == OK
    stats = [path.stat() for path in host.certificates.rglob("*")]
    assert {(status.st_uid, status.st_gid) for status in stats} == {(4711, 4712)}


async def test_metrics_of_unconfigured_certificates_are_removed(host: Host) -> None:
    nas = {"name": "nas", "program": "/bin/false", "checksum": "0" * 64}
    host.configure(WWW, OTHER)
    await host.run()
    for checked, delivered in ((True, True), (False, True), (True, False), (False, False)):
        more = ({"check": "127.0.0.1:1"} if checked else {}) | ({"destinations": ["nas"]} if delivered else {})
        host.configure(WWW | more, OTHER, destinations=[nas] if delivered else [])
        await host.run()
        text = generate_latest(host.registry).decode()
        assert ("local_certificate_served{" in text, "destination_served{" in text) == (checked, delivered)


async def test_nothing_is_requested_without_files_or_backup(host: Host) -> None:
    host.configure(WWW, certificate_deploy=False)
    assert (await host.run()).exit_code == INCOMPLETE
    assert host.server.calls == []


async def backed_up(host: Host) -> bool:
    stored = host.server.stored[NAME]
    backup = await host.vault.get(build_private_key_backup_path("certificates", stored.certificate.id))
    return key_matches_certificate(str((backup.value or {}).get("key")), stored.cert)


async def test_backup_only_mode_stores_the_key_despite_interruptions(host: Host) -> None:
    host.configure(WWW, backup=True, certificate_deploy=False)
    host.server.losing_answers = True
    assert (await host.run()).exit_code == INCOMPLETE
    host.server.losing_answers = False
    assert (await host.run()).exit_code == OK
    assert await backed_up(host)
    assert list(host.certificates.rglob("pending.key")) == []
    assert {result.step.action for result in (await host.run()).step_results} == {"keep"}
    assert host.server.calls == ["create"]


@pytest.mark.parametrize("by_an_earlier_release", [False, True])
async def test_installed_certificates_are_backed_up_when_backups_are_enabled(
    host: Host, *, by_an_earlier_release: bool
) -> None:
    host.configure(WWW)
    await host.run()
    if by_an_earlier_release:
        record = host.certificates / ".acme-manager-client.json"
        record.write_text(record.read_text().replace('"unsaved": true', '"unsaved": false'))
        await host.run()
    host.configure(WWW, backup=True)
    assert (await host.run()).exit_code == OK
    assert await backed_up(host)


async def test_a_backup_that_failed_is_made_by_the_next_run(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fails(*_: object, **__: object) -> int:
        await trio.lowlevel.checkpoint()
        raise StorageUnavailable("away")

    host.configure(WWW, backup=True)
    with monkeypatch.context() as broken:
        broken.setattr(host.vault, "put", fails)
        assert (await host.run()).exit_code == INCOMPLETE
    read_installed_pair(host)
    assert not await backed_up(host)
    assert (await host.run()).exit_code == OK
    assert await backed_up(host)
    assert {result.step.action for result in (await host.run()).step_results} == {"keep"}


async def test_each_run_reports_the_installed_certificates(host: Host) -> None:
    changes = ({}, {"san": "api.example.com"}, None)
    for change in changes:
        if change is None:
            host.server.renew_by_itself(NAME)
        else:
            host.configure(WWW | change)
        await host.run()
        leaf, _ = read_installed_pair(host)
        (reported,) = host.server.reports[-1]["certificates"]
        assert (reported["domain"], reported["fingerprint"]) == (WWW["domain"], hash_pem_text(leaf))
        assert (
            reported["serial"]
            == host.metrics.server_list.certificates[NAME].serial
            == parse_leaf_certificate(leaf).serial
        )
    assert len(host.server.reports) == len(changes)


@pytest.mark.parametrize("flags", [{"max_deletions": "0"}, {}])
async def test_certificate_lost_by_the_server_is_requested_again(host: Host, flags: dict[str, Any]) -> None:
    host.configure(WWW)
    await host.run()
    host.server.stored.clear()
    assert (await host.run(**flags)).exit_code == OK
    read_installed_pair(host)
    assert host.server.calls == ["create", "create"]


async def test_imported_certificate_follows_the_config_until_it_is_ordered(host: Host) -> None:
    certbot(host.folder / "letsencrypt")
    host.clock.at = NOW
    configured = {"domain": "example.com", "san": "www.example.com", "issuer": "ca"}
    host.configure(configured)
    assert (await run_import_command(host.runner(), host.folder / "letsencrypt"))[0] == OK
    host.configure({**configured, "formats": ["der"]}, certificate_keyfile_perm=0o440)
    for action in ("repair", "keep"):
        [done] = (await host.run()).step_results
        assert (done.step.action, done.problem) == (action, "")
    assert "imported from" in done.step.reason
    assert (host.certificates / "ca/example.com.key").stat().st_mode & 0o777 == 0o440
    assert (host.certificates / "ca/example.com.der").exists()
    assert host.server.calls == []


@pytest.mark.parametrize("plain", [False, True])
async def test_another_file_extension_renames_the_files_and_costs_no_order(host: Host, plain: bool) -> None:
    host.configure(WWW, certificate_plain_files=plain)
    await host.run()
    certificate, key = read_installed_pair(host)
    (host.certificates / f"{NAME}.key").chmod(0o640)
    host.configure(WWW, certificate_plain_files=plain, certificate_keyfile_ext=".crt.key")
    assert (await host.run()).exit_code == OK
    assert (host.text(f"{NAME}.crt"), host.text(f"{NAME}.crt.key")) == (certificate, key)
    assert (host.certificates / f"{NAME}.crt.key").stat().st_mode & 0o777 == 0o640
    (host.certificates / f"{NAME}.crt").chmod(0o644)
    host.configure(WWW, certificate_plain_files=plain, certificate_keyfile_ext=".pem", certificate_file_ext=".cer")
    assert (await host.run()).exit_code == OK
    assert [(host.certificates / f"{NAME}{end}").stat().st_mode & 0o777 for end in (".cer", ".pem")] == [0o644, 0o640]
    assert (host.text(f"{NAME}.cer"), host.text(f"{NAME}.pem")) == (certificate, key)
    assert [path.name for path in sorted((host.certificates / "ca").iterdir())] == [
        f"www.example.com{end}" for end in (".ca.crt", ".cer", ".pem")
    ]
    assert [done.step.action for done in (await host.run()).step_results] == ["keep"]
    assert host.server.calls == ["create"]
    (host.certificates / f"{NAME}.pem").unlink()
    assert (await host.run()).exit_code == OK
    assert (host.text(f"{NAME}.pem"), host.server.calls) == (key, ["create"])


async def test_renewals_arrive_though_a_change_of_the_certificate_fails(host: Host) -> None:
    host.configure(OTHER)
    await host.run()
    host.configure({**OTHER, "san": "nowhere.example.com"})
    for _ in range(2):
        host.server.failing = False
        host.server.renew_by_itself("ca/other.example.com")
        host.server.failing = True
        assert [(await host.run()).exit_code for _ in range(2)] == [OK, INCOMPLETE]
        assert host.text("ca/other.example.com.crt") == host.server.stored["ca/other.example.com"].cert


async def test_lost_state_file_is_rebuilt_from_the_installed_files(host: Host) -> None:
    host.configure(WWW)
    await host.run()
    # As from a CA that signs with its root.
    host.server.stored[NAME] = attrs.evolve(host.server.stored[NAME], ca_issuer="")
    host.lose(f"{NAME}.ca.crt")
    (host.certificates / RECORD).unlink()
    steps = [result.step.action for _ in range(3) for result in (await host.run()).step_results]
    assert steps == ["fetch", "keep", "keep"]
    broken = host.folder / "broken"
    broken.touch()
    common = {"revoke_on_update": True, "verify": False, "cmd_enabled": True, "post_cmd_run": f"test ! -e {broken}"}
    (host.certificates / RECORD).unlink()  # and the configuration changes before the next run
    host.configure({**WWW, "san": ""}, **common)
    assert (await host.run()).exit_code == COMMAND_FAILED
    assert host.server.revoked == []  # its service still has it
    broken.unlink()
    assert (await host.run()).exit_code == OK
    assert host.server.revoked == ["www.example.com"]


async def test_replaced_certificate_is_revoked_after_a_crash_before_the_state_was_saved(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    host.configure(WWW, revoke_on_update=True, verify=False)
    await host.run()
    host.configure({**WWW, "san": ""}, revoke_on_update=True, verify=False)
    with monkeypatch.context() as dying:
        dying.setattr(CertificateInstaller, "_write_state_entry", None)
        assert (await host.run()).exit_code == INCOMPLETE
    assert [(await host.run()).exit_code for _ in range(2)] == [OK, OK]
    assert host.server.revoked == ["www.example.com"]

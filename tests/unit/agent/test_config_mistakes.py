"""A damaged, misspelt, swapped or half-written configuration never causes the loss of a certificate."""

from __future__ import annotations

import json
import os
from contextlib import nullcontext
from datetime import timedelta
from typing import Any

import attrs
import pytest
import trio
from structlog.testing import capture_logs

from acme_manager.agent.config_file.load import LastValidConfigCache, wait_until_file_settles
from acme_manager.agent.run.runner import EMPTY_CONFIGURATION, INCOMPLETE, OK, UNREACHABLE, AgentRunner
from acme_manager.common.errors import ConfigInvalid
from acme_manager.common.util.clock import SystemClock
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.unit.agent.harness import Host, host

pytestmark = pytest.mark.exhaustive

__all__ = ["host"]

RECORD = ".acme-manager-client.json"
GOOD = """
common:
  certificate_deploy: true
  certificate_dir: {folder}
  revoke_on_delete: true
certificate:
  - issuer: ca
    domain: www.example.com
"""
MORE = (
    GOOD
    + """
  - issuer: ca
    domain: api.example.com
    name: api
"""
)
WWW, API = "ca/www.example.com", "api"


def write(host: Host, text: str, name: str = "client-config.yml") -> None:
    host.write(text.replace("{folder}", str(host.certificates)), name)


async def keeps_everything(host: Host, reason: str, **flags: Any) -> None:
    """Assert that repeated runs delete nothing and give the reason, regardless of the deletion limit."""
    stored, files = dict(host.server.stored), sorted(host.certificates.rglob("*"))
    for limit in ("1", "unlimited"):
        outcome = await host.run(cleanup=True, max_deletions=limit, **flags)
        assert outcome.exit_code == INCOMPLETE
        assert any(reason in problem for problem in outcome.problems), outcome.problems
    assert not {"delete", "revoke"} & set(host.server.calls)
    assert {identity: host.server.stored[identity] for identity in stored} == stored
    if host.server.reports:  # the report still shows where the certificate is installed
        assert len(host.server.reports[-1]["certificates"]) >= len(stored)
    assert set(files) <= set(host.certificates.rglob("*"))


SECTION_MISTAKES = [
    ("certificates:", "certificates: unknown key; did you mean 'certificate'?"),
    ("Certificate:", "did you mean 'certificate'?"),
    ("certs:", "certs: unknown key"),
    ("certificate:\nx-certificate:", "lists no certificates"),
    ("certificate: []\nx-certificate:", "lists no certificates"),
    ("x-certificate:", "acme-manager-client delete ca/www.example.com"),
]


@pytest.mark.parametrize(
    ("good", "new", "reason"),
    [
        # In CI, the mistakes alternate between the two configurations.
        pytest.param(good, new, reason, marks=() if number % 2 == parity else pytest.mark.long, id=f"{title}-{new}")
        for parity, (title, good) in enumerate([("several", MORE), ("one certificate", GOOD)])
        for number, (new, reason) in enumerate(SECTION_MISTAKES)
    ],
)
async def test_misspelt_missing_or_empty_section_deletes_nothing(host: Host, good: str, new: str, reason: str) -> None:
    write(host, good)
    assert (await host.run()).exit_code == OK
    write(host, good.replace("certificate:", new))
    await keeps_everything(host, reason)
    held = good.count("domain:")
    assert host.counted("client_deletions_held_back") == held
    write(host, good)
    assert (await host.run()).exit_code == OK
    assert host.counted("client_deletions_held_back") == 0
    assert host.server.calls == ["create"] * held


@pytest.mark.parametrize("text", ["", "# nothing yet\n", "---\n", "common:\n"])
async def test_emptied_config_deletes_nothing(host: Host, text: str) -> None:
    write(host, GOOD)
    await host.run()
    write(host, text)
    await keeps_everything(host, "the configuration file is empty")


async def test_config_truncated_between_certificates_deletes_nothing(host: Host) -> None:
    write(host, MORE)
    await host.run()
    cut = GOOD.rstrip("\n")
    write(host, cut)
    await keeps_everything(host, "its last line no longer ends with a line break")
    write(host, cut + "\n")
    assert (await host.run()).exit_code == OK
    assert list(host.server.stored) == [WWW]


async def test_a_file_that_never_had_a_last_line_break_is_complete(host: Host) -> None:
    write(host, MORE.rstrip("\n"))
    await host.run()
    write(host, GOOD.rstrip("\n"))
    assert (await host.run()).exit_code == OK
    assert list(host.server.stored) == [WWW]


async def test_deletion_waits_until_a_misspelt_key_is_fixed(host: Host) -> None:
    write(host, MORE)
    await host.run()
    write(host, GOOD.replace("revoke_on_delete", "delay_before_delet: 7d\n  revoke_on_delete"))
    await keeps_everything(host, "did you mean 'delay_before_delete'?")
    write(host, GOOD)
    assert (await host.run()).exit_code == OK
    assert list(host.server.stored) == [WWW]


@pytest.mark.parametrize(
    ("old", "new", "instead"),
    [
        ("name: api", "name: backend", "backend"),
        ("name: api", "", "ca/api.example.com"),
        ("name: api", "nmae: api", "ca/api.example.com"),
        (
            "issuer: ca\n    domain: api.example.com\n    name: api",
            "issuer: other\n    domain: api.example.com",
            "other/",
        ),
        ("domain: api.example.com\n    name: api", "domain: new.example.com\n    san: api.example.com", "ca/new."),
        ("domain: api.example.com\n    name: api", "domain: ap.example.com", "ca/ap."),
    ],
)
async def test_renamed_certificate_stays_until_it_is_deleted_manually(
    host: Host, old: str, new: str, instead: str
) -> None:
    write(host, MORE)
    await host.run()
    write(host, MORE.replace(old, new))
    await keeps_everything(host, "did you mean" if "nmae" in new else f"'{instead}")
    assert len(host.server.stored) == (2 if "nmae" in new else 3)
    write(host, MORE.replace(old, new.replace("nmae", "x-name")))
    await host.run()
    await keeps_everything(host, f"'{instead}")
    # An intended change is not blocked.
    write(host, MORE.replace(old, new.replace("nmae", "x-name")).replace("domain: www", "domain: third"))
    assert (await host.run()).exit_code == INCOMPLETE
    assert WWW not in host.server.stored
    assert API in host.server.stored


async def test_rename_is_recorded_even_when_no_server_responds(host: Host) -> None:
    write(host, MORE)
    await host.run()
    write(host, MORE.replace("name: api", "name: backend"))
    host.server.away = True
    assert (await host.run()).exit_code == UNREACHABLE
    host.server.away = False
    await keeps_everything(host, "lists 'backend' in its place")


async def test_reverted_rename_leaves_nothing_behind(host: Host) -> None:
    write(host, MORE)
    await host.run()
    write(host, MORE.replace("name: api", "name: backend"))
    assert (await host.run()).exit_code == INCOMPLETE
    write(host, MORE)
    assert (await host.run()).exit_code == OK
    assert sorted(host.server.stored) == [API, WWW]


async def test_two_certificates_for_one_domain_are_not_a_rename(host: Host) -> None:
    write(host, MORE + "  - {issuer: ca, domain: api.example.com, name: rsa, key_type: rsa2048}\n")
    await host.run()
    write(host, MORE)
    assert (await host.run()).exit_code == OK
    assert sorted(host.server.stored) == [API, WWW]


async def test_completely_different_config_deletes_nothing(host: Host) -> None:
    write(host, GOOD)
    await host.run()
    write(host, GOOD.replace("www.", "db."))
    await keeps_everything(host, "lists 'ca/db.example.com' in its place")
    assert len(host.server.stored) == 2


async def test_two_configurations_with_one_folder_leave_each_other_alone(host: Host) -> None:
    other = host.folder / "other.yml"
    write(host, MORE)
    write(host, GOOD.replace("www", "two"), other.name)
    assert (await host.run()).exit_code == OK
    await keeps_everything(host, f"certificate belongs to {host.folder}/client-config.yml", config_path=str(other))
    await keeps_everything(host, f"certificate belongs to {other}")
    assert sorted(host.server.stored) == [API, "ca/two.example.com", WWW]
    # With a folder of its own, the second one is of no concern any more.
    write(host, GOOD.replace("www", "two").replace("{folder}", str(host.folder / "two")), other.name)
    assert (await host.run(config_path=str(other))).exit_code == OK
    assert (await host.run()).exit_code == OK
    assert sorted(host.server.stored) == [API, "ca/two.example.com", WWW]


async def test_configs_sharing_a_folder_can_delete_their_own_certificates(host: Host) -> None:
    write(host, MORE)
    write(host, GOOD.replace("www", "two"), "other.yml")
    await host.run()
    await host.run(config_path=str(host.folder / "other.yml"))
    write(host, GOOD)
    assert (await host.run()).exit_code == INCOMPLETE
    assert sorted(host.server.stored) == ["ca/two.example.com", WWW]


async def test_certificate_in_two_configs_stays_when_one_drops_it(host: Host) -> None:
    other = str(host.folder / "other.yml")
    for name in ("client-config.yml", "other.yml"):
        write(host, MORE, name)
    assert [(await host.run()).exit_code, (await host.run(config_path=other)).exit_code] == [OK, OK]
    write(host, GOOD)
    await keeps_everything(host, f"certificate belongs to {other}")
    assert (await host.run(config_path=other)).exit_code == OK


async def test_two_configurations_do_not_replace_each_others_certificate(host: Host) -> None:
    other = str(host.folder / "other.yml")
    for name, san in (("client-config.yml", "a.example.com"), ("other.yml", "b.example.com")):
        write(host, GOOD + f"    san: {san}\n", name)
    assert (await host.run()).exit_code == OK
    await keeps_everything(
        host, f"from the certificate and {host.folder}/client-config.yml lists the same", config_path=other
    )
    assert (await host.run()).exit_code == OK
    assert host.server.calls == ["create"]


async def test_moved_config_keeps_ownership_and_a_copy_does_not_get_it(
    host: Host,
) -> None:
    before, after = host.folder / "client-config.yml", host.folder / "moved.yml"
    write(host, MORE)
    await host.run()
    write(host, GOOD, after.name)
    await keeps_everything(host, f"certificate belongs to {before}", config_path=str(after))
    before.unlink()
    await keeps_everything(host, f"by the configuration file {before}, which no longer exists", config_path=str(after))
    write(host, MORE, after.name)
    assert (await host.run(config_path=str(after))).exit_code == OK
    write(host, GOOD, after.name)
    assert (await host.run(config_path=str(after))).exit_code == OK
    assert list(host.server.stored) == [WWW]
    assert list(json.loads(host.text(RECORD))["configurations"]) == [str(after)]


async def test_symlink_to_the_config_counts_as_the_same_config(host: Host) -> None:
    write(host, MORE)
    await host.run()
    (host.folder / "link.yml").symlink_to("client-config.yml")
    assert (await host.run(config_path=str(host.folder / "link.yml"))).exit_code == OK
    write(host, GOOD)
    assert (await host.run()).exit_code == OK
    assert list(host.server.stored) == [WWW]


async def test_changing_certificate_dir_revokes_nothing_in_the_old_folder(host: Host) -> None:
    text = GOOD.replace("revoke_on_delete", "verify: false\n  revoke_on_update")
    write(host, text)
    await host.run()
    old = host.text(f"{WWW}.crt")
    write(host, text.replace("{folder}", str(host.folder / "elsewhere")))
    host.server.failing = True  # as a CA does that has seen too many orders of a host whose folder is emptied
    assert "the CA is away; certificate_dir has no earlier version" in (await host.run()).problems[0]
    host.server.failing = False
    with capture_logs() as logs:
        assert (await host.run()).exit_code == OK
    assert [
        "certificate_dir has no earlier version" in entry["reason"] for entry in logs if entry["log_level"] == "warning"
    ] == [True]
    assert host.server.revoked == []
    assert host.text(f"{WWW}.crt") == old


@pytest.mark.parametrize("revoke", [True, False])
async def test_misspelt_key_removes_no_name_and_no_certificate(host: Host, revoke: bool) -> None:
    text = (
        GOOD.replace("revoke_on_delete: true", f"verify: false\n  revoke_on_update: {str(revoke).lower()}")
        + "    san: a.example.com\n"
    )
    write(host, text)
    await host.run()
    write(host, text.replace("san:", "sann:"))
    await keeps_everything(host, "sann: unknown key")
    write(host, text + "    key_type: ec384\n    ower: www\n")
    await keeps_everything(host, "ower: unknown key")
    write(host, text + "    key_type: ec384\n")
    assert (await host.run()).exit_code == OK
    assert len(host.server.revoked) == revoke
    assert host.server.calls == ["create", "update", *["update"] * revoke]


async def test_lost_key_is_replaced_without_revocation_if_the_file_may_be_truncated(host: Host) -> None:
    text = GOOD.replace("revoke_on_delete", "verify: false\n  revoke_on_update")
    write(host, text)
    await host.run()
    host.lose(f"{WWW}.key")
    write(host, text.rstrip())
    assert (await host.run()).exit_code == OK
    assert host.server.calls == ["create", "update"]
    assert host.server.revoked == []


async def test_empty_server_list_deletes_no_files(host: Host) -> None:
    """The agent may be talking to another server, or using the token of another owner."""
    host.configure({"issuer": "ca", "domain": "www.example.com"}, backup=True)
    await host.run()
    host.configure(certificate_dir=str(host.folder / "puller"), certificate_deploy=False)
    await host.run(pull_only=True)
    host.server.stored.clear()
    for limit in ("1", "unlimited"):
        outcome = await host.run(pull_only=True, cleanup=True, max_deletions=limit)
        assert outcome.exit_code == INCOMPLETE
        assert "the server lists no certificates at all" in outcome.problems[0]
    assert (host.folder / "puller" / f"{WWW}.crt").exists()


async def test_a_file_that_is_written_in_two_steps_is_read_to_its_end(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(host, MORE)
    await host.run()
    before, now = dict(host.server.stored), host.clock.at.timestamp()
    write(host, GOOD)
    os.utime(host.folder / "client-config.yml", (now, now))

    async def second_step(_: float) -> None:
        await trio.lowlevel.checkpoint()
        write(host, MORE)

    with monkeypatch.context() as waiting:
        waiting.setattr(trio, "sleep", second_step)
        outcome = await host.run()
    assert outcome.exit_code == INCOMPLETE
    assert outcome.problems == ["1 step(s) postponed to the next run, because the configuration file is being changed"]
    assert (await host.run()).exit_code == OK
    assert host.server.stored == before


async def test_truncated_domain_is_not_ordered(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    write(host, GOOD)
    await host.run()
    write(host, MORE[: MORE.rindex(".com")])
    now = host.clock.at.timestamp()
    os.utime(host.folder / "client-config.yml", (now, now))

    async def second_step(_: float) -> None:
        await trio.lowlevel.checkpoint()
        write(host, MORE)

    with monkeypatch.context() as waiting:
        waiting.setattr(trio, "sleep", second_step)
        assert (await host.run()).exit_code == INCOMPLETE
    assert (await host.run()).exit_code == OK
    assert sorted(host.server.stored) == [API, WWW]


@pytest.mark.parametrize(("age", "wait"), [(11, 0), (4, 6), (0, 10), (-3600, 10)])
async def test_deletion_waits_until_the_config_has_been_unchanged_for_a_while(
    host: Host, autojump_clock: object, age: float, wait: float
) -> None:
    write(host, MORE)
    await host.run()
    write(host, GOOD)
    written = host.clock.at.timestamp() - age
    os.utime(host.folder / "client-config.yml", (written, written))
    began = trio.current_time()
    assert (await host.run()).exit_code == OK
    assert trio.current_time() - began == pytest.approx(wait, abs=0.001)
    assert list(host.server.stored) == [WWW]


async def test_a_pipe_is_not_read_twice(host: Host) -> None:
    pipe = host.folder / "pipe"
    os.mkfifo(pipe)
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        assert await wait_until_file_settles(pipe, "whatever was read", host.clock)


@pytest.mark.parametrize("spoilt", ["certificate: [", ""])
async def test_agent_restarted_by_an_upgrade_continues_despite_a_broken_config(host: Host, spoilt: str) -> None:
    def restarted() -> AgentRunner:
        return attrs.evolve(host.runner(), last_configuration=LastValidConfigCache(host.folder))

    write(host, GOOD)
    await restarted().plan_and_apply()
    write(host, spoilt)
    renewed, host.clock.at = host.server.renew_by_itself(WWW), SystemClock().now()
    with nullcontext() if not spoilt else pytest.raises(ConfigInvalid):  # the error is shown after a manual edit
        assert (await restarted().plan_and_apply()).problems == [EMPTY_CONFIGURATION]
    host.clock.at += timedelta(hours=2)
    assert "the last valid configuration stays in use" in (await restarted().plan_and_apply()).problems[0]
    assert host.text(f"{WWW}.crt") == renewed.cert

"""`install` entries: the host follows a certificate that the server manages, and never changes that certificate."""

from __future__ import annotations

import json
from typing import Any

import attrs
import pytest
from msgspec.structs import asdict

from acme_manager.agent.cli.subcommands import AgentSubcommands
from acme_manager.agent.config.model import ListedCertificate
from acme_manager.agent.host.service_config import SEARCH_TIMED_OUT
from acme_manager.agent.run.runner import INCOMPLETE, OK
from acme_manager.agent.state.matching import certificate_identity
from acme_manager.common.errors import ConfigInvalid, InputRejected
from acme_manager.server.storage_upgrade.records.host_reports import translate_manual_step
from tests.unit.agent.harness import Host, host

__all__ = ["host"]

OWN = {"issuer": "ca", "domain": "own.example.org"}
REQUEST = {"issuer": "ca", "domain": "www.example.com", "name": "shared"}
INSTALL = {"install": "shared"}


def issue(host: Host, granted_as: str = "", **fields: Any) -> str:
    """Issue a certificate with a new key that the server keeps, and return the certificate's PEM text."""
    stored = host.server.add_certificate({**REQUEST, "uid": "1", **fields})
    listed = ListedCertificate(**asdict(stored.certificate), granted_as=granted_as)
    host.server.stored[certificate_identity(listed)] = attrs.evolve(stored, certificate=listed)
    return stored.cert


async def run_actions(host: Host, **flags: Any) -> list[str]:
    result = await host.run(**flags)
    assert result.exit_code == OK, result.problems
    return [step_result.step.action for step_result in result.step_results]


@pytest.mark.exhaustive
async def test_agent_has_both_kinds_and_removes_only_the_files_of_an_install_entry(host: Host) -> None:
    pem = issue(host)
    host.configure(OWN, INSTALL, revoke_on_delete=True)
    await run_actions(host)
    assert host.text("shared.crt") == pem
    assert not await host.vault.list("certificates")
    host.configure(OWN, revoke_on_delete=True)
    assert await run_actions(host) == ["keep", "remove"]
    assert not (host.certificates / "shared.crt").exists()
    assert host.server.calls == ["create"]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("reference", "away"), [("ca/www.example.com", False), ("ca/www.example.com", True), ("www.example.com", False)]
)
async def test_request_that_becomes_an_install_entry_is_never_deleted(host: Host, reference: str, away: bool) -> None:
    host.configure(OWN, {"issuer": "ca", "domain": "www.example.com", "san": "example.com"})
    await run_actions(host)
    key = host.text("ca/www.example.com.key")
    host.configure(OWN, {"install": reference})
    host.server.away = away
    await host.run()
    host.server.away = False
    host.configure(OWN)
    await host.run()
    await host.run()
    assert host.server.calls == ["create", "create"]
    assert key in [path.read_text() for path in host.certificates.rglob("*") if path.is_file()]


@pytest.mark.exhaustive
@pytest.mark.parametrize(("entries", "pull_only"), [([INSTALL], False), ([REQUEST], True), ([], True)])
async def test_files_follow_the_uid(host: Host, entries: list[dict[str, str]], pull_only: bool) -> None:
    issue(host)
    host.configure(*entries, certificate_deploy=False)
    await run_actions(host, pull_only=pull_only)
    host.server.stored.clear()
    pem = issue(host, name="renamed", issuer="other", san="shop.example.com")
    issue(host, uid="2", domain="stranger.example.com")
    await run_actions(host, pull_only=pull_only)
    assert host.text("shared.crt") == pem
    assert not (host.certificates / "renamed.crt").exists()
    (reported,) = host.server.reports[-1]["certificates"]
    assert (reported["name"], reported["issuer"]) == ("renamed", "other")
    assert reported["only_installs"]


async def test_empty_folder_finds_a_renamed_certificate_by_its_grant(host: Host) -> None:
    pem = issue(host, granted_as="shared", name="renamed")
    host.configure(INSTALL)
    await run_actions(host)
    assert host.text("shared.crt") == pem


@pytest.mark.exhaustive
@pytest.mark.parametrize("on_server", [False, True])
async def test_entry_decides_about_the_chain(host: Host, on_server: bool) -> None:
    issue(host, bundle=on_server)
    for setting in ({}, {"bundle": not on_server}, {}, {"bundle": on_server}):
        host.configure(INSTALL | setting)
        await run_actions(host)
        bundled = setting.get("bundle", on_server)
        assert host.text("shared.crt").count("BEGIN") == 1 + 2 * bundled
        assert bundled or host.text("shared.ca.crt")
        assert await run_actions(host) == ["keep"]
        (reported,) = host.server.reports[-1]["certificates"]
        assert reported["fingerprint"] == host.server.stored["shared"].certificate.fingerprint


@pytest.mark.parametrize("on_server", [False, True])
async def test_pull_only_request_adds_a_chain_but_never_removes_one(host: Host, on_server: bool) -> None:
    issue(host, bundle=on_server)
    host.configure(REQUEST | {"bundle": not on_server})
    await run_actions(host, pull_only=True)
    assert host.text("shared.crt").count("BEGIN") == 3


@pytest.mark.exhaustive
@pytest.mark.parametrize("entries", [[], [REQUEST], [REQUEST | {"bundle": False}], [INSTALL]])
async def test_host_that_asks_for_no_bundle_has_the_chain_file(host: Host, entries: list[dict[str, Any]]) -> None:
    pem = issue(host, bundle=True)
    host.configure(*entries)
    for _ in range(2):
        await run_actions(host, pull_only=True)
        assert host.text("shared.crt") == pem
        assert host.text("shared.ca.crt") == host.server.stored["shared"].ca_issuer
        assert await run_actions(host, pull_only=True) == ["keep"]
        host.lose("shared.ca.crt")


@pytest.mark.exhaustive
async def test_installed_bundle_gets_its_chain_file_with_the_next_version(host: Host) -> None:
    issue(host, bundle=True)
    host.configure(REQUEST | {"bundle": True})  # the files that earlier releases wrote for every bundle
    await run_actions(host, pull_only=True)
    host.configure(REQUEST)
    assert await run_actions(host, pull_only=True) == ["keep"]
    assert not (host.certificates / "shared.ca.crt").exists()
    host.server.stored.clear()
    issue(host, bundle=True)
    await run_actions(host, pull_only=True)
    assert host.text("shared.ca.crt")


@pytest.mark.exhaustive
async def test_rolled_back_version_with_an_added_chain_is_not_installed_again(host: Host) -> None:
    pem = issue(host)
    entry = INSTALL | {"bundle": True}
    host.configure(entry)
    await run_actions(host)
    host.configure(entry | {"rollback": True, "post_cmd_run": host.only_with("shared")}, cmd_enabled=True)
    host.server.renew_by_itself("shared")
    await host.run()
    assert "was rolled back" in (await host.run()).problems[0]
    assert host.text("shared.crt").startswith(pem)


@pytest.mark.parametrize("reference", ["unknown", "www.example.com"])
async def test_unreadable_or_ambiguous_certificate_is_reported_at_once(
    host: Host, capsys: pytest.CaptureFixture[str], reference: str
) -> None:
    issue(host, name="")
    issue(host, name="", issuer="other", uid="2")
    host.configure({"install": reference})
    assert await AgentSubcommands(runner=host.runner(json=True)).run("status", ()) == INCOMPLETE
    (row,) = json.loads(capsys.readouterr().out)
    assert row["error"] == "not_readable"
    assert "--install" in (await host.run()).problems[0]


@pytest.mark.exhaustive
async def test_search_timeout_keeps_the_files_and_blames_no_service(
    host: Host, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    issue(host)
    host.configure(OWN, INSTALL)
    await run_actions(host)
    host.configure(OWN)
    monkeypatch.setattr("acme_manager.agent.setup.inventory.survey.search_settings", lambda *_: ([], False))
    monkeypatch.setattr("acme_manager.agent.run.inspection.find_config_file_referencing", lambda _: SEARCH_TIMED_OUT)
    assert "timed out: the next run searches again" in (await host.run()).problems[0]
    assert await host.delete("shared") == INCOMPLETE
    assert "did not finish" in capsys.readouterr().out
    assert host.text("shared.key")


async def test_subcommands_leave_the_certificate_on_the_server(host: Host) -> None:
    issue(host)
    host.configure(INSTALL)
    await run_actions(host)
    subcommands = AgentSubcommands(runner=host.runner(yes=True))
    for command in ("renew", "revoke"):
        with pytest.raises(InputRejected, match="only installs shared") as refusal:
            await subcommands.run(command, ["shared"])
        assert f"run `acme-manager certificate {command} {host.server.stored['shared'].certificate.key}`" in str(
            refusal.value
        )
        assert "off this host" not in str(refusal.value)
    with pytest.raises(InputRejected, match="only installs shared"):
        await host.delete("shared")
    host.configure()
    assert await host.delete("shared") == OK
    assert not (host.certificates / "shared.crt").exists()
    assert not host.server.calls


@pytest.mark.parametrize(
    ("entries", "message"),
    [
        ([INSTALL | {"san": "example.com"}], "can't be used with 'install'"),
        ([{"install": "../shared"}], "must be a certificate's name"),
        ([{"install": "/shared"}], "must be a certificate's name"),
        ([{"install": None}], "must be the name"),
        ([REQUEST, INSTALL], "already lists"),
    ],
)
def test_invalid_install_entry_is_refused(host: Host, entries: list[dict[str, Any]], message: str) -> None:
    host.configure(*entries)
    with pytest.raises(ConfigInvalid, match=message):
        host.runner().load_config()


@pytest.mark.exhaustive
@pytest.mark.parametrize(("domain", "exit_code"), [("*.example.org", OK), ("*.example.net", INCOMPLETE)])
async def test_move_to_a_covering_certificate_is_no_error(
    host: Host, monkeypatch: pytest.MonkeyPatch, domain: str, exit_code: int
) -> None:
    host.configure(OWN)
    await run_actions(host)
    host.server.calls.clear()
    issue(host, domain=domain)
    host.configure(INSTALL)
    for _ in range(2):
        assert (await host.run()).exit_code == exit_code
    assert host.text("ca/own.example.org.key")
    assert not host.server.calls
    monkeypatch.setattr("acme_manager.agent.run.inspection.find_config_file_referencing", lambda _paths: "nginx.conf")
    assert (await host.run()).exit_code == INCOMPLETE


@pytest.mark.exhaustive
async def test_files_follow_the_replacement_of_a_renamed_certificate(host: Host) -> None:
    host.configure(INSTALL)
    for name, uid in (("shared", "1"), ("renamed", "1"), ("renamed", "2")):
        host.server.stored.clear()
        pem = issue(host, name=name, uid=uid)
        await run_actions(host, pull_only=True)
        assert host.text("shared.crt") == pem
    assert not (host.certificates / "renamed.crt").exists()


@pytest.mark.exhaustive
@pytest.mark.parametrize("entries", [[INSTALL], []])
async def test_both_ids_during_a_rename_get_one_set_of_files(host: Host, entries: list[dict[str, str]]) -> None:
    issue(host, name="renamed")
    issue(host)
    host.configure(*entries)
    for _ in range(2):
        await run_actions(host, pull_only=True)
        assert len(list(host.certificates.glob("*.key"))) == 1


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("reference", "fields"),
    [("shared", {}), ("ca/www.example.com", {"name": ""}), ("shared", {"name": "renamed", "granted_as": "shared"})],
)
async def test_entry_can_have_the_id_with_the_owner(host: Host, reference: str, fields: dict[str, str]) -> None:
    pem = issue(host, **fields)
    host.configure({"install": f"bob/{reference}"})
    assert (await host.run()).exit_code == INCOMPLETE
    host.configure({"install": f"alice/{reference}"})
    await run_actions(host)
    assert host.text(f"alice/{reference}.crt") == pem
    assert await run_actions(host) == ["keep"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("others", [[], [OWN]])
@pytest.mark.parametrize("files_deleted_first", [False, True])
async def test_reported_command_retires_a_deleted_certificate(
    host: Host, others: list[dict[str, str]], files_deleted_first: bool
) -> None:
    name = "a-long-name-" * 5 + "wiki"
    issue(host, name=name)
    host.configure({"install": name}, *others)
    await run_actions(host)
    del host.server.stored[name]
    await host.run()
    (advice,) = host.server.reports[-1]["undone"]
    assert host.server.reports[-1]["manual_steps"][0]["code"] == translate_manual_step(advice).code
    assert f"`acme-manager-client delete {name} --remove-entry`" in advice
    assert "truncated" not in advice
    path = host.folder / "client-config.yml"
    before = path.read_text()
    flags = {"yes": True} if files_deleted_first else {"dry_run": True, "remove_entry": True}
    assert await host.delete(name, **flags) == OK
    assert path.read_text() == before
    assert not host.server.released
    assert await host.delete(name, remove_entry=True) == OK
    assert files_deleted_first or host.server.released, "the grant would pass to a replacement"
    assert not (host.certificates / f"{name}.crt").exists()
    assert await run_actions(host) == ["keep"] * len(others)
    assert not host.server.reports[-1].get("undone")
    assert len(host.server.reports[-1].get("certificates", ())) == len(others)


@pytest.mark.exhaustive
async def test_nothing_is_deleted_if_another_entry_depends_on_the_entry(host: Host) -> None:
    formats = ["fullchain"]  # written as an anchor and an alias
    host.configure({**REQUEST, "formats": formats}, {**OWN, "formats": formats})
    await run_actions(host)
    with pytest.raises(InputRejected, match="anchor"):
        await host.delete("shared", remove_entry=True)
    assert await run_actions(host) == ["keep", "keep"]

"""The agent's subcommands, mainly `acme-manager-client delete`."""

from __future__ import annotations

import json
import re
import socket
from datetime import timedelta
from typing import Any

import attrs
import pytest

from acme_manager.agent.cli.subcommands import AgentSubcommands, ConfirmationMissing
from acme_manager.agent.run.runner import COMMAND_FAILED, INCOMPLETE, OK
from acme_manager.agent.server.errors import ServerRejectedRequest
from acme_manager.common.errors import InputRejected, NotFound
from tests.unit.agent.certbot_files import write
from tests.unit.agent.harness import Host, host

__all__ = ["host"]

WWW: dict[str, Any] = {"domain": "www.example.com", "issuer": "ca"}
OTHER: dict[str, Any] = {"domain": "other.example.com", "issuer": "ca", "name": "other"}
NAME = "ca/www.example.com"
RECORD = ".acme-manager-client.json"


@pytest.mark.exhaustive
async def test_delete_removes_the_last_certificate_from_server_and_host(
    host: Host, capsys: pytest.CaptureFixture[str]
) -> None:
    hook_log = host.folder / "told"
    host.configure(WWW)
    await host.run()
    host.configure(cmd_enabled=True, post_cmd_run=f"sh -c 'echo $ACME_MANAGER_CHANGED >> {hook_log}'")
    assert (await host.run()).exit_code == INCOMPLETE
    assert await AgentSubcommands(runner=host.runner()).run("status", ()) == INCOMPLETE
    assert f"run: acme-manager-client delete {NAME}" in capsys.readouterr().out
    (undone,) = host.server.reports[-1]["undone"]  # so that the server can send a notification
    assert undone.startswith(f"{NAME}: not deleted automatically, because the configuration lists no certificates")
    assert await host.delete(NAME) == OK
    assert host.server.calls == ["create", "delete"]
    files = [path for path in host.certificates.rglob("*") if not (path.is_dir() or ".retained" in path.parts)]
    assert [path.name for path in files] == [RECORD]
    assert hook_log.read_text() == f"{NAME}\n"
    assert (await host.run()).exit_code == OK


async def test_status_reports_a_file_name_collision(host: Host, capsys: pytest.CaptureFixture[str]) -> None:
    host.configure(*(OTHER | {"name": name} for name in ("shop", "shop.cer")), certificate_ca_file_ext=".cer.crt")
    assert await AgentSubcommands(runner=host.runner()).run("status", ()) == INCOMPLETE
    assert "give the newer certificate a different `name`" in " ".join(capsys.readouterr().out.split())


@pytest.mark.exhaustive
async def test_status_shows_the_last_run_and_a_stopped_timer(
    host: Host, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    host.configure(WWW)
    ran = "the last run was at 2026-01-03 00:00 UTC"
    for _ in range(3):
        assert (await host.run(once=True)).exit_code == OK
        host.clock.at += timedelta(days=1)
    host.clock.at += timedelta(hours=12)  # as a timer may have it
    assert await AgentSubcommands(runner=host.runner()).run("status", ()) == OK
    assert capsys.readouterr().err == f"{ran}\n"
    with monkeypatch.context() as elsewhere:  # a host with the same folder has an agent that runs
        elsewhere.setattr(socket, "gethostname", lambda: "another")
        host.clock.at += timedelta(days=3)
        await host.run()
    assert await AgentSubcommands(runner=host.runner()).run("status", ()) == INCOMPLETE
    assert f"{ran}, and no further run is scheduled: start the agent" in " ".join(capsys.readouterr().out.split())


@pytest.mark.exhaustive
async def test_files_stay_until_the_service_config_references_the_replacement(
    host: Host, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("acme_manager.agent.host.service_config._CONFIG_ROOT", host.folder / "etc")
    settings = host.folder / "etc/haproxy.cfg"
    settings.parent.mkdir()
    settings.write_text(f"bind :443 ssl crt {host.certificates}/{NAME}.crt\n")
    host.configure(WWW)
    await host.run()
    host.configure(WWW | {"name": "web"})
    assert f"run: acme-manager-client delete {NAME}" in str((await host.run()).problems)
    assert await host.delete(NAME) == INCOMPLETE
    advice = re.search(rf"{settings}:1: .*\n.* use the files of '(.+)' first", capsys.readouterr().out)
    assert advice
    assert NAME in host.server.stored
    settings.write_text(settings.read_text().replace(NAME, advice[1]))
    assert await host.delete(NAME) == OK
    assert settings.read_text().endswith(f"{host.certificates}/web.crt\n")
    assert (host.certificates / "web.crt").exists()


@pytest.mark.exhaustive
async def test_files_referenced_by_a_service_are_renewed_even_if_unconfigured(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("acme_manager.agent.host.service_config._CONFIG_ROOT", host.folder / "etc")
    settings = host.folder / "etc/nginx.conf"
    chain, combined = (host.certificates / f"{NAME}{ending}" for ending in (".ca.crt", ".combined.pem"))
    settings.parent.mkdir()
    settings.write_text(f"ssl_trusted_certificate {chain};\nssl_certificate {combined};\n")
    host.configure(WWW | {"formats": ["combined"]})
    await host.run()
    host.configure(WWW | {"bundle": True})
    await host.run()
    before = host.server.stored[NAME].ca_issuer
    assert chain.read_text() == before
    assert [done.step.action for done in (await host.run()).step_results] == ["keep"]
    host.server.stored[NAME] = attrs.evolve(host.server.renew_by_itself(NAME), ca_issuer="")  # its root has signed it
    assert (await host.run()).exit_code == OK
    assert chain.read_text() == before
    assert host.server.stored[NAME].cert in combined.read_text()
    settings.write_text("")
    await host.run()
    assert [path.suffix for path in chain.parent.iterdir()] == [".crt", ".key"]


async def test_entry_stays_while_a_service_reads_its_export(host: Host, capsys: pytest.CaptureFixture[str]) -> None:
    host.configure(WWW | {"exports": [{"folder": str(host.folder / "tls")}]})
    await host.run()
    write(host.folder, {"etc/shop/shop.conf": f"\nkey = {host.folder}/tls/privkey.pem\n"})
    assert await host.delete(NAME, remove_entry=True) == INCOMPLETE
    assert "shop.conf:2: shop reads" in capsys.readouterr().out
    assert NAME in host.server.stored


@pytest.mark.exhaustive
async def test_links_of_the_agent_below_etc_are_no_readers(host: Host) -> None:
    host.configure(WWW, certificate_dir=str(host.folder / "etc/certificates"))
    await host.run()
    assert await host.delete(NAME) == OK


@pytest.mark.exhaustive
async def test_delete_accepts_several_names_and_revokes_if_configured(
    host: Host, capsys: pytest.CaptureFixture[str]
) -> None:
    host.configure(WWW, OTHER, revoke_on_delete=True)
    await host.run()
    assert await host.delete("https://WWW.example.com/", "other") == OK
    assert host.server.calls[2:] == ["revoke", "revoke"]
    output = capsys.readouterr().out
    assert f"{NAME} revoked and deleted" in output
    assert f"still lists {NAME}: remove the entry" in output


@pytest.mark.exhaustive
@pytest.mark.parametrize(("settings", "call"), [({}, "revoke"), ({"revoke_on_delete": False}, "delete")])
async def test_delete_revokes_a_client_certificate_unless_declined(
    host: Host, capsys: pytest.CaptureFixture[str], settings: dict[str, bool], call: str
) -> None:
    host.server.issues_client_certificates = True
    host.configure(WWW, OTHER, **settings)
    await host.run()
    assert await host.delete(NAME) == OK
    assert host.server.calls[2:] == [call]
    assert ("revoked and deleted" in capsys.readouterr().out) is (call == "revoke")


@pytest.mark.exhaustive
@pytest.mark.parametrize(("settings", "call"), [({}, "revoke"), ({"revoke_on_delete": False}, "delete")])
async def test_run_revokes_a_client_certificate_that_it_cleans_up_unless_declined(
    host: Host, capsys: pytest.CaptureFixture[str], settings: dict[str, bool], call: str
) -> None:
    host.server.issues_client_certificates = True
    host.configure(WWW, OTHER, **settings)
    await host.run()
    host.configure(WWW, **settings)
    assert await AgentSubcommands(runner=host.runner(json=True)).print_dry_run_plan() == OK
    assert ("also revoked" in capsys.readouterr().out) is (call == "revoke")
    await host.run()
    assert host.server.calls[2:] == [call]


@pytest.mark.exhaustive
async def test_json_output_is_one_document_separate_from_messages(
    host: Host, capsys: pytest.CaptureFixture[str]
) -> None:
    host.configure(WWW, OTHER)
    await host.run()
    capsys.readouterr()
    subcommands = AgentSubcommands(runner=host.runner(yes=True, json=True))
    assert await subcommands.run("renew", (NAME, "other")) == OK
    renewed = json.loads(capsys.readouterr().out)
    assert [(certificate["certificate"], certificate["result"], certificate["serial"]) for certificate in renewed] == [
        (name, "renewed", host.server.stored[name].certificate.serial) for name in (NAME, "other")
    ]
    assert await subcommands.run("revoke", ("other",)) == OK
    assert json.loads(capsys.readouterr().out) == [{"certificate": "other", "result": "revoked and deleted"}]
    assert await host.delete(NAME, json=True) == OK
    output = capsys.readouterr()
    assert json.loads(output.out) == [{"certificate": NAME, "result": "deleted"}]
    assert f"still lists {NAME}" in output.err
    assert await AgentSubcommands(runner=host.runner()).run("list", ()) == OK
    out, err = capsys.readouterr()
    assert (out, err.partition(".")[0]) == ("", "no certificates to show")


@pytest.mark.exhaustive
async def test_nothing_is_deleted_without_confirmation_or_with_a_wrong_name(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    host.configure(WWW, OTHER)
    await host.run()
    with pytest.raises(ConfirmationMissing, match="add --yes"):
        await host.delete(NAME, yes=False)
    with pytest.raises(NotFound, match="no certificate 'nobody'"):
        await host.delete(NAME, "nobody")
    with pytest.raises(NotFound, match="specify a certificate"):
        await host.delete()
    monkeypatch.setattr("sys.stdin.isatty", lambda: True, raising=False)
    monkeypatch.setattr("builtins.input", lambda question: "other" if "Delete other?" in question else "no")
    with pytest.raises(ConfirmationMissing, match="was not changed"):
        await host.delete(NAME, yes=False)
    assert len(host.server.stored) == 2
    assert await host.delete("other", yes=False) == OK
    assert list(host.server.stored) == [NAME]


@pytest.mark.exhaustive
async def test_certificate_missing_on_the_server_is_deleted_locally_in_pull_mode(host: Host) -> None:
    host.configure(WWW, backup=True)
    await host.run()
    host.configure(certificate_dir=str(host.folder / "puller"), certificate_deploy=False)
    await host.run(pull_only=True)
    with pytest.raises(InputRejected, match="still exists on the server"):
        await host.delete(NAME, pull_only=True)
    host.server.stored.clear()
    assert await host.delete(NAME, pull_only=True) == OK
    assert not (host.folder / "puller" / f"{NAME}.crt").exists()
    assert host.server.calls == ["create"]


async def test_delete_without_a_config_removes_from_the_server(host: Host) -> None:
    host.configure(WWW)
    await host.run()
    (host.folder / "client-config.yml").unlink()
    assert await host.delete(NAME) == OK
    assert host.server.stored == {}


async def test_delete_keeps_unmanaged_files(host: Host, capsys: pytest.CaptureFixture[str]) -> None:
    host.configure(WWW)
    await host.run()
    certificate = host.certificates / f"{NAME}.crt"
    text = certificate.read_text()
    certificate.unlink()
    certificate.write_text(text)
    host.server.others = {"web1": "f"}
    assert await host.delete(NAME) == OK
    assert certificate.exists()
    output = capsys.readouterr().out
    assert f"{NAME} is also used on these hosts: web1\n" in output
    assert f"{certificate} was not deleted" in output


@pytest.mark.exhaustive
async def test_a_command_that_fails_afterwards_shows_in_the_exit_code(host: Host) -> None:
    host.configure(WWW, OTHER)
    await host.run()
    host.configure(OTHER, cmd_enabled=True, post_cmd_run="false")
    assert await host.delete(NAME) == COMMAND_FAILED
    assert list(host.server.stored) == ["other"]


async def test_eab_prints_commands_for_the_named_acme_client(host: Host, capsys: pytest.CaptureFixture[str]) -> None:
    subcommands = AgentSubcommands(runner=host.runner())
    assert await subcommands.run("eab", ()) == OK
    output = capsys.readouterr().out
    assert "HMAC key   secret\n" in output
    assert "Proxmox VE" in output
    assert await subcommands.run("eab", ("Traefik", "uacme")) == OK
    traefik, uacme = capsys.readouterr().out.split("\n\n", 1)
    assert traefik.startswith("# /etc/traefik/traefik.yml\ncertificatesResolvers:")
    assert "hmacEncoded: secret" in traefik
    assert uacme.endswith("uacme -a https://acme.test/acme/directory issue www.shop.example\n\n")
    assert host.server.calls == []
    with pytest.raises(NotFound, match="choose one of: certbot, 'certbot for nginx', "):
        await subcommands.run("eab", ("iis",))


async def test_renew_on_a_pull_only_host_says_where_to_renew(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    host.configure(WWW)
    await host.run()

    async def refuse(*_: object) -> None:
        raise ServerRejectedRequest("invalid scope, missing 'update' scope", 403)

    monkeypatch.setattr(type(host.server), "renew_certificate", refuse)
    with pytest.raises(ServerRejectedRequest, match=r"only fetches certificates .*: renew the certificate on its page"):
        await AgentSubcommands(runner=host.runner(pull_only=True)).run("renew", [NAME])

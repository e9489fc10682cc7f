"""`acme-manager-client delete`: how a person deletes what the agent keeps."""

from __future__ import annotations

import json
import re
import socket
from datetime import timedelta
from typing import Any

import attrs
import pytest

from acme_manager.agent.run import COMMAND_FAILED, INCOMPLETE, OK
from acme_manager.agent.server.client import ServerRejectedRequest
from acme_manager.agent.subcommands import AgentSubcommands, ConfirmationMissing
from acme_manager.errors import NotFound
from tests.unit.agent.world import Host, host

__all__ = ["host"]

WWW: dict[str, Any] = {"domain": "www.example.com", "issuer": "ca"}
OTHER: dict[str, Any] = {"domain": "other.example.com", "issuer": "ca", "name": "other"}
NAME = "ca/www.example.com"
RECORD = ".acme-manager-client.json"


async def delete(host: Host, *names: str, **flags: Any) -> int:
    return await AgentSubcommands(runner=host.runner(**{"yes": True, **flags})).run("delete", names)


async def test_the_last_certificate_goes_from_the_server_and_the_host(
    host: Host, capsys: pytest.CaptureFixture[str]
) -> None:
    told = host.folder / "told"
    host.configure(WWW)
    await host.run()
    host.configure(cmd_enabled=True, post_cmd_run=f"sh -c 'echo $ACME_MANAGER_CHANGED >> {told}'")
    assert (await host.run()).exit_code == INCOMPLETE
    assert await AgentSubcommands(runner=host.runner()).run("status", ()) == INCOMPLETE
    assert f"run: acme-manager-client delete {NAME}" in capsys.readouterr().out
    (undone,) = host.server.reports[-1]["undone"]  # so that the server tells people, too
    assert undone.startswith(f"{NAME}: not deleted automatically, because the configuration lists no certificates")
    assert await delete(host, NAME) == OK
    assert host.server.calls == ["create", "delete"]
    assert [one.name for one in host.certificates.rglob("*") if not one.is_dir()] == [RECORD]
    assert told.read_text() == f"{NAME}\n"
    assert (await host.run()).exit_code == OK


async def test_the_status_says_that_two_certificates_can_not_have_one_file(
    host: Host, capsys: pytest.CaptureFixture[str]
) -> None:
    host.configure(*(OTHER | {"name": name} for name in ("shop", "shop.cer")), certificate_ca_file_ext=".cer.crt")
    assert await AgentSubcommands(runner=host.runner()).run("status", ()) == INCOMPLETE
    assert "give the newer certificate a different `name`" in " ".join(capsys.readouterr().out.split())


async def test_the_status_says_when_the_last_run_was_and_that_none_is_due_once_a_timer_is_off(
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


async def test_what_a_service_needs_to_start_stays_until_its_settings_have_what_took_its_place(
    host: Host, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("acme_manager.agent.verification.service_config._CONFIG_ROOT", host.folder / "etc")
    settings = host.folder / "etc/haproxy.cfg"
    settings.parent.mkdir()
    settings.write_text(f"bind :443 ssl crt {host.certificates}/{NAME}.crt\n")
    host.configure(WWW)
    await host.run()
    host.configure(WWW | {"name": "web"})
    assert f"run: acme-manager-client delete {NAME}" in str((await host.run()).problems)
    assert await delete(host, NAME) == INCOMPLETE
    advice = re.search(rf"{settings} refers to .* use the files of '(.+)' first", capsys.readouterr().out)
    assert advice
    assert NAME in host.server.kept
    settings.write_text(settings.read_text().replace(NAME, advice[1]))
    assert await delete(host, NAME) == OK
    assert settings.read_text().endswith(f"{host.certificates}/web.crt\n")
    assert (host.certificates / "web.crt").exists()


async def test_files_that_a_service_needs_to_start_are_renewed_though_nobody_asks_for_them(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("acme_manager.agent.verification.service_config._CONFIG_ROOT", host.folder / "etc")
    settings = host.folder / "etc/nginx.conf"
    chain, combined = (host.certificates / f"{NAME}{ending}" for ending in (".ca.crt", ".combined.pem"))
    settings.parent.mkdir()
    settings.write_text(f"ssl_trusted_certificate {chain};\nssl_certificate {combined};\n")
    host.configure(WWW | {"formats": ["combined"]})
    await host.run()
    host.configure(WWW | {"bundle": True})
    await host.run()
    before = host.server.kept[NAME].ca_issuer
    assert chain.read_text() == before
    assert [done.step.action for done in (await host.run()).step_results] == ["keep"]
    host.server.kept[NAME] = attrs.evolve(host.server.renew_by_itself(NAME), ca_issuer="")  # its root has signed it
    assert (await host.run()).exit_code == OK
    assert chain.read_text() == before
    assert host.server.kept[NAME].cert in combined.read_text()
    settings.write_text("")
    await host.run()
    assert [one.suffix for one in chain.parent.iterdir()] == [".crt", ".key"]


async def test_several_go_by_name_or_domain_and_are_revoked_if_that_is_configured(
    host: Host, capsys: pytest.CaptureFixture[str]
) -> None:
    host.configure(WWW, OTHER, revoke_on_delete=True)
    await host.run()
    assert await delete(host, "https://WWW.example.com/", "other") == OK
    assert host.server.calls[2:] == ["revoke", "revoke"]
    said = capsys.readouterr().out
    assert f"{NAME} revoked and deleted" in said
    assert f"still lists {NAME}: remove the entry" in said


async def test_programs_get_one_document_and_people_the_rest(host: Host, capsys: pytest.CaptureFixture[str]) -> None:
    host.configure(WWW, OTHER)
    await host.run()
    capsys.readouterr()
    subcommands = AgentSubcommands(runner=host.runner(yes=True, json=True))
    assert await subcommands.run("renew", (NAME, "other")) == OK
    renewed = json.loads(capsys.readouterr().out)
    assert [(one["certificate"], one["result"], one["serial"]) for one in renewed] == [
        (name, "renewed", host.server.kept[name].certificate.serial) for name in (NAME, "other")
    ]
    for command, name, result in (("revoke", "other", "revoked and deleted"), ("delete", NAME, "deleted")):
        assert await subcommands.run(command, (name,)) == OK
        said = capsys.readouterr()
        assert json.loads(said.out) == [{"certificate": name, "result": result}]
    assert f"still lists {NAME}" in said.err
    assert await AgentSubcommands(runner=host.runner()).run("list", ()) == OK
    out, err = capsys.readouterr()
    assert (out, err.partition(".")[0]) == ("", "no certificates to show")


async def test_without_a_confirmation_and_by_a_wrong_name_nothing_goes(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    host.configure(WWW, OTHER)
    await host.run()
    with pytest.raises(ConfirmationMissing, match="add -yes"):
        await delete(host, NAME, yes=False)
    with pytest.raises(NotFound, match="no certificate 'nobody'"):
        await delete(host, NAME, "nobody")
    with pytest.raises(NotFound, match="specify a certificate"):
        await delete(host)
    monkeypatch.setattr("sys.stdin.isatty", lambda: True, raising=False)
    monkeypatch.setattr("builtins.input", lambda question: "other" if "Delete other?" in question else "no")
    with pytest.raises(ConfirmationMissing, match="was not changed"):
        await delete(host, NAME, yes=False)
    assert len(host.server.kept) == 2
    assert await delete(host, "other", yes=False) == OK
    assert list(host.server.kept) == [NAME]


async def test_what_the_server_has_lost_goes_from_the_host_also_in_pull_mode(host: Host) -> None:
    host.configure(WWW, backup=True)
    await host.run()
    host.configure(certificate_dir=str(host.folder / "puller"), certificate_deploy=False)
    await host.run(pull_only=True)
    with pytest.raises(ConfirmationMissing, match="still exists on the server"):
        await delete(host, NAME, pull_only=True)
    host.server.kept.clear()
    assert await delete(host, NAME, pull_only=True) == OK
    assert not (host.folder / "puller" / f"{NAME}.crt").exists()
    assert host.server.calls == ["create"]


async def test_without_a_configuration_it_goes_from_the_server(host: Host) -> None:
    host.configure(WWW)
    await host.run()
    (host.folder / "client-config.yml").unlink()
    assert await delete(host, NAME) == OK
    assert host.server.kept == {}


async def test_files_that_others_have_put_there_stay(host: Host, capsys: pytest.CaptureFixture[str]) -> None:
    host.configure(WWW)
    await host.run()
    certificate = host.certificates / f"{NAME}.crt"
    text = certificate.read_text()
    certificate.unlink()
    certificate.write_text(text)
    host.server.others = {"web1": "f"}
    assert await delete(host, NAME) == OK
    assert certificate.exists()
    said = capsys.readouterr().out
    assert f"{NAME} is also configured on these hosts: web1\n" in said
    assert f"{certificate} was not deleted" in said


async def test_a_command_that_fails_afterwards_shows_in_the_exit_code(host: Host) -> None:
    host.configure(WWW, OTHER)
    await host.run()
    host.configure(OTHER, cmd_enabled=True, post_cmd_run="false")
    assert await delete(host, NAME) == COMMAND_FAILED
    assert list(host.server.kept) == ["other"]


async def test_the_tokens_acme_key_comes_with_lines_for_the_client_that_somebody_names(
    host: Host, capsys: pytest.CaptureFixture[str]
) -> None:
    subcommands = AgentSubcommands(runner=host.runner())
    assert await subcommands.run("eab", ()) == OK
    said = capsys.readouterr().out
    assert "HMAC key   secret\n" in said
    assert "Proxmox VE" in said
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

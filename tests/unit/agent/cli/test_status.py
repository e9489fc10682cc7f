"""`acme-manager-client status`: its exit code, its table and its JSON."""

from __future__ import annotations

import json
from datetime import timedelta
from unittest.mock import AsyncMock

import pytest
import trio
from msgspec.structs import replace

from acme_manager.agent.cli.subcommands import AgentSubcommands
from acme_manager.agent.cli.tables import print_certificate_table
from acme_manager.agent.files.formats import generate_private_key_pem
from acme_manager.agent.host.listeners import LocalServiceId, TcpListener
from acme_manager.agent.operations.status_rows import build_status_row
from acme_manager.agent.run.runner import COMMAND_FAILED, INCOMPLETE, OK, UNREACHABLE
from acme_manager.agent.verification import services, verifier
from acme_manager.common.tls_probe import sampling
from acme_manager.common.tls_probe.leaf import LeafCertificate
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.unit.agent.harness import Host, host

pytestmark = pytest.mark.exhaustive

__all__ = ["host"]

NAME = "ca/www.example.com"
WWW = {"domain": "www.example.com", "issuer": "ca"}
OTHER = {"domain": "other.test", "issuer": "ca"}


async def status(host: Host, capsys, *names: str, **flags) -> tuple[int, str]:
    capsys.readouterr()
    code = await AgentSubcommands(runner=host.runner(**flags)).run("status", names)
    return code, capsys.readouterr().out


def serve_installed_version(host: Host, monkeypatch: pytest.MonkeyPatch, port: int = 993) -> None:
    listener = TcpListener(LocalServiceId(session=7), "dovecot", "127.0.0.1", port, frozenset())
    served = LeafCertificate.from_pem_chain(host.text(f"{NAME}.crt") + host.text(f"{NAME}.ca.crt"))
    monkeypatch.setattr(services, "find_tcp_listeners", lambda: [listener])
    monkeypatch.setattr(sampling, "fetch_served_certificate", AsyncMock(return_value=served))
    monkeypatch.setattr(verifier, "RELOAD_WAIT_SECONDS", 0)


async def test_outdated_certificate_has_exit_code_4_and_its_remedy_below_the_table(host: Host, monkeypatch, capsys):
    host.configure(WWW, OTHER)
    await host.run()
    serve_installed_version(host, monkeypatch)
    code, output = await status(host, capsys, NAME, json=True)
    assert (code, json.loads(output)[0]["served"], json.loads(output)[0]["verification"]) == (OK, "yes", "current")

    host.server.ahead += timedelta(days=1)
    host.server.renew_by_itself(NAME)
    assert (await host.run()).exit_code == INCOMPLETE
    code, output = await status(host, capsys)
    table, details = output.split("\n\n")
    assert code == INCOMPLETE
    assert "outdated" in table
    assert max(map(len, table.splitlines())) < 120
    assert details.startswith(f"{NAME}: dovecot serves an outdated certificate for www.example.com")
    assert "reload or restart dovecot" in details
    assert json.loads((await status(host, capsys, NAME, json=True))[1])[0]["verification"] == "outdated"
    assert (await status(host, capsys, "ca/other.test"))[0] == OK

    reload = AsyncMock(return_value="")
    monkeypatch.setattr(verifier, "run_hook_command", reload)
    monkeypatch.setattr(verifier, "get_reload_instruction", AsyncMock(return_value="systemctl reload dovecot"))
    host.configure(WWW, OTHER, cmd_enabled=True, reload=True)
    await status(host, capsys)
    reload.assert_not_called()


@pytest.mark.parametrize(
    ("command", "failed_step", "advice"),
    [
        ("agent setup -reload=nginx", "nginx -t", "nginx's configuration is invalid: run `sudo nginx -t`"),
        (
            "agent setup --reload=haproxy",
            "haproxy -c -f /etc/haproxy/haproxy.cfg",
            "is invalid: run `sudo haproxy -c -f",
        ),
        ("agent setup -reload=nginx", "nginx -s reload", "code 1: test the configuration with `sudo nginx -t`"),
        ("systemctl reload apache2", "job", "code 1: test the configuration with `sudo apachectl -t`"),
        ("systemctl reload apache2", "apache2.service is not active, cannot reload.", "`sudo systemctl start apache2`"),
        ("systemctl reload nginx", "Job for nginx.service failed", "(unknown directive"),
        ("custom", "nginx -t", "code 1: see the agent's log"),
    ],
)
async def test_failed_reload_is_explained_without_its_output_or_advice_to_restart(
    host: Host, monkeypatch, capsys, command: str, failed_step: str, advice: str
):
    run_command = AsyncMock(return_value="")
    monkeypatch.setattr("acme_manager.agent.run.apply.hooks.run_hook_command", run_command)
    unit_log = 'nginx: [emerg] unknown directive "gzipp" in /etc/nginx/nginx.conf:3' if "Job" in failed_step else ""
    monkeypatch.setattr("acme_manager.agent.run.apply.hooks.read_failed_unit_log", AsyncMock(return_value=unit_log))
    host.configure(WWW, cmd_enabled=True, post_cmd_run=command)
    await host.run()
    serve_installed_version(host, monkeypatch)
    host.server.ahead += timedelta(days=1)
    host.server.renew_by_itself(NAME)
    run_command.return_value = f"'program' exited with code 1: `{failed_step}` failed: hunter2"
    assert (await host.run()).exit_code == COMMAND_FAILED
    report = json.dumps(host.server.reports[-1])
    assert "hunter2" not in report
    for text in (report, (await status(host, capsys))[1]):
        assert advice in text
        assert "serves an outdated certificate" in text
        assert "restart" not in text


async def test_installed_certificate_that_has_expired_in_use_is_a_problem(host: Host, monkeypatch, capsys):
    host.configure(WWW)
    await host.run()
    serve_installed_version(host, monkeypatch)
    host.clock.at += timedelta(days=91)
    result = await host.run()
    assert result.exit_code == INCOMPLETE
    assert f"acme-manager-client renew {NAME}" in result.problems[0]
    code, output = await status(host, capsys, json=True)
    assert (code, json.loads(output)[0]["verification"]) == (INCOMPLETE, "expired")


@pytest.mark.parametrize(("entry", "pull_only"), [({"install": NAME}, False), (WWW, True)])
async def test_host_that_only_installs_is_not_advised_to_run_renew(host: Host, monkeypatch, capsys, entry, pull_only):
    host.configure(WWW)
    await host.run()
    serve_installed_version(host, monkeypatch)
    host.configure(entry)
    host.clock.at += timedelta(days=91)
    result = await host.run(pull_only=pull_only)
    _, output = await status(host, capsys, pull_only=pull_only)
    for text in (result.problems[0], output):
        assert "import its next version, on its page in the web UI" in text
        assert "acme-manager-client renew" not in text


@pytest.mark.parametrize("damage", ["damaged", "wrong key"])
async def test_unusable_key_has_exit_code_4_until_the_repair(host: Host, capsys, damage: str):
    host.configure(WWW, OTHER)
    await host.run()
    key_file = host.certificates / f"{NAME}.key"
    if damage == "damaged":
        key_file.unlink()
    else:
        key_file.write_text(generate_private_key_pem("ec256"))
    code, output = await status(host, capsys, NAME, json=True)
    assert (code, json.loads(output)[0]["installed"]) == (INCOMPLETE, damage)
    assert (await status(host, capsys, "ca/other.test"))[0] == OK
    await host.run()
    assert (await status(host, capsys))[0] == OK


async def test_failed_command_has_exit_code_5(host: Host, capsys):
    host.configure(WWW, cmd_enabled=True, post_cmd_run="false")
    assert (await host.run()).exit_code == (await status(host, capsys))[0] == COMMAND_FAILED
    host.configure(WWW, cmd_enabled=True, post_cmd_run="true")
    assert (await host.run()).exit_code == (await status(host, capsys))[0] == OK


async def test_configuration_warning_is_printed_as_a_sentence_and_is_no_failure(host: Host, capsys):
    host.configure(WWW | {"format_alias": "unused"})
    assert (await host.run()).exit_code == OK
    capsys.readouterr()
    assert await AgentSubcommands(runner=host.runner()).run("status", ()) == OK
    assert "warning: configuration warning about certificate[0].format_alias: " in capsys.readouterr().err


async def test_without_a_server_names_and_dates_come_from_the_files(host: Host, capsys):
    host.configure(WWW | {"san": "api.example.com"}, OTHER)
    await host.run()
    host.server.away = True
    code, output = await status(host, capsys)
    assert code == UNREACHABLE
    assert output.splitlines()[1].split() == [NAME, "api.example.com,www.example.com", "90", "yes"]
    assert output.count("no server answered") == 1


async def test_renew_says_that_a_run_installs_the_certificate(host: Host, capsys):
    host.configure(WWW)
    await host.run()
    assert await AgentSubcommands(runner=host.runner()).run("renew", [NAME]) == OK
    assert f"{NAME} is not installed yet" in capsys.readouterr().err


async def test_status_and_report_say_what_was_not_verified(host: Host, monkeypatch, capsys):
    host.configure(WWW | {"san": "*.shop.example.com"})
    await host.run()
    serve_installed_version(host, monkeypatch, port=443)
    await host.run()
    note = "serves the certificate for www.example.com. No site below *.shop.example.com was verified"
    assert note in host.server.reports[-1]["certificates"][0]["served"]["why"]
    assert note in (await status(host, capsys))[1]
    assert note in json.loads((await status(host, capsys, json=True))[1])[0]["not_verified"][0]


async def test_reload_of_a_web_server_wakes_the_agent(host: Host, monkeypatch):
    host.configure(WWW)
    await host.run()
    serve_installed_version(host, monkeypatch, port=443)
    runner = host.runner()
    await runner.plan_and_apply()
    assert not await runner.verifier.prober.have_services_changed()
    (listener,) = services.find_tcp_listeners()
    exited_worker = (2**30, 1)
    monkeypatch.setattr(
        services, "find_tcp_listeners", lambda: [replace(listener, processes=frozenset({exited_worker}))]
    )
    monkeypatch.setattr(verifier, "_CHANGE_POLL_INTERVAL_SECONDS", 0)
    await runner.plan_and_apply()
    with trio.fail_after(WAIT_TIMEOUT_SECONDS), trio.CancelScope() as woken:
        await runner.verifier.monitor_web_servers(woken.cancel)
    assert woken.cancelled_caught


async def test_reminder_of_an_imported_certificate_is_not_shown_as_a_renewal(host: Host, capsys):
    host.configure(WWW)
    await host.run()
    imported = replace(
        host.server.stored[NAME].certificate, imported=True, renewal_date="2027-02-01 00:00:00 +0000 UTC"
    )
    row = build_status_row(NAME, imported, host.clock.now())
    print_certificate_table([row], as_json=False)
    assert capsys.readouterr().out.split()[-1] == "manual"

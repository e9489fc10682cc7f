"""What verification has learned outlasts the process. Each `host.run()` is a new agent, as with cron."""

from __future__ import annotations

import random
from collections import Counter
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import attrs
import pytest
import trio

from acme_manager.agent.cli.subcommands import AgentSubcommands
from acme_manager.agent.files.layout import EVIDENCE_FILE_PREFIX
from acme_manager.agent.host.listeners import LocalServiceId, TcpListener
from acme_manager.agent.run.runner import INCOMPLETE, OK, AgentRunner
from acme_manager.agent.verification import services, verifier
from acme_manager.agent.verification.boot import Boot
from acme_manager.agent.verification.sites import HostSites, PortSites
from acme_manager.common.tls_probe import sampling
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.common.tls_probe.starttls import ProbeInconclusive, TlsHandshakeRefused, TlsUnavailable
from tests.unit.agent.harness import Host, host
from tests.unit.domain.discovery.samples import make_certificate

pytestmark = pytest.mark.exhaustive

__all__ = ["host"]

NAME = "ca/www.example.com"
WWW = {"domain": "www.example.com", "issuer": "ca"}
WEB = ("127.0.0.1", 443)
TURN = ("127.0.0.1", 5349)
TIMEOUT = TlsUnavailable("no answer within 5 s")


@attrs.define
class Machine:
    """A host whose addresses have one answer for each process. A random process gets each connection."""

    host: Host
    answers: dict[tuple[str, int], list[LeafCertificate | Exception]] = attrs.field(factory=dict)
    rng: random.Random = attrs.field(factory=lambda: random.Random(0))
    web_program: str = "daemon"

    @property
    def installed(self) -> LeafCertificate:
        return LeafCertificate.from_pem_chain(self.host.text(f"{NAME}.crt") + self.host.text(f"{NAME}.ca.crt"))

    def list_listeners(self) -> list[TcpListener]:
        listeners = []
        for (address, port), answers in self.answers.items():
            shared_by = ("daemon (PID 7)", "daemon (PID 8)") if len(answers) > 1 else ()
            service = LocalServiceId(session=port)
            program = self.web_program if port == 443 else "daemon"
            listeners.append(TcpListener(service, program, address, port, frozenset(), None, shared_by, len(answers)))
        return listeners

    async def handshake(self, target, *_) -> LeafCertificate:
        answer = self.rng.choice(self.answers[target.host, target.port])
        if isinstance(answer, Exception):
            raise answer
        return answer

    async def start_services(self, **common) -> None:
        """Start two services while an agent watches. Only this agent sees the second service open the files."""
        self.host.configure(WWW, **common)
        runner = self.host.runner()
        await runner.plan_and_apply()
        self.answers = {WEB: [self.installed], TURN: [self.installed]}
        turn = self.list_listeners()[-1]
        runner.verifier.prober = services.LocalServiceProber(
            protocols={(turn.service, turn.endpoint): (frozenset(), "")}
        )
        runner.verifier.prober.record_file_read(turn.service, NAME)
        await runner.plan_and_apply()

    async def renew_and_reload_web(self) -> None:
        self.host.server.renew_by_itself(NAME)
        await self.host.run()
        self.answers[WEB] = [self.installed]

    async def verify(self, minutes_later: int = 0) -> str:
        self.host.clock.at += timedelta(minutes=minutes_later)
        await self.host.run()
        reported = self.host.server.reports[-1]["certificates"][0]
        if "served" in reported:
            return "deployed" if reported["served"].get("ok") else "failure"
        return "unverifiable" if "unseen" in reported else "not seen"


@pytest.fixture
def machine(host: Host, monkeypatch: pytest.MonkeyPatch) -> Machine:
    machine = Machine(host)
    monkeypatch.setattr(services, "find_tcp_listeners", machine.list_listeners)
    monkeypatch.setattr(sampling, "fetch_served_certificate", machine.handshake)
    monkeypatch.setattr(verifier, "RELOAD_WAIT_SECONDS", 0)
    return machine


async def test_failure_with_a_pending_command_retry_gives_its_advice_once(machine: Machine) -> None:
    await machine.start_services(cmd_enabled=True, post_cmd_run="true")
    await machine.renew_and_reload_web()
    [problem] = (await machine.host.run()).problems
    assert "post_cmd_run is retried" in problem
    assert problem.count("check the service's log") == 1


async def test_failure_on_an_uncommon_port_ends_only_with_a_good_answer(machine: Machine, monkeypatch) -> None:
    await machine.start_services()
    await machine.renew_and_reload_web()
    assert await machine.verify() == "failure"
    assert await AgentSubcommands(runner=machine.host.runner()).run("status", ()) == INCOMPLETE
    del machine.answers[TURN]  # a reboot
    assert await machine.verify() == "failure"
    machine.answers[TURN] = [TIMEOUT]
    assert await machine.verify(minutes_later=600) == "failure"
    with monkeypatch.context() as broken:
        broken.setattr(services, "find_tcp_listeners", None)
        assert await machine.verify() == "failure"
    machine.answers[TURN] = [machine.installed]
    assert await machine.verify() == "deployed"


async def test_stopped_service_no_longer_counts_but_is_verified_when_it_returns(machine: Machine) -> None:
    await machine.start_services()
    await machine.renew_and_reload_web()
    outdated = machine.answers.pop(TURN)
    assert [await machine.verify(), await machine.verify(minutes_later=11)] == ["failure", "deployed"]
    machine.answers[TURN] = outdated
    assert await machine.verify() == "failure"
    machine.answers[TURN] = [TlsHandshakeRefused("TLS handshake failed: TLSV1_UNRECOGNIZED_NAME")]
    assert await machine.verify() == "deployed"


async def test_stopped_web_server_is_a_failure_but_a_moved_site_is_not(machine: Machine) -> None:
    machine.web_program = "nginx"
    await machine.start_services()
    del machine.answers[WEB]
    assert [await machine.verify(), await machine.verify(minutes_later=11)] == ["not seen", "failure"]
    assert await AgentSubcommands(runner=machine.host.runner()).run("status", ()) == INCOMPLETE
    machine.answers["127.0.0.2", 443] = [machine.installed]
    assert await machine.verify() == "deployed"
    machine.answers["127.0.0.1", 443] = machine.answers.pop(("127.0.0.2", 443))
    assert await machine.verify() != "failure"
    assert await machine.verify(minutes_later=11) == "deployed"


async def is_woken_by_next_poll(runner: AgentRunner, seconds_later: float = 0) -> bool:
    """Return True if one pass of the agent's web server monitor requests a run."""
    woken = trio.Event()
    poll_time = trio.current_time() + seconds_later
    with pytest.MonkeyPatch.context() as patch:
        sleep = AsyncMock(side_effect=[None])  # the second call ends the monitor
        patch.setattr(verifier, "trio", SimpleNamespace(sleep=sleep, current_time=lambda: poll_time))
        with pytest.raises(StopAsyncIteration):
            await runner.verifier.monitor_web_servers(woken.set)
    return woken.is_set()


async def stop_nginx(machine: Machine) -> AgentRunner:
    """Return an agent that has just found the port of nginx closed."""
    machine.web_program = "nginx"
    await machine.start_services()
    del machine.answers[WEB]
    runner = machine.host.runner()
    await runner.plan_and_apply()
    return runner


async def test_starting_service_wakes_the_agent_until_it_answers(machine: Machine) -> None:
    machine.host.configure({**WWW, "check": "127.0.0.1:443"}, look=False, cmd_enabled=True, post_cmd_run="true")
    machine.answers[WEB] = [TIMEOUT]
    runner = machine.host.runner()
    await runner.plan_and_apply()
    assert await is_woken_by_next_poll(runner)
    machine.answers[WEB] = [machine.installed]
    await runner.plan_and_apply()
    assert not await is_woken_by_next_poll(runner)


async def test_web_server_that_stays_down_wakes_the_agent_once(machine: Machine) -> None:
    runner = await stop_nginx(machine)
    assert not await is_woken_by_next_poll(runner)
    assert await is_woken_by_next_poll(runner, seconds_later=600)
    machine.host.clock.at += timedelta(minutes=10)
    assert "nginx no longer listens" in str((await runner.plan_and_apply()).problems)
    assert not await is_woken_by_next_poll(runner, seconds_later=600)


@pytest.mark.parametrize("answers", [True, False])
async def test_start_of_a_web_server_wakes_the_agent_once(machine: Machine, answers: bool) -> None:
    runner = await stop_nginx(machine)
    machine.host.clock.at += timedelta(minutes=10)
    assert (await runner.plan_and_apply()).problems
    machine.answers[WEB] = [machine.installed if answers else TIMEOUT]
    assert await is_woken_by_next_poll(runner)
    assert not (await runner.plan_and_apply()).problems
    assert not await is_woken_by_next_poll(runner)


async def test_silent_service_is_not_verified_and_alerts_only_after_the_time_for_a_restart(machine: Machine) -> None:
    await machine.start_services()
    machine.answers[TURN] = [TIMEOUT]
    assert [await machine.verify(), await machine.verify(minutes_later=11)] == ["not seen", "unverifiable"]


async def test_name_that_gets_the_certificate_of_another_site_stays_a_failure(machine: Machine) -> None:
    await machine.start_services()
    machine.answers = {WEB: [LeafCertificate.from_certificate(make_certificate("blog", "blog"))]}
    assert [await machine.verify(), await machine.verify(minutes_later=60)] == ["failure", "failure"]


async def test_each_address_of_a_service_is_verified(machine: Machine) -> None:
    await machine.start_services()
    machine.answers["::1", 443] = [machine.installed]
    await machine.renew_and_reload_web()
    machine.answers[TURN] = [machine.installed]
    assert await machine.verify() == "failure"


@pytest.mark.parametrize("with_check", [False, True])
async def test_one_outdated_process_of_two_is_always_a_failure(machine: Machine, with_check: bool) -> None:
    await machine.start_services()
    if with_check:
        machine.host.configure({**WWW, "check": "127.0.0.1:443"}, look=False)
    outdated = machine.installed
    await machine.renew_and_reload_web()
    machine.answers = {WEB: [machine.installed, outdated], TURN: [machine.installed]}
    assert Counter([await machine.verify() for _ in range(8)]) == {"failure": 8}
    assert with_check or "PID 8" in machine.host.server.reports[-1]["certificates"][0]["served"]["why"]
    machine.answers[WEB] = [ProbeInconclusive("421 too many connections")]
    assert await machine.verify() == "failure"
    machine.answers[WEB] = [machine.installed]
    assert await machine.verify() == "deployed"


async def test_first_check_is_not_taken_for_a_new_boot(machine: Machine, monkeypatch) -> None:
    async def refuse_handshake(*_) -> LeafCertificate:
        raise TlsHandshakeRefused("no answer: Connection refused")

    monkeypatch.setattr(verifier, "read_current_boot", lambda: Boot(id="current", age_seconds=120))
    await machine.start_services()
    machine.host.configure({**WWW, "check": "127.0.0.1:443"}, look=False)
    monkeypatch.setattr(sampling, "fetch_served_certificate", refuse_handshake)
    assert await machine.verify() == "failure"


async def test_check_sends_the_proxy_header_that_a_local_site_expects(machine: Machine, monkeypatch) -> None:
    await machine.start_services()
    machine.host.configure({**WWW, "check": "127.0.0.1:443"}, look=False)
    port = PortSites(has_tls=True)

    async def handshake(target, *_) -> LeafCertificate:
        if not target.proxy_protocol:
            raise TlsHandshakeRefused("no answer: Connection reset by peer")
        return machine.installed

    monkeypatch.setattr(sampling, "fetch_served_certificate", handshake)
    monkeypatch.setattr(HostSites, "get_sites_at", lambda *_: port)
    assert await machine.verify() == "failure"
    port.proxy_protocol = True
    assert await machine.verify() == "deployed"


async def test_revocation_needs_every_known_service_to_serve_the_new_certificate(machine: Machine) -> None:
    await machine.start_services(revoke_on_update=True)
    outdated = machine.installed
    machine.host.configure({**WWW, "san": "api.example.com"}, revoke_on_update=True)
    await machine.verify()
    web = {WEB: [machine.installed]}
    for answers in (web | {TURN: [outdated]}, web, web | {TURN: [TIMEOUT]}, web | {TURN: [RuntimeError()]}, {}):
        machine.answers = answers
        await machine.verify(minutes_later=60)
        assert machine.host.server.revoked == []
    machine.answers = web | {TURN: [machine.installed]}
    await machine.verify()
    assert machine.host.server.revoked == ["www.example.com"]


async def test_certificate_of_a_known_service_is_not_deleted(machine: Machine) -> None:
    await machine.start_services()
    other = {"domain": "other.test", "issuer": "ca"}
    machine.host.configure(WWW, other)
    await machine.host.run()
    machine.host.configure(other)
    for answer in (machine.installed, TIMEOUT):
        machine.answers = {TURN: [answer]}
        assert "still serve" in str((await machine.host.run()).problems)
        assert NAME in machine.host.server.stored


async def test_damaged_file_is_replaced_by_a_run_but_not_by_status(machine: Machine) -> None:
    await machine.start_services()
    (file,) = machine.host.certificates.glob(f"{EVIDENCE_FILE_PREFIX}*")
    file.write_text("[")
    assert await AgentSubcommands(runner=machine.host.runner()).run("status", ()) == OK
    assert file.read_text() == "["
    assert await machine.verify() == "deployed"
    assert "127.0.0.1:443" in file.read_text()


async def drop_name(machine: Machine, monkeypatch: pytest.MonkeyPatch, site_names: set[str]) -> None:
    """Install a version without api.example.com. The web server, which has these sites, is not reloaded."""
    sites = PortSites(has_tls=True, names=site_names)
    monkeypatch.setattr(services, "locate_sites", lambda listeners, _: HostSites(dict.fromkeys(listeners, sites)))
    machine.host.configure({**WWW, "san": "api.example.com"})
    await machine.host.run()
    machine.answers = {WEB: [machine.installed]}
    assert await machine.verify() == "deployed"
    machine.host.configure({**WWW, "san": "shop.example.com"})
    await machine.verify(minutes_later=60)
    assert "api.example.com" not in machine.installed.names


@pytest.mark.parametrize("fix", ["retire the name", "add the name", "another certificate", "delete the results"])
async def test_dropped_name_of_a_configured_site_is_a_failure_until_fixed(machine: Machine, monkeypatch, fix) -> None:
    site_names = {"www.example.com", "api.example.com"}
    await drop_name(machine, monkeypatch, site_names)
    for answer in (machine.installed, TIMEOUT, machine.installed):
        machine.answers[WEB] = [answer]
        assert await machine.verify(minutes_later=60) == "failure"
        served = machine.host.server.reports[-1]["certificates"][0]["served"]
        assert "still has a site for api.example.com" in served["why"]
        assert "serial" not in served, "with a serial number, the server sees an old version instead of an outage"

    if fix == "retire the name":
        site_names.remove("api.example.com")
    elif fix == "add the name":
        machine.host.configure({**WWW, "san": "api.example.com"})
        await machine.host.run()
        machine.answers[WEB] = [machine.installed]
    elif fix == "another certificate":
        separate = LeafCertificate.from_certificate(make_certificate("api.example.com", "api.example.com"))

        async def select_by_name(_target, name, *_) -> LeafCertificate:
            return separate if name in separate.names else machine.installed

        monkeypatch.setattr(sampling, "fetch_served_certificate", select_by_name)
    else:
        next(machine.host.certificates.glob(f"{EVIDENCE_FILE_PREFIX}*")).unlink()
    assert await machine.verify() == "deployed"


async def test_hook_without_effect_is_repeated_until_the_site_serves_the_certificate(
    machine: Machine, tmp_path
) -> None:
    log = tmp_path / "hook.log"
    await machine.start_services(cmd_enabled=True, post_cmd_run=f"sh -c 'echo ran >> {log}'")
    log.unlink()
    machine.host.server.renew_by_itself(NAME)
    assert [await machine.verify(), await machine.verify(minutes_later=1)] == ["failure", "failure"]
    assert "post_cmd_run is retried" in machine.host.server.reports[-1]["certificates"][0]["served"]["why"]
    assert log.read_text().count("ran") == 1
    await machine.verify(minutes_later=5)
    assert log.read_text().count("ran") == 2
    machine.answers = {WEB: [machine.installed], TURN: [machine.installed]}
    assert [await machine.verify(), await machine.verify(minutes_later=60)] == ["deployed", "deployed"]
    assert log.read_text().count("ran") == 2


@pytest.mark.parametrize("key_renewal", ["renew", "keep"])
async def test_tlsa_record_has_a_warning_if_renewals_replace_the_key(machine: Machine, capsys, key_renewal) -> None:
    await machine.start_services()
    machine.answers["127.0.0.1", 25] = [machine.installed]
    machine.host.configure(WWW | {"key_renewal": key_renewal, "check": "127.0.0.1:25/smtp"})
    await AgentSubcommands(runner=machine.host.runner()).run("status", ())
    output = capsys.readouterr().out
    assert "_25._tcp.www.example.com" in output
    assert ("invalidates this TLSA record" in output) == (key_renewal == "renew")


async def test_report_and_tlsa_record_have_the_port_of_a_verified_site(machine: Machine, capsys) -> None:
    await machine.start_services()
    assert machine.host.server.reports[-1]["certificates"][0]["check"] == "127.0.0.1:443"
    machine.host.configure(WWW | {"key_renewal": "keep"})
    await AgentSubcommands(runner=machine.host.runner()).run("status", ())
    assert "_443._tcp.www.example.com" in capsys.readouterr().out
    machine.answers["127.0.0.1", 8443] = machine.answers.pop(WEB)
    del machine.answers[TURN]
    await machine.verify()
    assert machine.host.server.reports[-1]["certificates"][0]["check"] == "127.0.0.1:8443"


@pytest.mark.parametrize("with_check", [False, True])
async def test_failure_from_an_earlier_release_keeps_its_sites_until_a_good_answer(machine: Machine, with_check):
    await machine.start_services()
    if with_check:
        machine.host.configure({**WWW, "check": "127.0.0.1:443"}, look=False)
    (file,) = machine.host.certificates.glob(f"{EVIDENCE_FILE_PREFIX}*")
    file.write_bytes((Path(__file__).parents[3] / "data" / "evidence_format_31.json").read_bytes())
    machine.answers = {WEB: [ProbeInconclusive("too many connections")]}
    assert await machine.verify() == "failure"
    (fault,) = machine.host.server.reports[-1]["certificates"][0]["served"]["faults"]
    assert (fault["code"], list(fault["sites"])) == ("wrong_certificate", ["www.example.com"])
    machine.answers[WEB] = [machine.installed]
    assert await machine.verify() == "deployed"


@pytest.mark.parametrize(
    ("settings", "repeated_hooks"),
    [({"check": "127.0.0.1:5349"}, ["export"]), ({"service": "daemon"}, ["export"]), ({}, [])],
)
async def test_outdated_port_repeats_only_its_own_hook(machine: Machine, monkeypatch, settings, repeated_hooks) -> None:
    run_command = AsyncMock(return_value="")
    monkeypatch.setattr("acme_manager.agent.run.apply.hooks.run_hook_command", run_command)
    machine.web_program = "nginx"
    await machine.start_services()
    entry = {**WWW, "post_cmd_run": "systemctl reload nginx"}
    export = {"folder": f"{machine.host.folder}/turn", "post_cmd_run": "export", **settings}
    machine.host.configure({**entry, "exports": [export]}, cmd_enabled=True)
    await machine.renew_and_reload_web()
    run_command.reset_mock()
    assert await machine.verify(minutes_later=60) == "failure"
    machine.host.configure(entry, cmd_enabled=True)  # the removed service keeps running
    assert [await machine.verify(minutes_later=60) for _ in range(2)] == ["failure"] * 2
    assert [call.args[0].text for call in run_command.call_args_list] == repeated_hooks


async def test_advice_for_an_export_names_its_folder(machine: Machine) -> None:
    await machine.start_services()
    folder = machine.host.folder / "moved"
    machine.host.configure({**WWW, "exports": [{"folder": str(folder), "check": "127.0.0.1:443"}]})
    machine.answers = {WEB: [LeafCertificate.from_certificate(make_certificate("blog", "blog"))]}
    assert f"use the files in {folder}," in str((await machine.host.run()).problems)

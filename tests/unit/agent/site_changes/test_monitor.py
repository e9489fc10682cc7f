"""The agent reports what `sync` would do. The web server's configuration is real, and its ports are simulated."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import Mock

import attrs
import pytest
from msgspec.structs import replace

from acme_manager.agent.cli.status import show_status
from acme_manager.agent.files.formats import build_base64_csr
from acme_manager.agent.host.listeners import LocalServiceId, TcpListener
from acme_manager.agent.run.runner import INCOMPLETE, OK, AgentRunner
from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.setup.sync.model import SyncOptions
from acme_manager.agent.setup.sync.tasks import list_tasks
from acme_manager.agent.site_changes import certificates, monitor
from acme_manager.agent.site_changes.history import get_history_path, update_history
from acme_manager.agent.verification import name_lookup, services, verifier, web_servers
from acme_manager.agent.web_config.haproxy import read_haproxy_sites
from acme_manager.agent.web_config.model import ServerSites
from acme_manager.agent.web_config.nginx import read_nginx_sites
from acme_manager.common.errors import InputRejected
from acme_manager.common.tls_probe import sampling
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.domain.hosts.sites import SYNC_COMMAND
from tests.support.self_signed import write_certificate
from tests.unit.agent.harness import Host, host

pytestmark = pytest.mark.exhaustive

__all__ = ["host"]

BOTH = "a.test www.a.test"


@attrs.define
class WebHost:
    """A host whose agent keeps running, and installs the certificate `web` for both names."""

    host: Host
    file: Path
    runner: AgentRunner
    program: str = "nginx"  # empty: no web server runs
    addresses: dict[tuple[str, int], list[str] | tuple[()]] = attrs.field(factory=dict)  # in DNS

    def list_listeners(self) -> list[TcpListener]:
        listener = TcpListener(LocalServiceId(session=1), self.program, "127.0.0.1", 443, frozenset())
        return [listener] if self.program else []

    async def handshake(self, *_) -> LeafCertificate:
        return LeafCertificate.from_pem_chain(self.host.text("web.crt") + self.host.text("web.ca.crt"))

    async def look_up(self, _queries):
        return self.addresses

    def write_sites(self, tls: str, plain: str = "") -> None:
        file = self.host.certificates / "web.crt"
        tls_site = f"server {{ listen 127.0.0.1:443 ssl; server_name {tls}; ssl_certificate {file}; }}" if tls else ""
        self.file.write_text(f"http {{ {tls_site} server {{ listen 80; server_name _ {plain}; }} }}")

    async def report(self) -> list[dict[str, Any]] | None:
        await self.runner.plan_and_apply()
        return self.host.server.reports[-1].get("sites")


@pytest.fixture
async def web(host: Host, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> WebHost:
    host.configure({"name": "web", "domain": "a.test", "san": "www.a.test", "issuer": "ca"})
    await host.run()
    host.configure({"install": "web"})
    web = WebHost(host, tmp_path / "sites.conf", host.runner())
    readers = {
        "nginx": lambda files, _: read_nginx_sites(files, web.file),
        "haproxy": lambda files, _: ServerSites(tls=read_haproxy_sites(files, [web.file]), haproxy_paths=[web.file]),
    }
    monkeypatch.setattr(web_servers, "_READER_BY_PROGRAM", readers)
    monkeypatch.setattr(web_servers, "find_main_process", lambda _: (tmp_path, 0))
    monkeypatch.setattr(services, "find_tcp_listeners", web.list_listeners)
    monkeypatch.setattr(sampling, "fetch_served_certificate", web.handshake)
    monkeypatch.setattr(name_lookup, "_look_up_addresses", web.look_up)
    monkeypatch.setattr(verifier, "RELOAD_WAIT_SECONDS", 0)
    web.write_sites(BOTH)
    return web


def site(names: str, status: str, web_server: str = "nginx", **fields: Any) -> dict[str, Any]:
    return {"web_server": web_server, "names": names.split(), "status": status, **fields}


async def test_reports_follow_the_sites(web: WebHost) -> None:
    assert await web.report() == [site(BOTH, "current", certificate="web")]
    web.write_sites("a.test shop.test", plain="new.test")
    assert await web.runner.verifier.prober.have_services_changed()
    changes = {"added_names": ["shop.test"], "dropped_names": ["www.a.test"], "uncovered_names": ["shop.test"]}
    assert await web.report() == [
        site("a.test shop.test", "names_changed", certificate="web", **changes),
        site("new.test", "new"),
    ]
    web.write_sites("", plain="new.test")
    update_history(web.host.certificates, (), ["web"], left_out_names=["new.test"])
    assert await web.report() == [site(BOTH, "removed", certificate="web"), site("new.test", "left_out")]


@pytest.mark.parametrize("cause", ["restore", "restore and removed site name", "edit"])
async def test_site_keeps_a_name_that_the_server_has_lost_and_asks_for_it_again(web: WebHost, cause: str) -> None:
    server = web.host.server
    request = {"name": "web", "domain": "a.test", "issuer": "ca"}
    await server.update_certificate(request)
    snapshot = dict(server.stored)
    complete = await server.update_certificate(request | {"san": "www.a.test"})
    await web.report()
    if cause == "edit":
        await server.update_certificate(request)
    else:
        server.stored = snapshot
    renewed = server.renew_by_itself("web")
    if cause == "restore and removed site name":
        web.write_sites("a.test")
    web.runner = web.host.runner()  # has not seen the web server yet

    result = await web.runner.plan_and_apply(forced=cause == "restore")

    if cause != "restore":
        assert (web.host.text("web.crt"), web.runner.lost_names) == (renewed.cert, set())
        return
    assert (web.host.text("web.crt"), web.runner.lost_names) == (complete.cert, {"www.a.test"})
    assert "remove them from their sites" in result.problems[0]
    assert await web.report() == [site(BOTH, "names_changed", certificate="web", added_names=["www.a.test"])]
    server.stored["web"] = complete  # from a later backup
    assert await web.report() == [site(BOTH, "current", certificate="web")]


async def test_leftover_file_is_discovered_while_a_site_serves_it(
    web: WebHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    leftover = web.host.certificates / "hr.test.pem"
    write_certificate(leftover, "ECDSA", ["hr.test"])

    async def handshake(_target: object, name: str, *_: object) -> LeafCertificate:
        if name == "hr.test" and name in web.file.read_text():
            return LeafCertificate.from_pem_chain(leftover.read_text())
        return await web.handshake()

    monkeypatch.setattr(sampling, "fetch_served_certificate", handshake)
    await web.report()
    assert not web.host.server.reports[-1].get("foreign")

    enabled_site = f"server {{ listen 127.0.0.1:443 ssl; server_name hr.test; ssl_certificate {leftover}; }}"
    web.file.write_text(f"{web.file.read_text().removesuffix('}')} {enabled_site} }}")
    assert await web.report() == [site("hr.test", "new"), site(BOTH, "current", certificate="web")]
    assert [served["names"] for served in web.host.server.reports[-1].get("foreign", ())] == ["hr.test"]
    assert len(web.runner.verifier.prober.discovered) == 1


async def test_name_that_an_own_certificate_lacks_is_reported_and_shown(
    web: WebHost, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "paid.pem"
    write_certificate(file, "ECDSA", ["paid.test"])
    paid_site = f"server {{ listen 127.0.0.1:443 ssl; server_name paid.test www.paid.test; ssl_certificate {file}; }}"
    web.file.write_text(f"{web.file.read_text().removesuffix('}')} {paid_site} }}")
    assert (await web.report())[0] == site(
        "paid.test www.paid.test", "own_certificate", uncovered_names=["www.paid.test"]
    )
    assert await show_status(web.runner, ()) == INCOMPLETE
    assert f"{SYNC_COMMAND} www.paid.test" in " ".join(capsys.readouterr().out.split())


async def test_left_out_name_is_reported_as_a_left_out_site(web: WebHost) -> None:
    web.write_sites(f"{BOTH} shop.test")
    update_history(web.host.certificates, (), ["web"], left_out_names=["shop.test", "www.a.test"])
    assert await web.report() == [site(BOTH, "current", certificate="web"), site("shop.test", "left_out")]


async def test_haproxy_reports_a_routed_name_without_a_certificate(web: WebHost) -> None:
    web.program = "haproxy"
    bind = f"bind 127.0.0.1:443 ssl crt {web.host.certificates}/web.crt"
    web.file.write_text(f"frontend web\n  {bind}\n  use_backend x if {{ hdr(host) -i a.test new.test }}\n")
    assert await web.report() == [
        site("new.test", "new", "haproxy", certificate="web", uncovered_names=["new.test"]),
        site(BOTH, "current", "haproxy", certificate="web"),
    ]


async def test_haproxy_with_strict_sni_has_no_hostname_mismatch(web: WebHost) -> None:
    web.program = "haproxy"
    bind = f"bind 127.0.0.1:443 ssl crt {web.host.certificates}/web.crt strict-sni"
    web.file.write_text(f"frontend web\n  {bind}\n  use_backend x if {{ hdr(host) -i a.test new.test }}\n")
    assert await web.report() == [
        site("new.test", "new", "haproxy"),
        site(BOTH, "current", "haproxy", certificate="web"),
    ]


async def test_haproxy_site_is_current_while_a_folder_still_has_its_old_file(
    web: WebHost, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(certificates, "is_in_client_folder", lambda *_: True)
    web.program = "haproxy"
    folder = tmp_path / "haproxy-certs"
    write_certificate(folder / "old.pem", "ECDSA", BOTH.split())
    web.file.write_text(f"frontend web\n  bind 127.0.0.1:443 ssl crt {folder}/\n")
    assert await web.report() == [site(BOTH, "other_files", "haproxy", certificate="web")]
    web.file.write_text(f"frontend web\n  bind 127.0.0.1:443 ssl crt {web.host.certificates}/web.crt crt {folder}/\n")
    assert await web.report() == [site(BOTH, "current", "haproxy", certificate="web")]


@pytest.mark.parametrize("own_address", ["93.184.215.14", "10.0.0.5"])
async def test_name_that_does_not_point_to_the_host_is_not_reported_as_uncovered(
    web: WebHost, own_address: str
) -> None:
    web.write_sites(f"{BOTH} soon.test")
    web.addresses = {("a.test", 4): [own_address], ("soon.test", 4): (), ("soon.test", 6): ()}
    assert await web.report() == [
        site(f"{BOTH} soon.test", "names_changed", certificate="web", added_names=["soon.test"])
    ]
    web.addresses["soon.test", 4] = ["198.51.100.7"]
    assert "uncovered_names" not in (await web.report())[0]
    for address in (own_address, "127.0.0.1"):
        web.addresses["soon.test", 4] = [address]
        assert (await web.report())[0]["uncovered_names"] == ["soon.test"]


async def test_idle_run_compares_nothing_and_sends_no_report(web: WebHost, monkeypatch: pytest.MonkeyPatch) -> None:
    await web.report()
    report_count = len(web.host.server.reports)
    load_history = Mock(wraps=monitor.load_history)
    monkeypatch.setattr(monitor, "load_history", load_history)
    await web.report()
    assert (load_history.call_count, len(web.host.server.reports)) == (0, report_count)


async def test_broken_or_stopped_web_server_has_no_removed_sites(web: WebHost) -> None:
    current = await web.report()
    web.file.write_text("http {")
    assert await web.report() == current
    web.program = ""
    assert await web.report() is None


async def test_failed_comparison_does_not_fail_the_run(web: WebHost, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(monitor, "compare_sites", Mock(side_effect=KeyError))
    assert (await web.runner.plan_and_apply()).exit_code == OK
    assert web.host.server.reports[-1]["certificates"][0]["served"]["ok"]
    assert "sites" not in web.host.server.reports[-1]


async def test_status_names_sync_and_fails_only_for_an_uncovered_name(web: WebHost, capsys) -> None:
    async def status() -> tuple[int, str]:
        exit_code = await show_status(web.host.runner(), ())
        return exit_code, "".join(capsys.readouterr())

    assert SYNC_COMMAND not in (await status())[1]
    web.write_sites(BOTH, plain="new.test")
    exit_code, output = await status()
    assert exit_code == OK
    assert f"new.test (new). To see the plan, run `{SYNC_COMMAND}`" in output
    web.write_sites(f"{BOTH} shop.test")
    exit_code, output = await status()
    assert exit_code == INCOMPLETE
    assert "web: a site uses this certificate for shop.test" in output
    assert not get_history_path(web.host.certificates).exists()


async def test_name_that_was_removed_on_the_server_gets_sync_as_the_fix(web: WebHost) -> None:
    await web.report()
    csr = build_base64_csr(web.host.text("web.key"), "a.test", "")
    await web.host.server.update_certificate({"name": "web", "domain": "a.test", "issuer": "ca", "csr": csr})
    await web.report()
    (fault,) = web.host.server.reports[-1]["certificates"][0]["served"]["faults"]
    assert (fault["code"], fault["has_fix"]) == ("name_removed", True)
    assert f"Run `{SYNC_COMMAND}` on this host to add the name again" in fault["message"]


async def test_sync_is_the_only_command_that_is_advised_for_retiring_a_site(web: WebHost) -> None:
    web.host.configure({"install": "web", "post_cmd_run": "systemctl reload nginx"}, cmd_enabled=False)
    advice = f"remove its sites from the web server, and run `{SYNC_COMMAND}`"
    with pytest.raises(InputRejected, match=advice):
        await web.host.delete("web")
    del web.host.server.stored["web"]
    await web.report()
    (step,) = [step for step in web.host.server.reports[-1]["undone"] if "To retire" in step]
    assert advice in step
    assert "--remove-entry" not in step


@pytest.mark.parametrize(
    ("crt", "routed_name", "may_be_retired"),
    [("", "other.test", True), ("", "www.a.test", False), ("old.pem", "other.test", False)],
    ids=["no rule", "rule", "named file"],
)
async def test_old_file_in_a_folder_of_haproxy_is_named_for_deletion_unless_a_rule_needs_it(
    web: WebHost, monkeypatch: pytest.MonkeyPatch, crt: str, routed_name: str, may_be_retired: bool
) -> None:
    monkeypatch.setattr(certificates, "is_in_client_folder", lambda *_: True)
    web.program = "haproxy"
    old_file = web.file.parent / "haproxy-certs" / "old.pem"
    write_certificate(old_file, "ECDSA", BOTH.split())

    async def handshake(*_: object) -> LeafCertificate:
        not_before = (await web.handshake()).not_before
        return replace(LeafCertificate.from_pem_chain(old_file.read_text()), self_signed=False, not_before=not_before)

    monkeypatch.setattr(sampling, "fetch_served_certificate", handshake)
    rule = f"use_backend x if {{ hdr(host) -i {routed_name} }}"
    web.file.write_text(f"frontend web\n  bind 127.0.0.1:443 ssl crt {old_file.parent}/{crt}\n  {rule}\n")
    await web.report()
    (fault,) = web.host.server.reports[-1]["certificates"][0]["served"]["faults"]
    assert (f"if the site is retired, delete {old_file}, reload" in fault["message"]) is may_be_retired

    installed = {"web": HostEnrollment(owner="web", names=BOTH.split(), entry={}, token="", uid="uid")}
    tasks = list_tasks(web.runner.site_monitor._comparison, installed, SyncOptions())
    notes = [note for task in tasks for note in task.notes]
    assert any(f"still loads {old_file}" in note for note in notes) is may_be_retired


@pytest.mark.parametrize(
    ("certificate_name", "listen", "address", "is_uncovered"),
    [
        ("intranet.test", "443", "10.0.0.5", True),
        ("intranet.test", "443", "198.51.100.7", False),
        ("intranet.test", "443", "127.0.1.1", False),
        ("intranet.test", "127.0.0.1:443", "10.0.0.5", False),
        ("intranet.test", "8443", "10.0.0.5", False),
        ("origin.test", "443", "10.0.0.5", False),
    ],
    ids=["direct", "proxy or NAT", "hosts file", "loopback", "backend port", "certificate of no site"],
)
async def test_own_certificate_of_another_site_is_a_mismatch_unless_a_proxy_may_be_in_front(
    web: WebHost,
    monkeypatch: pytest.MonkeyPatch,
    certificate_name: str,
    listen: str,
    address: str,
    *,
    is_uncovered: bool,
) -> None:
    monkeypatch.setattr(name_lookup, "_is_local", lambda local: local in {"10.0.0.5", "127.0.1.1"})
    web.addresses = {("hr.test", 4): [address]}
    file = web.file.with_name("own.pem")
    write_certificate(file, "ECDSA", [certificate_name])
    own_sites = [
        f"server {{ listen {listen} ssl; server_name {name}; ssl_certificate {file}; }}"
        for name in ("intranet.test", "hr.test")
    ]
    web.file.write_text(f"{web.file.read_text().removesuffix('}')} {' '.join(own_sites)} }}")
    fields = {"uncovered_names": ["hr.test"]} if is_uncovered else {}
    assert site("hr.test", "own_certificate", has_stand_in=True, **fields) in await web.report()

"""The agent run of a setup command needs few handshakes for the sites that the command has not changed."""

from __future__ import annotations

from pathlib import Path

import attrs
import pytest
from msgspec.structs import replace

from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.host.listeners import LocalServiceId, TcpListener
from acme_manager.agent.verification import port_probes, services, verifier, web_servers
from acme_manager.agent.verification.probe import NO_NAME
from acme_manager.agent.web_config.nginx import read_nginx_sites
from acme_manager.common.tls_probe import sampling
from acme_manager.common.tls_probe.leaf import LeafCertificate
from tests.unit.agent.harness import Host, host

pytestmark = pytest.mark.exhaustive

__all__ = ["host"]

NAMES = [f"site{number}.example.com" for number in range(4)]
SAMPLE = NAMES[:2]
OTHER_NAME = NAMES[-2]  # outside the sample
CHANGED_NAME = NAMES[-1]


@attrs.define
class WebHost:
    """An nginx with a certificate for each site. Its configuration is real, and its port is simulated."""

    host: Host
    file: Path
    served: dict[str, LeafCertificate] = attrs.field(factory=dict)
    requested: list[str] = attrs.field(factory=list)

    def list_listeners(self) -> list[TcpListener]:
        return [TcpListener(LocalServiceId(session=1), "nginx", "127.0.0.1", 443, frozenset())] if self.served else []

    async def handshake(self, _target, name: str) -> LeafCertificate:
        self.requested.append(name)
        return self.served[name or NAMES[0]]

    def configure_sites(self, certificates_by_name: dict[str, str]) -> None:
        common = self.host.runner().load_config().config.common
        sites = []
        for name in NAMES:
            paths = get_certificate_paths(common, f"ca/{certificates_by_name.get(name, name)}")
            sites.append(
                f"server {{ listen 127.0.0.1:443 ssl; server_name {name}; ssl_certificate {paths.certificate}; }}"
            )
            self.served[name] = LeafCertificate.from_pem_chain(paths.certificate.read_text() + paths.chain.read_text())
        self.file.write_text(f"http {{ {' '.join(sites)} }}")

    async def report(self, *, is_setup: bool) -> list[dict]:
        """Return the certificates in the report of a new agent process."""
        self.requested.clear()
        runner = self.host.runner()
        runner.verifier.prober.changed_identities = [f"ca/{CHANGED_NAME}"] if is_setup else None
        await runner.plan_and_apply()
        return self.host.server.reports[-1]["certificates"]


@pytest.fixture
async def web(host: Host, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> WebHost:
    web = WebHost(host, tmp_path / "sites.conf")
    monkeypatch.setattr(
        web_servers, "_READER_BY_PROGRAM", {"nginx": lambda files, _: read_nginx_sites(files, web.file)}
    )
    monkeypatch.setattr(web_servers, "find_main_process", lambda _: (tmp_path, 0))
    monkeypatch.setattr(services, "find_tcp_listeners", web.list_listeners)
    monkeypatch.setattr(sampling, "fetch_served_certificate", web.handshake)
    monkeypatch.setattr(verifier, "RELOAD_WAIT_SECONDS", 0)
    monkeypatch.setattr(port_probes, "_SAMPLED_STORED_ANSWERS", len(SAMPLE))
    host.configure(*({"domain": name, "issuer": "ca"} for name in NAMES))
    await host.run()
    web.configure_sites({})
    await host.run()
    return web


async def test_changed_site_and_a_sample_are_requested_and_the_report_is_complete(web: WebHost) -> None:
    report = await web.report(is_setup=True)
    assert sorted(web.requested) == [NO_NAME, *SAMPLE, CHANGED_NAME]
    assert [certificate["served"]["ok"] for certificate in report] == [True] * len(NAMES)
    assert report == await web.report(is_setup=False)
    assert sorted(web.requested) == [NO_NAME, *NAMES]


@pytest.mark.parametrize("fault", ["other file", "renewal", "known failure", "known chain", "fault in the sample"])
async def test_unchanged_site_with_a_sign_of_a_fault_is_requested(web: WebHost, fault: str) -> None:
    if fault == "other file":
        web.configure_sites({OTHER_NAME: NAMES[0]})
    elif fault == "renewal":
        web.host.server.renew_by_itself(f"ca/{OTHER_NAME}")
    elif fault == "known chain":
        web.served[OTHER_NAME] = replace(web.served[OTHER_NAME], chain_pem="")
    else:
        web.served[OTHER_NAME] = web.served[NAMES[0]]
    if fault == "fault in the sample":
        web.served[SAMPLE[-1]] = web.served[NAMES[0]]
    if fault.startswith("known"):
        await web.host.run()
    report = await web.report(is_setup=True)
    assert OTHER_NAME in web.requested
    assert report == await web.report(is_setup=False)

"""Verification, `check`, destinations and endpoint monitoring agree with each other and with OpenSSL."""

from __future__ import annotations

import base64
import itertools
import ssl
from collections.abc import Sequence
from datetime import timedelta
from unittest.mock import AsyncMock

import attrs
import pytest
import trio
from cryptography import x509

from acme_manager.agent.destinations import delivery
from acme_manager.agent.host.listeners import LocalServiceId, TcpListener
from acme_manager.agent.verification import services, verifier
from acme_manager.agent.verification.sites import HostSites, PortSites
from acme_manager.common.tls_probe import sampling
from acme_manager.common.tls_probe.judge import CertificateJudge
from acme_manager.common.tls_probe.target import ProbeTarget
from acme_manager.domain.certificates.keys import key_to_pem
from acme_manager.domain.certificates.verdict import VerdictCode
from acme_manager.domain.hosts.report_phrases import MISSING_CHAIN_WARNING
from tests.fakes.hierarchy import LEAF_KEY, START, Authority, make_ca, to_pem
from tests.fakes.offline_ca import sign_csr
from tests.unit.agent.destinations.devices import Device, program_in
from tests.unit.agent.fake_server import Server
from tests.unit.agent.harness import Host, host
from tests.unit.agent.verification.scripted_server import context, long_probe_timeout, server
from tests.unit.server.services.features.endpoints.monitoring import LOOPBACK_CONFIG
from tests.unit.server.services.features.imports.buyer import open_buyer

pytestmark = pytest.mark.exhaustive

__all__ = ["host", "long_probe_timeout"]

NAME = "shop.example.com"
LONG_AGO = START + timedelta(days=1)
ROOT = make_ca("Root")
OTHER_ROOT = make_ca("Other Root")
UPPER = make_ca("Upper", ROOT)
ISSUER = make_ca("Issuer", UPPER)
EXPIRED_UPPER = make_ca("Upper", ROOT, key=UPPER.key, end=LONG_AGO)
FULL_CHAIN = (ISSUER, UPPER)
ROOTS = (ROOT.certificate, OTHER_ROOT.certificate)


@attrs.frozen
class Case:
    code: VerdictCode
    chain: Sequence[Authority] = FULL_CHAIN
    leaf: x509.Certificate | None = None  # served instead of the managed certificate
    key_types: Sequence[str] = ("ec256",)
    healthy_servers: int = 0  # share the address, and get the first connections


CASES = {
    "whole chain": Case(VerdictCode.OK),
    "included root": Case(VerdictCode.OK, (ISSUER, UPPER, ROOT)),
    "other order": Case(VerdictCode.OK, (UPPER, ISSUER)),
    "chain to another root": Case(VerdictCode.OK, (ISSUER, make_ca("Upper", OTHER_ROOT, key=UPPER.key))),
    "shorter chain": Case(VerdictCode.OK, (make_ca("Issuer", OTHER_ROOT, key=ISSUER.key),)),
    "needless expired CA": Case(VerdictCode.OK, (ISSUER, EXPIRED_UPPER, UPPER)),
    "RSA beside ECDSA": Case(VerdictCode.OK, key_types=("ec256", "rsa2048")),
    "RSA and ECDSA with half a chain": Case(VerdictCode.CHAIN_INCOMPLETE, (ISSUER,), key_types=("ec256", "rsa2048")),
    "leaf alone": Case(VerdictCode.CHAIN_INCOMPLETE, ()),
    "no first intermediate": Case(VerdictCode.CHAIN_INCOMPLETE, (UPPER,)),
    "no second intermediate": Case(VerdictCode.CHAIN_INCOMPLETE, (ISSUER,)),
    "new root without cross-signature": Case(VerdictCode.CHAIN_INCOMPLETE, (ISSUER, make_ca("Upper", key=UPPER.key))),
    "intermediate with another key": Case(VerdictCode.CHAIN_INCOMPLETE, (make_ca("Issuer", UPPER), UPPER)),
    "expired second intermediate": Case(VerdictCode.CHAIN_EXPIRED, (ISSUER, EXPIRED_UPPER)),
    "expired leaf": Case(VerdictCode.EXPIRED, leaf=ISSUER.issue(NAME, end=LONG_AGO)),
    "one of three servers lacks a CA": Case(VerdictCode.CHAIN_INCOMPLETE, (ISSUER,), healthy_servers=2),
    "one of three servers has expired": Case(
        VerdictCode.EXPIRED, leaf=ISSUER.issue(NAME, end=LONG_AGO), healthy_servers=2
    ),
    "servers with different valid chains": Case(VerdictCode.OK, (ISSUER, UPPER, ROOT), healthy_servers=1),
    "other name": Case(VerdictCode.WRONG_NAME, leaf=ISSUER.issue("other.example.com")),
}


@pytest.fixture(autouse=True)
def public_ca(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let ISSUER sign the agent's certificates, and let the agent and the server trust ROOTS."""

    def sign_with_issuer(_server, csr):
        return sign_csr(base64.b64decode(csr).decode(), ca=ISSUER).decode(), format_chain(FULL_CHAIN)

    monkeypatch.setattr(Server, "sign_csr", sign_with_issuer)
    monkeypatch.setattr("acme_manager.agent.trust.trust_store.read_system_roots", lambda: ROOTS)
    monkeypatch.setattr("acme_manager.server.services.features.endpoints.trust.read_system_roots", lambda: ROOTS)


@pytest.fixture
def codes(monkeypatch: pytest.MonkeyPatch) -> list[VerdictCode]:
    """Record the code of each verdict."""
    recorded = []
    judge = CertificateJudge.judge

    def judge_and_record(*arguments):
        verdict = judge(*arguments)
        recorded.append(verdict.code)
        return verdict

    monkeypatch.setattr(CertificateJudge, "judge", judge_and_record)
    return recorded


def format_chain(chain: Sequence[Authority]) -> str:
    return to_pem(*(ca.certificate for ca in chain))


@attrs.define
class Site:
    """An address that serves a case. Each `ask_` method returns whether one observer accepts the site."""

    case: Case
    host: Host
    tls: ssl.SSLContext
    target: ProbeTarget

    def build_context(self, case: Case) -> ssl.SSLContext:
        tls = context()
        for key_type in case.key_types:
            pem = self.host.text(f"{key_type}.key") + self.host.text(f"{key_type}.crt")
            if case.leaf:
                pem = key_to_pem(LEAF_KEY) + to_pem(case.leaf)
            file = self.host.folder / "served.pem"
            file.write_text(pem + format_chain(case.chain))
            tls.load_cert_chain(file)
        return tls

    def reload(self) -> None:
        """Serve the installed certificates. The servers take turns, beginning with the healthy servers."""
        cases = [Case(VerdictCode.OK)] * self.case.healthy_servers + [self.case]
        contexts = itertools.cycle(map(self.build_context, cases))  # reads the files at the first handshake
        self.tls.sni_callback = lambda connection, *_: setattr(connection, "context", next(contexts))

    async def run_agent(self, entry: dict[str, object], **common) -> list[bool]:
        """Return whether the reports show each certificate as served, as a released server reads them."""
        entries = [
            {"name": key_type, "key_type": key_type, "domain": NAME, "issuer": "ca", "bundle": False, **entry}
            for key_type in self.case.key_types
        ]
        self.host.configure(*entries, **{"verify": False, "discover": False, **common})
        self.host.server.reports.clear()
        await self.host.run()
        reported = [certificate for report in self.host.server.reports for certificate in report["certificates"]]
        probes = [certificate["served"] for certificate in reported if "served" in certificate]
        return [bool(probe.get("ok")) and MISSING_CHAIN_WARNING not in probe.get("why", "") for probe in probes]

    async def ask_check(self) -> list[bool]:
        return await self.run_agent({"check": str(self.target)})

    async def ask_verification(self) -> list[bool]:
        return await self.run_agent({}, verify=True)

    async def ask_destination(self) -> list[bool]:
        device = Device("device", self.host.folder / "device", str(self.target))
        device.folder.mkdir(exist_ok=True)
        (device.folder / "password").write_text("secret of device")
        device.become("lies")
        destination = device.entry(program_in(self.host.folder))
        results = await self.run_agent({"destinations": [device.name]}, destinations=[destination])
        assert self.case.leaf or "deploy" not in device.runs, "a delivery can't fix a chain"
        return results

    async def ask_endpoint(self) -> list[bool]:
        async with open_buyer(common=LOOPBACK_CONFIG) as buyer:
            for key_type in self.case.key_types:
                files = (self.host.text(f"{key_type}.{suffix}").encode() for suffix in ("crt", "ca.crt", "key"))
                await buyer.upload(*files, name=key_type, accept_warnings=True)
            expected = f"alice/{self.case.key_types[-1]}"
            await buyer.send("POST", "endpoints", 201, address=str(self.target), server_name=NAME, certificate=expected)
            await buyer.api.services.features.endpoints.checker.check_due_endpoints()
            (endpoint,) = await buyer.send("GET", "endpoints")
        return [{"healthy": True, "outage": False}[endpoint["health"]["level"]]]

    async def is_accepted_by_openssl(self) -> bool:
        client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        client.load_verify_locations(cadata=to_pem(*ROOTS))
        for _ in range(self.case.healthy_servers + 1):
            async with await trio.open_tcp_stream(self.target.host, self.target.port) as connection:
                try:
                    await trio.SSLStream(connection, client, server_hostname=NAME).do_handshake()
                except trio.BrokenResourceError:
                    return False
        return True

    def describe_host(self) -> HostSites:
        count = self.case.healthy_servers + 1
        shared_by = ("web",) * count if count > 1 else ()
        listener = TcpListener(
            LocalServiceId(), "web", self.target.host, self.target.port, frozenset(), None, shared_by, count
        )
        return HostSites({listener: PortSites(has_tls=True, names={NAME})})


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
async def test_all_observers_reach_the_same_verdict(
    case: Case, host: Host, codes: list[VerdictCode], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(verifier, "RELOAD_WAIT_SECONDS", 0)
    monkeypatch.setattr(delivery, "RELOAD_WAIT_SECONDS", 0)
    monkeypatch.setattr(sampling, "_HANDSHAKES_PER_SERVER", case.healthy_servers)  # enough if servers take turns
    monkeypatch.setattr(sampling, "_SERIES_TIMEOUT_SECONDS", 60)
    is_valid = case.code is VerdictCode.OK
    tls = context()
    tls.minimum_version = ssl.TLSVersion.TLSv1_3  # a second key type then needs the handshake program
    async with server(tls) as target:
        site = Site(case, host, tls, target)
        monkeypatch.setattr(services.LocalServiceProber, "find_sites", AsyncMock(side_effect=site.describe_host))
        for ask in (site.ask_check, site.ask_verification, site.ask_destination, site.ask_endpoint):
            # A second run must not forget a faulty server behind a healthy server.
            for _ in range(2 if case.healthy_servers else 1):
                site.reload()
                codes.clear()
                assert set(await ask()) == {is_valid}, ask.__name__
                assert min(codes, key=list(VerdictCode).index) is case.code, ask.__name__
        assert await site.is_accepted_by_openssl() is is_valid

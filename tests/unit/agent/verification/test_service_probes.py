"""Probing local services: which ports are probed, when, and how the results are interpreted."""

from __future__ import annotations

from datetime import timedelta
from unittest.mock import Mock

import attrs
import pytest
import trio
from cryptography import x509
from msgspec.structs import replace
from trio.testing import MockClock

from acme_manager.agent.config.services import list_local_services
from acme_manager.agent.config_file.load import load_agent_config
from acme_manager.agent.host.listeners import LocalServiceId, TcpListener
from acme_manager.agent.verification import services
from acme_manager.agent.verification.advice import combine_observations_into_result
from acme_manager.agent.verification.attribution import add_advice_facts, add_export_folders
from acme_manager.agent.verification.evidence import CertificateEvidence, KnownPort
from acme_manager.agent.verification.installed import InstalledCertificateIndex
from acme_manager.agent.verification.observations import PortAnswers
from acme_manager.agent.verification.probe import TlsProbeResult
from acme_manager.agent.verification.results import DeploymentVerificationResult, convert_probe_result_for_report
from acme_manager.agent.verification.services import LocalServiceProber
from acme_manager.agent.verification.sites import HostSites, PortSites, SiteMatch
from acme_manager.common.tls_probe import sampling
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.common.tls_probe.starttls import TlsHandshakeRefused, TlsUnavailable
from acme_manager.common.tls_probe.target import ProbeTarget
from acme_manager.domain.hosts.legacy_reports import translate_probe_message
from acme_manager.domain.hosts.sites import SYNC_COMMAND
from acme_manager.domain.hosts.verification import ServedNameStatus
from tests.fakes.hierarchy import to_pem
from tests.fakes.offline_ca import INTERMEDIATE, ROOT
from tests.unit.agent.verification.samples import DOVECOT, NGINX, NOW, SHOP, WILDCARD, leaf, named
from tests.unit.domain.discovery.samples import make_certificate


def without_chain(certificate: LeafCertificate) -> LeafCertificate:
    return replace(certificate, pem=to_pem(INTERMEDIATE.issue(*map(x509.DNSName, certificate.names))))


@attrs.define
class Host:
    """A host's listeners, and their certificates by port and server name. The empty name is for clients without SNI."""

    listeners: list[TcpListener] = attrs.field(factory=list)
    presented: dict[tuple[int, str], LeafCertificate] = attrs.field(factory=dict)
    probes: list[tuple[int, str]] = attrs.field(factory=list)
    site_names: dict[int, set[str]] = attrs.field(factory=dict)  # by port
    site_leaves: set[LeafCertificate] = attrs.field(factory=set)
    strict_ports: tuple[int, ...] = ()  # they refuse handshakes for unknown names
    sights: LocalServiceProber = attrs.field(factory=LocalServiceProber)

    def serve(self, service: LocalServiceId, port: int, *processes: int, **presented: LeafCertificate) -> None:
        self.listeners = [
            listener for listener in self.listeners if (listener.service, listener.port) != (service, port)
        ]
        holders = frozenset((process, 0) for process in processes or (7,))
        self.listeners.append(TcpListener(service, service.unit, "127.0.0.1", port, holders))
        self.presented |= {(port, name.replace("_", ".")): certificate for name, certificate in presented.items()}

    def locate_sites(self, listeners, _configs) -> HostSites:
        names = {listener: self.site_names.get(listener.port, set()) for listener in listeners}
        return HostSites(
            {
                listener: PortSites(has_tls=bool(names[listener]), names=names[listener], leaves=self.site_leaves)
                for listener in names
            }
        )

    async def probe(self, place: ProbeTarget, name: str, key_type: str = "") -> LeafCertificate:
        self.probes.append((place.port, name))
        served = self.presented.get((place.port, name), self.presented.get((place.port, "")))
        if key_type:
            served = self.presented.get((place.port, f"{name} {key_type}"), served)
        if isinstance(served, Exception):
            raise served
        if served is None and place.port in self.strict_ports:
            raise TlsHandshakeRefused("unrecognized name")
        if served is None:
            raise TlsUnavailable("nothing")
        return served

    async def old(self, **installed: LeafCertificate) -> dict[str, list[int]]:
        """Return the ports that serve an earlier version, by certificate.

        Certificates that are not served are omitted.
        """
        results = await self.sights.probe_services(InstalledCertificateIndex(installed, {}, NOW))
        return {
            name: [result.listener.port for result in places if not result.is_current]
            for name, places in results.items()
        }


@pytest.fixture
def host(monkeypatch: pytest.MonkeyPatch) -> Host:
    made = Host()
    monkeypatch.setattr(services, "find_tcp_listeners", lambda: made.listeners)
    monkeypatch.setattr(sampling, "fetch_served_certificate", made.probe)
    monkeypatch.setattr(services, "locate_sites", made.locate_sites)
    monkeypatch.setattr(services, "has_been_reloaded", lambda listener: listener not in made.listeners)
    return made


async def test_outdated_service_is_found_until_it_is_reloaded(host: Host, autojump_clock: MockClock) -> None:
    host.serve(NGINX, 443, **{"": leaf("www")})
    host.serve(DOVECOT, 993, **{"": leaf("www")})
    assert await host.old(www=leaf("www")) == {"www": []}
    host.serve(NGINX, 443, **{"": leaf("www", 2)})
    assert await host.old(www=leaf("www", 2)) == {"www": [993]}
    for _ in range(6):
        assert await host.old(www=leaf("www", 2)) == {"www": [993]}
        await trio.sleep(300)
    host.probes.clear()
    assert await host.old(www=leaf("www", 2)) == {"www": [993]}
    assert [port for port, _ in host.probes].count(993) == 1
    host.serve(DOVECOT, 993, **{"": leaf("www", 2)})
    assert host.sights.record_file_read(DOVECOT, "www")
    assert await host.old(www=leaf("www", 2)) == {"www": []}


async def test_new_user_of_a_certificate_is_probed_after_renewal(host: Host) -> None:
    host.serve(DOVECOT, 993, **{"": leaf("mail")})
    assert await host.old(mail=leaf("mail"), www=leaf("www")) == {"mail": []}
    host.serve(DOVECOT, 993, **{"": leaf("mail"), "www": leaf("www")})
    results = await host.sights.probe_services(
        InstalledCertificateIndex({"mail": leaf("mail"), "www": leaf("www", 2)}, {}, NOW), {"www"}
    )
    assert [result.is_current for result in results["www"]] == [False]
    assert host.sights.outdated_identities == {"www"}


async def test_first_run_probes_all_ports_of_a_known_service(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    async def send_no_greeting(_place: ProbeTarget) -> None:
        await trio.sleep_forever()

    monkeypatch.setattr(services, "open_tcp_connection", send_no_greeting)
    monkeypatch.setattr(services, "_GREETING_WAIT_SECONDS", 0)
    host.serve(NGINX, 7001, **{"": leaf("nas")})
    host.serve(NGINX, 443, **{"": leaf("www")})
    evidence = CertificateEvidence(ports={host.listeners[1].endpoint: KnownPort(program="nginx")})
    installed = InstalledCertificateIndex({"www": leaf("www")}, {}, NOW, evidence={"www": evidence})
    await host.sights.probe_services(installed)
    assert [discovered.names for discovered in host.sights.unmanaged] == ["nas"]


async def test_predecessor_that_an_old_worker_serves_during_a_reload_is_not_discovered(host: Host) -> None:
    host.serve(NGINX, 443, **{"": leaf("www"), "www": leaf("www", 2)})  # the probe without a name comes first
    port = KnownPort(program="nginx", serials=frozenset({leaf("www").serial}))
    evidence = {"www": CertificateEvidence(ports={host.listeners[0].endpoint: port})}
    installed = InstalledCertificateIndex({"www": leaf("www", 2)}, {}, NOW, evidence=evidence)
    await host.sights.probe_services(installed, expected={"www"})
    assert host.sights.discovered == []

    await host.sights.probe_services(installed)  # still served in the next run, so the default site has a copy
    assert [discovered.serial for discovered in host.sights.unmanaged] == [leaf("www").serial]


async def test_unmanaged_certificate_is_probed_again_to_detect_its_renewal(
    host: Host, autojump_clock: MockClock
) -> None:
    first = leaf("blog")
    day = replace(first, not_after=first.not_before + timedelta(days=1))
    host.serve(NGINX, 443, **{"": day})
    await host.old()
    host.serve(NGINX, 443, **{"": replace(day, serial="2")})
    for _ in range(10):
        await trio.sleep(900)
        await host.old()
    assert [discovered.serial for discovered in host.sights.unmanaged] == ["2"]


async def test_web_servers_are_probed_for_all_names_and_other_services_for_files_they_read(host: Host) -> None:
    host.serve(NGINX, 443, **{"": leaf("www"), "shop": leaf("shop"), "api": leaf("api")})
    host.serve(DOVECOT, 993, **{"": leaf("mail"), "shop": leaf("shop")})
    ours = {name: leaf(name) for name in ("www", "shop", "api", "mail", *(f"other{number}" for number in range(7)))}
    assert await host.old(**ours) == {name: [] for name in ("www", "shop", "api", "mail")}
    assert [name for port, name in host.probes if port == 993] == [""]
    host.sights.record_file_read(DOVECOT, "shop")
    await host.old(**ours)
    assert (993, "shop") in host.probes


@pytest.mark.exhaustive
@pytest.mark.parametrize(("process", "runs"), [(8, 1), (7, 3)], ids=["reload", "change without a trace"])
async def test_wrong_certificate_of_one_site_among_many_is_found_soon(host: Host, process: int, runs: int) -> None:
    ours = {f"site{number}": leaf(f"site{number}") for number in range(250)}
    host.site_names[443] = set(ours)
    host.serve(NGINX, 443, **ours)
    assert await host.old(**ours) == {name: [] for name in ours}
    host.serve(NGINX, 443, process, site99=leaf("site1"))
    results = [await host.old(**ours) for _ in range(runs)]
    assert [name for name, ports in results[-1].items() if ports] == ["site99"]
    assert not host.sights.outdated_identities


@pytest.mark.parametrize("port", [22, 25565, 9100, 5000])
async def test_port_that_may_not_speak_tls_is_not_probed(host: Host, port: int) -> None:
    host.serve(NGINX, port, **{"": leaf("www")})
    assert await host.old(www=leaf("www")) == {}
    assert host.probes == []


async def test_newer_unmanaged_certificate_for_a_managed_name_is_foreign(host: Host) -> None:
    host.site_names[443] = {"www"}
    host.serve(NGINX, 443, **{"": leaf("www", 3)})
    sights = await host.sights.probe_services(InstalledCertificateIndex({"www": leaf("www", 2)}, {}, NOW))
    assert [sight.status for sight in sights["www"]] == [ServedNameStatus.FOREIGN]
    assert [(discovered.names, discovered.service) for discovered in host.sights.unmanaged] == [
        ("www", "nginx, port 443")
    ]
    assert not host.sights.outdated_identities


async def test_hundreds_of_logins_that_have_read_a_certificate_are_forgotten(host: Host) -> None:
    host.serve(DOVECOT, 993)
    for service in (DOVECOT, *(LocalServiceId(session=number) for number in range(300))):
        host.sights.record_file_read(service, "www")
    await host.old(www=leaf("www"))
    assert list(host.sights.file_reads) == [DOVECOT]


async def test_port_without_a_certificate_is_probed_with_backoff(host: Host, autojump_clock: MockClock) -> None:
    host.serve(DOVECOT, 993)
    probe_runs = []
    for run in range(40):
        await host.old(www=leaf("www"))
        probe_runs += [run] * len(host.probes)
        host.probes.clear()
        await trio.sleep(300)
    assert probe_runs == [0, 1, 2, 3, 4, 5, 6, 19, 32]


async def test_service_without_a_chain_is_probed_again_after_a_possible_change(host: Host) -> None:
    async def lacks() -> list[bool]:
        results = await host.sights.probe_services(InstalledCertificateIndex({"www": leaf("www")}, {}, NOW))
        return [result.verdict.is_rejected for result in results["www"]]

    host.serve(NGINX, 443, **{"": leaf("other"), "www": without_chain(leaf("www"))})
    assert [await lacks(), await lacks()] == [[True], [True]]
    host.serve(NGINX, 443, 8, **{"": leaf("other"), "www": leaf("www")})
    assert await lacks() == [False]


async def test_unmanaged_certificates_are_reported_with_port_program_and_file(host: Host) -> None:
    theirs = {
        name: LeafCertificate.from_certificate(make_certificate(name, name)) for name in ("blog", "shop", "unused")
    }
    host.serve(NGINX, 443, **{"": theirs["blog"], "shop": theirs["shop"], "www": leaf("www")})
    files = {f"/etc/ssl/{name}.pem": certificate for name, certificate in theirs.items()}
    files["/etc/letsencrypt/live/www/cert.pem"] = leaf("www")  # it was imported from there
    assert [*await host.sights.probe_services(InstalledCertificateIndex({"www": leaf("www")}, files, NOW))] == ["www"]
    ports = {
        discovered["file"].rpartition("/")[2]: discovered.get("place", "").rpartition(":")[2]
        for discovered in host.sights.discovered
    }
    assert ports == {"blog.pem": "443", "shop.pem": "443", "unused.pem": ""}
    assert host.sights.outdated_identities == frozenset()


async def faults(host: Host, **installed: LeafCertificate) -> dict[str, set[tuple[str, str]]]:
    """Return the names that get another certificate with their status, for each certificate that has a result."""
    results = await host.sights.probe_services(InstalledCertificateIndex(installed, {}, NOW))
    return {
        identity: {(sight.name, sight.status) for sight in sights if not sight.is_current}
        for identity, sights in results.items()
    }


async def test_each_name_of_a_certificate_is_verified(host: Host) -> None:
    ours = named("a.test", "b.test", "mail.test", version=2)
    host.serve(NGINX, 443, **{"": named("default.test"), "a.test": ours, "b.test": named("b.test", key_type="RSA")})
    assert await faults(host, ours=ours) == {"ours": {("b.test", "outdated")}}


async def test_rsa_beside_ecdsa_is_verified_for_each_key_type(host: Host) -> None:
    ecdsa, rsa = named("a.test"), named("a.test", key_type="RSA")
    host.serve(NGINX, 443, **{"a.test": ecdsa, "a.test RSA": rsa})
    assert await faults(host, ecdsa=ecdsa, rsa=rsa) == {"ecdsa": set(), "rsa": set()}
    renewed = named("a.test", version=2, key_type="RSA")
    assert await faults(host, ecdsa=ecdsa, rsa=renewed) == {"ecdsa": set(), "rsa": {("a.test", "outdated")}}


SHOP_RSA = named(SHOP, version=3, key_type="RSA", issuer="CA")


async def conclude(host: Host, ours: LeafCertificate, **others: LeafCertificate):
    """Return the result for one of the installed certificates in a word, and its texts."""
    observations = await host.sights.probe_services(InstalledCertificateIndex({"ours": ours, **others}, {}, NOW))
    gaps = host.sights.gaps.get("ours", ())
    result = await combine_observations_into_result(observations.get("ours", ()), ours, NOW, gaps)
    if result is None:
        return "not seen", ""
    text = "; ".join(filter(None, (result.message, *result.notes)))
    if not result.is_failure:
        return "deployed" if result.ok else "not verified", text
    return "outage" if result.is_rejected or result.status in {None, "expired"} else "at risk", text


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        (WILDCARD, "deployed"),
        (named(SHOP), "deployed"),
        (named("*.example.test"), "at risk"),
        (named("*.example.test", version=3), "at risk"),
        (named("app.example.test"), "outage"),
        (named(SHOP, not_after=NOW), "outage"),
        (named(SHOP, self_signed=True), "outage"),
        (TlsHandshakeRefused("unrecognized name"), "outage"),
        (TlsUnavailable("no answer within 5 s"), "not verified"),
    ],
)
async def test_each_site_below_a_wildcard_counts(host: Host, answer, expected: str) -> None:
    host.site_names[7001] = {SHOP, "blog.example.test", "other.test"}
    host.serve(NGINX, 7001, **{"": named("app.example.test"), "blog.example.test": WILDCARD, SHOP: answer})
    verdict, text = await conclude(host, WILDCARD)
    assert (verdict, SHOP in text) == (expected, expected != "deployed")
    assert {name for _, name in host.probes} == {"", SHOP, "blog.example.test", "*.example.test"}


@pytest.mark.parametrize(
    ("issuer", "has_chain", "age_days", "is_rejected"),
    [
        (INTERMEDIATE, True, 1, False),
        (INTERMEDIATE, False, 1, True),
        (INTERMEDIATE, True, -1, True),
        (ROOT, False, 1, False),
    ],
    ids=["valid", "no intermediate", "not yet valid", "signed by our root"],
)
async def test_unmanaged_certificate_of_a_site_is_validated(host: Host, issuer, has_chain, age_days, is_rejected):
    ours = LeafCertificate.from_pem_chain(to_pem(ROOT.issue("*.example.test"), ROOT.certificate))
    theirs = LeafCertificate.from_pem_chain(to_pem(issuer.issue(SHOP), *[issuer.certificate] * has_chain))
    host.site_names[443] = {SHOP}
    host.serve(NGINX, 443, **{"": ours, SHOP: theirs})
    now = theirs.not_before + timedelta(days=age_days)
    observations = await host.sights.probe_services(InstalledCertificateIndex({"ours": ours}, {}, now))
    result = await combine_observations_into_result(observations["ours"], ours, now)
    assert (result.is_rejected, f"{SHOP} that clients reject" in result.message) == (is_rejected, is_rejected)


async def test_site_that_is_removed_during_the_probes_is_no_outage(host: Host, monkeypatch) -> None:
    async def reload_and_answer(*arguments):
        host.site_names[443] = {"blog.example.test"}
        host.serve(NGINX, 443, 8)
        return await host.probe(*arguments)

    host.site_names[443] = {SHOP, "blog.example.test"}
    host.serve(NGINX, 443, **{"": named("other.test"), "blog.example.test": WILDCARD})
    monkeypatch.setattr(sampling, "fetch_served_certificate", reload_and_answer)
    assert await conclude(host, WILDCARD) == ("deployed", "")


async def test_outdated_service_hides_no_outage(host: Host) -> None:
    host.site_names[443] = {SHOP}
    host.serve(DOVECOT, 993, **{"": named("*.example.test")})
    host.serve(NGINX, 443, **{"": named("other.test")})
    assert (await conclude(host, WILDCARD))[0] == "outage"
    host.serve(NGINX, 443, **{"": without_chain(WILDCARD)})
    assert f"{SHOP}, nginx sends the certificate without its intermediate" in (await conclude(host, WILDCARD))[1]


async def test_wildcard_without_a_known_site_says_what_was_verified(host: Host) -> None:
    host.serve(NGINX, 443, **{"": WILDCARD})
    verdict, text = await conclude(host, WILDCARD)
    assert verdict == "deployed"
    assert "for names without a site of their own. No site below *.example.test was verified" in text


async def test_port_that_times_out_behind_another_port_is_probed_again(host: Host, monkeypatch, autojump_clock) -> None:
    """Under load, Dovecot accepts no connection on port 993 while connections wait on port 143."""
    certificate = named(SHOP)
    busy_until = 0.0

    async def prefer_first_port(target: ProbeTarget, *arguments: str) -> LeafCertificate:
        nonlocal busy_until
        if target.port == 143:
            busy_until = trio.current_time() + 3
        await trio.sleep(2)
        if target.port == 993 and trio.current_time() < busy_until:
            await trio.sleep_forever()
        return await host.probe(target, *arguments)

    monkeypatch.setattr(sampling, "fetch_served_certificate", prefer_first_port)
    host.serve(DOVECOT, 143, **{"": certificate})
    host.serve(DOVECOT, 993, **{"": certificate})
    host.sights.record_file_read(DOVECOT, "ours")
    assert await conclude(host, certificate) == ("deployed", "")


@pytest.mark.parametrize(("neighbor", "expected_attempts"), [(DOVECOT, 3), (NGINX, 2)])
async def test_hanging_port_gets_at_most_one_extra_probe(
    host, monkeypatch, autojump_clock, neighbor, expected_attempts
):
    async def hang_on_second_port(target: ProbeTarget, *arguments: str) -> LeafCertificate:
        served = await host.probe(target, *arguments)
        if target.port == 993:
            await trio.sleep_forever()
        return served

    monkeypatch.setattr(sampling, "fetch_served_certificate", hang_on_second_port)
    host.serve(neighbor, 143, **{"": SHOP_RSA})
    host.serve(DOVECOT, 993, **{"": SHOP_RSA})
    host.sights.record_file_read(DOVECOT, "ours")
    for _ in range(2):
        assert (await conclude(host, SHOP_RSA))[0] == "not verified"
    assert host.probes.count((993, "")) == expected_attempts


async def test_service_that_uses_the_files_and_has_never_answered_is_not_verified(host: Host) -> None:
    host.serve(NGINX, 443, **{"": SHOP_RSA})
    host.serve(DOVECOT, 993, **{"": TlsUnavailable("no answer within 5 s")})
    assert await conclude(host, SHOP_RSA) == ("deployed", "")
    host.sights.record_file_read(DOVECOT, "ours")
    verdict, text = await conclude(host, SHOP_RSA)
    assert (verdict, "127.0.0.1:993" in text) == ("not verified", True)


@pytest.mark.parametrize(
    ("preferred", "is_managed", "expected"),
    [
        (WILDCARD, True, "at risk"),
        (WILDCARD, False, "at risk"),
        (named(SHOP), False, "at risk"),
        (named(SHOP, not_after=NOW), False, "outage"),
        (named(SHOP), True, "deployed"),
    ],
)
async def test_certificate_that_clients_do_not_prefer_needs_a_managed_partner(host, preferred, is_managed, expected):
    host.serve(NGINX, 443, **{SHOP: preferred, f"{SHOP} RSA": SHOP_RSA})
    verdict, text = await conclude(host, SHOP_RSA, **({"other": preferred} if is_managed else {}))
    assert (verdict, "most clients prefer" in text) == (expected, expected == "at risk")


@pytest.mark.parametrize(("ours", "theirs"), [(SHOP_RSA, WILDCARD), (WILDCARD, named(SHOP, issuer="CA"))])
async def test_valid_certificate_of_another_service_is_no_problem(host: Host, ours, theirs) -> None:
    host.serve(DOVECOT, 993, **{"": theirs})
    host.serve(LocalServiceId(unit="postgresql"), 5432, **{"": theirs})
    assert await conclude(host, ours) == ("not seen", "")
    assert len(host.sights.unmanaged) == 2


async def test_wildcards_stay_a_pair_for_a_name_with_its_own_certificate(host: Host) -> None:
    rsa = named("*.example.test", key_type="RSA")
    host.serve(NGINX, 443, **{"": WILDCARD, f"{SHOP} RSA": rsa})
    assert await conclude(host, rsa, ecdsa=WILDCARD, shop=SHOP_RSA) == ("deployed", "")


async def test_earlier_version_without_a_common_name_is_outdated(host: Host) -> None:
    host.serve(DOVECOT, 993, **{"": WILDCARD})
    before = await host.sights.probe_services(InstalledCertificateIndex({"ours": WILDCARD}, {}, NOW))
    evidence = {
        "ours": CertificateEvidence().with_survey(
            host.sights.survey_ports({}, before["ours"], before["ours"][0].leaf), 0
        )
    }
    await host.sights.probe_services(InstalledCertificateIndex({"ours": SHOP_RSA}, {}, NOW, evidence=evidence))
    assert host.sights.outdated_identities == {"ours"}


async def test_placeholders_and_wildcards_of_others_raise_no_alarm(host: Host) -> None:
    host.serve(LocalServiceId(unit="postgresql"), 5432, **{"": named("db.example.test", self_signed=True)})
    host.serve(NGINX, 443, **{"": named("*.example.test", issuer="Another CA")})
    assert await faults(host, ours=named("db.example.test", version=2, issuer="Our CA")) == {}
    assert len(host.sights.unmanaged) == 2


async def test_served_client_certificate_is_a_failure(host: Host) -> None:
    ours = named("a.test", client_only=True)
    host.serve(NGINX, 443, **{"": ours})
    observations = await host.sights.probe_services(InstalledCertificateIndex({"ours": ours}, {}, NOW))
    result = await combine_observations_into_result(observations["ours"], ours, NOW)
    assert result.is_failure
    assert "serves a client certificate" in result.message


async def test_client_certificate_does_not_replace_a_server_certificate(host: Host) -> None:
    host.serve(NGINX, 443, **{"": named("a.test")})
    assert await faults(host, client=named("a.test", version=2, client_only=True)) == {}


@pytest.mark.parametrize("port", [443, 5222, 8883])
async def test_service_that_insists_on_a_host_name_is_found(host: Host, port: int) -> None:
    ours = named("192.0.2.1", "spiffe://example.test/a", "www.test")
    host.strict_ports = (port,)
    host.serve(NGINX, port, **{"www.test": ours})
    assert await faults(host, ours=ours) == {"ours": set()}
    assert [name for _, name in host.probes if name] == ["www.test"]


async def test_mail_server_is_asked_for_a_limited_number_of_names(host: Host) -> None:
    ours = named(*(f"mail{number}.test" for number in range(100)))
    host.serve(DOVECOT, 993, **{"": ours})
    assert await faults(host, ours=ours) == {"ours": set()}
    assert len(host.probes) == 11
    verdict, text = await conclude(host, ours)
    assert (verdict, "dovecot was not asked for mail18.test" in text) == ("not verified", True)


@pytest.mark.parametrize("other_count", [4, 9])
async def test_other_certificates_do_not_use_up_the_probes_of_a_mail_server(host: Host, other_count: int) -> None:
    installed = {f"site{number}": named(f"a{number}.test", f"b{number}.test") for number in range(other_count)}
    installed["mail"] = named(*(f"mail{number}.test" for number in range(10)))
    host.serve(DOVECOT, 993, **{"": installed["mail"]})
    host.sights.record_file_read(DOVECOT, "mail")
    assert await host.old(**installed) == {"mail": []}
    assert not host.sights.gaps
    assert len(host.probes) == 11 + other_count


@pytest.mark.parametrize(("strict_ports", "probes"), [((), 3), ((3306,), 1)], ids=["no TLS", "failed handshake"])
async def test_mysql_without_a_certificate_is_rarely_probed(host: Host, autojump_clock, strict_ports, probes) -> None:
    mariadb = LocalServiceId(unit="mariadb")
    host.strict_ports = strict_ports
    host.serve(mariadb, 3306)
    for _ in range(12):
        await host.old()
        await trio.sleep(5 * 3600)
    assert len(host.probes) == probes
    host.serve(mariadb, 3306, 8)  # restarted
    await host.old()
    assert len(host.probes) == probes + 1


async def test_fault_at_one_of_several_addresses_names_the_address(host: Host) -> None:
    host.site_names = {443: {SHOP}, 8443: {SHOP}}
    host.serve(NGINX, 443, **{"": WILDCARD})
    host.serve(NGINX, 8443, **{"": named("other.test")})
    _, text = await conclude(host, WILDCARD)
    assert "(seen at 127.0.0.1:8443)" in text


async def test_no_note_claims_that_a_missing_certificate_is_served(host: Host) -> None:
    host.site_names = {443: {"*.example.test"}}
    host.serve(NGINX, 443, **{"": named("other.test")})
    _, text = await conclude(host, WILDCARD)
    assert "serves the certificate of other.test" in text
    assert not host.sights.gaps


@pytest.mark.parametrize(("serial", "message"), [("1", "wrong serial; reload nginx"), ("2", "wrong serial")])
def test_failed_check_gets_the_advice_for_the_same_certificate(serial: str, message: str) -> None:
    checked = TlsProbeResult(ok=False, status=ServedNameStatus.OUTDATED, serial="1", message="wrong serial")
    on_host = replace(checked, serial=serial, message="reload nginx")
    verification = DeploymentVerificationResult(
        checked={"ours": checked}, on_host={"ours": on_host}, not_revocable=frozenset()
    )
    assert verification.problems == {"ours": message}


@pytest.mark.parametrize(
    ("own", "is_default", "is_fault"),
    [
        (named(SHOP, self_signed=True), False, True),
        (without_chain(named(SHOP)), False, True),
        (named(SHOP), False, False),
        (named(SHOP, self_signed=True), True, False),
    ],
)
async def test_certificate_that_only_sni_selects_must_be_valid(
    host: Host, own: LeafCertificate, is_default: bool, is_fault: bool
) -> None:
    host.site_leaves = {WILDCARD, own}
    host.serve(NGINX, 443, **{"": own if is_default else WILDCARD, "*.example.test": WILDCARD, SHOP: own})
    assert await host.old(ours=WILDCARD) == {"ours": [443] if is_fault else []}


async def test_report_has_every_failing_site_and_port(host: Host) -> None:
    sites = ("a.test", "b.test", "c.test")
    ours = named(*sites)
    for port in (443, 8443):
        host.site_names = {**host.site_names, port: set(sites)}
        host.serve(NGINX, port, **{"": named("other.test")})
    observations = await host.sights.probe_services(InstalledCertificateIndex({"ours": ours}, {}, NOW))
    result = await combine_observations_into_result(observations["ours"], ours, NOW)
    probe = convert_probe_result_for_report(result, "any text", 0.0)
    assert [(fault.code, fault.ports, fault.sites) for fault in probe.faults] == [
        ("wrong_certificate", (443, 8443), sites)
    ]
    assert [fault.sites for fault in translate_probe_message(result.message, ok=False)] == [("a.test",)]


async def test_fix_names_the_port_and_the_other_file_that_a_service_uses(host: Host) -> None:
    old = named("a.test")
    ours = named("a.test", version=2)
    host.serve(LocalServiceId(unit="dovecot"), 993, **{"": old})
    observations = await host.sights.probe_services(
        InstalledCertificateIndex({"ours": ours}, {"/etc/old.pem": old}, NOW)
    )
    (fault,) = (await combine_observations_into_result(observations["ours"], ours, NOW)).faults
    assert "for a.test on port 993" in fault.message
    assert "To fix this: configure it to use the files in certificate_dir instead of /etc/old.pem" in fault.message
    assert fault.message.endswith("dovecot. For renewals, post_cmd_run must reload this service too")


async def test_fix_names_the_export_for_all_ports_of_its_service(host: Host, tmp_path) -> None:
    old = named("a.test")
    ours = named("a.test", version=2)
    for port in (993, 995):
        host.serve(LocalServiceId(unit="dovecot"), port, **{"": old})
    index = InstalledCertificateIndex({"ours": ours}, {"/etc/old.pem": old}, NOW)
    observed = (await host.sights.probe_services(index))["ours"]
    config_file = tmp_path / "config.yml"
    config_file.write_text(
        f"common: {{certificate_deploy: true, certificate_dir: {tmp_path}/certificates, cmd_enabled: true}}\n"
        "certificate:\n- install: le/a.test\n"
        f"  exports: [{{folder: {tmp_path}/mail, check: 'localhost:995', post_cmd_run: doveadm reload}}]\n"
    )
    observed = add_export_folders(list_local_services(load_agent_config(config_file, {}).config), observed)
    assert [observation.folder for observation in observed] == [f"{tmp_path}/mail"] * 2
    message = (await combine_observations_into_result(observed, ours, NOW)).message
    assert ("setup --retry" in message, "post_cmd_run" in message) == (True, False)


@pytest.mark.parametrize(
    ("other_file", "fix"),
    [("/etc/leaf.pem", f"run `{SYNC_COMMAND} {SHOP}`"), ("", "certificate file in /certificates,")],
)
async def test_fix_for_a_missing_chain_has_its_command_or_folder(host: Host, monkeypatch, other_file, fix) -> None:
    monkeypatch.setattr(PortAnswers, "_find_other_file", lambda *_: other_file)
    pem = to_pem(INTERMEDIATE.issue(SHOP))
    ours = LeafCertificate.from_pem_chain(pem + to_pem(INTERMEDIATE.certificate))
    served = LeafCertificate.from_pem_chain(pem)
    now = ours.not_before + timedelta(days=1)
    host.site_names[443] = {SHOP}
    host.serve(NGINX, 443, **{"": served})
    index = InstalledCertificateIndex({"ours": ours}, {}, now)
    observations = (await host.sights.probe_services(index))["ours"]
    observations = [replace(seen, folder="/certificates", site_match=SiteMatch.LISTED) for seen in observations]
    observations = add_advice_facts([Mock()], observations, ())
    (fault,) = (await combine_observations_into_result(observations, ours, now)).faults
    assert fix in fault.message
    assert "SSLCertificateChainFile" not in fault.message

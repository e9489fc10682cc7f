"""A node with the data of two owners, in which each value contains a unique marker word that reveals leaks."""

from __future__ import annotations

import json
import re
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from datetime import timedelta
from functools import cached_property
from pathlib import Path
from typing import Any

import attrs
from cryptography import x509
from msgspec.structs import replace

from acme_manager.common.config.model import CommonConfig, DnsCredentials, Plugin
from acme_manager.common.config.stored_dns_credentials import DnsCredentialsParams
from acme_manager.common.config.stored_issuer import IssuerParams
from acme_manager.domain.access.token import COMBINABLE_SCOPES, Scope, Token, hash_secret
from acme_manager.domain.alerts.silence import compute_subject_digest
from acme_manager.domain.bulk_operations.operation import BulkOperationKind
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.certificates.keys import create_csr, csr_to_pem, key_to_pem
from acme_manager.domain.discovery.discovered import DiscoveryReport, DiscoveryReportItem, extract_discovery_fields
from acme_manager.domain.endpoints.endpoint import MonitoredEndpoint
from acme_manager.domain.endpoints.probe_report import AddressProbeReport, EndpointProbeReport
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from acme_manager.domain.hosts.migration import HostProposal, ProposedCertificate
from acme_manager.domain.renewal.plan import AriRenewalWindow, RenewalState
from acme_manager.domain.request_bodies import OperationParams
from acme_manager.domain.times import format_rfc3339
from acme_manager.server.services.access.users.store import User, UserRole
from acme_manager.server.services.certificate_store.pending_csrs import PendingCsr
from acme_manager.server.services.features.migrations.record import Migration
from acme_manager.server.services.hosts.status.evaluator import build_host_alert_key
from acme_manager.server.services.monitoring.notifications.stored_receiver import StoredReceiver
from tests.fakes.hierarchy import LEAF_KEY
from tests.fakes.pki_engine import RootOnlyEngine, add_private_ca
from tests.support.tokens import with_inferred_provenance
from tests.unit.domain.discovery.samples import make_certificate, pem
from tests.unit.server.api.audit.helpers import audited
from tests.unit.server.api.harness import Api, open_api
from tests.unit.server.services.audit.sample_entries import plant_entry
from tests.unit.server.services.harness import NOW, certificate_params, with_limits
from tests.unit.server.services.monitoring.catalogue.harness import certificate

_WORD = re.compile(r"zq[a-z]+")
_RANDOM = re.compile(r"-----BEGIN .+?-----END|^set-cookie: [^;]+", re.DOTALL | re.MULTILINE | re.IGNORECASE)


def find_marker_words(text: str) -> set[str]:
    """Return the marker words in a text.

    Certificates and cookies are skipped, as they can contain any word by chance.
    """
    return set(_WORD.findall(_RANDOM.sub("", text).lower()))


@attrs.frozen
class OwnerData:
    """The data of one owner.

    Every text is built from one word. `mark` adds the owner's letters, and the suffix with which tests of escaping
    append an attack string.
    """

    owner: str
    prefix: str
    harm: str = ""

    def mark(self, word: str) -> str:
        return f"{self.prefix}{word}{self.harm}"

    def domain(self, word: str) -> str:
        return f"{self.prefix}{word}.example"

    @property
    def name(self) -> str:
        """The certificate's name, without the characters that input validation rejects."""
        return "".join(one for one in self.mark("name") if one.isprintable() and one != "/")

    @property
    def place(self) -> dict[str, str]:
        """The values for the placeholders in URLs and forms."""
        host_key = build_host_alert_key(self.owner, self.domain("host"))
        return {
            "owner": self.owner,
            "name": self.name,
            "domain": self.domain("issued"),
            "host": self.domain("host"),
            "token": self.mark("token"),
            "machine": self.mark("machine"),
            "operation": "1",
            "seen": self.discovered_certificate_id,
            "endpoint": self.endpoint.id,
            "alert": compute_subject_digest(host_key),
        }

    @cached_property
    def discovered_certificate_id(self) -> str:
        """The ID of `stranger`. Cached, because every request of a sweep needs the ID, and signing is slow."""
        return str(extract_discovery_fields(self.stranger)["certificate"])

    @property
    def endpoint(self) -> MonitoredEndpoint:
        """An endpoint of an agent, so that no request makes the server connect."""
        return MonitoredEndpoint(owner=self.owner, host="partner.example", port=443, agent="gateway")

    @property
    def stranger(self) -> x509.Certificate:
        """A certificate that a third party has issued for one of the owner's names."""
        return make_certificate(self.domain("issued"), self.domain("issued"), by=self.prefix + "stranger")


MIGRATION_ID = "1" * 32
ALICE, BOB = OwnerData("alice", "mine"), OwnerData("zqbob", "zq")


@asynccontextmanager
async def open_planted(*owners: OwnerData, **options: Any) -> AsyncIterator[Api]:
    """Open a node on which all owners have the same kinds of data, and administrators have data of their own."""
    common = CommonConfig(
        rate_limit_enabled=True,
        rate_limit_max_requests=9,
        plugins=(
            Plugin(name="plug", path=Path("/zqpath/plugin"), checksum="zqchecksum", env={"ZQVARIABLE": "zqhidden"}),
        ),
    )
    async with open_api(common=common, **options) as api, audited(api):
        with_limits(api.services.settings, "letsencrypt")
        api.harness.ca.said = replace(api.harness.ca.said, account="https://ca.test/ouraccount")
        api.services.issuer_health.record_check("test", None)
        _configure(api)
        issuer = IssuerParams(ca_dir_url="https://ca.test/planted", kid="zqkid<zqtag>", hmac="zqhidden")
        await api.services.issuer_settings.actions.save_issuer("planted", issuer)
        credentials = DnsCredentialsParams(
            provider="rfc2136",
            zones=("planted.example",),
            fields={"RFC2136_NAMESERVER": "127.0.0.1:1", "RFC2136_TSIG_KEY": "key", "RFC2136_TSIG_SECRET": "zqhidden"},
        )
        await api.services.issuer_settings.actions.save_dns_credentials("planted", credentials)
        add_private_ca(api.harness.base, "private", RootOnlyEngine())
        planted = owners or (ALICE, BOB)
        for one in planted:
            await _plant(api, one)
        await api.services.features.migrations.store.save(build_migration(planted[-1]))
        selected = OperationParams(owners=(planted[-1].owner,))
        await api.services.features.bulk.operations.start_operation(
            BulkOperationKind.RENEW, selected, f"zqstarter{planted[-1].harm}"
        )
        receiver = StoredReceiver(name="planted", to="json://127.0.0.1:1/zqhidden", owners=("zqreceiver<zqtag>",))
        await api.services.monitoring.receivers.save_receiver("planted", lambda _: receiver)
        user = User(
            uid="planted",
            name="colleague",
            role=UserRole.ADMINISTRATOR,
            invited_at=api.services.clock.now(),
            inviters=("API key",),
        )
        await api.services.access.users.directory.collection.edit(user.uid, lambda _: user)
        await api.services.activity.fetches.flush()
        await api.harness.base.collections.flush()  # or the first request would store the changes of the set-up
        yield api


def _configure(api: Api) -> None:
    settings = api.services.settings
    sets = {
        one.mark("credential"): DnsCredentials(
            name=one.mark("credential"),
            provider="route53",
            owners=(one.owner,),
            zones=(one.domain("zone"),),
            env={"AWS_SECRET_ACCESS_KEY": "zqhidden"},
        )
        for one in (ALICE, BOB)
    }
    issuers = {
        name: attrs.evolve(issuer, contact="zqcontact@example.com", eab=True, kid="zqkid", hmac="zqhidden")
        for name, issuer in settings.issuers.items()
    }
    settings.apply_config(attrs.evolve(settings.config, dns_credentials=sets, issuers=issuers))


async def _plant(api: Api, things: OwnerData) -> None:
    mark, owner = things.mark, things.owner
    harness, services = api.harness, api.services
    token = Token(
        id=mark("token"),
        token_hash=hash_secret("zqhidden"),
        username=owner,
        scope=COMBINABLE_SCOPES,
        domains=("*" + things.domain("glob"), "*" + things.domain("issued")),
    )
    harness.state.tokens.put(token.id, token)
    machine = attrs.evolve(token, id=mark("machine"), scope=(Scope.READ,), purpose=f"host {things.domain('new')}")
    harness.state.tokens.put(machine.id, with_inferred_provenance(machine))
    issued = await harness.certificates.request(token, certificate_params(domain=things.domain("issued")))
    failing = _certificate(things)
    harness.state.publish_certificate(failing)
    to_buy = replace(issued.certificate, name=things.name, renewal_note=mark("label"))
    csr = csr_to_pem(create_csr(LEAF_KEY, to_buy.identifiers))
    await services.features.imports.csrs.store.put(
        PendingCsr(certificate=to_buy, csr=csr, private_key=key_to_pem(LEAF_KEY), created_at=to_buy.issued_at),
    )
    harness.state.publish_certificate(
        certificate(things.domain("lost"), owner, issuer=mark("issuer"), serial=mark("number"))
    )
    harness.state.publish_renewal_state(failing.id.key, _renewal(failing, mark))
    for key, attempts in _attempts(things, failing):
        harness.cluster.put(f"attempt/{key}", json.dumps(attempts).encode())
    services.hosts.reports.accept_report(owner, _report(things, failing.name))
    stranger = DiscoveryReportItem(
        certificate=pem(things.stranger), place=mark("place"), program=mark("server"), file=mark("file")
    )
    await services.features.discovery.record_submission(owner, DiscoveryReport(by=mark("source"), found=(stranger,)))
    await services.features.endpoints.store.save(owner, [things.endpoint])
    probed = AddressProbeReport(address=mark("address"), error=mark("greeting"))
    await services.features.endpoints.recorder.record(things.endpoint, EndpointProbeReport(addresses=(probed,)))
    for one in (failing.id, issued.certificate.id):
        services.activity.fetches.record_fetch(
            one, by=f"token {mark('fetcher')}", address="192.0.2.9", user_agent=f"{mark('program')}/1 x"
        )
    fields = {name: mark(f"audit{name}") for name in ("object", "error", "source", "actor")}
    plant_entry(
        services.audit,
        action="certificate.renew",
        owner=owner,
        status=500,
        forwarded_for="",
        request_id=mark("id"),
        **fields,
    )


def _certificate(things: OwnerData) -> Certificate:
    mark = things.mark
    return certificate(
        things.domain("domain"),
        things.owner,
        issuer="test",
        name=things.name,
        san=things.domain("san"),
        labels=f"{mark('label')}={mark('value')}",
        serial=mark("serial"),
        profile=mark("profile"),
        dns_challenge=mark("challenge"),
        fingerprint=mark("print"),
        encryption=mark("encryption"),
        age=85,
    )


def build_migration(things: OwnerData) -> Migration:
    """Return the proposal of an owner's host."""
    text = things.mark("proposal")
    proposed = ProposedCertificate(key="site", names=(things.domain("site"),), used_by=(text,), stops=(text,))
    proposal = HostProposal(certificates=(proposed,), searched=(text,), notes=(text,))
    return Migration(
        id=MIGRATION_ID,
        owner=things.owner,
        issuer="test",
        host=things.domain("host"),
        proposal=proposal,
        expires_at=NOW + timedelta(days=1),
    )


def _report(things: OwnerData, name: str) -> AgentHostReport:
    """Send a host report, without the characters that report validation rejects."""
    reason, seen, agent = ("".join(filter(str.isprintable, things.mark(word))) for word in ("why", "seen", "agent"))
    served = ServedCertificateProbe(ok=False, why=reason, fingerprint=seen)
    installed = InstalledCertificate(name=name, fingerprint=seen, check=f"{things.domain('check')}:443", served=served)
    return AgentHostReport(host=things.domain("host"), version=agent, redelivers=True, certificates=(installed,))


def _renewal(one: Certificate, mark: Any) -> RenewalState:
    ari = AriRenewalWindow(start=NOW, end=NOW + timedelta(days=1), explanation=f"https://ca.test/{mark('explanation')}")
    return RenewalState(
        leaf=one.fingerprint,
        ari=ari,
        failures=3,
        error=mark("failure"),
        cause="dns",
        cure="time",
        waits_for=mark("limit"),
        retry_at=NOW + timedelta(hours=1),
    )


def _attempts(things: OwnerData, failing: Certificate) -> Iterable[tuple[str, list[dict[str, Any]]]]:
    mark, began = things.mark, format_rfc3339(NOW - timedelta(minutes=5))
    server = {"server": things.domain("server"), "complete": False, "words": mark("words")}
    record = {
        "name": f"_acme-challenge.{mark('record')}.example",
        "value": mark("proof"),
        "provider": mark("provider"),
        "servers": [server],
    }
    failed = {
        "began": began,
        "outcome": "failed",
        "reason": mark("reason"),
        "issuer": "test",
        "steps": [{"step": "ordered", "at": began}],
        "error": mark("error"),
        "problem": mark("problem"),
        "records": [record],
    }
    yield failing.id.key, [failed]
    for name, more in (
        ("wanted", failed | {"error": mark("refusal")}),
        (
            "running",
            {"began": format_rfc3339(NOW), "outcome": "running", "reason": "requested", "steps": failed["steps"]},
        ),
    ):
        id = CertificateId(things.owner, "test", f"{mark(name)}.example")
        yield id.key, [more | {"request": {"owner": id.owner, "issuer": id.issuer, "domain": id.domain}}]

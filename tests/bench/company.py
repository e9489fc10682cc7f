"""Fills an in-memory node with the varied data of a company. The same seed gives the same company.

Team sizes follow Zipf's law, and `alice` is the largest team. Most hosts have one certificate and a few have dozens.
Some wildcard certificates are on many hosts. A few percent of everything have problems, with several causes.
"""

from __future__ import annotations

import hashlib
import itertools
import random
import uuid
from collections import defaultdict
from collections.abc import Sequence
from datetime import datetime, timedelta

import attrs
import trio
from msgspec.structs import replace

from acme_manager.common.errors import ApprovalPending
from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import (
    COMBINABLE_SCOPES,
    NEVER_EXPIRES,
    Scope,
    Token,
    format_token_expiry,
    hash_secret,
)
from acme_manager.domain.certificates.certificate import (
    Certificate,
    StoredCertificate,
    encode_quoted_text,
    stored_certificate_to_json,
)
from acme_manager.domain.certificates.keys import hash_pem_text
from acme_manager.domain.discovery.discovered import DiscoveryReport, DiscoveryReportItem
from acme_manager.domain.endpoints.endpoint import MonitoredEndpoint
from acme_manager.domain.endpoints.probe_report import AddressProbeReport, EndpointProbeReport
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from acme_manager.domain.hosts.sites import ReportedSite, SiteStatus
from acme_manager.domain.limits.sizes import MAX_ENDPOINTS_PER_OWNER
from acme_manager.domain.renewal.plan import RenewalState, compute_renewal_date
from acme_manager.domain.times import format_go_time, format_rfc3339, parse_go_time, to_unix_milliseconds
from acme_manager.server.services.access.approval_requests import sending_approval_requests
from tests.fakes.hierarchy import make_ca, to_pem
from tests.support.tokens import with_inferred_provenance
from tests.unit.server.api.harness import Api
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.web.marked_data import ALICE

_DEPARTMENTS = ("payments", "web", "mobile", "platform", "data", "support", "hr", "security", "logistics", "research")
_APPLICATIONS = ("api", "shop", "mail", "vpn", "login", "wiki", "grafana", "billing", "cdn", "db", "git", "status")
_ENVIRONMENTS = ("prod", "prod", "prod", "staging", "test", "dev")
_REGIONS = ("eu", "us", "asia")
_LIFETIMES_IN_DAYS = (6, 47, 90, 90, 90, 90, 198)
_RENEWAL_FAILURES = (
    ("dns", "time", "DNS problem: NXDOMAIN looking up TXT for _acme-challenge.{}"),
    ("ca_unavailable", "another_ca", "the CA can't be reached: connection refused"),
    ("dns", "time", "{}: the DNS provider refused the credentials"),
)
_AUDIT_ACTIONS = ("certificate.issue", "certificate.issue", "key.read", "key.read", "certificate.update")
_AUDIT_BATCH_ENTRIES = 50
_DISCOVERY_BATCH_ITEMS = 100


@attrs.frozen
class Host:
    """A host's token and its usual report."""

    token: Token
    report: AgentHostReport


@attrs.define
class Company:
    """The data of one node. All numbers of records are proportional to `size`, the number of certificates."""

    api: Api
    size: int
    _random: random.Random
    owners: list[str] = attrs.field(factory=lambda: [ALICE.owner])
    certificates: list[Certificate] = attrs.field(factory=list)
    hosts: list[Host] = attrs.field(factory=list)
    approval_ids: list[str] = attrs.field(factory=list)
    _chains: dict[str, str] = attrs.field(factory=dict)  # by certificate key
    _ca = make_ca("Company CA", end=datetime.fromisoformat("2100-01-01T00:00Z"))

    async def populate(self) -> None:
        """Add all kinds of records."""
        await self._add_teams(max(2, self.size // 50))
        for number in range(self.size):
            self._add_certificate(number)
        await self._add_audit_entries(2 * self.size)
        await self._delete_certificates(self.size // 50)
        self._add_hosts()
        for number in range(self.size // 10):
            self._add_personal_token(number)
        await self._add_endpoints(self.size // 4)
        await self._add_discovered_certificates(self.size // 2)
        await self._add_approval_requests(max(1, self.size // 200))
        await self.api.services.activity.fetches.flush()
        await self.api.harness.base.collections.flush()

    def change_something(self) -> None:
        """Update a certificate and a host's report, so that a request does not find every cache current."""
        state = self.api.harness.state
        current = state.certificates.get(self._random.choice(self.certificates).key)
        state.publish_certificate(replace(current, updated_at=to_unix_milliseconds(self._now)))
        host = self._random.choice(self.hosts)
        installed_at = format_rfc3339(self._now - timedelta(seconds=self._random.randrange(86_400)))
        first, *others = host.report.certificates
        certificates = (attrs.evolve(first, installed_at=installed_at), *others)
        self._send_report(Host(host.token, attrs.evolve(host.report, certificates=certificates)))

    @property
    def _now(self) -> datetime:
        return self.api.services.clock.now().replace(microsecond=0)

    def _happens(self, probability: float) -> bool:
        return self._random.random() < probability

    def _choose_owner(self) -> str:
        weights = [1 / rank for rank in range(1, len(self.owners) + 1)]
        return self._random.choices(self.owners, weights)[0]

    def _choose_count(self, maximum: int) -> int:
        """Return a number that is usually 1, and rarely large."""
        return min(maximum, int(self._random.paretovariate(1.3)))

    def _build_name(self, owner: str, number: int) -> str:
        application = self._random.choice(_APPLICATIONS)
        return f"{application}{number}.{self._random.choice(_REGIONS)}.{owner}.example"

    def _build_id(self) -> str:
        return str(uuid.UUID(int=self._random.getrandbits(128)))

    async def _add_teams(self, count: int) -> None:
        self.owners += [f"{self._random.choice(_DEPARTMENTS)}-{number}" for number in range(1, count)]
        for owner in self.owners:
            team = Team(
                groups=(f"sso-{owner}",),
                contact=f"{owner}@company.example",
                protected_names=(f"*.{owner}.example",),
                max_certificates=self.size if self._happens(0.3) else 0,
            )
            await self.api.services.access.teams.save_team(owner, team)

    def _add_certificate(self, number: int) -> None:
        owner = self._choose_owner()
        domain = self._build_name(owner, number)
        aliases = [f"alias{index}.{domain}" for index in range(1, self._choose_count(40))]
        if number % 50 == 0:
            domain = f"*.{domain}"
        days = self._random.choice(_LIFETIMES_IN_DAYS)
        is_failing = self._happens(0.03)
        age = self._random.uniform(0.7, 1.02) if is_failing else self._random.uniform(0, 0.45)
        issued_at = self._now - timedelta(seconds=int(age * days * 86_400))
        expires_at = issued_at + timedelta(days=days)
        leaf = self._ca.issue(domain, *aliases, start=issued_at, end=expires_at)
        chain = to_pem(leaf, self._ca.certificate)
        labels = (
            f"env={self._random.choice(_ENVIRONMENTS)}",
            f"app={self._random.choice(_APPLICATIONS)}",
            f"cost-center={self._random.randrange(300)}",
        )
        certificate = Certificate(
            uid=self._build_id().replace("-", ""),
            owner=owner,
            issuer=self._random.choices(("test", "planted"), (3, 1))[0],
            domain=domain,
            name=f"service-{number}" if self._happens(0.2) else "",
            san=",".join(aliases),
            days=days,
            labels=",".join(labels[: self._random.randrange(4)]),
            encryption=self._random.choices(("ECDSA-256", "RSA-2048", "RSA-4096"), (7, 2, 1))[0],
            serial=f"{leaf.serial_number:x}",
            fingerprint=hash_pem_text(chain),
            leaf_sha256=hashlib.sha256(leaf.tbs_certificate_bytes).hexdigest(),
            expires=format_go_time(expires_at),
            issued_at=to_unix_milliseconds(issued_at),
            updated_at=to_unix_milliseconds(issued_at),
            renewal_count=self._random.randrange(12),
        )
        certificate = replace(certificate, renewal_date=compute_renewal_date(certificate, "20-30"))
        self._chains[certificate.key] = chain
        self.certificates.append(certificate)
        self._store(certificate)
        if is_failing:
            cause, cure, error = self._random.choice(_RENEWAL_FAILURES)
            failure = RenewalState(
                leaf=certificate.fingerprint,
                failures=self._random.randrange(1, 9),
                error=error.format(domain),
                cause=cause,
                cure=cure,
                retry_at=self._now + timedelta(hours=2),
            )
            self.api.harness.state.publish_renewal_state(certificate.key, failure)

    def _store(self, certificate: Certificate) -> None:
        stored = StoredCertificate(certificate=certificate, cert=self._chains[certificate.key])
        self.api.harness.storage.seed(f"certificates/{certificate.key}", stored_certificate_to_json(stored))
        self.api.harness.state.publish_certificate(certificate)

    async def _add_audit_entries(self, count: int) -> None:
        audit = self.api.services.audit
        for number in range(1, count + 1):
            audit.record_action(
                action=self._random.choice(_AUDIT_ACTIONS),
                subject=self._random.choice(self.certificates),
                actor=f"oidc person{self._choose_count(300)}",
                status=403 if self._happens(0.02) else 200,
                source=f"192.0.2.{self._random.randrange(1, 255)}",
            )
            if number % _AUDIT_BATCH_ENTRIES == 0:
                await audit._try_store_pending()  # the log's own task would pause for seconds after each segment
        await audit.access_index._try_update()

    async def _delete_certificates(self, count: int) -> None:
        for _ in range(count):
            await self.api.harness.removal.delete(self.certificates.pop().id, revoke=False)

    def _add_token(self, owner: str, **fields: object) -> Token:
        token_id = self._build_id()
        token = with_inferred_provenance(Token(id=token_id, token_hash=hash_secret(token_id), username=owner, **fields))
        self.api.harness.state.tokens.publish(token_id, token)
        return token

    def _add_personal_token(self, number: int) -> None:
        owner = self._choose_owner()
        self._add_token(
            owner,
            scope=self._random.choice(((Scope.READ,), COMBINABLE_SCOPES)),
            purpose=f"{self._random.choice(_APPLICATIONS)} pipeline {number}",
            domains=(f"*.{owner}.example",) if self._happens(0.5) else (),
            duration="90d",
            expires=format_token_expiry(self._now + timedelta(days=self._random.uniform(-3, 90))),
            created_by=f"oidc person{self._choose_count(300)}",
        )

    def _add_hosts(self) -> None:
        """Put three of four certificates on hosts. A third of the hosts also get a wildcard certificate."""
        by_owner = defaultdict[str, list[Certificate]](list)
        for certificate in self.certificates:
            by_owner[certificate.owner].append(certificate)
        for certificates in by_owner.values():
            wildcards = [certificate for certificate in certificates if certificate.domain.startswith("*")]
            unassigned = (
                certificate
                for certificate in certificates
                if not certificate.domain.startswith("*") and self._happens(0.75)
            )
            while own := list(itertools.islice(unassigned, self._choose_count(120))):
                shared = [wildcards[self._choose_count(len(wildcards)) - 1]] if wildcards else []
                self._add_host(own, shared if self._happens(0.33) else [])

    def _add_host(self, own: Sequence[Certificate], shared: Sequence[Certificate]) -> None:
        owner = own[0].owner
        name = f"{self._random.choice(_APPLICATIONS)}-{len(self.hosts)}.{self._random.choice(_REGIONS)}.company.example"
        certificates = [*own, *shared]
        expiry = format_token_expiry(self._now + timedelta(days=self._random.uniform(1, 90)))
        token = self._add_token(
            owner,
            scope=(Scope.READ,),
            purpose=f"host {name}",
            domains=tuple(certificate.domain for certificate in certificates),
            certificates=tuple(certificate.key for certificate in certificates),
            limits_reading=True,
            expires=expiry if self._happens(0.05) else NEVER_EXPIRES,
            created_by=f"oidc person{self._choose_count(300)}",
        )
        holds_keys = self._happens(0.6)
        if holds_keys:
            for certificate in own:
                csr = encode_quoted_text(csr_for(certificate.domain))
                self._store(replace(certificate, key_token=token.id, quoted_csr=csr))
        installed = tuple(map(self._build_installed, certificates))
        sites = [
            ReportedSite(
                web_server="nginx",
                names=tuple(map(str, certificate.identifiers)),
                status=SiteStatus.CURRENT,
                certificate=entry.id_without_owner,
            )
            for certificate, entry in zip(own, installed, strict=False)
        ]
        if self._happens(0.05):
            sites.append(ReportedSite(web_server="nginx", names=(f"new.{own[0].domain}",), status=SiteStatus.NEW))
        version = self._random.choices(("0.7.0", "0.6.0"), (4, 1))[0]
        report = AgentHostReport(host=name, version=version, certificates=installed, holds_keys=holds_keys)
        self.hosts.append(Host(token, report.with_sites(sites)))
        self._send_report(self.hosts[-1])
        for certificate in certificates:
            self.api.services.activity.fetches.record_fetch(
                certificate.id, by=f"token {token.id}", address="192.0.2.9", user_agent=f"acme-manager-client/{version}"
            )

    def _build_installed(self, certificate: Certificate) -> InstalledCertificate:
        expiry = format_rfc3339(parse_go_time(certificate.expires))
        served = ServedCertificateProbe(ok=True, serial=certificate.serial, not_after=expiry)
        if self._happens(0.01):
            served = ServedCertificateProbe(why="nginx serves an earlier certificate", serial="abc", not_after=expiry)
        return InstalledCertificate(
            name=certificate.name,
            issuer=certificate.issuer,
            domain=certificate.domain,
            fingerprint=certificate.fingerprint,
            serial=certificate.serial,
            not_after=expiry,
            installed_at=format_rfc3339(self._now - timedelta(days=1)),
            check="nginx:443",
            served=served,
        )

    def _send_report(self, host: Host) -> None:
        self.api.services.hosts.reports.accept_report(host.token.username, host.report, sender=host.token.id)

    async def _add_endpoints(self, count: int) -> None:
        """Add endpoints that an agent has checked, so that the node connects to none."""
        endpoints = self.api.services.features.endpoints
        chains_by_owner = defaultdict[str, dict[MonitoredEndpoint, str]](dict)
        for certificate in self._random.sample(self.certificates, count):
            endpoint = MonitoredEndpoint(
                owner=certificate.owner,
                host=certificate.domain.replace("*", "www"),
                port=self._random.choice((443, 443, 443, 8443, 993)),
                agent="gateway",
                allow_untrusted=True,
            )
            if len(chains_by_owner[certificate.owner]) < MAX_ENDPOINTS_PER_OWNER - 1:
                chains_by_owner[certificate.owner][endpoint] = self._chains[certificate.key]
        for owner, chains in chains_by_owner.items():
            await endpoints.store.save(owner, list(chains))
            for endpoint, chain in chains.items():
                probed = AddressProbeReport(address="192.0.2.7", chain=chain)
                if self._happens(0.03):
                    probed = AddressProbeReport(address="192.0.2.7", error="connection refused")
                await endpoints.recorder.record(endpoint, EndpointProbeReport(addresses=(probed,)))

    async def _add_discovered_certificates(self, count: int) -> None:
        """Add the results of network scans. A third are managed certificates, and some others have expired."""
        other_cas = [make_ca(f"Other CA {number}") for number in range(5)]
        for first in range(0, count, _DISCOVERY_BATCH_ITEMS):
            owner = self._choose_owner()
            found = []
            for number in range(first, min(count, first + _DISCOVERY_BATCH_ITEMS)):
                name = f"old-{self._build_name(owner, number)}"
                if self._happens(0.33):
                    chain = self._chains[self._random.choice(self.certificates).key]
                else:
                    end = self._now + timedelta(days=self._random.randrange(-20, 365))
                    leaf = self._random.choice(other_cas).issue(name, start=end - timedelta(days=397), end=end)
                    chain = to_pem(leaf)
                found.append(DiscoveryReportItem(certificate=chain, place=f"{name}:443"))
            report = DiscoveryReport(by=f"scan {first}", found=tuple(found))
            await self.api.services.features.discovery.record_submission(owner, report)
            await trio.lowlevel.checkpoint()

    async def _add_approval_requests(self, count: int) -> None:
        for number in range(count):
            owner = self._random.choice(self.owners[1:])
            wanted = Certificate(owner=owner, issuer="test", domain=f"partner{number}.{ALICE.owner}.example")
            requester = Token(id="requester", token_hash="", username=owner)
            try:
                async with sending_approval_requests():
                    self.api.services.features.approvals.require_approval(wanted, requester=requester)
            except ApprovalPending as pending:
                self.approval_ids += pending.ids

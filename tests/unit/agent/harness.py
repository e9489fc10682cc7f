"""An in-memory server and a temporary host for agent tests. A test CA issues certificates immediately."""

from __future__ import annotations

import base64
import errno
import os
from collections.abc import AsyncIterator, Collection, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import attrs
import pytest
import yaml
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import replace
from prometheus_client import CollectorRegistry

from acme_manager.agent.cli.certificate_delete import list_possible_uses
from acme_manager.agent.cli.subcommands import AgentSubcommands
from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.monitoring.metrics import AgentMetrics
from acme_manager.agent.operations import access_release
from acme_manager.agent.run import runner as runner_module
from acme_manager.agent.run.runner import AgentRunner, AgentRunResult
from acme_manager.agent.server.client import EabCredentials
from acme_manager.agent.server.errors import OrderFailed, ServerRejectedRequest, ServerUnavailable
from acme_manager.agent.server.offered_trust import OfferedTrust
from acme_manager.agent.setup.enrollment import installed as installed_enrollments
from acme_manager.agent.state.model import AgentState, CertificateStateEntry, serialize_state_file
from acme_manager.common.errors import OrderInProgress
from acme_manager.common.storage import vault
from acme_manager.domain.access.token import encode_bearer_token
from acme_manager.domain.certificates.certificate import (
    Certificate,
    StoredCertificate,
    certificate_from_json,
    certificate_to_json,
)
from acme_manager.domain.certificates.keys import build_x509_name, hash_pem_text, parse_leaf_certificate
from acme_manager.domain.private_ca.retired_root import RetiredRoot
from acme_manager.domain.times import format_go_time
from tests.fakes.storage import MemoryStorage

START = datetime(2026, 1, 1, tzinfo=UTC)


@attrs.define
class Hands:
    """A clock that tests advance manually."""

    at: datetime = START

    def now(self) -> datetime:
        return self.at


@attrs.define(kw_only=True)
class Server:
    """An in-memory `ServerClient`. `away`, `failing` and `losing_answers` inject failures."""

    stored: dict[str, StoredCertificate] = attrs.field(factory=dict)
    calls: list[str] = attrs.field(factory=list)  # that changed something
    revoked: list[str] = attrs.field(factory=list)  # domains whose previous certificate an update revoked
    dismissed: list[str] = attrs.field(factory=list)  # domains of failed requests
    recalled: set[str] = attrs.field(factory=set)  # fingerprints of revoked certificates
    released: set[str] = attrs.field(factory=set)  # UIDs of the certificates that the host can no longer read
    release_error: Exception | None = None
    reports_versions: bool = True  # the Go program does not
    issues_client_certificates: bool = False  # as a private CA
    away: bool = False
    failing: bool = False  # to issue
    slow: bool = False  # to issue
    refusing: bool = False  # preflight checks fail
    losing_answers: bool = False  # requests succeed, but their responses are lost
    _key: ec.EllipticCurvePrivateKey = attrs.field(factory=lambda: ec.generate_private_key(ec.SECP256R1()))
    reports: list[Mapping[str, Any]] = attrs.field(factory=list)
    others: Mapping[str, str] | Exception = attrs.field(factory=dict)  # fingerprints on other hosts, by host name
    discovery_report: Mapping[str, Any] = attrs.field(factory=dict)  # the last discovery report
    trust_bundle: tuple[str, str] = ("", "")  # roots and CRLs, in PEM
    retired_roots: tuple[RetiredRoot, ...] = ()
    intermediates: str = ""
    renewal_due: bool = False
    configured_url: str = ""
    node_urls: None = None
    list_version: str = ""
    ahead: timedelta = timedelta()  # the CA's clock
    server_time: datetime | None = None
    issued: int = int(START.timestamp() * 1000)  # when the last certificate was, in milliseconds

    async def list_certificates(self) -> Sequence[Certificate]:
        if self.away:
            raise ServerUnavailable("no server answered")
        certificates = (stored.certificate for stored in self.stored.values())
        return [certificate for certificate in certificates if certificate.ref.uid not in self.released]

    async def list_issuers(self) -> Sequence[str]:
        return ["ca"]

    async def fetch_eab_credentials(self) -> EabCredentials:
        return EabCredentials("https://acme.test/acme/directory", "id", "secret", ("*.shop.example",))

    async def fetch_certificate(self, certificate: Certificate) -> StoredCertificate:
        return self.stored[_identity(certificate)]

    async def is_version_revoked(self, _entry: CertificateStateEntry, fingerprint: str) -> bool | None:
        return fingerprint in self.recalled if self.reports_versions else None

    async def list_hosts_using_certificate(
        self, certificate: Certificate, *, outdated: bool = False
    ) -> Mapping[str, str]:
        if isinstance(self.others, Exception):
            raise self.others
        current = self.stored[_identity(certificate)].certificate.fingerprint if outdated else ""
        return {host: seen for host, seen in self.others.items() if not outdated or seen != current}

    async def list_hosts_with_certificate(self, certificate: Certificate) -> Collection[str]:
        return (await self.list_hosts_using_certificate(certificate)).keys()

    async def list_preflight_failures(self, params: Mapping[str, Any]) -> Sequence[str]:
        return [f"{params['domain']}: port 80 leads elsewhere"] if self.refusing else []

    async def create_certificate(
        self, params: Mapping[str, Any], *, refuse_revoked_key: bool = False
    ) -> StoredCertificate:
        self.calls.append("create")
        stored = self._issue(params)
        if _identity(stored.certificate) in self.stored:
            raise ServerRejectedRequest("certificate already exists", 409)
        return self._answered(stored)

    async def update_certificate(self, params: Mapping[str, Any]) -> StoredCertificate:
        self.calls.append("update")
        if params.get("revoke"):
            self.revoked.append(params["domain"])
        old = self.stored[params.get("name") or f"{params['issuer']}/{params['domain']}"]
        if params.get("csr", "") == old.certificate.csr:
            facts = {name: params.get(name, "") for name in ("labels", "renewal_days")}
            return self._answered(attrs.evolve(old, certificate=replace(old.certificate, **facts)))
        return self._answered(self._issue(params))

    async def deletion_revokes_by_default(self, certificate: Certificate) -> bool:
        return self.issues_client_certificates

    async def delete_certificate(self, certificate: Certificate, *, revoke: bool) -> None:
        self.calls.append("revoke" if revoke else "delete")
        del self.stored[_identity(certificate)]

    async def release_certificates(self, uids: Collection[str], _host: str) -> None:
        if self.release_error:
            raise self.release_error
        self.released.update(uids)

    async def dismiss_failed_request(self, certificate: CertificateStateEntry) -> None:
        self.dismissed.append(certificate.domain)

    async def fetch_roots_and_crls(self, issuer: str) -> OfferedTrust:
        if self.away:
            raise ServerUnavailable(f"no server answered GET /issuers/{issuer}/trust")
        roots, crls = self.trust_bundle
        return OfferedTrust(
            roots_pem=roots, crl_bundle=crls, retired_roots=self.retired_roots, intermediates_pem=self.intermediates
        )

    async def report_discovered_certificates(self, document: Mapping[str, Any]) -> None:
        self.discovery_report = document

    async def send_host_report(self, document: Mapping[str, Any]) -> None:
        self.reports.append(document)

    async def renew_certificate(self, certificate: Certificate) -> StoredCertificate:
        self.calls.append("renew")
        return self._answered(self._issue(certificate_to_json(certificate)))

    def renew_by_itself(self, identity: str) -> StoredCertificate:
        """Renew a certificate on the server, with the stored CSR."""
        return self._answered(self._issue(certificate_to_json(self.stored[identity].certificate)), lose=False)

    def _answered(self, stored: StoredCertificate, *, lose: bool | None = None) -> StoredCertificate:
        self.stored[_identity(stored.certificate)] = stored
        if self.losing_answers if lose is None else lose:
            raise ServerUnavailable("its outcome is unknown")
        return stored

    def _issue(self, params: Mapping[str, Any]) -> StoredCertificate:
        if self.failing:
            raise OrderFailed("the CA is away")
        if self.slow:
            raise OrderInProgress("the CA is still working on it")
        self.issued += 1
        ca, upper_ca, root = map(build_x509_name, ("CA", "Upper CA", "Root"))
        request = x509.load_pem_x509_csr(base64.b64decode(params["csr"]))
        certificate = self._signed(request.subject, request.public_key(), ca, request.extensions)
        chain = self._signed(ca, self._key.public_key(), upper_ca) + self._signed(
            upper_ca, self._key.public_key(), root
        )
        if params.get("bundle"):
            certificate += chain
        return StoredCertificate(
            certificate=certificate_from_json(
                {
                    **params,
                    "fingerprint": hash_pem_text(certificate),
                    "serial": parse_leaf_certificate(certificate).serial,
                    "issued_at": self.issued,
                    "owner": "alice",
                    "expires": format_go_time(START + timedelta(days=90)),
                }
            ),
            cert=certificate,
            ca_issuer=chain,
        )

    def _signed(
        self, subject: x509.Name, key: Any, issuer: x509.Name, extensions: Iterable[x509.Extension[Any]] = ()
    ) -> str:
        builder = x509.CertificateBuilder(issuer, subject, key, x509.random_serial_number())
        builder = builder.not_valid_before(START + self.ahead)
        builder = builder.not_valid_after(START + self.ahead + timedelta(days=90))
        for extension in extensions:
            builder = builder.add_extension(extension.value, extension.critical)
        signed = builder.sign(self._key, hashes.SHA256())
        return signed.public_bytes(Encoding.PEM).decode()


def _identity(certificate: Certificate) -> str:
    return certificate.name or f"{certificate.issuer}/{certificate.domain}"


class Vault(MemoryStorage):
    """Storage that counts how often it was opened."""

    opened = 0

    @asynccontextmanager
    async def maintain_login(self) -> AsyncIterator[None]:
        yield


@attrs.define(kw_only=True)
class Host:
    """A host with an agent."""

    folder: Path
    server: Server = attrs.field(factory=Server)
    clock: Hands = attrs.field(factory=Hands)
    vault: Vault = attrs.field(init=False)
    registry: CollectorRegistry = attrs.field(factory=CollectorRegistry)
    metrics: AgentMetrics = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.vault = Vault(self.clock)
        self.metrics = AgentMetrics(self.registry, self.clock.now)

    @property
    def certificates(self) -> Path:
        return self.folder / "certificates"

    def configure(
        self,
        *certificates: Mapping[str, Any],
        backup: bool = False,
        destinations: Sequence[Mapping[str, Any]] = (),
        **common: Any,
    ) -> None:
        content: dict[str, Any] = {
            "common": {
                "certificate_deploy": True,
                "certificate_dir": str(self.certificates),
                "certificate_backup": backup,
                **common,
            },
            "certificate": list(certificates),
            "destinations": list(destinations),
        }
        vault = {"url": "https://vault", "role_id": "r", "secret_id": "s", "secret_engine": "e"}
        content["storage"] = {"vault": {**vault, "certificate_prefix": "certificates"}}
        self.write(yaml.safe_dump(content))

    def write(self, text: str, name: str = "client-config.yml") -> None:
        """Write a configuration file, with a modification time one hour in the past."""
        (self.folder / name).write_text(text)
        (self.folder / name).chmod(0o600)  # it has secrets, and a test's folder may be open to all
        before = (self.clock.at - timedelta(hours=1)).timestamp()
        os.utime(self.folder / name, (before, before))

    def runner(self, **flags: Any) -> AgentRunner:
        given = {
            "config_path": str(self.folder / "client-config.yml"),
            "manager_token": encode_bearer_token("t", "s"),
            **flags,
        }
        return AgentRunner(
            flags=AgentFlags(**given), environ={"PATH": "/usr/bin:/bin"}, metrics=self.metrics, clock=self.clock
        )

    async def run(self, *, forced: bool = False, cleanup: bool = False, **flags: Any) -> AgentRunResult:
        return await self.runner(**flags).plan_and_apply(forced=forced, cleanup=cleanup)

    async def delete(self, *names: str, **flags: Any) -> int:
        """Run the command `delete`, which searches the host's folder for the readers of files."""
        runner = self.runner(**{"yes": True, **flags})
        list_uses = partial(list_possible_uses, self.folder, Path(runner.flags.config_path))
        return await AgentSubcommands(runner=runner).delete(names, list_uses)

    def only_with(self, identity: str) -> str:
        """Return a command that fails with every version of a certificate but the present one."""
        path = self.certificates / f"{identity}.crt"
        (self.folder / "accepted").write_text(path.read_text())
        return f"cmp -s {self.folder}/accepted {path}"

    def lose(self, name: str) -> None:
        """Delete a file of a certificate, and all its stored copies."""
        for path in list(self.certificates.rglob(Path(name).name)):
            path.unlink()

    def text(self, name: str) -> str:
        return (self.certificates / name).read_text()

    def counted(self, metric: str, /, **labels: str) -> float:
        return self.registry.get_sample_value(f"acme_manager_{metric}", labels) or 0.0


def fill(disk: pytest.MonkeyPatch) -> None:
    """Simulate a disk that has space for certificates, but not for recording their deployment state."""

    def write(notes: AgentState) -> str:
        if notes.destination_deliveries or any(deployment.attempts for deployment in notes.deployments.values()):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return serialize_state_file(notes)

    disk.setattr("acme_manager.agent.state.state_file.serialize_state_file", write)


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    made = Host(folder=tmp_path)

    @asynccontextmanager
    async def open_manager(*_: Any) -> AsyncIterator[Server]:
        yield made.server

    @asynccontextmanager
    async def open_vault(*_: Any, **__: Any) -> AsyncIterator[Vault]:
        made.vault.opened += 1
        yield made.vault

    monkeypatch.setattr(runner_module, "open_server_client", open_manager)
    monkeypatch.setattr(access_release, "open_server_client", open_manager)
    monkeypatch.setattr(installed_enrollments, "open_server_client", open_manager)
    monkeypatch.setattr(vault, "open_vault", open_vault)
    return made

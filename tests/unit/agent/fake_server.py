"""The fake server of agent tests. A test CA issues certificates immediately.

`tests/contracts/test_agent_server.py` runs the same cases against this fake and against the real server.
"""

from __future__ import annotations

import base64
from collections.abc import Collection, Iterable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from http import HTTPStatus
from typing import Any

import attrs
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import asdict, replace

from acme_manager.agent.config.model import ListedCertificate
from acme_manager.agent.files.formats import generate_private_key_pem
from acme_manager.agent.run.csr_answers import build_csr
from acme_manager.agent.server.client import EabCredentials
from acme_manager.agent.server.errors import OrderFailed, ServerRejectedRequest, ServerUnavailable
from acme_manager.agent.server.offered_trust import OfferedTrust
from acme_manager.agent.state.model import CertificateStateEntry
from acme_manager.common.errors import OrderInProgress
from acme_manager.domain.certificates.certificate import (
    METADATA_ONLY_FIELDS,
    Certificate,
    StoredCertificate,
    certificate_from_json,
    certificate_to_json,
    encode_quoted_text,
)
from acme_manager.domain.certificates.disclosure import hash_public_key
from acme_manager.domain.certificates.issued import list_current_and_previous_serials
from acme_manager.domain.certificates.keys import (
    DEFAULT_KEY_TYPE,
    build_x509_name,
    csrs_have_same_key,
    encryption_to_key_type,
    hash_pem_text,
    parse_csr,
    parse_leaf_certificate,
)
from acme_manager.domain.hosts.key_exchange import CsrRequest, HostCsrParams, resolve_key_type
from acme_manager.domain.private_ca.retired_root import RetiredRoot
from acme_manager.domain.refs import generate_uid
from acme_manager.domain.times import format_go_time
from acme_manager.server.services.orders.changes import fields_requiring_reissue

START = datetime(2026, 1, 1, tzinfo=UTC)


@attrs.define(kw_only=True)
class Server:
    """An in-memory `ServerClient`. `away`, `failing` and `losing_answers` inject failures.

    The caller holds the key of each certificate with a `key_token`. No order waits for a CSR.
    """

    stored: dict[str, StoredCertificate] = attrs.field(factory=dict)
    calls: list[str] = attrs.field(factory=list)  # that changed something
    revoked: list[str] = attrs.field(factory=list)  # domains whose previous certificate an update revoked
    dismissed: list[str] = attrs.field(factory=list)  # domains of failed requests
    recalled: set[str] = attrs.field(factory=set)  # fingerprints of revoked certificates
    released: set[str] = attrs.field(factory=set)  # UIDs of the certificates that the host can no longer read
    next_csrs: dict[str, str] = attrs.field(factory=dict)  # by the serial number of the version to replace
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
    _updated_at: int = int(START.timestamp() * 1000)  # of the last change to any certificate

    async def list_certificates(self) -> Sequence[Certificate]:
        if self.away:
            raise ServerUnavailable("no server answered")
        certificates = (self._list(stored.certificate) for stored in self.stored.values())
        return [certificate for certificate in certificates if certificate.ref.uid not in self.released]

    async def list_issuers(self) -> Sequence[str]:
        return ["ca"]

    async def fetch_eab_credentials(self) -> EabCredentials:
        return EabCredentials("https://acme.test/acme/directory", "id", "secret", ("*.shop.example",))

    async def fetch_certificate(self, certificate: Certificate | CertificateStateEntry) -> StoredCertificate:
        return self._find(certificate)

    async def is_version_revoked(self, _entry: CertificateStateEntry, fingerprint: str, **_options: int) -> bool | None:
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
        requested = _parse_request(params, uid=generate_uid())
        if _identity(requested) in self.stored:
            raise ServerRejectedRequest("certificate already exists", HTTPStatus.CONFLICT)
        return self._respond(self._issue(requested))

    async def update_certificate(self, params: Mapping[str, Any]) -> StoredCertificate:
        self.calls.append("update")
        current = self._find(certificate_from_json(params))
        if params.get("revoke"):
            self.revoked.append(params["domain"])
        requested = _parse_request({"reuse_key": current.certificate.reuse_key, **params}, uid=current.certificate.uid)
        if fields_requiring_reissue(current.certificate, requested):
            return self._respond(self._issue(requested, current))
        settings = {name: getattr(requested, name) for name in METADATA_ONLY_FIELDS}
        return self._respond(attrs.evolve(current, certificate=replace(current.certificate, **settings)))

    async def send_host_csr(self, params: HostCsrParams) -> StoredCertificate | None:
        (current,) = (stored for stored in self.stored.values() if stored.certificate.uid == params.uid)
        certificate = current.certificate
        if certificate.serial != params.serial:
            return current if csrs_have_same_key(certificate.csr, params.csr) else None
        if params.request_id:
            self.next_csrs.setdefault(certificate.serial, params.csr)
            return None
        self.calls.append("recover")
        return self._respond(self._issue(replace(certificate, quoted_csr=encode_quoted_text(params.csr)), current))

    async def deletion_revokes_by_default(self, certificate: Certificate) -> bool:
        return self.issues_client_certificates

    async def delete_certificate(self, certificate: Certificate, *, revoke: bool) -> None:
        self.calls.append("revoke" if revoke else "delete")
        self.stored.pop(_identity(certificate), None)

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

    async def renew_certificate(self, certificate: Certificate | CertificateStateEntry) -> StoredCertificate:
        self.calls.append("renew")
        return self._respond(self._renew(self._find(certificate)))

    def renew_by_itself(self, identity: str) -> StoredCertificate:
        """Renew a certificate without a request from the agent."""
        return self._store(self._renew(self.stored[identity]))

    def renew_without(self, identity: str, *names: str) -> StoredCertificate:
        """Renew a certificate whose key the server has, and leave out exactly these of its names."""
        current = self.stored[identity]
        return self._store(self._issue(current.certificate.with_missing_names(names), current))

    def add_certificate(self, params: Mapping[str, Any]) -> StoredCertificate:
        """Issue a certificate without a request from the agent. Without `csr`, the server generates the key.

        To simulate a rename, pass the `uid` of an earlier certificate.
        """
        return self._store(self._issue(_parse_request(params, uid=params.get("uid") or generate_uid())))

    def _list(self, certificate: Certificate) -> Certificate:
        if not certificate.key_token:
            return certificate
        request = None
        if not certificate.reuse_key:
            names = tuple(map(str, certificate.identifiers))
            request = CsrRequest(id=certificate.serial, names=names, key_type=resolve_key_type(certificate.key_type))
            if certificate.serial in self.next_csrs:
                key_hash = hash_public_key(parse_csr(self.next_csrs[certificate.serial]).public_key_info)
                request = replace(request, supplied_key_hashes=(key_hash,))
        return ListedCertificate(**asdict(certificate), is_key_holder=True, csr_request=request)

    def _renew(self, current: StoredCertificate) -> StoredCertificate:
        requested = current.certificate
        if requested.serial in self.next_csrs:
            requested = replace(requested, quoted_csr=encode_quoted_text(self.next_csrs[requested.serial]))
        return self._issue(requested, current)

    def _find(self, certificate: Certificate | CertificateStateEntry) -> StoredCertificate:
        identity = _identity(certificate)
        if identity not in self.stored:
            raise ServerRejectedRequest(f"certificate '{identity}' not found", HTTPStatus.NOT_FOUND)
        return self.stored[identity]

    def _store(self, stored: StoredCertificate) -> StoredCertificate:
        self._updated_at += 1
        stored = attrs.evolve(stored, certificate=replace(stored.certificate, updated_at=self._updated_at))
        self.stored[_identity(stored.certificate)] = stored
        return stored

    def _respond(self, stored: StoredCertificate) -> StoredCertificate:
        stored = self._store(stored)
        if self.losing_answers:
            raise ServerUnavailable("its outcome is unknown")
        return stored

    def _issue(self, requested: Certificate, current: StoredCertificate | None = None) -> StoredCertificate:
        """Return a new version of a certificate. `current` is the version to replace, if any."""
        if self.failing:
            raise OrderFailed("the CA is away")
        if self.slow:
            raise OrderInProgress("the CA is still working on it")
        self.issued += 1
        private_key = "" if requested.csr else _choose_server_key(requested, current)
        csr = requested.csr or build_csr(private_key, list(map(str, requested.issued_identifiers)))
        leaf, chain = self.sign_csr(csr)
        pem = leaf + chain if requested.bundle else leaf
        leaf_info = parse_leaf_certificate(leaf)
        previous_serials = list_current_and_previous_serials(current.certificate) if current else ()
        certificate = certificate_from_json(
            {
                **certificate_to_json(requested),
                "others": ",".join(f"{serial}:0:0" for serial in previous_serials),
                "fingerprint": hash_pem_text(pem),
                "serial": leaf_info.serial,
                "encryption": leaf_info.encryption,
                "issued_at": self.issued,
                "expires": format_go_time(START + timedelta(days=90)),
            }
        )
        return StoredCertificate(certificate=certificate, cert=pem, ca_issuer=chain, private_key=private_key)

    def sign_csr(self, csr: str) -> tuple[str, str]:
        """Return the test CA's certificate for a base64-encoded CSR, and the chain, in PEM. Stores nothing."""
        ca, upper_ca, root = map(build_x509_name, ("CA", "Upper CA", "Root"))
        request = x509.load_pem_x509_csr(base64.b64decode(csr))
        leaf = self._signed(request.subject, request.public_key(), ca, request.extensions)
        ca_key = self._key.public_key()
        return leaf, self._signed(ca, ca_key, upper_ca) + self._signed(upper_ca, ca_key, root)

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


def _parse_request(params: Mapping[str, Any], *, uid: str) -> Certificate:
    requested = certificate_from_json({**params, "owner": "alice", "uid": uid})
    return replace(requested, reuse_key=requested.reuse_key and requested.has_managed_key)


def _choose_server_key(requested: Certificate, current: StoredCertificate | None) -> str:
    """Return the key for an order without a CSR: a new key, unless `reuse_key` keeps a key of the requested type."""
    key_type = (requested.key_type or DEFAULT_KEY_TYPE).lower()
    may_reuse_key = requested.reuse_key and current is not None and current.certificate.is_key_on_server
    if may_reuse_key and encryption_to_key_type(current.certificate.encryption) == key_type:
        return current.private_key
    return generate_private_key_pem(key_type)


def _identity(certificate: Certificate | CertificateStateEntry) -> str:
    return certificate.name or f"{certificate.issuer}/{certificate.domain}"

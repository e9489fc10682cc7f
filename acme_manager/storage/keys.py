"""Every path that we use in storage, built and parsed in this one file.

Below the mount of the KV engine:

    <certificate_prefix>/<owner>/<issuer>/<domain>                    a certificate
    <certificate_prefix>/<owner>/<name>                               a named certificate
    <certificate_prefix>/<owner>/<issuer>/<name>/<domain>             a named certificate as stored by early Go versions
    <certificate_prefix>/<owner>/.acme-manager/keys/by-issuer/<issuer>/<domain>   an agent's backup of a private key,
    <certificate_prefix>/<owner>/.acme-manager/keys/by-name/<name>                and that for a named certificate
    <certificate_prefix>/.acme-manager/…                              our other records: each `RecordKind` below
    <token_prefix>/<username>/<token id>                              an API token

The first three and the last are the Go original's. Ours are below the certificate prefix so that a policy written for
the Go original covers them too; it reads an order as a certificate without fields.

Domains are stored as requested: `*.example.com` is not escaped, and `2001:db8::1` keeps its colons.
"""

from __future__ import annotations

import msgspec

from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.errors import InvalidRequest

_INTERNAL_FOLDER = ".acme-manager"


def strip_slashes(prefix: str) -> str:
    """Strip the slashes around a configured path: the Go original treats `/certificates/` like `certificates`."""
    return prefix.strip("/")


def build_internal_records_prefix(certificate_prefix: str) -> str:
    """Return the path below which ACME Manager's own records are stored."""
    return f"{strip_slashes(certificate_prefix)}/{_INTERNAL_FOLDER}"


def validate_storage_path(key: str) -> None:
    """Raise InvalidRequest unless Vault stores every element of a path unchanged."""
    for element in key.split("/"):
        _validate_path_element(element, "key")


def build_certificate_path(prefix: str, certificate_id: CertificateId) -> str:
    """Return the path of a certificate. Raises InvalidRequest naming the part that can't be in a path."""
    validate_certificate_id(certificate_id)
    return f"{strip_slashes(prefix)}/{certificate_id.key}"


def build_legacy_named_certificate_path(prefix: str, certificate_id: CertificateId) -> str:
    """Return the path at which an early Go version stored a named certificate. Raises InvalidRequest."""
    for part in ("owner", "issuer", "name", "domain"):
        _validate_path_element(getattr(certificate_id, part), part)
    owner = certificate_id.owner
    issuer = certificate_id.issuer
    return f"{strip_slashes(prefix)}/{owner}/{issuer}/{certificate_id.name}/{certificate_id.domain}"


def build_private_key_backup_path(prefix: str, certificate_id: CertificateId) -> str:
    """Return the path of an agent's backup of a certificate's private key. Raises InvalidRequest.

    It is below the owner, for policies that hide other owners' secrets from a host, and deeper than any certificate.
    """
    validate_certificate_id(certificate_id)
    owner, subpath = certificate_id.key.split("/", 1)
    folder = "by-name" if certificate_id.name else "by-issuer"
    return f"{strip_slashes(prefix)}/{owner}/{_INTERNAL_FOLDER}/keys/{folder}/{subpath}"


class RecordKind(msgspec.Struct, frozen=True):
    """A kind of internal record, defined by its path template below `.acme-manager`, with placeholders in braces."""

    path: str

    def build_path(self, certificate_prefix: str, *names: str | CertificateId) -> str:
        """Return the path of a record or, with fewer names, of its folder. Raises InvalidRequest."""
        folder, *parts = self.path.replace("}", "").split("/{")
        elements = [f"{build_internal_records_prefix(certificate_prefix)}/{folder}"]
        for name, part in zip(names, parts, strict=False):
            if isinstance(name, CertificateId):
                validate_certificate_id(name)
                elements.append(name.key)
            else:
                _validate_path_element(name, part)
                elements.append(name)
        return "/".join(elements)


ACCESS_CHANGES = RecordKind("access-changes")  # recently changed tokens, teams, approvals and ACME accounts
ACCOUNT = RecordKind("accounts/{issuer}")  # an ACME account at a CA
ACME_ACCOUNT = RecordKind("acme-server/accounts/{account}")  # an account of a client of the ACME server
ACME_SERVER_KEY = RecordKind("acme-server/key")  # nonces and EAB credentials are derived from this key
API_KEYS = RecordKind("api-keys")  # the known API key holders, to detect changes
APPROVAL = RecordKind("approvals/{owner}/{id}")  # an approval request, with the decisions of the teams
AUDIT_HEAD = RecordKind("audit/head")  # the list of segments
AUDIT_INBOX = RecordKind("audit-inbox/{id}")  # entries that the leader has yet to add to the audit log
AUDIT_KEY_READS = RecordKind("audit-key-reads/{page}")  # the IDs of the key downloads that the audit log has
AUDIT_SEGMENT = RecordKind("audit/{thousand}/{number}")  # written only once
AUDIT_WRITE_AHEAD = RecordKind("audit-write-ahead")  # the leader's entries that are not in a segment yet
CA_CRL_ADDITION = RecordKind("private-ca/crl-additions/{id}")  # revoked serial numbers without certificates
CA_EXPIRED_SERIALS = RecordKind("private-ca/expired/{id}")  # serial numbers that have left a CRL because they expired
CA_LOST_ROOTS = RecordKind("private-ca/lost-roots")  # retired roots of which only the fingerprint is known
CA_RETIRED_ROOTS = RecordKind("private-ca/retired-roots")  # roots that are no longer in the trust bundle
CA_VERSION = RecordKind("private-ca/version")  # changes with the CRLs and roots, so that no node serves old ones
DELETED_CERTIFICATE = RecordKind("deleted/{owner}/{shard}/{entry}")  # a restorable certificate, with its private key
DELETION = RecordKind("deletions/{certificate}")  # a deletion in progress, with revocation
DISCLOSURE = RecordKind("disclosed/{certificate}")  # marks a private key as disclosed
ENDED_SESSION = RecordKind("ended-sessions/{until-digest}")  # a web UI session that has logged out
ENDPOINTS = RecordKind("endpoints/{owner}")  # all monitored endpoints of an owner
FENCE = RecordKind("fence")  # the leader, its term, and the voters
HOST = RecordKind("hosts/{owner}/{host}")  # a host's last report
PENDING_CSR = RecordKind("csrs/{certificate}")  # the CSR for an imported certificate, with its private key
PRIVATE_CA = RecordKind("house-ca")  # the private CA in embedded storage, with its keys
PRIVATE_CA_REVOKED = RecordKind("house-ca-revoked/{serial}")  # a certificate that any private CA has revoked
IDENTITY = RecordKind("identity")  # distinguishes this storage from any other
INVITATION = RecordKind("invitations/{id}")  # the encrypted data that a joining node needs
ISSUER_SETTINGS = RecordKind("issuer-settings")  # all stored issuers and DNS credentials, with their secrets
PERSISTED_ENTRIES = RecordKind("kept-entries")  # order counts per owner, and similar limits
KEY_SEARCH = RecordKind("pasted-keys")  # progress of the search for pasted private keys
LAST_BACKUP = RecordKind("last-backup")  # the time of the last scheduled backup
LEFTOVER_TXT_RECORD = RecordKind("left-records/{digest}")  # a TXT record that could not be removed yet
EMPTY_FOLDER = RecordKind("nothing")  # always empty, so listing it is cheap however many secrets there are
NOTIFICATIONS = RecordKind("notifications")  # the alerts for which notifications were sent
SILENCES = RecordKind("silences")  # all silences of alerts
BULK_OPERATION = RecordKind("operations/{id}")
OFFBOARDED_USER = RecordKind("offboarded-users/{digest}")  # an SSO user who is or was offboarded
ORDER = RecordKind("orders/{certificate}")  # an order in progress
INDEX_SNAPSHOT = RecordKind("picture")  # the folder of the certificate index snapshot
INDEX_SNAPSHOT_CHANGES = RecordKind("picture/changes/{id}")  # certificates changed since the snapshot
INDEX_SNAPSHOT_HEAD = RecordKind("picture/head")  # the list of layers
INDEX_SNAPSHOT_PART = RecordKind("picture/parts/{layer}/{number}")  # one part of a layer
QUEUED_REQUEST = RecordKind("queued-requests/{owner}/{digest}")  # a certificate request that waits for approval
RECEIVER = RecordKind("receivers/{name}")  # a notification receiver, with its URL
REPLACED_API_KEYS = RecordKind("replaced-api-keys")  # hashes of rotated keys and their replacements
RESTORE_REVIEW = RecordKind("restore-review/{id}")  # a restore whose credentials have not been reviewed yet
REVOCATION = RecordKind("revocations/{certificate}/{serial}")  # in progress, for this serial number only
SESSION_KEY = RecordKind("session-key")  # seals logins to the web UI
DISCOVERED_CERTIFICATES = RecordKind("sightings/{part}")
TEAM = RecordKind("teams/{owner}")  # an owner's limits and members
UNREVOKED = RecordKind("unrevoked/{certificate}/{serial}")  # a valid certificate without a readable version


def is_leader_fence_path(path: str) -> bool:
    """Return whether a path is the fence record. Its requests are urgent: a leader that can't write steps down."""
    return path.endswith(FENCE.build_path(""))


def build_token_path(prefix: str, username: str, token_id: str) -> str:
    """Return the path of a token. Raises InvalidRequest."""
    _validate_path_element(username, "username")
    _validate_path_element(token_id, "id")
    return f"{strip_slashes(prefix)}/{username}/{token_id}"


def parse_certificate_path(prefix: str, key: str) -> CertificateId | None:
    """Return the identity of the certificate at a path; None for any other path.

    The path of a named certificate has neither issuer nor domain.
    """
    parts = _split_path_below_prefix(prefix, key)
    if len(parts) not in {2, 3} or parts[0] == _INTERNAL_FOLDER:
        return None
    return CertificateId(parts[0], name=parts[1]) if len(parts) == 2 else CertificateId(*parts)


def parse_legacy_named_certificate_path(prefix: str, key: str) -> CertificateId | None:
    """Return the full identity of a named certificate stored by an early Go version; None for any other path."""
    parts = _split_path_below_prefix(prefix, key)
    if len(parts) != 4 or parts[0] == _INTERNAL_FOLDER:
        return None
    owner, issuer, name, domain = parts
    return CertificateId(owner, issuer, domain, name)


def parse_token_path(prefix: str, key: str) -> tuple[str, str] | None:
    """Return the username and the ID of the token at a path; None for any other path."""
    parts = _split_path_below_prefix(prefix, key)
    return (parts[0], parts[1]) if len(parts) == 2 else None


def _split_path_below_prefix(prefix: str, key: str) -> list[str]:
    start = strip_slashes(prefix) + "/"
    parts = key.removeprefix(start).split("/") if key.startswith(start) else []
    return parts if all(parts) else []


def validate_certificate_id(certificate_id: CertificateId) -> None:
    """Raise InvalidRequest, naming the field, if a part of a certificate's ID can't be in a storage path."""
    for part in ("owner", "name") if certificate_id.name else ("owner", "issuer", "domain"):
        _validate_path_element(getattr(certificate_id, part), part)
    reject_reserved_owner(certificate_id.owner, "owner")


def reject_reserved_owner(owner: str, parameter: str) -> None:
    """Raise InvalidRequest for the owner name whose path holds the internal records."""
    if owner == _INTERNAL_FOLDER:
        reason = "is reserved for records of ACME Manager, so it can't have certificates; choose another name"
        raise InvalidRequest(f"invalid '{parameter}' parameter: '{owner}' {reason}", parameter)


def _validate_path_element(element: str, parameter: str) -> None:
    reason = ""
    if not element:
        reason = "is an empty path element"
    elif element in {".", ".."}:
        reason = "is a relative path"
    elif "/" in element:
        reason = "contains a slash, which separates path elements"
    elif not element.isprintable():  # Vault's own rule for paths
        reason = "contains unprintable characters"
    if reason:
        raise InvalidRequest(f"invalid '{parameter}' parameter: {element!r} {reason}", parameter)

"""Every path that we use in storage, built and parsed in this one file.

Below the mount of the KV engine:

    <certificate_prefix>/<owner>/<issuer>/<domain>                    a certificate
    <certificate_prefix>/<owner>/<name>                               a named certificate
    <certificate_prefix>/<owner>/<issuer>/<name>/<domain>             a named certificate as stored by early Go versions
    <certificate_prefix>/<owner>/.acme-manager/keys/by-issuer/<issuer>/<domain>   an agent's backup of a private key,
    <certificate_prefix>/<owner>/.acme-manager/keys/by-name/<name>                and that for a named certificate
    <certificate_prefix>/.acme-manager/…                              our other records: each `Kind` below
    <token_prefix>/<username>/<token id>                              an API token

The first three and the last are the Go original's. Ours are below the certificate prefix so that a policy written for
the Go original covers them too; it reads an order as a certificate without fields.

Domains are stored as requested: `*.example.com` is not escaped, and `2001:db8::1` keeps its colons.
"""

from __future__ import annotations

import msgspec

from acme_manager.domain.certificate import CertificateId
from acme_manager.errors import InvalidRequest

_OURS = ".acme-manager"


def clean_prefix(prefix: str) -> str:
    """Strip the slashes around a configured path: the Go original treats `/certificates/` like `certificates`."""
    return prefix.strip("/")


def ours_prefix(prefix: str) -> str:
    """Return the path below which ACME Manager's own records are stored."""
    return f"{clean_prefix(prefix)}/{_OURS}"


def check_key(key: str) -> None:
    """Raise InvalidRequest unless Vault stores every element of a path unchanged."""
    for element in key.split("/"):
        _check_element(element, "key")


def certificate_key(prefix: str, certificate_id: CertificateId) -> str:
    """Return the path of a certificate. Raises InvalidRequest naming the part that can't be in a path."""
    _check_id(certificate_id)
    return f"{clean_prefix(prefix)}/{certificate_id.key}"


def old_named_key(prefix: str, certificate_id: CertificateId) -> str:
    """Return the path at which an early Go version stored a named certificate. Raises InvalidRequest."""
    for part in ("owner", "issuer", "name", "domain"):
        _check_element(getattr(certificate_id, part), part)
    owner = certificate_id.owner
    issuer = certificate_id.issuer
    return f"{clean_prefix(prefix)}/{owner}/{issuer}/{certificate_id.name}/{certificate_id.domain}"


def backup_key(prefix: str, certificate_id: CertificateId) -> str:
    """Return the path of an agent's backup of a certificate's private key. Raises InvalidRequest.

    It is below the owner, for policies that hide other owners' secrets from a host, and deeper than any certificate.
    """
    _check_id(certificate_id)
    owner, subpath = certificate_id.key.split("/", 1)
    return f"{clean_prefix(prefix)}/{owner}/{_OURS}/keys/by-{'name' if certificate_id.name else 'issuer'}/{subpath}"


class Kind(msgspec.Struct, frozen=True):
    """A kind of internal record, defined by its path template below `.acme-manager`, with placeholders in braces."""

    path: str

    def at(self, prefix: str, *names: str | CertificateId) -> str:
        """Return the path of a record or, with fewer names, of its folder. Raises InvalidRequest."""
        folder, *parts = self.path.replace("}", "").split("/{")
        elements = [f"{ours_prefix(prefix)}/{folder}"]
        for name, part in zip(names, parts, strict=False):
            if isinstance(name, CertificateId):
                _check_id(name)
                elements.append(name.key)
            else:
                _check_element(name, part)
                elements.append(name)
        return "/".join(elements)


ACCOUNT = Kind("accounts/{issuer}")  # an ACME account at a CA
ACME_ACCOUNT = Kind("acme-server/accounts/{account}")  # an account of a client of the ACME server
ACME_SERVER_KEY = Kind("acme-server/key")  # nonces and EAB credentials are derived from this key
API_KEYS = Kind("api-keys")  # the known API key holders, to detect changes
APPROVAL = Kind("approvals/{owner}/{id}")  # an approval request, with the decisions of the teams
AUDIT_HEAD = Kind("audit/head")  # the list of segments
AUDIT_INBOX = Kind("audit-inbox/{id}")  # entries that the leader has yet to add to the audit log
AUDIT_SEGMENT = Kind("audit/{thousand}/{number}")  # written only once
CA_CRL_ADDITION = Kind("private-ca/crl-additions/{id}")  # revoked serial numbers without certificates
CA_EXPIRED_SERIALS = Kind("private-ca/expired/{id}")  # serial numbers that have left a CRL because they expired
CA_RETIRED_ROOTS = Kind("private-ca/retired-roots")  # roots that are no longer in the trust bundle
CA_VERSION = Kind("private-ca/version")  # changes with the CRLs and roots, so that no node serves old ones
DELETION = Kind("deletions/{certificate}")  # a deletion in progress, with revocation
DISCLOSURE = Kind("disclosed/{certificate}")  # marks a private key as disclosed
ENDED_SESSION = Kind("ended-sessions/{until-digest}")  # a web UI session that has logged out
FENCE = Kind("fence")  # the leader, its term, and the voters
HOST = Kind("hosts/{owner}/{host}")  # a host's last report
HOUSE_CA = Kind("house-ca")  # the private CA in embedded storage, with its keys
HOUSE_REVOKED = Kind("house-ca-revoked/{serial}")  # a certificate that any private CA has revoked
IDENTITY = Kind("identity")  # distinguishes this storage from any other
INVITATION = Kind("invitations/{id}")  # the encrypted data that a joining node needs
KEPT_ENTRIES = Kind("kept-entries")  # order counts per owner, and similar limits
KEY_SEARCH = Kind("pasted-keys")  # progress of the search for pasted private keys
LAST_BACKUP = Kind("last-backup")  # the time of the last scheduled backup
LEFT_RECORD = Kind("left-records/{digest}")  # a TXT record that could not be removed yet
NOTHING = Kind("nothing")  # always empty, so listing it is cheap however many secrets there are
NOTIFICATIONS = Kind("notifications")  # the alerts for which notifications were sent
OPERATION = Kind("operations/{id}")
ORDER = Kind("orders/{certificate}")  # an order in progress
PICTURE = Kind("picture")  # the folder of the certificate index snapshot
PICTURE_CHANGES = Kind("picture/changes/{id}")  # certificates changed since the snapshot
PICTURE_HEAD = Kind("picture/head")  # the list of layers
PICTURE_PART = Kind("picture/parts/{layer}/{number}")  # one part of a layer
QUEUED_REQUEST = Kind("queued-requests/{owner}/{digest}")  # a certificate request that waits for approval
REPLACED_API_KEYS = Kind("replaced-api-keys")  # hashes of rotated keys and their replacements
REVOCATION = Kind("revocations/{certificate}/{serial}")  # in progress, for this serial number only
SESSION_KEY = Kind("session-key")  # seals logins to the web UI
SIGHTINGS = Kind("sightings/{part}")
TEAM = Kind("teams/{owner}")  # an owner's limits and members
UNREVOKED = Kind("unrevoked/{certificate}/{serial}")  # a valid certificate without a readable version


def is_fence(path: str) -> bool:
    """Return whether a path is the fence record. Its requests are urgent: a leader that can't write steps down."""
    return path.endswith(FENCE.at(""))


def token_key(prefix: str, username: str, token_id: str) -> str:
    """Return the path of a token. Raises InvalidRequest."""
    _check_element(username, "username")
    _check_element(token_id, "id")
    return f"{clean_prefix(prefix)}/{username}/{token_id}"


def certificate_id_from_key(prefix: str, key: str) -> CertificateId | None:
    """Return the identity of the certificate at a path; None for any other path.

    The path of a named certificate has neither issuer nor domain.
    """
    parts = _below(prefix, key)
    if len(parts) not in {2, 3} or parts[0] == _OURS:
        return None
    return CertificateId(parts[0], name=parts[1]) if len(parts) == 2 else CertificateId(*parts)


def old_named_id_from_key(prefix: str, key: str) -> CertificateId | None:
    """Return the full identity of a named certificate stored by an early Go version; None for any other path."""
    parts = _below(prefix, key)
    if len(parts) != 4 or parts[0] == _OURS:
        return None
    owner, issuer, name, domain = parts
    return CertificateId(owner, issuer, domain, name)


def token_id_from_key(prefix: str, key: str) -> tuple[str, str] | None:
    """Return the username and the ID of the token at a path; None for any other path."""
    parts = _below(prefix, key)
    return (parts[0], parts[1]) if len(parts) == 2 else None


def _below(prefix: str, key: str) -> list[str]:
    start = clean_prefix(prefix) + "/"
    parts = key.removeprefix(start).split("/") if key.startswith(start) else []
    return parts if all(parts) else []


def _check_id(certificate_id: CertificateId) -> None:
    for part in ("owner", "name") if certificate_id.name else ("owner", "issuer", "domain"):
        _check_element(getattr(certificate_id, part), part)
    check_owner(certificate_id.owner, "owner")


def check_owner(owner: str, where: str) -> None:
    """Raise InvalidRequest for the owner name whose path holds the internal records."""
    if owner == _OURS:
        reason = "is reserved for records of ACME Manager, so it can't have certificates; choose another name"
        raise InvalidRequest(f"invalid '{where}' parameter: '{owner}' {reason}", where)


def _check_element(element: str, where: str) -> None:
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
        raise InvalidRequest(f"invalid '{where}' parameter: {element!r} {reason}", where)

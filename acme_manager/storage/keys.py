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
    """Return the path of everything that is not a certificate; `prefix` is that of certificates."""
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
    owner, issuer = certificate_id.owner, certificate_id.issuer
    return f"{clean_prefix(prefix)}/{owner}/{issuer}/{certificate_id.name}/{certificate_id.domain}"


def backup_key(prefix: str, certificate_id: CertificateId) -> str:
    """Return the path of an agent's backup of a certificate's private key. Raises InvalidRequest.

    It is below the owner, for policies that hide other owners' secrets from a host, and deeper than any certificate.
    """
    _check_id(certificate_id)
    owner, below = certificate_id.key.split("/", 1)
    return f"{clean_prefix(prefix)}/{owner}/{_OURS}/keys/by-{'name' if certificate_id.name else 'issuer'}/{below}"


class Kind(msgspec.Struct, frozen=True):
    """Records of our own, by their path below `.acme-manager`. Names in braces tell those of one kind apart."""

    path: str

    def at(self, prefix: str, *names: str | CertificateId) -> str:
        """Return the path of a record or, with fewer names, of the folder that has it. Raises InvalidRequest.

        `prefix` is that of certificates.
        """
        folder, *parts = self.path.replace("}", "").split("/{")
        found = [f"{ours_prefix(prefix)}/{folder}"]
        for name, part in zip(names, parts, strict=False):
            if isinstance(name, CertificateId):
                _check_id(name)
                found.append(name.key)
            else:
                _check_element(name, part)
                found.append(name)
        return "/".join(found)


ACCOUNT = Kind("accounts/{issuer}")  # at a CA
ACME_ACCOUNT = Kind("acme-server/accounts/{account}")  # of an ACME client here
ACME_SERVER_KEY = Kind("acme-server/key")  # what nonces and ACME keys follow from
API_KEYS = Kind("api-keys")  # whose there were, to notice changes
APPROVAL = Kind("approvals/{owner}/{id}")  # an approval request, with the decisions of the teams
AUDIT_HEAD = Kind("audit/head")  # the list of segments
AUDIT_INBOX = Kind("audit-inbox/{id}")  # entries that the leader has yet to add to the audit log
AUDIT_SEGMENT = Kind("audit/{thousand}/{number}")  # written only once
CA_CRL_ADDITION = Kind("private-ca/crl-additions/{id}")  # revoked serial numbers without certificates
CA_EXPIRED_SERIALS = Kind("private-ca/expired/{id}")  # serial numbers that have left a CRL because they expired
CA_RETIRED_ROOTS = Kind("private-ca/retired-roots")  # roots that are no longer in the trust bundle
CA_VERSION = Kind("private-ca/version")  # changes with the CRLs and roots, so that no node serves old ones
DELETION = Kind("deletions/{certificate}")  # in progress, with revocation
DISCLOSURE = Kind("disclosed/{certificate}")  # that its key was disclosed
ENDED_SESSION = Kind("ended-sessions/{until-digest}")  # who has logged out of the web UI
FENCE = Kind("fence")  # the leader, its term, and the voters
HOST = Kind("hosts/{owner}/{host}")  # its last report
HOUSE_CA = Kind("house-ca")  # the CA in embedded storage, with its keys
HOUSE_REVOKED = Kind("house-ca-revoked/{serial}")  # a certificate that any private CA has revoked
IDENTITY = Kind("identity")  # what tells this storage from any other
INVITATION = Kind("invitations/{id}")  # what a new node needs, encrypted
KEPT_ENTRIES = Kind("kept-entries")  # how often owners have ordered, and similar limits
KEY_SEARCH = Kind("pasted-keys")  # how far storage was searched for them
LAST_BACKUP = Kind("last-backup")  # when that was, if they are regular
LEFT_RECORD = Kind("left-records/{digest}")  # a TXT record that could not be removed yet
NOTHING = Kind("nothing")  # a folder that is always empty: listing it costs the same however many secrets there are
NOTIFICATIONS = Kind("notifications")  # what people were told about problems
OPERATION = Kind("operations/{id}")  # on many certificates
ORDER = Kind("orders/{certificate}")  # in progress
PICTURE = Kind("picture")  # of all certificates, in the records below it
PICTURE_CHANGES = Kind("picture/changes/{id}")  # which certificates have changed since then
PICTURE_HEAD = Kind("picture/head")  # its layers
PICTURE_PART = Kind("picture/parts/{layer}/{number}")  # of a layer
QUEUED_REQUEST = Kind("queued-requests/{owner}/{digest}")  # a certificate request that waits for approval
REPLACED_API_KEYS = Kind("replaced-api-keys")  # their hashes, and what they were replaced by
REVOCATION = Kind("revocations/{certificate}/{serial}")  # in progress, of nothing else that the record has
SESSION_KEY = Kind("session-key")  # seals logins to the web UI
SIGHTINGS = Kind("sightings/{part}")  # certificates that others have seen
TEAM = Kind("teams/{owner}")  # what an owner may have, and who acts for it
UNREVOKED = Kind("unrevoked/{certificate}/{serial}")  # a valid certificate without a readable version


def is_fence(path: str) -> bool:
    """Return whether a path is that of the fence record, which can't wait: a leader that does not write steps down."""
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
    """Raise InvalidRequest for an owner who can't have certificates: our own records are where they would be."""
    if owner == _OURS:
        told = "is reserved for records of ACME Manager, so it can't have certificates; choose another name"
        raise InvalidRequest(f"invalid '{where}' parameter: '{owner}' {told}", where)


def _check_element(element: str, where: str) -> None:
    wrong = ""
    if not element:
        wrong = "is an empty path element"
    elif element in {".", ".."}:
        wrong = "is a relative path"
    elif "/" in element:
        wrong = "contains a slash, which separates path elements"
    elif not element.isprintable():  # Vault's own rule for paths
        wrong = "contains unprintable characters"
    if wrong:
        raise InvalidRequest(f"invalid '{where}' parameter: {element!r} {wrong}", where)

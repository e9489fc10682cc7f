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

import enum

import msgspec

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.certificate import CertificateId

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


class OnRestore(enum.Enum):
    """What a restore does with a kind of record. Every kind has to declare that.

    The restore rule: restored data replaces the current data, but must not silently undo a decision about access or
    alerts. Such a decision is applied again where a newer copy survives. Otherwise, an administrator is asked to check
    the decision in the review that a restore opens (services/access/restore_review.py).

    Which newer copy survives depends on how storage goes back in time:

                Rollback under running nodes            Restore command, while no node runs
        KEEP    the nodes' copy is written again        restored, and reviewed
        MERGE   union with the nodes' copy              union with the overwritten data, if any
        REVIEW  restored, and reviewed                  restored, and reviewed
        ERASE   erased                                  erased

    Certificates and tokens have no `RecordKind`, and are treated like REVIEW. So a revoked token can come back,
    unless a restore command finds the token in REVOKED_CREDENTIALS.

    An incomplete copy never deletes: KEEP repeats a deletion only if the nodes had loaded the whole collection.
    Otherwise, the restored entry stays, and is reviewed. Running nodes also merge their observations
    (`Writes.PERIODIC`) into a REVERT kind.

    A rollback is detected in ring/storage_guard/, and repaired by services/leader/reconciler.py and
    services/collections/synchronizer.py. The commands use facts.py and restore_record.py in services/backup/.
    """

    OMIT = "is left out of backups, because a restored cluster recreates the records"
    ERASE = "is erased, because the restored data doesn't show which of these credentials had ended"
    KEEP = "is written again by the nodes that run during the restore; without such nodes, like REVIEW"
    MERGE = "holds facts that stay true, so the restored entries are merged with every copy that is left"
    REVIEW = "goes back in time, and the review of the restore names the entries (services/backup/inventory.py)"
    RECOVER = "goes back in time, and the service that owns the records recovers or pauses what the backup lacks"
    REVERT = "goes back in time, which undoes no decision about access or alerts"


class RecordKind(msgspec.Struct, frozen=True):
    """A kind of internal record, defined by its path template below `.acme-manager`, with placeholders in braces."""

    path: str
    on_restore: OnRestore

    @property
    def is_folder(self) -> bool:
        """Whether there can be several records of this kind."""
        return "{" in self.path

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

    def build_key(self, *names: str | CertificateId) -> str:
        """Return the part of a path below the folder of this kind. Raises InvalidRequest."""
        return self.build_path("", *names).removeprefix(self.build_path("")).removeprefix("/")


# Recently changed tokens, teams, approvals and ACME accounts:
ACCESS_CHANGES = RecordKind("access-changes", OnRestore.OMIT)
ACCOUNT = RecordKind("accounts/{issuer}", OnRestore.REVERT)  # an ACME account at a CA
ACME_ACCOUNT = RecordKind("acme-server/accounts/{account}", OnRestore.KEEP)  # an account of a client of the ACME server
# Nonces and EAB credentials are derived from this key:
ACME_SERVER_KEY = RecordKind("acme-server/key", OnRestore.REVERT)
API_KEYS = RecordKind("api-keys", OnRestore.REVERT)  # the known API key holders, to detect changes
# An approval request, with the decisions of the teams:
APPROVAL = RecordKind("approvals/{owner}/{id}", OnRestore.KEEP)
# What access reviews need from a range of audit segments:
AUDIT_ACCESS_INDEX = RecordKind("audit-access-index/{segments}", OnRestore.REVERT)
AUDIT_HEAD = RecordKind("audit/head", OnRestore.OMIT)  # the list of segments, which a backup might not match
# Entries that the leader has yet to add to the audit log:
AUDIT_INBOX = RecordKind("audit-inbox/{id}", OnRestore.REVERT)
# The IDs of the key downloads that the audit log has:
AUDIT_KEY_READS = RecordKind("audit-key-reads/{page}", OnRestore.REVERT)
AUDIT_SEGMENT = RecordKind("audit/{thousand}/{number}", OnRestore.REVERT)  # written only once
# The leader's entries that are not in a segment yet:
AUDIT_WRITE_AHEAD = RecordKind("audit-write-ahead", OnRestore.OMIT)
# Revoked serial numbers without certificates:
CA_CRL_ADDITION = RecordKind("private-ca/crl-additions/{id}", OnRestore.MERGE)
# Serial numbers that have left a CRL because they expired:
CA_EXPIRED_SERIALS = RecordKind("private-ca/expired/{id}", OnRestore.REVERT)
# Retired roots of which only the fingerprint is known:
CA_LOST_ROOTS = RecordKind("private-ca/lost-roots", OnRestore.MERGE)
# The newest CRL of an offline CA that a restore has overwritten:
CA_OFFLINE_CRL = RecordKind("private-ca/offline-crls/{digest}", OnRestore.MERGE)
# Roots that are no longer in the trust bundle:
CA_RETIRED_ROOTS = RecordKind("private-ca/retired-roots", OnRestore.MERGE)
# Changes with the CRLs and roots, so that no node serves old ones:
CA_VERSION = RecordKind("private-ca/version", OnRestore.REVERT)
COMPLETED_UPGRADE = RecordKind("completed-upgrade", OnRestore.REVERT)  # so that older data is upgraded again
# Hashes of compromised keys that did not fit into PERSISTED_ENTRIES; written only once:
COMPROMISED_KEY_BATCH = RecordKind("compromised-keys/{digest}", OnRestore.RECOVER)
# A restorable certificate, with its private key:
DELETED_CERTIFICATE = RecordKind("deleted/{owner}/{shard}/{entry}", OnRestore.REVERT)
DELETION = RecordKind("deletions/{certificate}", OnRestore.REVERT)  # a deletion in progress, with revocation
DISCLOSURE = RecordKind("disclosed/{certificate}", OnRestore.KEEP)  # marks a private key as disclosed
ENDED_SESSION = RecordKind("ended-sessions/{until-digest}", OnRestore.REVERT)  # a web UI session that has logged out
DOWNLOAD_PLACES = RecordKind("download-places/{shard}", OnRestore.REVERT)  # where people have installed keys
ENDPOINT_RESULTS = RecordKind("endpoint-results/{shard}", OnRestore.REVERT)  # the last check of each endpoint
ENDPOINT_NAMES = RecordKind("endpoint-names/{shard}", OnRestore.KEEP)  # the names with automatic endpoints
ENDPOINTS = RecordKind("endpoints/{owner}", OnRestore.KEEP)  # all monitored endpoints of an owner
FENCE = RecordKind("fence", OnRestore.OMIT)  # the leader, its term, and the voters
GOSSIP_KEY = RecordKind("gossip-key", OnRestore.OMIT)  # generated for nodes without configured keys
HOST = RecordKind("hosts/{owner}/{host}", OnRestore.REVERT)  # a host's last report
FORMER_IDS = RecordKind("former-ids/{shard}", OnRestore.REVERT)  # of renamed certificates
PENDING_MOVE = RecordKind("moves/{digest}", OnRestore.REVERT)  # a rename, transfer or restoration in progress
PENDING_OFFBOARDING = RecordKind("pending-offboardings/{digest}", OnRestore.ERASE)
PENDING_TEAM_DELETION = RecordKind("pending-team-deletions/{owner}", OnRestore.ERASE)
NEXT_CSR = RecordKind("next-csrs/{shard}", OnRestore.ERASE)  # the host may have discarded the key since
AWAITED_CSR = RecordKind("awaited-csrs/{uid}", OnRestore.ERASE)
# The CSR for an imported certificate, with its private key:
PENDING_CSR = RecordKind("csrs/{certificate}", OnRestore.REVIEW)
PRIVATE_CA = RecordKind("house-ca", OnRestore.RECOVER)  # the private CA in embedded storage, with its keys
# A certificate that any private CA has revoked:
PRIVATE_CA_REVOKED = RecordKind("house-ca-revoked/{serial}", OnRestore.MERGE)
HOST_MIGRATION = RecordKind("host-migrations/{id}", OnRestore.ERASE)  # lets a host get the confirmed certificates
IDENTITY = RecordKind("identity", OnRestore.OMIT)  # distinguishes this storage from any other
INVITATION = RecordKind("invitations/{id}", OnRestore.ERASE)  # the encrypted data that a joining node needs
# All stored issuers and DNS credentials, with their secrets:
ISSUER_SETTINGS = RecordKind("issuer-settings", OnRestore.KEEP)
PERSISTED_ENTRIES = RecordKind("kept-entries", OnRestore.RECOVER)  # below format 27, instead of the following shards
ACME_CA_METADATA = RecordKind("acme-server/ca-metadata/{shard}", OnRestore.REVERT)
PENDING_ACME_ACCOUNTS = RecordKind("acme-server/pending/{shard}", OnRestore.KEEP)
COMPROMISED_KEYS = RecordKind("leaked-keys/{shard}", OnRestore.MERGE)
RETIRED_KEYS = RecordKind("retired-keys/{shard}", OnRestore.MERGE)
REVOKED_SERIALS = RecordKind("revoked-serials/{shard}", OnRestore.MERGE)
REVOKED_CLIENT_SERIALS = RecordKind("revoked-client-serials/{shard}", OnRestore.MERGE)
CERTIFICATE_LOSSES = RecordKind("losses/{shard}", OnRestore.KEEP)
DISMISSED_STEPS = RecordKind("get-started/{shard}", OnRestore.KEEP)
INSTALLATION_SIZE = RecordKind("installation-size/{shard}", OnRestore.REVERT)
DNS_TEST_RESULTS = RecordKind("dns-status/tests/{shard}", OnRestore.REVERT)
DNS_ORDER_RESULTS = RecordKind("dns-status/orders/{shard}", OnRestore.REVERT)
DNS_ZONE_FAILURES = RecordKind("dns-status/failures/{shard}", OnRestore.REVERT)
RENEWAL_TEST_RESULTS = RecordKind("renewal-tests/{shard}", OnRestore.REVERT)
NAME_HISTORIES = RecordKind("name-histories/{shard}", OnRestore.REVERT)
HELD_NAMES = RecordKind("restore-holds/{shard}", OnRestore.KEEP)
IDENTITY_REPORTS = RecordKind("identity-scan/{shard}", OnRestore.REVERT)
IGNORE_RULES = RecordKind("ignore-rules/{shard}", OnRestore.KEEP)  # of discovered certificates
LEGACY_APPROVALS = RecordKind("legacy-approvals/{shard}", OnRestore.KEEP)
ORDER_COUNTS = RecordKind("order-counts/{shard}", OnRestore.KEEP)
KEPT_KEY_RIGHTS = RecordKind("kept-key-rights/{shard}", OnRestore.KEEP)
KEY_RULE_START = RecordKind("key-rule-start", OnRestore.KEEP)  # since when keys of restricted issuers need a grant
KEY_SEARCH = RecordKind("pasted-keys", OnRestore.REVERT)  # progress of the search for pasted private keys
LAST_BACKUP = RecordKind("last-backup", OnRestore.REVERT)  # the time of the last scheduled backup
# A TXT record that could not be removed yet:
LEFTOVER_TXT_RECORD = RecordKind("left-records/{digest}", OnRestore.REVERT)
# Always empty, so listing it is cheap however many secrets there are:
EMPTY_FOLDER = RecordKind("nothing", OnRestore.OMIT)
NOTIFICATIONS = RecordKind("notifications", OnRestore.REVERT)  # the alerts for which notifications were sent
NOTIFICATION_ATTEMPTS = RecordKind("notification-attempts/{shard}", OnRestore.REVERT)
FOLLOW_UPS = RecordKind("follow-ups/{shard}", OnRestore.KEEP)  # past events that need a person
SILENCES = RecordKind("silences", OnRestore.KEEP)  # all silences of alerts
BULK_OPERATION = RecordKind("operations/{id}", OnRestore.KEEP)
# The UID of the latest team, issuer or DNS credentials with a name:
OBJECT_IDENTITY = RecordKind("object-identities/{digest}", OnRestore.KEEP)
OFFBOARDED_USER = RecordKind("offboarded-users/{digest}", OnRestore.MERGE)  # an SSO user who is or was offboarded
ORDER = RecordKind("orders/{certificate}", OnRestore.REVERT)  # an order in progress
INDEX_SNAPSHOT = RecordKind("picture", OnRestore.OMIT)  # the folder of the certificate index snapshot
INDEX_SNAPSHOT_CHANGES = RecordKind("picture/changes/{id}", OnRestore.OMIT)  # certificates changed since the snapshot
INDEX_SNAPSHOT_HEAD = RecordKind("picture/head", OnRestore.OMIT)  # the list of layers
INDEX_SNAPSHOT_PART = RecordKind("picture/parts/{layer}/{number}", OnRestore.OMIT)  # one part of a layer
# A certificate request that waits for approval:
QUEUED_REQUEST = RecordKind("queued-requests/{owner}/{digest}", OnRestore.KEEP)
RECEIVER = RecordKind("receivers/{name}", OnRestore.KEEP)  # a notification receiver, with its URL
REMOVED_HOST_TOKENS = RecordKind("removed-host-tokens/{shard}", OnRestore.MERGE)
REPLACED_API_KEYS = RecordKind("replaced-api-keys", OnRestore.MERGE)  # hashes of rotated keys and their replacements
# A restore whose credentials have not been reviewed yet:
RESTORE_REVIEW = RecordKind("restore-review/{id}", OnRestore.KEEP)
# In progress, for this serial number only:
REVOCATION = RecordKind("revocations/{certificate}/{serial}", OnRestore.REVERT)
# The revocations and rotations of tokens and ACME accounts:
REVOKED_CREDENTIALS = RecordKind("revoked-credentials/{shard}", OnRestore.MERGE)
SESSION_KEY = RecordKind("session-key", OnRestore.ERASE)  # seals logins to the web UI
DISCOVERED_CERTIFICATES = RecordKind("sightings/{part}", OnRestore.REVERT)
TEAM = RecordKind("teams/{owner}", OnRestore.KEEP)  # an owner's limits and members
# A valid certificate without a readable version:
UNREVOKED = RecordKind("unrevoked/{certificate}/{serial}", OnRestore.REVERT)
USAGE = RecordKind("usage/{shard}", OnRestore.REVERT)  # the last downloads of certificates and uses of tokens
USAGE_START = RecordKind("usage-start", OnRestore.REVERT)  # the time since which USAGE has no gap
USERS = RecordKind("users", OnRestore.KEEP)  # all invited users, with the hashes of their API keys


def list_record_kinds(*behaviors: OnRestore) -> list[RecordKind]:
    """Return the kinds of records that have one of these restore behaviors."""
    return [kind for kind in globals().values() if isinstance(kind, RecordKind) and kind.on_restore in behaviors]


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

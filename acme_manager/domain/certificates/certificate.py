"""Certificate metadata: the record format, the request parameters, and the properties of each field.

The field names and their order are those of the Go original's messages. The same format is used for the API's JSON, the
metadata that nodes share, and the secret in Vault. Fields with their zero value are omitted.
"""

from __future__ import annotations

import enum
import functools
import hashlib
import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from sys import intern
from typing import Annotated, Any, TypeAlias

import attrs
import msgspec
from msgspec.structs import fields, force_setattr, replace

from acme_manager.domain.certificates.custody import (
    MANAGED_KEY_HOLDERS,
    CertificateAction,
    KeyHolder,
    Renewer,
    is_action_permitted,
)
from acme_manager.domain.certificates.names import (
    Identifier,
    clean_pasted_name,
    clean_pasted_names,
    parse_identifier,
    parse_san,
)
from acme_manager.domain.certificates.serials import Serial, normalize_serial
from acme_manager.domain.limits.sizes import (
    MAX_CSR_BYTES,
    MAX_LABELS_BYTES,
    MAX_LABELS_PER_CERTIFICATE,
    MAX_NAMES_BYTES,
    MAX_NAMES_PER_CERTIFICATE,
    limited_text_field,
)
from acme_manager.domain.orders.http_challenge import to_stored_challenge_name
from acme_manager.domain.refs import ObjectKind, Ref, resolve_uid
from acme_manager.domain.text.sanitize import contains_private_key, normalize_pasted_csr, remove_private_keys

# This owner name is reserved for the server's own certificates. Earlier releases allowed tokens with this name. Such
# tokens keep working, but can't see the server's own certificates.
SERVER_OWNER = "acme-server"
API_CERTIFICATE_NAME = "api.tls"  # independent of the certificate's domains
IMPORTED_ISSUER = "imported"  # the built-in issuer of imported certificates, unless config.yml uses this name
INTERNAL_TOKEN_HASH = "0" * 64  # matches no secret; marks callers without a token, who may change server certificates
RESERVED_OWNER_MESSAGE = "is reserved for this server's own certificates: choose a different name"


def server_certificate_name(host: str) -> str:
    """Return the name of the certificate for a host of this server."""
    return host.replace(":", "-")


def is_server_certificate(certificate: Certificate) -> bool:
    """Return whether a certificate is one of this server's own."""
    has_reserved_name = certificate.name in {API_CERTIFICATE_NAME, server_certificate_name(certificate.domain)}
    return certificate.owner == SERVER_OWNER and has_reserved_name and certificate.renewer is not Renewer.CLIENT


_FREE_TEXT_FIELDS = ("csr", "labels", "profile", "key_type")  # the first release accepted any text in these
_INTERNED_FIELDS = frozenset(
    (
        "issuer",
        "owner",
        "labels",
        "renewal_days",
        "dns_challenge",
        "http_challenge",
        "encryption",
        "key_type",
        "profile",
        "ca",
        "key_token",
    )
)


class CertificateId(msgspec.Struct, frozen=True):
    """The ID of a certificate: its owner, and its name. Without a `name`, issuer and domain take its place."""

    owner: str
    issuer: str = ""
    domain: str = ""
    name: str = ""

    @property
    def key(self) -> str:
        """`owner/name` or `owner/issuer/domain`: the same below the prefix in storage and in the shared map."""
        return _format_certificate_key(self)

    @classmethod
    def from_key(cls, key: str) -> CertificateId:
        """Parse a certificate key into an ID."""
        owner, _, rest = key.partition("/")
        issuer, slash, domain = rest.partition("/")
        return cls(owner, issuer, domain) if slash else cls(owner, name=rest)

    def __str__(self) -> str:
        return self.key


def _format_certificate_key(certificate: CertificateId | Certificate) -> str:
    return (
        f"{certificate.owner}/{certificate.name}"
        if certificate.name
        else f"{certificate.owner}/{certificate.issuer}/{certificate.domain}"
    )


QuotedText: TypeAlias = Annotated[msgspec.Raw, msgspec.Meta(extra_json_schema={"type": "string"})] | msgspec.UnsetType
"""A JSON-encoded string that can share memory with the record that it was read from; UNSET if empty."""


def encode_quoted_text(text: str) -> QuotedText:
    """Encode a text as JSON for `Certificate.quoted_csr`."""
    return msgspec.Raw(msgspec.json.encode(text.encode(errors="replace").decode())) if text else msgspec.UNSET


class Certificate(
    msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False, rename={"quoted_csr": "csr"}
):
    """The public metadata of a certificate. Times are in Go's text format (times.py); `*_at` are Unix milliseconds.

    The CSR makes up most of a record. It references the shared map's encoded text, so that it is in memory only once.
    """

    domain: str = ""
    issuer: str = ""
    bundle: bool = False
    san: str = ""
    days: int = 0
    renewal_days: str = ""
    renewal_date: str = ""
    dns_challenge: str = ""
    http_challenge: str = ""
    expires: str = ""
    fingerprint: str = ""
    owner: str = ""
    quoted_csr: QuotedText = msgspec.UNSET
    labels: str = ""
    encryption: str = ""
    serial: str = ""
    key_type: str = ""
    profile: str = ""
    updated_at: int = 0
    deleted_at: int = 0
    renewal_count: int = 0
    name: str = ""
    issued_at: int = 0  # by the server's clock; 0 in records of the Go original
    issued_by: str = ""  # the actual issuer, if not `issuer`: a fallback, or the target of a move
    acme_account: str = ""  # of the ACME client that ordered and renews it; empty: the server renews it
    acme_order: str = ""  # that client's order
    acme_client: str = ""  # that client's program, such as `Caddy/2.6.2`
    moved_to: str = ""  # the issuer for renewals; empty: `issuer`
    acme_replaces: str = ""  # the serial number that the ACME client declared as replaced; empty if none
    # When it was revoked without being deleted, because its key may be compromised. Other revocations leave the field
    # at 0: `SerialIndex.look_up` says whether a version is revoked.
    revoked_at: int = 0
    others: str = ""  # other certificates issued for this record: `serial:issued:expires[:replaced],…` (issued.py)
    leaf_sha256: str = ""  # the SHA-256 fingerprint as browsers show it; empty if unknown
    acme_not_after: int = 0  # the expiry that its ACME client has requested, which `days` approximates; 0: none
    reuse_key: bool = False  # renewals keep a managed key
    imported: bool = False  # a person has imported this version, and has to import the next version too
    renewal_note: str = ""  # how to obtain the next version of an imported certificate
    expires_with_ca: bool = False  # imported, and `expires` is that of its CA certificate, which the leaf outlives
    ca: str = ""  # the ID of the CA that issued this version; empty if imported or unknown
    primary_ca: str = ""  # if a fallback issued this version: the ID of the CA to which renewals may return
    uid: str = ""  # empty only in requests, and in responses of the Go server
    renewal_paused: bool = False  # no request sets this field: each version inherits it from the previous version
    # The ID of the token whose host holds the key; until that host has a token, the ID of its migration. A request
    # with this field may lack the CSR, which the order then gets from the host.
    key_token: str = ""
    key_certified_at: int = 0  # when this certificate got its first version with the current key; 0: unknown
    # Only in the request of an edit that changes the ID: the current key, which identifies the request and its order.
    edited_key: str = ""
    # The comma-separated names that are wanted, but that this version lacks because the CA has rejected them. In an
    # order's record: the names that the order leaves out.
    missing_names: str = ""

    def __hash__(self) -> int:
        return hash((self.owner, self.domain, self.name, self.fingerprint, self.updated_at))

    @property
    def id(self) -> CertificateId:
        """The ID under which the certificate is stored."""
        if self.edited_key:
            return CertificateId.from_key(self.edited_key)
        return CertificateId(self.owner, self.issuer, self.domain, self.name)

    @property
    def key(self) -> str:
        """The same as `id.key`."""
        return self.edited_key or _format_certificate_key(self)

    @property
    def after_edit(self) -> Certificate:
        """A request or a new version with the ID that it gets in storage."""
        return replace(self, edited_key="")

    @property
    def ref(self) -> Ref:
        """The reference to this certificate, with its permanent identity. A request has the UID that its ID implies."""
        uid = resolve_uid(ObjectKind.CERTIFICATE, self.key, self.uid)
        return Ref(kind=ObjectKind.CERTIFICATE, name=self.key, uid=uid, owner=self.owner)

    @property
    def serial_number(self) -> Serial:
        """The serial number in the form in which serial numbers are compared."""
        return normalize_serial(self.serial)

    @property
    def csr(self) -> str:
        """The CSR that the host sent, as base64-encoded PEM. Empty if the server created the key."""
        return "" if self.quoted_csr is msgspec.UNSET else msgspec.json.decode(self.quoted_csr, type=str)

    @property
    def renewer(self) -> Renewer:
        """Who obtains the next version."""
        if self.acme_account:
            return Renewer.CLIENT
        return Renewer.PERSON if self.imported else Renewer.SERVER

    @property
    def key_holder(self) -> KeyHolder:
        """Who has the private key."""
        if self.renewer is Renewer.CLIENT:
            return KeyHolder.CLIENT
        if self.key_token:
            return KeyHolder.AGENT
        return KeyHolder.SERVER if self.quoted_csr is msgspec.UNSET else KeyHolder.HOST

    @property
    def is_key_on_server(self) -> bool:
        """Whether the server is the key holder."""
        return self.key_holder is KeyHolder.SERVER

    @property
    def is_key_on_host(self) -> bool:
        """Whether a host has the key, whoever decides when the key is replaced."""
        return self.key_holder in {KeyHolder.AGENT, KeyHolder.HOST}

    @property
    def has_managed_key(self) -> bool:
        """Whether the server decides the key's type, and when the key is replaced."""
        return self.key_holder in MANAGED_KEY_HOLDERS

    @property
    def has_supplied_key(self) -> bool:
        """Whether the key may have been generated elsewhere, because it came with a CSR or an import."""
        return self.imported or self.quoted_csr is not msgspec.UNSET

    def permits(self, action: CertificateAction) -> bool:
        """Return True if the renewer and the key holder permit an action. The caller's rights are a separate check."""
        return is_action_permitted(action, self.renewer, self.key_holder)

    @property
    def actual_issuer(self) -> str:
        """The issuer that signed the certificate: `issuer`, or a fallback."""
        return self.issued_by or self.issuer

    @property
    def next_issuer(self) -> str:
        """The issuer for the next renewal: `issuer`, unless the certificate was moved."""
        return self.moved_to or self.issuer

    def with_renewal_issuer(self, issuer: str) -> Certificate:
        """Return a copy that this issuer renews. The identity is unchanged, so that agents and links keep working."""
        return replace(self, moved_to="" if issuer == self.issuer else issuer)

    @property
    def version(self) -> str:
        """A value that changes with every change of the certificate or its settings."""
        return str(self.updated_at)

    @property
    def identifiers(self) -> tuple[Identifier, ...]:
        """All wanted names, the primary name first. Raises InvalidRequest if another program has stored a bad name."""
        return _parse_certificate_identifiers(self.domain, self.san)

    @property
    def missing_identifiers(self) -> tuple[Identifier, ...]:
        """The wanted names that this version lacks."""
        if not self.missing_names:
            return ()
        missing_names = set(self.missing_names.split(","))
        return tuple(identifier for identifier in self.identifiers if str(identifier) in missing_names)

    @property
    def issued_identifiers(self) -> tuple[Identifier, ...]:
        """The names of this version, or of an order: the wanted names without the missing names."""
        if not self.missing_names:
            return self.identifiers
        missing_names = set(self.missing_names.split(","))
        return tuple(identifier for identifier in self.identifiers if str(identifier) not in missing_names)

    def with_missing_names(self, names: Collection[str]) -> Certificate:
        """Return a copy that lacks exactly these of its wanted names."""
        missing_names = (name for name in map(str, self.identifiers) if name in names) if names else ()
        return replace(self, missing_names=",".join(missing_names))


@functools.lru_cache(maxsize=64)  # a request needs the identifiers several times, and there may be many
def _parse_certificate_identifiers(domain: str, san: str) -> tuple[Identifier, ...]:
    return tuple(dict.fromkeys((parse_identifier(domain), *parse_san(san))))


@attrs.frozen(kw_only=True)
class CertificateParams:
    """The body of POST and PUT `/api/v1/certificate`: the settings of a certificate.

    - `domain`: the primary name: a DNS name, a `*.` wildcard, a Unicode name, an IP address, or a SPIFFE ID, which
      requires `name`. From a URL, only the host is used.
    - `san`: additional names, separated by commas, semicolons, spaces or line breaks.
    - `name`: an optional identifier for the certificate, which lets you change `issuer` and `domain` later.
    - `csr`: a CSR in PEM, optionally base64-encoded, with exactly these names. Without it, the server generates a key.
      If an agent holds the key (`key_token`), omit the CSR: the key stays on that host.
    - `key_type`: the type of a generated key: `rsa2048`, `rsa3072`, `rsa4096`, `ec256` or `ec384`. If the issuer has
      a `default_key_type`, a request without this field gets that type, and an update keeps the current type.
    - `reuse_key`: keep the generated key at renewals. A PUT without this field keeps the current setting.
    - `bundle`: include the whole chain in `cert`.
    - `days`: the lifetime to request, if the CA offers a choice.
    - `renewal_days`: how many days before expiry to renew: `N` or `MIN-MAX`.
    - `dns_challenge`, `http_challenge`: override the issuer's default challenge.
    - `labels`: `key=value,key2=value2`.
    - `profile`: one of the CA's certificate profiles.
    - `renewal_note`: for the reminders about an imported certificate. A PUT without this field keeps the note.
    - `move_to`: with PUT, order this version and all renewals from another issuer. The ID and `issuer` stay the same.
    - `revoke`, `reason`: with PUT, revoke the old certificate after the new certificate is stored. `reason` is an RFC
      5280 revocation reason, by name or number; the default is `superseded`. With the server setting
      `common.revoke_by_default`, a PUT that reissues the certificate revokes unless `revoke` is false.
    """

    domain: str = attrs.field(default="", converter=clean_pasted_name)
    issuer: str = ""
    name: str = ""
    bundle: bool = False
    # The names are comma-separated.
    san: str = limited_text_field(MAX_NAMES_BYTES, MAX_NAMES_PER_CERTIFICATE, converter=clean_pasted_names)
    # Base64 of PEM. If empty, the server creates the key and the CSR.
    csr: str = limited_text_field(MAX_CSR_BYTES, converter=normalize_pasted_csr)
    days: int = 0
    renewal_days: str = ""  # N or MIN-MAX
    dns_challenge: str = ""
    http_challenge: str = attrs.field(default="", converter=to_stored_challenge_name)
    revoke: bool = False  # PUT: revoke the old certificate once the new one is stored
    reason: str = ""  # for the revocation: a code of RFC 5280, by number or name; empty: superseded
    labels: str = limited_text_field(MAX_LABELS_BYTES, MAX_LABELS_PER_CERTIFICATE)  # k=v,k2=v2
    key_type: str = ""
    profile: str = ""
    reuse_key: bool | None = None  # None: as stored, so that clients that don't know the field don't reset it
    renewal_note: str | None = None  # None: as stored
    move_to: str = ""  # PUT: the issuer for this order and for renewals; empty: as stored


class FieldChangeEffect(enum.Enum):
    """The effect of changing a certificate field."""

    NEW_IDENTITY = enum.auto()  # needs a separate request: the field identifies the certificate
    REISSUE = enum.auto()  # needs a new certificate
    REISSUE_IF_DIFFERENT = enum.auto()  # like REISSUE, unless only the spelling or an implied default differs
    METADATA_ONLY = enum.auto()
    READ_ONLY = enum.auto()  # set by the CA or this server


class FieldUsage(enum.Flag):
    """The places where a certificate field is used, other than the certificate's own page."""

    COLUMN = enum.auto()  # a sortable column of the certificate table
    SEARCH = enum.auto()  # the search of the web UI
    HIDDEN_SEARCH = enum.auto()  # the same search, for random values: see `build_hidden_search_text`
    API_SORT = enum.auto()  # the API's list
    API_SEARCH = enum.auto()


class CertificateField(msgspec.Struct, frozen=True):
    """The description of a certificate field. A field without a fixed position on pages needs a `help` text."""

    name: str
    label: str
    change: FieldChangeEffect
    use: FieldUsage = FieldUsage(0)
    help: str = ""


_EVERYWHERE = FieldUsage.COLUMN | FieldUsage.SEARCH | FieldUsage.API_SORT | FieldUsage.API_SEARCH
CERTIFICATE_FIELDS = (
    CertificateField("domain", "Domain", FieldChangeEffect.REISSUE_IF_DIFFERENT, _EVERYWHERE),
    CertificateField("issuer", "Issuer", FieldChangeEffect.REISSUE, _EVERYWHERE),
    CertificateField("name", "Name", FieldChangeEffect.NEW_IDENTITY, _EVERYWHERE),
    CertificateField(
        "san",
        "Alternative names (SANs)",
        FieldChangeEffect.REISSUE_IF_DIFFERENT,
        FieldUsage.COLUMN | FieldUsage.SEARCH | FieldUsage.API_SEARCH,
    ),
    CertificateField("bundle", "Bundle", FieldChangeEffect.REISSUE, FieldUsage.COLUMN),
    CertificateField("days", "Requested lifetime", FieldChangeEffect.REISSUE, FieldUsage.COLUMN),
    CertificateField("renewal_days", "Renew before expiry", FieldChangeEffect.METADATA_ONLY, FieldUsage.COLUMN),
    CertificateField("dns_challenge", "DNS challenge", FieldChangeEffect.REISSUE),
    CertificateField("http_challenge", "HTTP challenge", FieldChangeEffect.REISSUE),
    CertificateField("csr", "CSR", FieldChangeEffect.REISSUE),
    CertificateField("key_type", "Key type", FieldChangeEffect.REISSUE_IF_DIFFERENT, FieldUsage.COLUMN),
    CertificateField("reuse_key", "Keep the key at renewals", FieldChangeEffect.METADATA_ONLY),
    CertificateField(
        "labels",
        "Labels",
        FieldChangeEffect.METADATA_ONLY,
        FieldUsage.COLUMN | FieldUsage.SEARCH | FieldUsage.API_SEARCH,
    ),
    CertificateField("profile", "Profile", FieldChangeEffect.REISSUE, FieldUsage.COLUMN),
    CertificateField("renewal_note", "Renewal note", FieldChangeEffect.METADATA_ONLY),
    CertificateField("owner", "Owner", FieldChangeEffect.READ_ONLY, FieldUsage.COLUMN | FieldUsage.SEARCH),
    CertificateField("issued_by", "Issued by", FieldChangeEffect.READ_ONLY, FieldUsage.SEARCH),
    CertificateField("expires", "Expires", FieldChangeEffect.READ_ONLY, FieldUsage.COLUMN | FieldUsage.API_SORT),
    CertificateField(
        "renewal_date", "Unadjusted renewal date", FieldChangeEffect.READ_ONLY, FieldUsage.COLUMN | FieldUsage.API_SORT
    ),
    CertificateField(
        "serial",
        "Serial",
        FieldChangeEffect.READ_ONLY,
        FieldUsage.COLUMN | FieldUsage.HIDDEN_SEARCH | FieldUsage.API_SORT,
    ),
    CertificateField("updated_at", "Changed", FieldChangeEffect.READ_ONLY, FieldUsage.COLUMN | FieldUsage.API_SORT),
    CertificateField("renewal_count", "Renewals", FieldChangeEffect.READ_ONLY, FieldUsage.COLUMN | FieldUsage.API_SORT),
    CertificateField("encryption", "Encryption", FieldChangeEffect.READ_ONLY, FieldUsage.COLUMN),
    CertificateField("fingerprint", "Fingerprint", FieldChangeEffect.READ_ONLY, FieldUsage.HIDDEN_SEARCH),
    CertificateField("leaf_sha256", "SHA-256 fingerprint", FieldChangeEffect.READ_ONLY, FieldUsage.HIDDEN_SEARCH),
    CertificateField("acme_client", "ACME client", FieldChangeEffect.READ_ONLY, FieldUsage.COLUMN | FieldUsage.SEARCH),
    CertificateField("acme_account", "ACME account", FieldChangeEffect.READ_ONLY, FieldUsage.HIDDEN_SEARCH),
)
"""Defines how the API, the web UI, the audit log and the agent treat each field."""


def list_fields_with_usage(usage: FieldUsage) -> Sequence[str]:
    """Return the names of the certificate fields that have this usage."""
    return tuple(field.name for field in CERTIFICATE_FIELDS if usage in field.use)


ADDITIONAL_FIELDS = tuple(field for field in CERTIFICATE_FIELDS if field.help)
"""The fields without a fixed position on pages, which are shown below the others."""
REISSUE_FIELDS = tuple(field.name for field in CERTIFICATE_FIELDS if field.change is FieldChangeEffect.REISSUE)
METADATA_ONLY_FIELDS = tuple(
    field.name for field in CERTIFICATE_FIELDS if field.change is FieldChangeEffect.METADATA_ONLY
)
REQUEST_FIELDS = tuple(
    field.name
    for field in CERTIFICATE_FIELDS
    if field.change is not FieldChangeEffect.READ_ONLY and field.name != "csr"
)
"""The settings of a certificate that requests choose."""
AGENT_SETTINGS = tuple(name for name in REQUEST_FIELDS if name not in {"reuse_key", "renewal_note"})
"""The settings that an agent's configuration controls. An agent keeps its own keys by `key_renewal`."""
AGENT_EDITS = tuple(name for name in METADATA_ONLY_FIELDS if name in AGENT_SETTINGS)


@attrs.frozen(kw_only=True)
class StoredCertificate:
    """A certificate's secret in storage. `private_key` is set only if the server created the key.

    `issued` has the other certificates that were issued for this record, as JSON (issued.py). It exists only in
    storage.
    """

    certificate: Certificate
    cert: str = attrs.field(default="", repr=False)
    ca_issuer: str = attrs.field(default="", repr=False)
    url: str = ""
    private_key: str = attrs.field(default="", repr=False)
    issued: str = attrs.field(default="", repr=False, eq=False)


_decoder = msgspec.json.Decoder(Certificate)
_FIELD_TYPES: dict[str, type[str | int]] = {
    field.encode_name: str if field.name == "quoted_csr" else field.type for field in fields(Certificate)
}


def certificate_to_json(certificate: Certificate) -> dict[str, Any]:
    """Return the metadata record."""
    record: dict[str, Any] = msgspec.to_builtins(certificate, enc_hook=msgspec.json.decode)
    return record


def certificate_from_json(record: Mapping[str, Any]) -> Certificate:
    """Parse a metadata record, without private keys in it. Raises ValueError if a field can't be read.

    Records may come from other programs and versions: unknown fields are ignored, missing ones are zero.
    """
    sanitized = strip_pasted_private_keys(record)
    given = {name: (kind, sanitized[name]) for name, kind in _FIELD_TYPES.items() if sanitized.get(name) is not None}
    try:
        values: dict[str, Any] = {
            name: intern(str(value)) if name in _INTERNED_FIELDS else kind(value)
            for name, (kind, value) in given.items()
        }
        return Certificate(quoted_csr=encode_quoted_text(values.pop("csr", "")), **values)
    except (TypeError, ValueError, OverflowError) as error:
        raise ValueError(f"invalid certificate record: {error}") from error


def decode_certificate_record(text: bytes, *, known_clean: bool = False) -> tuple[Certificate, bool]:
    """Parse a JSON metadata record, and also return whether it contained private keys. Raises ValueError.

    `known_clean` skips the search for private keys, for a record that was checked before.

    The result equals that of the slower `certificate_from_json`, which is only needed for records of other programs.
    """
    try:
        certificate = _decoder.decode(text)
        # We omit an empty CSR, and write others without escapes: otherwise equal certificates would differ.
        is_canonical = certificate.quoted_csr == encode_quoted_text(certificate.csr)
    except ValueError:
        record = parse_json_object(text)
    else:
        if is_canonical and (
            known_clean or not any(contains_private_key(getattr(certificate, name)) for name in _FREE_TEXT_FIELDS)
        ):
            for name in _INTERNED_FIELDS:
                if value := getattr(certificate, name):
                    force_setattr(certificate, name, intern(value))
            return certificate, False
        record = certificate_to_json(certificate)
    return certificate_from_json(record), strip_pasted_private_keys(record) is not record


def parse_json_object(text: bytes) -> dict[str, Any]:
    """Parse a JSON object as tolerantly as Python does. Raises ValueError."""
    record = json.loads(text)
    if not isinstance(record, dict):
        raise ValueError("not a JSON object")
    return record


def strip_pasted_private_keys(record: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the record without private keys that were pasted into text fields; the same object if it has none."""
    stripped_fields = {}
    for name in _FREE_TEXT_FIELDS:
        value = record.get(name)
        if isinstance(value, str) and value:
            stripped = remove_private_keys(value)
            if stripped is not value:
                stripped_fields[name] = stripped
    return {**record, **stripped_fields} if stripped_fields else record


def stored_certificate_to_json(stored: StoredCertificate) -> dict[str, Any]:
    """Return the public secret: the metadata inlined, and `cert`, `ca_issuer`, `url` always present."""
    record = certificate_to_json(stored.certificate)
    record |= {"cert": stored.cert, "ca_issuer": stored.ca_issuer, "url": stored.url}
    if stored.private_key:
        record["private_key"] = stored.private_key
    return record


def stored_certificate_from_json(record: Mapping[str, Any]) -> StoredCertificate:
    """Parse a secret that we or the Go original wrote. Raises ValueError."""
    return StoredCertificate(
        certificate=certificate_from_json(record),
        **{part: str(record.get(part) or "") for part in ("cert", "ca_issuer", "url", "private_key", "issued")},
    )


_SECRET_FIELDS = _FIELD_TYPES.keys() | {
    field.name for field in attrs.fields(StoredCertificate) if field.name != "certificate"
}


def list_unknown_secret_fields(record: Mapping[str, Any]) -> list[str]:
    """Return the fields that another program has added to a secret, such as a host that stores its key there."""
    return sorted(set(record) - _SECRET_FIELDS)


_DIGEST_BITS = 128


def compute_digest_term(certificate: Certificate) -> int:
    """Return a certificate's term in the digest sum: a hash of its identity, fingerprint and `updated_at`.

    The sum does not depend on the order, and a changed certificate costs one hash, however many others there are.
    """
    hashed_text = "\0".join((certificate.id.key, certificate.fingerprint, str(certificate.updated_at)))
    return int.from_bytes(hashlib.sha256(hashed_text.encode(errors="replace")).digest()[: _DIGEST_BITS // 8], "big")


def format_certificates_digest(total: int) -> str:
    """Return the digest of certificates whose terms add up to `total`."""
    return f"{total % 2**_DIGEST_BITS:0{_DIGEST_BITS // 4}x}"


def compute_certificates_digest(certificates: Iterable[Certificate]) -> str:
    """Return the digest of these certificates, as server and agent compute it.

    An agent sends the digest of its certificates to learn when they are out of date.
    """
    return format_certificates_digest(sum(map(compute_digest_term, certificates)))

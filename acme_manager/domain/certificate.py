"""Certificate metadata: the record format, the request parameters, and the properties of each field.

The field names and their order are those of the Go original's messages. The same format is used for the API's JSON, the
metadata that nodes share, and the secret in Vault. Fields with their zero value are omitted.
"""

from __future__ import annotations

import enum
import functools
import hashlib
import json
from collections.abc import Iterable, Mapping, Sequence
from sys import intern
from typing import Annotated, Any, TypeAlias

import attrs
import msgspec
from msgspec.structs import fields, force_setattr, replace

from acme_manager.domain.http_challenge import stored_name
from acme_manager.domain.names import Identifier, bare_name, bare_names, parse_identifier, parse_san
from acme_manager.domain.sanitize import csr_as_sent, holds_private_key, without_private_keys
from acme_manager.domain.sizes import CSR, LABELS, NAMES, NAMES_TEXT, text

# This owner name is reserved for the server's own certificates. Earlier releases allowed tokens with this name. Such
# tokens keep working, but can't see the server's own certificates.
OWNER = "acme-server"
API = "api.tls"  # independent of the certificate's domains
NOBODY = "0" * 64  # matches no secret; marks callers without a token, who may change server certificates
RESERVED = "is reserved for this server's own certificates: choose a different name"


def name_for(host: str) -> str:
    """Return the name of the certificate for a host of this server."""
    return host.replace(":", "-")


def is_own(certificate: Certificate) -> bool:
    """Return whether a certificate is one of this server's own."""
    has_reserved_name = certificate.name in {API, name_for(certificate.domain)}
    return certificate.owner == OWNER and has_reserved_name and not certificate.acme_account


_FREE_TEXTS = ("csr", "labels", "profile", "key_type")  # the first release accepted any text in these
_COMMON = frozenset(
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
    )
)


class CertificateId(msgspec.Struct, frozen=True):
    """The identity of a certificate: its owner, and its name. Without a `name`, issuer and domain take its place."""

    owner: str
    issuer: str = ""
    domain: str = ""
    name: str = ""

    @property
    def key(self) -> str:
        """`owner/name` or `owner/issuer/domain`: the same below the prefix in storage and in the shared map."""
        return _key(self)

    @classmethod
    def from_key(cls, key: str) -> CertificateId:
        """Parse a certificate key into an ID."""
        owner, _, rest = key.partition("/")
        issuer, slash, domain = rest.partition("/")
        return cls(owner, issuer, domain) if slash else cls(owner, name=rest)

    def __str__(self) -> str:
        return self.key


def _key(named: CertificateId | Certificate) -> str:
    return f"{named.owner}/{named.name}" if named.name else f"{named.owner}/{named.issuer}/{named.domain}"


QuotedText: TypeAlias = Annotated[msgspec.Raw, msgspec.Meta(extra_json_schema={"type": "string"})] | msgspec.UnsetType
"""A JSON-encoded string that can share memory with the record that it was read from; UNSET if empty."""


def quoted(text: str) -> QuotedText:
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
    revoked_at: int = 0  # when it was revoked without being deleted, because its key may be compromised
    others: str = ""  # other certificates issued for this record: `serial:issued:expires[:replaced],…` (issued.py)
    leaf_sha256: str = ""  # the SHA-256 fingerprint as browsers show it; empty in records of earlier releases
    acme_not_after: int = 0  # the expiry that its ACME client has requested, which `days` approximates; 0: none
    reuse_key: bool = False  # renewals keep the key that the server generated

    def __hash__(self) -> int:
        return hash((self.owner, self.domain, self.name, self.fingerprint, self.updated_at))

    @property
    def id(self) -> CertificateId:
        """The identity under which the certificate is stored."""
        return CertificateId(self.owner, self.issuer, self.domain, self.name)

    @property
    def key(self) -> str:
        """The same as `id.key`."""
        return _key(self)

    @property
    def csr(self) -> str:
        """The CSR that the host sent, as base64-encoded PEM. Empty if the server created the key."""
        return "" if self.quoted_csr is msgspec.UNSET else msgspec.json.decode(self.quoted_csr, type=str)

    @property
    def actual_issuer(self) -> str:
        """The issuer that signed the certificate: `issuer`, or a fallback."""
        return self.issued_by or self.issuer

    @property
    def next_issuer(self) -> str:
        """The issuer for the next renewal: `issuer`, unless the certificate was moved."""
        return self.moved_to or self.issuer

    def moved(self, to: str) -> Certificate:
        """Return a copy that this issuer renews. The identity is unchanged, so that agents and links keep working."""
        return replace(self, moved_to="" if to == self.issuer else to)

    @property
    def version(self) -> str:
        """A value that changes with every change of the certificate or its settings."""
        return str(self.updated_at)

    @property
    def identifiers(self) -> tuple[Identifier, ...]:
        """All names, the primary name first. Raises InvalidRequest if another program has stored an invalid name."""
        return _identifiers(self.domain, self.san)


@functools.lru_cache(maxsize=64)  # a request needs the identifiers several times, and there may be many
def _identifiers(domain: str, san: str) -> tuple[Identifier, ...]:
    return tuple(dict.fromkeys((parse_identifier(domain), *parse_san(san))))


@attrs.frozen(kw_only=True)
class CertificateParams:
    """The body of POST and PUT `/api/v1/certificate`: the settings of a certificate.

    - `domain`: the primary name: a DNS name, a `*.` wildcard, a Unicode name or an IP address. From a URL, only the
      host is used.
    - `san`: additional names, separated by commas, semicolons, spaces or line breaks.
    - `name`: an optional identifier for the certificate, which lets you change `issuer` and `domain` later.
    - `csr`: a CSR in PEM, optionally base64-encoded, with exactly these names. Without it, the server generates a key.
    - `key_type`: the type of a server-generated key: `rsa2048`, `rsa3072`, `rsa4096`, `ec256` or `ec384`.
    - `reuse_key`: keep the server-generated key at renewals. A PUT without this field keeps the current setting.
    - `bundle`: include the whole chain in `cert`.
    - `days`: the lifetime to request, if the CA offers a choice.
    - `renewal_days`: how many days before expiry to renew: `N` or `MIN-MAX`.
    - `dns_challenge`, `http_challenge`: override the issuer's default challenge.
    - `labels`: `key=value,key2=value2`.
    - `profile`: one of the CA's certificate profiles.
    - `revoke`, `reason`: with PUT, revoke the old certificate after the new certificate is stored. `reason` is an RFC
      5280 revocation reason, by name or number; the default is `superseded`.
    """

    domain: str = attrs.field(default="", converter=bare_name)
    issuer: str = ""
    name: str = ""
    bundle: bool = False
    san: str = text(NAMES_TEXT, NAMES, converter=bare_names)  # comma-separated
    csr: str = text(CSR, converter=csr_as_sent)  # base64 of PEM; empty: the server makes key and CSR
    days: int = 0
    renewal_days: str = ""  # N or MIN-MAX
    dns_challenge: str = ""
    http_challenge: str = attrs.field(default="", converter=stored_name)
    revoke: bool = False  # PUT: revoke the old certificate once the new one is stored
    reason: str = ""  # for the revocation: a code of RFC 5280, by number or name; empty: superseded
    labels: str = text(LABELS)  # k=v,k2=v2
    key_type: str = ""
    profile: str = ""
    reuse_key: bool | None = None  # None: as stored, so that clients that don't know the field don't reset it


class Change(enum.Enum):
    """The effect of changing a certificate field."""

    REQUEST = enum.auto()  # needs a separate request: the field identifies the certificate
    ORDER = enum.auto()  # needs a new certificate
    MEANING = enum.auto()  # like REISSUE, unless only the spelling or an implied default differs
    EDIT = enum.auto()
    NOBODY = enum.auto()  # set by the CA or this server


class Use(enum.Flag):
    """The places where a certificate field is used, other than the certificate's own page."""

    COLUMN = enum.auto()  # a sortable column of the certificate table
    SEARCH = enum.auto()  # the search of the web UI
    API_SORT = enum.auto()  # the API's list
    API_SEARCH = enum.auto()


class Field(msgspec.Struct, frozen=True):
    """The description of a certificate field. A field without a fixed position on pages needs a `help` text."""

    name: str
    label: str
    change: Change
    use: Use = Use(0)
    help: str = ""


_EVERYWHERE = Use.COLUMN | Use.SEARCH | Use.API_SORT | Use.API_SEARCH
FIELDS = (
    Field("domain", "Domain", Change.MEANING, _EVERYWHERE),
    Field("issuer", "Issuer", Change.ORDER, _EVERYWHERE),
    Field("name", "Name", Change.REQUEST, _EVERYWHERE),
    Field("san", "Alternative names (SANs)", Change.MEANING, Use.COLUMN | Use.SEARCH | Use.API_SEARCH),
    Field("bundle", "Bundle", Change.ORDER, Use.COLUMN),
    Field("days", "Requested lifetime", Change.ORDER, Use.COLUMN),
    Field("renewal_days", "Renew before expiry", Change.EDIT, Use.COLUMN),
    Field("dns_challenge", "DNS challenge", Change.ORDER),
    Field("http_challenge", "HTTP challenge", Change.ORDER),
    Field("csr", "CSR", Change.ORDER),
    Field("key_type", "Key type", Change.MEANING, Use.COLUMN),
    Field("reuse_key", "Keep the key at renewals", Change.EDIT),
    Field("labels", "Labels", Change.EDIT, Use.COLUMN | Use.SEARCH | Use.API_SEARCH),
    Field("profile", "Profile", Change.ORDER, Use.COLUMN),
    Field("owner", "Owner", Change.NOBODY, Use.COLUMN | Use.SEARCH),
    Field("issued_by", "Issued by", Change.NOBODY, Use.SEARCH),
    Field("expires", "Expires", Change.NOBODY, Use.COLUMN | Use.API_SORT),
    Field("renewal_date", "Renewal date", Change.NOBODY, Use.COLUMN | Use.API_SORT),
    Field("serial", "Serial", Change.NOBODY, _EVERYWHERE),  # searches correct typos with the words of the fields above
    Field("updated_at", "Changed", Change.NOBODY, Use.COLUMN | Use.API_SORT),
    Field("renewal_count", "Renewals", Change.NOBODY, Use.COLUMN | Use.API_SORT),
    Field("encryption", "Encryption", Change.NOBODY, Use.COLUMN),
    Field("fingerprint", "Fingerprint", Change.NOBODY, Use.SEARCH),
    Field("leaf_sha256", "SHA-256 fingerprint", Change.NOBODY, Use.SEARCH),
    Field("acme_client", "ACME client", Change.NOBODY, Use.COLUMN | Use.SEARCH),
    Field("acme_account", "ACME account", Change.NOBODY, Use.SEARCH),
)
"""Defines how the API, the web UI, the audit log and the agent treat each field."""


def used_in(use: Use) -> Sequence[str]:
    """Return the names of the certificate fields that have this usage."""
    return tuple(field.name for field in FIELDS if use in field.use)


FURTHER = tuple(field for field in FIELDS if field.help)
"""The fields without a fixed position on pages, which are shown below the others."""
MADE_OF = tuple(field.name for field in FIELDS if field.change is Change.ORDER)
EDITED = tuple(field.name for field in FIELDS if field.change is Change.EDIT)
ASKED_FOR = tuple(field.name for field in FIELDS if field.change is not Change.NOBODY and field.name != "csr")
"""The settings of a certificate that requests choose."""
AGENT_SETTINGS = tuple(name for name in ASKED_FOR if name != "reuse_key")
"""The settings that an agent's configuration controls. An agent keeps its own keys by `key_renewal`."""
AGENT_EDITS = tuple(name for name in EDITED if name in AGENT_SETTINGS)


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
_KINDS: dict[str, type[str | int]] = {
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
    sanitized = without_pasted_keys(record)
    given = {name: (kind, sanitized[name]) for name, kind in _KINDS.items() if sanitized.get(name) is not None}
    try:
        values: dict[str, Any] = {
            name: intern(str(value)) if name in _COMMON else kind(value) for name, (kind, value) in given.items()
        }
        return Certificate(quoted_csr=quoted(values.pop("csr", "")), **values)
    except (TypeError, ValueError, OverflowError) as error:
        raise ValueError(f"invalid certificate record: {error}") from error


def certificate_from_text(text: bytes, *, clean: bool = False) -> tuple[Certificate, bool]:
    """Parse a JSON metadata record, and also return whether it contained private keys. Raises ValueError.

    `known_clean` skips the search for private keys, for a record that was checked before.

    The result equals that of the slower `certificate_from_json`, which is only needed for records of other programs.
    """
    try:
        certificate = _decoder.decode(text)
        # We omit an empty CSR, and write others without escapes: otherwise equal certificates would differ.
        is_canonical = certificate.quoted_csr == quoted(certificate.csr)
    except ValueError:
        record = json_object(text)
    else:
        if is_canonical and (clean or not any(holds_private_key(getattr(certificate, name)) for name in _FREE_TEXTS)):
            for name in _COMMON:
                if value := getattr(certificate, name):
                    force_setattr(certificate, name, intern(value))
            return certificate, False
        record = certificate_to_json(certificate)
    return certificate_from_json(record), without_pasted_keys(record) is not record


def json_object(text: bytes) -> dict[str, Any]:
    """Parse a JSON object as tolerantly as Python does. Raises ValueError."""
    record = json.loads(text)
    if not isinstance(record, dict):
        raise ValueError("not a JSON object")
    return record


def without_pasted_keys(record: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the record without private keys that were pasted into text fields; the same object if it has none."""
    stripped_fields = {}
    for name in _FREE_TEXTS:
        value = record.get(name)
        if isinstance(value, str) and value:
            stripped = without_private_keys(value)
            if stripped is not value:
                stripped_fields[name] = stripped
    return {**record, **stripped_fields} if stripped_fields else record


def stored_to_json(stored: StoredCertificate) -> dict[str, Any]:
    """Return the public secret: the metadata inlined, and `cert`, `ca_issuer`, `url` always present."""
    record = certificate_to_json(stored.certificate)
    record |= {"cert": stored.cert, "ca_issuer": stored.ca_issuer, "url": stored.url}
    if stored.private_key:
        record["private_key"] = stored.private_key
    return record


def stored_from_json(record: Mapping[str, Any]) -> StoredCertificate:
    """Parse a secret that we or the Go original wrote. Raises ValueError."""
    return StoredCertificate(
        certificate=certificate_from_json(record),
        **{part: str(record.get(part) or "") for part in ("cert", "ca_issuer", "url", "private_key", "issued")},
    )


_SECRET = _KINDS.keys() | {field.name for field in attrs.fields(StoredCertificate) if field.name != "certificate"}


def foreign_fields(record: Mapping[str, Any]) -> list[str]:
    """Return the fields that another program has added to a secret, such as a host that stores its key there."""
    return sorted(set(record) - _SECRET)


_BITS = 128


def weight(certificate: Certificate) -> int:
    """Return a certificate's term in the digest sum: a hash of its identity, fingerprint and `updated_at`.

    The sum does not depend on the order, and a changed certificate costs one hash, however many others there are.
    """
    hashed_text = "\0".join((certificate.id.key, certificate.fingerprint, str(certificate.updated_at)))
    return int.from_bytes(hashlib.sha256(hashed_text.encode(errors="replace")).digest()[: _BITS // 8], "big")


def digest_text(total: int) -> str:
    """Return the digest of certificates whose terms add up to `total`."""
    return f"{total % 2**_BITS:0{_BITS // 4}x}"


def digest_of(certificates: Iterable[Certificate]) -> str:
    """Return the digest of these certificates, as server and agent compute it.

    An agent sends the digest of its certificates to learn when they are out of date.
    """
    return digest_text(sum(map(weight, certificates)))

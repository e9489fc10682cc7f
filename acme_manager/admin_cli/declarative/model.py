"""The file format. The parser, the export, the plan and the JSON Schema all follow these tables."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Any, NamedTuple

FORMAT_VERSION = 1
EXTENSION_PREFIX = "x-"  # top-level keys that are ignored, as a place for YAML anchors
PRIVATE_CA_TYPE = "vault-pki"
MAX_NUMBER = 2**31 - 1  # of the API

Settings = Mapping[str, Any]
"""The value of every field of a resource, by key."""


class ValueType(enum.Enum):
    """The type of a field. Its value is the Python type, whose instance without arguments is the default."""

    TEXT = str
    NUMBER = int
    BOOLEAN = bool
    LIST = list
    MAPPING = dict


class Field(NamedTuple):
    """A key of a resource. `schema` has further JSON Schema keywords for editors; the server validates the values."""

    key: str
    type: ValueType
    description: str
    required: bool = False
    api_name: str = ""  # if it is not `key`
    response_name: str = ""  # if responses have another name for the field than requests
    schema: Mapping[str, Any] = {}
    allows_blank_items: bool = False  # in other lists, the server would drop a blank item, and with it a restriction

    @property
    def api_key(self) -> str:
        """The name of the field in the API."""
        return self.api_name or self.key


MOVED_FROM = Field(
    "moved_from",
    ValueType.TEXT,
    "The previous OWNER/NAME, to rename the resource. For a certificate without a name: OWNER/ISSUER/DOMAIN.",
    schema={"pattern": "^[^/]+/.+$"},
)


class Kind(NamedTuple):
    """A kind of resource, and the section of the file that lists the resources of this kind."""

    noun: str
    section: str
    description: str
    fields: tuple[Field, ...]  # the settings
    can_move: bool = False

    @property
    def has_owner(self) -> bool:
        """False for resources that belong to the whole server."""
        return any(field.key == "owner" for field in self.fields)

    @property
    def file_fields(self) -> tuple[Field, ...]:
        """All keys that a resource can have in a file."""
        return (*self.fields, MOVED_FROM) if self.can_move else self.fields

    def get_key(self, api_key: str) -> str:
        """Return the key of the field that has this name in the API, or an empty string."""
        return next((field.key for field in self.file_fields if field.api_key == api_key), "")

    def format_name(self, settings: Settings) -> str:
        """Return the name of a resource: `NAME`, `OWNER`, `OWNER/NAME`, `OWNER/ISSUER/DOMAIN` or `OWNER/ADDRESS`."""
        keys = ("owner", "name") if settings.get("name") else ("owner", "issuer", "domain", "address")
        return "/".join(settings[key] for key in keys if settings.get(key))


_DURATION = {"pattern": "^([0-9]+(y|w|d|h|m|s|ms))*$"}

DNS_CREDENTIALS = Kind(
    "DNS credentials",
    "dns_credentials",
    "DNS credentials. Their secrets are not in the file: 'apply --secret-dir' reads dns_credentials/NAME/FIELD.",
    (
        Field("name", ValueType.TEXT, "Identifies the credentials.", required=True),
        Field("provider", ValueType.TEXT, "A name from 'acme-manager dns list-providers'.", required=True),
        Field("zones", ValueType.LIST, "The zones for which the credentials are used.", required=True),
        Field("owners", ValueType.LIST, "Patterns of the owners that may use the credentials. Empty: all owners."),
        Field(
            "fields",
            ValueType.MAPPING,
            "The provider's fields that are not secrets, as FIELD: value.",
            schema={"additionalProperties": {"type": "string"}},
        ),
    ),
)

ISSUER = Kind(
    "issuer",
    "issuers",
    "Issuers. The HMAC key for EAB is not in the file: 'apply --secret-dir' reads issuers/NAME/hmac.",
    (
        Field("name", ValueType.TEXT, "The name by which certificates refer to the issuer.", required=True),
        Field("type", ValueType.TEXT, "acme, or vault-pki for the built-in private CA. Empty: acme."),
        Field("ca_dir_url", ValueType.TEXT, "The URL of the ACME directory."),
        Field("contact", ValueType.TEXT, "The email address for the CA's notices."),
        Field("kid", ValueType.TEXT, "The key ID for External Account Binding (EAB)."),
        Field("ca_bundle", ValueType.TEXT, "The root certificate of the CA's HTTPS endpoint, as PEM text."),
        Field("dns_challenge", ValueType.TEXT, "auto, or the name of DNS credentials. Without a challenge: automatic."),
        Field("http_challenge", ValueType.TEXT, "builtin or tls-alpn-01."),
        Field("role", ValueType.TEXT, "For the private CA: servers, clients or workloads."),
        Field("description", ValueType.TEXT, "Shown to users who choose an issuer."),
        Field(
            "restricted",
            ValueType.BOOLEAN,
            "Allow only tokens and teams that list the issuer. Omitted for the private CA: true for a new issuer, "
            "and otherwise unchanged.",
        ),
        Field("default", ValueType.BOOLEAN, "Use the issuer for new requests without an issuer. Omitted: unchanged."),
        Field("preferred_chain", ValueType.TEXT, "The common name of a root, if the CA offers several chains."),
        Field(
            "default_profile", ValueType.TEXT, "The CA's profile for certificates that choose none, such as tlsserver."
        ),
        Field("default_key_type", ValueType.TEXT, "The key type of new certificates that choose none. Empty: ec256."),
        Field("default_days", ValueType.NUMBER, "The default lifetime. 0: the maximum if set, or else the CA decides."),
        Field("max_days", ValueType.NUMBER, "The maximum lifetime. 0: no limit."),
        Field("fallback", ValueType.LIST, "The issuers to use while this CA fails, in order."),
    ),
)

TEAM = Kind(
    "team",
    "teams",
    "Teams: owners with members and limits.",
    (
        Field("owner", ValueType.TEXT, "The name of the team, which owns its tokens and certificates.", required=True),
        Field(
            "groups",
            ValueType.LIST,
            "The single sign-on groups whose members act for the team.",
            allows_blank_items=True,
        ),
        Field("contact", ValueType.TEXT, "How to reach the team, such as an email address."),
        Field("names", ValueType.LIST, "Patterns of the names that the team may request. Empty: all names."),
        Field("issuers", ValueType.LIST, "Patterns of the issuers that the team may use. Empty: all issuers."),
        Field("max_certificates", ValueType.NUMBER, "The certificate quota. 0: no limit."),
        Field("max_orders_per_week", ValueType.NUMBER, "The weekly order limit. 0: no limit."),
        Field("max_token_days", ValueType.NUMBER, "The maximum lifetime of new tokens, with renewals. 0: no limit."),
        Field("allow_lasting_tokens", ValueType.BOOLEAN, "Lets members create machine tokens that never expire."),
        Field("protected_names", ValueType.LIST, "Patterns of names for which other owners need this team's approval."),
        Field(
            "approved_names",
            ValueType.LIST,
            "Names for which this team needs no approval from other teams.",
            allows_blank_items=True,
        ),
    ),
)

TOKEN = Kind(
    "token",
    "tokens",
    "API tokens with a name.",
    (
        Field(
            "owner",
            ValueType.TEXT,
            "The owner whose certificates the token manages. Optional with one owner.",
            api_name="username",
        ),
        Field(
            "name",
            ValueType.TEXT,
            "A name that is unique among the owner's tokens.",
            required=True,
            api_name="token_name",
            schema={"pattern": "^[a-z0-9][a-z0-9._-]{0,62}$"},
        ),
        Field("purpose", ValueType.TEXT, "A description, which the audit log shows with every action of the token."),
        Field(
            "scope",
            ValueType.LIST,
            "The permissions: create, read, update, delete or report. Or only view: read-only, without private keys.",
            required=True,
            schema={"items": {"enum": ["create", "read", "update", "delete", "report", "view"]}},
        ),
        Field(
            "domains",
            ValueType.LIST,
            "Patterns of the names that the token may use. Empty: all names, but none for a new agent token.",
        ),
        Field("issuers", ValueType.LIST, "Patterns of the issuers that the token may use. Empty: all issuers."),
        Field("installs", ValueType.LIST, "Certificates that the token can only read. Without domains: nothing else."),
        Field(
            "duration",
            ValueType.TEXT,
            "The lifetime, such as 90d. Empty: the token never expires. A change replaces the secret.",
            schema=_DURATION,
        ),
        Field(
            "renewable_for",
            ValueType.TEXT,
            "The period in which the token can renew itself, such as 1y.",
            response_name="renewal_period",
            schema=_DURATION,
        ),
        Field(
            "machine",
            ValueType.TEXT,
            "Makes the token a machine token: agent, which rotates the secret, or acme-client.",
            schema={"enum": ["", "agent", "acme-client"]},
        ),
        Field("rate_limit_window", ValueType.TEXT, "Overrides the period of the order rate limit, such as 1h."),
        Field("rate_limit_max_requests", ValueType.NUMBER, "Overrides the number of orders in that period."),
    ),
    can_move=True,
)

NEW_CERTIFICATE_DEFAULTS: Mapping[str, object] = {"bundle": True}
"""The settings for which `request`, `import` and `apply` have other defaults than the API."""

CERTIFICATE = Kind(
    "certificate",
    "certificates",
    "Certificates whose private key the server generates, or an enrolled host holds.",
    (
        Field("owner", ValueType.TEXT, "The owner, whose tokens can download the key. Optional with one owner."),
        Field("name", ValueType.TEXT, "Identifies the certificate, so that its issuer and domain can change."),
        Field("issuer", ValueType.TEXT, "The name of an issuer.", required=True),
        Field("domain", ValueType.TEXT, "The primary name: a DNS name, a wildcard or an IP address.", required=True),
        Field("san", ValueType.LIST, "Additional names."),
        Field("key_type", ValueType.TEXT, "ec256, ec384, rsa2048, rsa3072 or rsa4096. Empty: the issuer's default."),
        Field("reuse_key", ValueType.BOOLEAN, "Keep the private key at renewals."),
        Field(
            "bundle",
            ValueType.BOOLEAN,
            "Include the chain in the certificate file. Omitted: unchanged, or true if new.",
        ),
        Field("days", ValueType.NUMBER, "The lifetime to request, if the CA offers a choice. 0: the issuer's default."),
        Field(
            "renewal_days",
            ValueType.TEXT,
            "How many days before expiry to renew: N or MIN-MAX.",
            schema={"type": ["string", "integer"]},
        ),
        Field("profile", ValueType.TEXT, "One of the CA's certificate profiles."),
        Field("dns_challenge", ValueType.TEXT, "Overrides the issuer's DNS provider or credentials."),
        Field("http_challenge", ValueType.TEXT, "Overrides the issuer's HTTP challenge."),
        Field("labels", ValueType.MAPPING, "Labels for searches and metrics, as name: value."),
    ),
    can_move=True,
)

ENDPOINT = Kind(
    "endpoint",
    "endpoints",
    "Monitored endpoints. The owner, address, server name and agent identify an endpoint.",
    (
        Field("owner", ValueType.TEXT, "The owner, who gets the alerts. Optional with one owner."),
        Field("address", ValueType.TEXT, "HOST:PORT, or a host for port 443.", required=True),
        Field("server_name", ValueType.TEXT, "The name to request (SNI) and to validate. Empty: the host."),
        Field("agent", ValueType.TEXT, "The owner's host whose agent checks the endpoint. Empty: the server checks."),
        Field(
            "starttls", ValueType.TEXT, "smtp, imap, pop3, ldap, postgres, mysql, ftp, xmpp or rdp. Empty: direct TLS."
        ),
        Field("certificate", ValueType.TEXT, "The ID of the owner's managed certificate that the endpoint must serve."),
        Field(
            "allow_untrusted",
            ValueType.BOOLEAN,
            "Accept a certificate that is self-signed, from an unknown CA, or for other names.",
        ),
        Field(
            "confirmed_addresses",
            ValueType.LIST,
            "The LAN addresses at which an administrator lets the server check the endpoint. Empty: unchanged.",
        ),
    ),
)

KINDS = (DNS_CREDENTIALS, ISSUER, TEAM, TOKEN, CERTIFICATE, ENDPOINT)

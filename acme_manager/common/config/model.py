"""Everything that can be configured. A field's name is its key in `config.yml`; its comment is its documentation.

Everything is frozen and fully parsed: seconds are floats, paths are Paths, and a zero in the file that means "the
default" has been replaced by the default. Secrets never appear in a repr.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any
from urllib.parse import urlsplit

import attrs

from acme_manager.common.config import readers
from acme_manager.common.config.address import join_host_port
from acme_manager.common.config.backup import BackupConfig
from acme_manager.common.config.embedded import EmbeddedConfig
from acme_manager.common.config.flags import Flags
from acme_manager.common.config.http_stores import HttpStoreConfig, read_http_store_config
from acme_manager.common.config.plugins import Plugin
from acme_manager.common.config.readers import (
    CertificateFile,
    Count,
    Duration,
    Folder,
    KeyHash,
    NonEmptyString,
    Reader,
    RetryDelay,
    Spans,
    StringList,
    StrippedString,
    Timeout,
    TimeZone,
    VaultPath,
    parse_dns_server_address,
)
from acme_manager.common.config.schema import is_unset, register_required_keys, register_section
from acme_manager.common.config.secret_references import SecretReference
from acme_manager.common.config.ui import UiConfig
from acme_manager.common.config.vault import VaultConfig
from acme_manager.common.errors import InvalidRequest, ValidationError
from acme_manager.domain.certificates.names import IdentifierType, clean_pasted_name, parse_identifier
from acme_manager.domain.limits.ca_rate_limits import (
    RATE_LIMIT_PRESETS,
    CaRateLimits,
    RateLimitKind,
    RenewalExemption,
    get_rate_limit_preset,
)
from acme_manager.domain.orders.http_challenge import STORED_BUILTIN, to_stored_challenge_name
from acme_manager.domain.text.encoding import decode_base64_or_empty

# DNS-01: the credentials for writing records, and the name servers to query.
AUTO = "auto"
"""As `dns_challenge`: use the credentials for the zone."""
PLAINTEXT = "plaintext"  # in `ring_keys`: unencrypted gossip
GENERATED = "generated"  # in `ring_keys`: the key that the cluster generates, and the meaning of an empty list

AUTHORITATIVE, RESOLVERS, NONE = CHECKS = ("authoritative", "resolvers", "none")

_VARIABLE_NAME_PATTERN = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_INVALID_SOURCE_MESSAGE = (
    "must be file:/PATH or vault:PATH#FIELD, where the Vault path is relative to the secret engine"
)


@attrs.frozen
class SecretSource:
    """Where a value is stored: in a file, or in one field of a Vault secret. Not itself a secret."""

    path: str
    field: str = ""  # empty: `path` is a file

    def __str__(self) -> str:
        return f"vault:{self.path}#{self.field}" if self.field else f"file:{self.path}"


@attrs.frozen(kw_only=True)
class DnsCredentials:
    """`dns_credentials.<name>`: the variables of a DNS provider, and the owners and zones that may use them."""

    name: str
    provider: NonEmptyString  # as in dns_challenge
    env: Annotated[Mapping[str, str], _make_variable_mapping_reader(readers.read_string)] = attrs.field(
        factory=dict, repr=False
    )
    # Values that are stored elsewhere.
    env_from: Annotated[Mapping[str, SecretSource], _make_variable_mapping_reader(read_secret_source)] = attrs.field(
        factory=dict
    )
    vault: VaultPath = ""  # path of a secret whose fields are variables; those above take precedence
    # The zones in which the credentials may be used. Empty: all zones, but only if selected by name.
    zones: Annotated[tuple[str, ...], _read_zone_names] = ()
    owners: StringList = ()  # globs of owners who may use them; empty: all
    is_stored: bool = False  # from storage (config/stored_entries.py), not from the file


@attrs.frozen(kw_only=True)
class DnsZone:
    """`dns_zones.<zone>`: how to query names in a zone. Omitted settings are the same as for all other zones."""

    name: str
    # The servers that must return a record before the CA validates it: authoritative, resolvers or none.
    check: Annotated[str, readers.make_choice_reader(CHECKS)] = ""
    resolvers: Annotated[tuple[tuple[str, int], ...], _read_dns_servers] = ()  # addresses and ports
    # These servers are used instead of those in the zone's NS records.
    servers: Annotated[tuple[tuple[str, int], ...], _read_dns_servers] = ()
    wait: Annotated[float, readers.make_seconds_reader(1, 3600)] = (
        0.0  # seconds; above 0: wait that long instead of checking
    )
    timeout: Timeout = 0.0  # seconds until all must show a record; 0: the provider's default
    # The maximum delay between propagation checks, in seconds. 0: the provider's default.
    interval: Annotated[float, readers.make_seconds_reader(0.1, 3600)] = 0.0


def normalize_zone_name(text: str) -> str:
    """Return the name of a zone in our spelling: lower case, no trailing dot, Unicode as IDNA. Raises ValueError."""
    try:
        identifier = parse_identifier(clean_pasted_name(text))
    except InvalidRequest:
        identifier = None
    if identifier is None or identifier.wildcard or identifier.type.value != "dns":
        raise ValueError("must be the name of a DNS zone, like example.com")
    return identifier.value


def _read_zone_names(value: Any) -> tuple[str, ...]:
    return tuple(normalize_zone_name(readers.read_string(entry)) for entry in readers.read_list(value))


def _read_dns_servers(value: Any) -> tuple[tuple[str, int], ...]:
    return tuple(parse_dns_server_address(readers.read_string(entry)) for entry in readers.read_list(value))


def _make_variable_mapping_reader(value_reader: Reader) -> Reader:
    """Return a reader for a mapping from variable names to values that `value_reader` parses."""

    def read_variable_mapping(value: Any) -> Mapping[str, Any]:
        if not isinstance(value, dict):
            raise ValueError(f"must be a mapping (lines of 'NAME: value'), not {readers.describe_value_type(value)}")
        for name in value:
            if not _VARIABLE_NAME_PATTERN.fullmatch(str(name)):
                raise ValueError("must have variable names as keys: letters, digits and _")
        return {name: value_reader(raw_value) for name, raw_value in value.items()}

    return read_variable_mapping


def read_secret_source(value: Any) -> SecretSource:
    """Read where a value is stored. Raises ValueError, which says what is valid."""
    kind, _, location = readers.read_string(value).partition(":")
    path, _, field = location.rpartition("#")
    if kind == "file" and Path(location).is_absolute() and "\0" not in location:
        return SecretSource(location)
    if kind == "vault" and field and path:
        return SecretSource(readers.read_vault_path(path), field)
    raise ValueError(_INVALID_SOURCE_MESSAGE)


__all__ = ["EmbeddedConfig", "Flags", "Plugin", "UiConfig", "VaultConfig"]  # re-exported


@attrs.frozen(kw_only=True)
class ApiKey:
    """`common.api_keys[]`: the API key of an administrator.

    Releases without `read_only` reject a file that has this key, so they never give a read-only key full access.
    """

    hash: KeyHash = attrs.field(repr=False)  # as `api_key_hash`
    purpose: NonEmptyString  # the holder or use of the key, shown with every action that it performs
    read_only: bool = False  # the key can read everything that administrators see, and change nothing


@attrs.frozen(kw_only=True)
class CommonConfig:
    """`common`."""

    api_key_hash: KeyHash = attrs.field(default="", repr=False)  # hex SHA-256 (or a legacy SHA-1) of the admin API key
    api_keys: tuple[ApiKey, ...] = attrs.field(default=(), repr=False)  # for several administrators
    cert_days_renewal: Annotated[str, readers.read_renewal_window] = "20-30"
    cert_timeout: Timeout = 240.0  # limit for a whole issuance, in seconds
    renewal_windows: Spans = ()  # when renewals are allowed (domain/renewal/calendar.py); empty: always
    renewal_freezes: Spans = ()  # when renewals are not allowed
    renewal_timezone: TimeZone = "UTC"  # for both
    rootpath_account: Folder = None
    rootpath_certificate: Folder = None
    plugins: tuple[Plugin, ...] = ()
    # The receivers of notifications (docs/operations/notifications.md).
    notifications: tuple[NotificationReceiver, ...] = ()
    # Called while renewals and notifications work (docs/operations/notifications.md).
    heartbeat_url: Annotated[str, readers.read_heartbeat_url] = attrs.field(default="", repr=False)
    http_client_retry_max: Count = 5
    http_client_retry_wait_min: RetryDelay = 1.0
    http_client_retry_wait_max: RetryDelay = 10.0
    http_client_retry_status_code: tuple[int, ...] = ()
    http_client_debug: bool = False
    rate_limit_enabled: bool = False
    rate_limit_window: Duration = 3600.0
    rate_limit_max_requests: Annotated[int, readers.make_integer_reader(1, 10**9)] = 1
    ring_keys: tuple[str, ...] = attrs.field(default=(), repr=False)  # base64, GENERATED or PLAINTEXT
    ring_members: tuple[str, ...] = ()  # all nodes, as in --ring.join-members, which takes precedence
    experimental: bool = False  # draft challenges: dns-account-01, dns-persist-01
    server_managed_keys: bool = True  # false: requests without a CSR are rejected
    admin_key_downloads: bool = False  # true: administrators can download private keys; `init` writes true
    revoke_by_default: bool = False  # true: API updates and deletions that omit `revoke` revoke the old certificate
    test_copy: bool = False  # true: a read-only copy for testing a restore (domain/cluster/copy_mode.py)
    issuers_from_file_only: bool = False  # true: issuers and DNS credentials in storage are neither used nor accepted
    renewal_tests: bool = True  # test the renewal of each certificate once a day
    tlsa_check: bool = True  # compare TLSA records in DNS with certificates
    endpoint_networks: readers.EndpointNetworks = ()  # internal networks in which the server may check endpoints
    automatic_endpoints: bool = True  # monitor the names that agents have verified
    admin_lan_endpoints: bool = False  # true: administrators can confirm LAN addresses; `init` writes true
    endpoint_allow_public: bool = True  # false: only `endpoint_networks`
    endpoint_ca_bundle: CertificateFile = None  # PEM; trusted at endpoints beside the system's roots and private CAs
    # None: record the first download of each key by each credential. True: also count the other downloads.
    audit_key_reads: Annotated[bool | None, readers.read_boolean] = None
    crl_base_url: Annotated[str, readers.read_crl_base_url] = ""  # of the private CA's CRLs; empty: ui.external_url

    @property
    def administrators(self) -> tuple[ApiKey, ...]:
        """All API keys. A key that is in both `api_keys` and `api_key_hash` comes first with its purpose."""
        nameless = (ApiKey(hash=self.api_key_hash, purpose=""),) if self.api_key_hash else ()
        return (*self.api_keys, *nameless)


ACME, VAULT_PKI = ISSUER_TYPES = ("acme", "vault-pki")


@attrs.frozen(kw_only=True)
class IssuerConfig:
    """`issuer.<name>`: a CA, and our account there."""

    name: str
    # acme, or vault-pki: a role of the PKI engine in the storage itself (docs/certificates/own-ca.md).
    type: Annotated[str, readers.make_choice_reader(ISSUER_TYPES)] = ACME
    engine: VaultPath = "pki"  # vault-pki: where that engine is mounted
    role: StrippedString = ""  # vault-pki: the role that signs
    # With vault-pki, a name for the role.
    ca_dir_url: Annotated[str, readers.read_https_url] = attrs.field(
        default=attrs.Factory(lambda self: f"vault:{self.engine}/{self.role}", takes_self=True)
    )
    description: str = ""  # shown where users choose an issuer
    # Only for administrators, and for tokens and teams that name the issuer in their `issuers`.
    restricted: bool = attrs.field(default=attrs.Factory(lambda self: self.type == VAULT_PKI, takes_self=True))
    contact: str = ""  # an e-mail address, or several separated by commas
    eab: bool = False
    kid: StrippedString = ""
    hmac: Annotated[str, readers.read_base64url] = attrs.field(default="", repr=False)
    dns_challenge: str = ""
    http_challenge: str = attrs.field(default="", converter=to_stored_challenge_name)
    # See docs/certificates/http-01.md. None if nothing needs to be configured.
    http_challenge_config: HttpStoreConfig | None = None
    overall_request_limit: Count = 0  # maximum requests per second to this CA; 0: as many as the CA accepts
    certificate_timeout: Timeout = 30.0  # how long to wait for the certificate once the order is finalized
    unregister: bool = False
    ca_bundle: CertificateFile = None  # PEM; trusted for this CA beside the system's roots
    max_orders: Count = 0  # maximum concurrent orders; 0: adapted to the CA
    preferred_chain: str = ""  # common name of the issuer at the top of the preferred chain
    default_profile: StrippedString = ""  # the CA's profile if a request sets none; empty: the CA's own default
    default_key_type: Annotated[str, readers.read_key_type] = ""  # of new certificates that set none; empty: ec256
    default_days: Count = 0  # lifetime if a request sets none; 0: `max_days`, or else the CA's own default
    max_days: Count = 0  # longer requests are shortened to this lifetime; 0: only the CA's own limit applies
    fallback: tuple[str, ...] = ()  # issuers that take over while this one can't issue, in order of preference
    limits: CaRateLimits = (
        attrs.field(  # a preset's limits are estimates; limits that are set individually are enforced
            default=attrs.Factory(
                lambda self: get_rate_limit_preset(urlsplit(self.ca_dir_url).hostname or ""), takes_self=True
            )
        )
    )
    is_stored: bool = False  # from storage (config/stored_entries.py), not from the file
    ca_bundle_pem: str = attrs.field(default="", repr=False)  # of a stored issuer, in place of `ca_bundle`
    blocked_fallbacks: tuple[str, ...] = ()  # omitted from `fallback`, because they are restricted and this one is not

    def with_usable_fallbacks(self, all_issuers: Mapping[str, IssuerConfig]) -> IssuerConfig:
        """Return the issuer without the fallbacks that don't exist, or that would bypass a restriction."""
        existing = [name for name in self.fallback if name in all_issuers]
        blocked = tuple(name for name in existing if all_issuers[name].restricted and not self.restricted)
        usable = tuple(name for name in existing if name not in blocked)
        return attrs.evolve(self, fallback=usable, blocked_fallbacks=blocked)

    def choose_profile(self, requested_profile: str) -> str:
        """Return the profile to order for a certificate with this `profile`. Empty leaves the choice to the CA."""
        return requested_profile or self.default_profile

    @property
    def selects_challenge(self) -> bool:
        """Whether the default challenge depends on the DNS credentials that exist for a certificate's names."""
        return self.is_stored and self.type == ACME and not (self.dns_challenge or self.http_challenge)

    @property
    def can_use_builtin_http01(self) -> bool:
        """Whether this is an ACME issuer whose default challenge can be the built-in HTTP-01 responder."""
        return self.selects_challenge or (self.type == ACME and self.http_challenge == STORED_BUILTIN)

    @property
    def has_valid_contacts(self) -> bool:
        """Whether every contact looks like an e-mail address."""
        return all(all(address.partition("@")[::2]) for address in self.contacts)

    @property
    def contacts(self) -> tuple[str, ...]:
        """The e-mail addresses of `contact`, also where it is written as a CA wants it, with `mailto:`."""
        parts = (re.sub("^mailto:", "", part, flags=re.IGNORECASE) for part in re.split(r"[\s,;]+", self.contact))
        return tuple(part for part in parts if part)


@attrs.frozen(kw_only=True)
class DnsConfig:
    """How to query DNS: the `ACME_MANAGER_DNS_*` variables of the environment or `.env`, and `dns_zones`."""

    resolvers: tuple[tuple[str, int], ...] = ()  # addresses and ports; empty: /etc/resolv.conf
    timeout: float = 10.0
    propagation_wait: float = 0.0  # above 0: wait that long instead of checking
    ask_authoritative: bool = True
    ask_resolvers: bool = False
    follow_cname: bool = True
    authoritative_port: int = 53  # port of the zones' own name servers
    zones: Mapping[str, DnsZone] = attrs.field(factory=dict)  # exceptions for individual zones


@attrs.frozen(kw_only=True)
class AcmeServerConfig:
    """`acme_server`: where ACME clients reach this server, and the CA that their orders go to."""

    # https://HOST[:PORT], as clients reach it; all of its addresses begin with it. Empty: off.
    url: Annotated[str, _read_acme_server_url] = ""
    # The same on every node; by default all interfaces, with the port of `url`.
    listen_address: Annotated[str, _read_acme_listen_address] = attrs.field(
        default=attrs.Factory(lambda self: f":{urlsplit(self.url).port or 443}", takes_self=True)
    )
    issuer: str = ""  # for clients that use /acme/directory; empty: the first one in the file
    certificate_issuer: str = ""  # for the server's own certificate; empty: the same
    approval: bool = False  # clients without an ACME key can register, and wait for an administrator's approval
    # Seconds that a client's request waits for its certificate.
    longest_wait: Annotated[float, readers.make_seconds_reader(0, 60)] = 20.0

    @property
    def host(self) -> str:
        """The name or address in `url`."""
        return urlsplit(self.url).hostname or ""


def _read_acme_server_url(value: Any) -> str:
    url = str(readers.read_https_url(value)).rstrip("/")
    parts = urlsplit(url)
    if parts.scheme != "https" or parts.path or parts.query or parts.fragment:
        raise ValueError("must be an https URL without a path, like https://acme.example.com:8443")
    return url


def _read_acme_listen_address(value: Any) -> str:
    text = readers.read_nonempty_string(value)
    host, colon, port = text.rpartition(":")
    if not colon or (":" in host and not host.endswith("]")):
        raise ValueError("must be an address with a port, like :8443 or 192.0.2.1:8443")
    readers.parse_port(port)
    return text


_EMPTY_KEY_HASHES = frozenset(  # of an unset variable, after `printf` or `echo`
    hashlib.new(algorithm, key, usedforsecurity=False).hexdigest()
    for algorithm in ("sha1", "sha256")
    for key in (b"", b"\n")
)
ENV_REFERENCE_PREFIX = "env:"
CRITICAL_ONLY = "critical"
MIN_SEVERITIES = ("warning", CRITICAL_ONLY)
CONTACT_PLACEHOLDER = "{contact}"
_RECEIVER_URL_HINT = (
    "an Apprise URL like mailtos://…, or a reference to the URL: env:NAME, file:/PATH or vault:PATH#FIELD"
)
_SOURCE_PREFIXES = ("file:", "vault:")


@attrs.frozen(kw_only=True)
class NotificationReceiver:
    """`common.notifications[]`. `to` and `signing_secret` are values, or say where these are stored."""

    name: NonEmptyString
    # An Apprise URL; with a signing secret, that of a webhook.
    to: Annotated[str | SecretSource, _read_receiver_address] = attrs.field(repr=False)
    # As in Standard Webhooks: whsec_….
    signing_secret: Annotated[str | SecretSource, _read_value_or_secret_source] = attrs.field(default="", repr=False)
    owners: StringList = ()  # globs of the owners whose alerts it receives; empty: the alerts for administrators
    min_severity: Annotated[str, readers.make_choice_reader(MIN_SEVERITIES)] = "warning"  # of the alerts it receives
    quiet_hours: Spans = ()  # when it receives nothing (domain/renewal/calendar.py)
    timezone: TimeZone = "UTC"  # of its quiet hours and of its digest
    after: Duration = 900.0  # seconds that an alert must stay active before it is sent
    digest: bool = False  # whether it gets a summary of each month
    teams: bool = False  # send each team its own alerts; `to` then contains CONTACT_PLACEHOLDER in place of the address
    contact: str = ""  # the contact address of the team, in the copy of the receiver that is made for that team


def _read_value_or_secret_source(value: Any) -> str | SecretSource:
    text = readers.read_nonempty_string(value)
    if text.startswith(_SOURCE_PREFIXES):
        return read_secret_source(text)
    if text.startswith(ENV_REFERENCE_PREFIX) and not re.fullmatch(
        r"[A-Za-z_][A-Za-z0-9_]*", text.removeprefix(ENV_REFERENCE_PREFIX)
    ):
        raise ValueError("must have the name of a variable after env:, like env:OPERATIONS_URL")
    return text


def _read_receiver_address(value: Any) -> str | SecretSource:
    address = _read_value_or_secret_source(value)
    if isinstance(address, str) and "://" not in address and not address.startswith(ENV_REFERENCE_PREFIX):
        raise ValueError(f"must be {_RECEIVER_URL_HINT}")
    return address


_TLS_SECRET_DESCRIPTION = (
    "32 random bytes in base64, the same on every node (generate them with `openssl rand -base64 32`)"  # noqa: S105 words
)
MISSING_TLS_SECRET_MESSAGE = f"is missing: {_TLS_SECRET_DESCRIPTION}"
_TLS_SECRET_BYTES = 32


@attrs.frozen(kw_only=True)
class TlsConfig:
    """`tls`: the TLS settings of the API, the same on every node. Without a secret and without files, TLS is off."""

    # The server's own key and CA are derived from this secret.
    secret: Annotated[bytes, _read_tls_secret] = attrs.field(default=b"", repr=False)
    # The names at which the API is reached. The server orders a certificate for them.
    names: Annotated[tuple[str, ...], read_server_names] = ()
    issuer: str = ""  # the issuer of that certificate; empty: the first issuer in the file
    cert_file: Path | None = None  # an existing certificate, used instead of an ordered certificate
    key_file: Path | None = None
    client_ca_file: Path | None = None  # require client certificates issued by these CAs
    allow_plain_http: bool = False  # serve requests without TLS, too

    @property
    def is_enabled(self) -> bool:
        """Whether the API speaks TLS."""
        return bool(self.secret or self.cert_file)

    @property
    def orders(self) -> bool:
        """True if the server orders its own certificate, which it does not if `cert_file` is set."""
        return bool(self.names and not self.cert_file)

    @property
    def server_name(self) -> str:
        """The host in links to this server: the first DNS name without a wildcard, or else the first IP address."""
        hosts = (name for name in self.names if not name.startswith("*"))
        return min(hosts, key=lambda host: parse_identifier(host).type is IdentifierType.IP, default="")

    def apply_server_name(self, url: str) -> str:
        """Return a node's HTTPS URL with `server_name` as its host. The port stays."""
        parts = urlsplit(url)
        if parts.scheme != "https" or not self.server_name:
            return url
        return parts._replace(netloc=join_host_port(self.server_name, parts.port or 443).removesuffix(":443")).geturl()

    def with_flags(self, flags: Flags) -> TlsConfig:
        """Return these settings with the overrides from the command line."""
        settings = self
        if flags.tls_cert_file or flags.tls_key_file:
            settings = attrs.evolve(
                settings, cert_file=_optional_path(flags.tls_cert_file), key_file=_optional_path(flags.tls_key_file)
            )
        return attrs.evolve(
            settings, client_ca_file=_optional_path(flags.tls_client_ca_file) or settings.client_ca_file
        )


def _optional_path(text: str) -> Path | None:
    return Path(text) if text else None


def _read_tls_secret(value: Any) -> bytes:
    secret = decode_base64_or_empty(readers.read_stripped_string(value))
    if len(secret) != _TLS_SECRET_BYTES:
        raise ValueError(f"must be {_TLS_SECRET_DESCRIPTION}")
    return secret


def read_server_names(value: Any) -> tuple[str, ...]:
    """Read domains and addresses, also as parts of URLs."""
    try:
        return tuple(
            dict.fromkeys(
                parse_identifier(clean_pasted_name(readers.read_nonempty_string(entry))).value
                for entry in readers.read_list(value)
            )
        )
    except InvalidRequest as error:
        raise ValueError(f"must be domains and IP addresses: {error.__cause__}") from None


@attrs.frozen(kw_only=True)
class Config:
    """A complete configuration: `config.yml` and the environment it was read with."""

    common: CommonConfig
    issuers: Mapping[str, IssuerConfig]
    vault: VaultConfig  # where storage is, also if it is embedded
    embedded: EmbeddedConfig | None = None
    dns: DnsConfig = attrs.field(factory=DnsConfig)
    dns_credentials: Mapping[str, DnsCredentials] = attrs.field(factory=dict)
    ui: UiConfig = attrs.field(factory=UiConfig)
    acme_server: AcmeServerConfig = attrs.field(factory=AcmeServerConfig)
    tls: TlsConfig = attrs.field(factory=TlsConfig)
    backup: BackupConfig = attrs.field(factory=BackupConfig)
    environ: Mapping[str, str] = attrs.field(factory=dict, repr=False)  # process environment, then `.env`
    referenced_secrets: Mapping[SecretReference, str] = attrs.field(factory=dict, repr=False, eq=False)  # with values
    config_file: str = attrs.field(default="config.yml", eq=False)  # as advice names the file
    env_file: str = attrs.field(default="the server's environment", eq=False)  # the path, if `.env` exists
    digest: str = attrs.field(default="", eq=False)  # SHA-256 of the file in hex, without the secret ID and API keys
    warnings: tuple[ValidationError, ...] = attrs.field(default=(), eq=False)  # missing or damaged files
    exposed_files: tuple[ValidationError, ...] = attrs.field(default=(), eq=False)  # config/warnings.py

    @property
    def contact(self) -> str:
        """The contact address of the first issuer that has a contact, or an empty string."""
        return next((issuer.contact for issuer in self.issuers.values() if issuer.contact), "")

    @property
    def crl_base_url(self) -> str:
        """The URL of this server in the CRL distribution points of the private CA; empty if they are left out."""
        url = self.common.crl_base_url or self.ui.external_url
        return url if url.isascii() else ""  # a certificate can't contain other characters in a URL

    @property
    def admin_lockout_error(self) -> ValidationError | None:
        """An error if nobody can log in as an administrator, otherwise None."""
        admin_hashes = {api_key.hash for api_key in self.common.administrators if not api_key.read_only}
        if admin_hashes - _EMPTY_KEY_HASHES or (self.ui.oidc and self.ui.oidc.admin_groups):
            return None
        setting = "common.api_key_hash" if self.common.api_key_hash else "common.api_keys"
        problem = "has only the hash of an empty key" if admin_hashes else "is missing"
        return ValidationError(
            setting,
            f"{problem}: nobody can log in as an administrator. Create an API key with `acme-manager-server api-key`",
        )


def _read_issuer_section(raw: Any, read_section: Reader) -> Any:
    """Read an issuer. `http_challenge_config` depends on `http_challenge`, so its reader gets both values."""
    key = "http_challenge_config"
    if isinstance(raw, dict) and not is_unset(raw.get(key)):
        raw = {**raw, key: (raw.get("http_challenge"), raw[key])}
    return read_section(raw)


def _read_rate_limits_section(raw: Any, read_section: Reader) -> CaRateLimits:
    """Read the name of a preset, or a mapping with a preset and figures that override it."""
    if isinstance(raw, str):
        return RATE_LIMIT_PRESETS[readers.make_choice_reader(RATE_LIMIT_PRESETS)(raw)]
    if not isinstance(raw, dict):
        raise ValueError(
            f"must be a preset ({', '.join(RATE_LIMIT_PRESETS)}) or a mapping, not {readers.describe_value_type(raw)}"
        )
    limits = read_section(raw)
    overrides = {name: getattr(limits, name) for name, value in raw.items() if not is_unset(value)}
    return attrs.evolve(RATE_LIMIT_PRESETS[limits.preset], **overrides)


register_section(DnsCredentials, hidden_fields={"name", "is_stored"})
register_section(DnsZone, hidden_fields={"name"})
register_section(NotificationReceiver, hidden_fields={"contact"})
register_section(
    IssuerConfig,
    readers={"http_challenge_config": read_http_store_config},
    hidden_fields={"name", "is_stored", "ca_bundle_pem", "blocked_fallbacks"},
    wrapper=_read_issuer_section,
)
register_section(
    CaRateLimits,
    readers={
        "preset": readers.make_choice_reader(RATE_LIMIT_PRESETS),
        **dict.fromkeys(RateLimitKind, readers.read_rate_limit),
        "renewals_exempt": readers.make_choice_reader(RenewalExemption),
    },
    wrapper=_read_rate_limits_section,
)
register_required_keys(
    {
        "hash": "the SHA-256 of the API key as 64 hex digits: printf %s KEY | sha256sum",
        "purpose": "the holder or purpose of the API key, like 'Anna, laptop'",
        "provider": "the name of the DNS provider that these credentials are for, like cloudflare",
        "preset": f"the preset whose rate limits you want to adjust, one of {', '.join(RATE_LIMIT_PRESETS)}",
        "to": _RECEIVER_URL_HINT,
    }
)

"""The sections of `client-config.yml`. Fields are named like their keys, and their comments document them.

The Go original's keys keep their names, defaults and meaning. Below are the parsers for single values, as in
config/readers.py.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Mapping, Sequence
from functools import cached_property
from operator import attrgetter
from pathlib import Path
from typing import Annotated, Any

import attrs
import msgspec
from msgspec.structs import asdict

from acme_manager.common.config import readers
from acme_manager.common.config.schema import register_required_keys, register_section
from acme_manager.common.config.vault import VaultConfig
from acme_manager.common.errors import InvalidRequest
from acme_manager.common.tls_probe.target import parse_probe_target
from acme_manager.domain.certificates.certificate import (
    AGENT_SETTINGS,
    Certificate,
    CertificateParams,
    certificate_from_json,
)
from acme_manager.domain.certificates.keys import parse_key_type
from acme_manager.domain.certificates.labels import parse_labels
from acme_manager.domain.certificates.names import (
    clean_pasted_name,
    clean_pasted_names,
    parse_identifier,
    parse_san,
    parse_san_leniently,
)
from acme_manager.domain.hosts.host_report import validate_host_name
from acme_manager.domain.hosts.key_exchange import CsrRequest
from acme_manager.domain.hosts.report_limits import MAX_PENDING_TIME
from acme_manager.domain.targets.catalogue import load_targets, require_target
from acme_manager.domain.targets.model import TargetGroup
from acme_manager.domain.times import parse_setting_duration

FILE_REFERENCE_PREFIX = "file:"  # marks a value in `env` as the path of a file that contains the value
MODE_SETTINGS = ("certificate_dir_perm", "certificate_file_perm", "certificate_keyfile_perm")
REQUEST_SETTINGS = frozenset({*AGENT_SETTINGS, "device_key"} - {"bundle"})  # not allowed with `install`
OWNERSHIP_SETTINGS = ("owner", "group")
_INVALID_MODE_MESSAGE = "must be an octal mode with three digits, like 0600 or 640"
_MODES_WRITTEN_AS_DECIMAL = {
    0o400, 0o440, 0o444, 0o500, 0o550, 0o555, 0o600, 0o640, 0o644, 0o660, 0o664, 0o666,
    0o700, 0o710, 0o711, 0o750, 0o751, 0o755, 0o770, 0o771, 0o775, 0o777,
}  # fmt: skip
"""YAML writers turn 0640 into the number 416. None of these numbers is a mode that people write."""

DEFAULT_KEY_TYPE = "ec256"  # of an entry without `key_type`


class ListedCertificate(Certificate, frozen=True, kw_only=True):
    """A certificate in the server's list.

    `new_key_wanted` is True if a bulk operation replaces the key, so the agent must generate a new one.
    `granted_as` is the identity under which the token was granted the certificate, if the identity has changed since.
    `is_key_holder` is True if this host holds the key, and `csr_request` is the CSR that the server wants from it.
    `renewal_due` is the time of the next renewal, which starts with its date; empty if no renewal is planned.
    """

    new_key_wanted: bool = False
    renewal_due: str = ""
    granted_as: str = ""
    is_key_holder: bool = False
    csr_request: CsrRequest | None = None

    @classmethod
    def of(cls, document: Mapping[str, Any]) -> ListedCertificate:
        """Parse one entry of the server's certificate list."""
        certificate = certificate_from_json(document)
        renewal = document.get("renewal")
        if not isinstance(renewal, Mapping):  # the Go program has no plan, and renews on the stored date
            renewal = {"due": certificate.renewal_date}
        return cls(
            **asdict(certificate),
            new_key_wanted=renewal.get("new_key_wanted") is True,
            renewal_due=str(renewal.get("due") or ""),
            granted_as=document.get("granted_as") or "",
            is_key_holder=document.get("is_key_holder") is True,
            csr_request=msgspec.convert(document["csr_request"], CsrRequest) if "csr_request" in document else None,
        )


class CertificateFileFormat(enum.StrEnum):
    """Formats that a certificate can be written in, besides its PEM files."""

    FULLCHAIN = "fullchain"  # certificate and chain
    COMBINED = "combined"  # key, certificate and chain in one file, as HAProxy expects it
    PKCS12 = "pkcs12"
    JKS = "jks"
    DER = "der"


class KeyFormat(enum.StrEnum):
    """Formats of a private key in PEM."""

    PKCS8 = "pkcs8"  # all that Java reads
    TRADITIONAL = "traditional"  # PKCS#1 for RSA, SEC 1 for ECDSA


class KeyRenewal(enum.StrEnum):
    """Whether the private key is kept or replaced when a certificate is reissued."""

    KEEP = "keep"  # as in the Go original, and as DANE's TLSA records require
    RENEW = "renew"


@attrs.frozen(kw_only=True)
class CertificateExport:
    """`certificate[].exports[]`: a folder with the certificate's files for one service on this host."""

    folder: Annotated[Path, _parse_export_folder]
    service: Annotated[str, parse_service_name] = ""  # the service's name; empty: derived from the folder
    formats: Annotated[tuple[CertificateFileFormat, ...], _parse_file_formats] = ()  # besides key and full chain
    format_password: str = attrs.field(default="", repr=False)
    owner: str = ""
    group: str = ""  # may read the key
    post_cmd_run: str = ""  # after the files in the folder have changed
    check: Annotated[str, parse_check_addresses] = ""


@attrs.frozen(kw_only=True)
class TrustExport:
    """`trust_exports[]`: a folder with an issuer's roots and CRLs, for one service that checks client certificates."""

    issuer: Annotated[str, _parse_path_safe_name]
    target: Annotated[str, _parse_trust_target]
    service: Annotated[str, parse_service_name] = attrs.Factory(attrgetter("target"), takes_self=True)
    folder: Annotated[Path, _parse_export_folder]
    post_cmd_run: str = ""  # after a change of the files that the service does not notice

    @property
    def key(self) -> str:
        """The key of the service's state, like `LocalService.key`."""
        return str(self.folder)

    @property
    def name(self) -> str:
        """The name for people and commands, which differs from that of the service's own certificate."""
        return f"{self.service}-clients"

    @property
    def identity(self) -> str:
        """The identity of the issuer's trust files."""
        return trust_files_identity(self.issuer)

    @property
    def rereads_crls(self) -> bool:
        """Whether the service loads new CRLs without its hook."""
        return require_target(self.target).rereads_crls


@attrs.frozen(kw_only=True)
class ConfiguredCertificate(CertificateParams):
    """`certificate[]`: a certificate that this host needs, with its request fields and installation settings."""

    domain: Annotated[str, _parse_domain]
    issuer: Annotated[str, _parse_path_safe_name]
    # The certificate that the host only installs; empty: the entry requests a certificate.
    install: Annotated[str, _parse_certificate_reference] = ""
    formats: Annotated[tuple[CertificateFileFormat, ...], _parse_file_formats] = ()
    format_password: str = attrs.field(default="", repr=False)  # for PKCS#12 and JKS
    format_alias: str = ""  # the entry's name in PKCS#12 and JKS; empty: the domain
    pkcs12_legacy: bool = False  # encrypt with 3DES and SHA-1, for Windows Server 2016 and older devices
    # None: an existing file keeps its format, a new one is PKCS#8.
    key_format: Annotated[KeyFormat | None, readers.make_choice_reader(KeyFormat)] = None
    # None keeps a key that the agent generated. An explicit KEEP also asks the server to keep a key that it generated.
    key_renewal: Annotated[KeyRenewal | None, readers.make_choice_reader(KeyRenewal)] = None
    owner: str = ""  # of the files, a name or a number; empty: existing files keep theirs
    group: str = ""
    # host:port[/protocol] that should serve it after the post command; several have blanks between them.
    check: Annotated[str, parse_check_addresses] = ""
    post_cmd_run: str = ""  # after this certificate has changed, in addition to common.post_cmd_run
    service: Annotated[str, parse_service_name] = ""  # the service's name; empty: derived from the hook
    rollback: bool = False  # return to the previous version if the post command fails
    allow_in_use: bool = False  # change the names or the issuer even if that harms another holder
    exports: tuple[CertificateExport, ...] = ()
    destinations: tuple[str, ...] = ()  # get it one after the other, by their names
    device_key: bool = False  # its only destination makes the key, which never leaves it

    @property
    def identity(self) -> str:
        """The name of the entry and its files: the value of `install`, the name, or issuer and domain."""
        return self.install or self.name or f"{self.issuer}/{self.domain}"

    @property
    def file_bundle(self) -> bool | None:
        """Whether the certificate file includes the chain; None: as on the server.

        `bundle: false` in a pull-only agent's request has never removed a chain, on which services may depend.
        """
        return True if self.install and self.bundle else None

    @property
    def check_addresses(self) -> list[str]:
        """The addresses in `check` of the entry and of its exports."""
        checks = (self.check, *(export.check for export in self.exports))
        return list(dict.fromkeys(address for check in checks for address in check.split()))

    @property
    def alias(self) -> str:
        """The entry's name in PKCS#12 and JKS."""
        return self.format_alias or self.domain


@attrs.frozen(kw_only=True)
class InstallEntry(ConfiguredCertificate):
    """An entry that is written with `install`. Each run fills in the issuer and names; see `state.matching`."""

    domain: str = ""
    issuer: str = ""
    sets_bundle: bool = False

    @property
    def file_bundle(self) -> bool | None:
        """Whether the certificate file includes the chain; None: as on the server."""
        return self.bundle if self.sets_bundle else None


@attrs.frozen(kw_only=True)
class Destination:
    """`destinations[]`: a device or service without an agent, to which a program deploys certificates."""

    name: Annotated[str, _parse_destination_name]
    program: Annotated[str, _parse_deployment_program]  # the name of one that is shipped, or an absolute path
    checksum: readers.Checksum = ""  # SHA-256 in hex, for a path
    env: Mapping[str, str] = attrs.field(factory=dict, repr=False)  # `file:/path` stands for a file's content
    check: Annotated[str, _make_reader_from_api_parser(parse_probe_target)] = (
        ""  # host:port[/protocol] that should serve what was delivered
    )
    apply_within: Annotated[float, _parse_apply_within] = 0.0  # seconds until `check` must show a delivery
    timeout: readers.Timeout = 300.0
    user: readers.NonEmptyString = ""  # to run as; empty: the agent's

    @property
    def files(self) -> Sequence[Path]:
        """The files that contain values for `env`, such as passwords."""
        return [
            Path(value.removeprefix(FILE_REFERENCE_PREFIX))
            for value in self.env.values()
            if value.startswith(FILE_REFERENCE_PREFIX)
        ]


@attrs.frozen(kw_only=True)
class CommonSection:
    """`common`: settings that apply to all certificates of this agent."""

    cert_days: Annotated[int, _parse_days] = 0
    cert_days_renewal: Annotated[str, readers.read_renewal_window] = "20-30"
    certificate_backup: bool = False  # store certificate and key in Vault
    certificate_deploy: bool = False  # install files on this host
    certificate_dir: readers.Folder = None
    # Without these modes, existing files and folders keep theirs, and new ones get 0600 and 0700.
    certificate_dir_perm: Annotated[int | None, _parse_octal_mode] = None
    certificate_file_perm: Annotated[int | None, _parse_octal_mode] = None
    certificate_keyfile_perm: Annotated[int | None, _parse_octal_mode] = None
    certificate_file_ext: Annotated[str, _parse_file_extension] = ".crt"
    certificate_keyfile_ext: Annotated[str, _parse_file_extension] = ".key"
    certificate_ca_file_ext: Annotated[str, _parse_file_extension] = ".ca.crt"
    certificate_plain_files: bool = False  # install plain files instead of links
    certificate_keyfile_no_generate: bool = False  # the key must already exist
    certificate_timeout: readers.Timeout = 270.0  # seconds for a request that waits for the CA
    # Issuers whose own CA services here shall know (docs/certificates/private-ca.md).
    trust: Annotated[tuple[str, ...], _parse_issuer_names] = ()
    look: bool = True  # the earlier name of the next two settings, and their default
    verify: bool = attrs.Factory(attrgetter("look"), takes_self=True)  # check what the services of this host serve
    discover: bool = attrs.Factory(attrgetter("look"), takes_self=True)  # report unmanaged certificates
    endpoint_networks: readers.EndpointNetworks = ()  # in which the agent checks the endpoints that are assigned to it
    reload: bool = False  # reload services that still serve an old certificate, if systemd can
    cmd_enabled: bool = False
    cmd_shell: bool = False  # run commands with /bin/sh instead of as an argument list
    pre_cmd_run: str = ""
    pre_cmd_timeout: readers.Timeout = 60.0
    post_cmd_run: str = ""
    post_cmd_timeout: readers.Timeout = 60.0
    revoke_on_update: bool = False
    revoke_on_delete: bool | None = None  # None: revoke only a private CA's certificates that can log in as a client
    delay_before_delete: Annotated[float, _parse_delay_seconds] = 0.0  # seconds
    http_client_retry_max: readers.Count = 4
    http_client_retry_wait_min: readers.RetryDelay = 1.0
    http_client_retry_wait_max: readers.RetryDelay = 30.0
    http_client_retry_status_code: Annotated[tuple[int, ...], _parse_http_error_statuses] = ()
    http_client_debug: bool = False


@attrs.frozen(kw_only=True)
class RefusedEntries:
    """The entries that the agent leaves as they are, each with the reason: a setting would not work as written."""

    all_certificates: str = ""  # including those that are installed without an entry
    certificates: Mapping[str, str] = attrs.field(factory=dict)  # by identity
    exports: Mapping[str, str] = attrs.field(factory=dict)  # by folder, including `trust_exports`
    destinations: Mapping[str, str] = attrs.field(factory=dict)  # by name

    def get_certificate_reason(self, identity: str) -> str:
        """Return why a certificate is refused; empty if it isn't."""
        return self.certificates.get(identity) or self.all_certificates

    def get_delivery_reason(self, identity: str, destination_name: str) -> str:
        """Return why a certificate's delivery to a destination is refused; empty if it isn't."""
        return self.get_certificate_reason(identity) or self.destinations.get(destination_name, "")


@attrs.frozen(kw_only=True)
class AgentConfig:
    """The complete contents of `client-config.yml`."""

    common: CommonSection = attrs.field(factory=CommonSection)
    certificates: tuple[ConfiguredCertificate, ...] = ()
    vault: VaultConfig | None = None
    destinations: Mapping[str, Destination] = attrs.field(factory=dict)  # by name
    trust_exports: tuple[TrustExport, ...] = ()
    installs_all: bool = False  # also install the readable certificates that have no entry
    refused: RefusedEntries = attrs.field(factory=RefusedEntries, eq=False)

    def as_pull_only(self) -> AgentConfig:
        """Apply `--client.pull-only`: the host installs every entry, and everything else that its token can read."""
        entries = tuple(
            entry if entry.install == entry.identity else attrs.evolve(entry, install=entry.identity)
            for entry in self.certificates
        )
        return attrs.evolve(self, certificates=entries, installs_all=True)

    def only_installs(self, identity: str) -> bool:
        """Return whether the host installs this certificate as the server has it, and never changes it there."""
        entry = self.certificates_by_identity.get(identity)
        return bool(entry.install) if entry else self.installs_all

    @property
    def installs_any(self) -> bool:
        """Whether the host installs any certificate that it does not request."""
        return self.installs_all or any(entry.install for entry in self.certificates)

    @property
    def requests_nothing(self) -> bool:
        """Whether the host installs certificates, but requests none."""
        return self.installs_any and all(entry.install for entry in self.certificates)

    @cached_property
    def certificates_by_identity(self) -> Mapping[str, ConfiguredCertificate]:
        """The certificates by identity."""
        return {certificate.identity: certificate for certificate in self.certificates}

    @cached_property
    def trust_exports_by_key(self) -> Mapping[str, TrustExport]:
        """The services that check client certificates, by key."""
        return {export.key: export for export in self.trust_exports}

    @property
    def trusted_issuers(self) -> Sequence[str]:
        """The issuers whose roots and CRLs this host needs."""
        return [*self.common.trust, *(export.issuer for export in self.trust_exports)]


def trust_files_identity(issuer: str) -> str:
    """Return the identity of an issuer's trust files. No certificate has it, because domains are in lower case."""
    return f"{issuer}/CA"


def get_certificate_names(certificate: ConfiguredCertificate | Certificate) -> frozenset[str]:
    """Return the domain and all subject alternative names of a certificate."""
    return parse_san_leniently(f"{certificate.domain},{certificate.san}")


def parse_unquoted_file_mode(text: str) -> str:
    """Return the octal mode that an unquoted YAML number stands for: `0640`, `640` and `416` all give `0640`."""
    is_plain_decimal = text.isdecimal() and not text.startswith("0")
    if is_plain_decimal and int(text) in _MODES_WRITTEN_AS_DECIMAL:
        return f"{int(text):04o}"
    if is_plain_decimal and set(text) & {"2", "3"}:  # write without read, as in 402, is never an intended mode
        raise ValueError(_INVALID_MODE_MESSAGE)
    return f"{_parse_octal_mode(text):04o}"


def _parse_octal_mode(value: Any) -> int:
    """Read an octal mode: `0600`, `600` or `0o600`."""
    if isinstance(value, str) and (match := re.fullmatch("(?:0o|0*)([0-7]{3})", value)):
        return int(match[1], 8)
    raise ValueError(_INVALID_MODE_MESSAGE)


def _parse_file_extension(value: Any) -> str:
    if "/" in readers.read_nonempty_string(value):
        raise ValueError("must be a file name extension without slashes, like .crt")
    return str(value)


def _parse_path_safe_name(value: Any) -> str:
    """Read a name that becomes part of paths and URLs."""
    if re.search(r"[/\\\x00-\x1f]", readers.read_nonempty_string(value)) or ".." in value or value == ".":
        raise ValueError("must be a name without slashes or '..': it is part of file names")
    return str(value)


def _parse_certificate_reference(value: Any) -> str:
    """Read a certificate's name, domain, `issuer/domain` or ID, which becomes part of paths."""
    try:
        return "/".join(map(_parse_path_safe_name, readers.read_nonempty_string(value).split("/", 2)))
    except ValueError:
        raise ValueError("must be a certificate's name or ID, such as 'www' or 'web/www'") from None


def _make_reader_from_api_parser(parse: Any) -> readers.Reader:
    """Turn one of the API's parsers into a reader: the server will apply the same rules to the request."""

    def validate_text(value: Any) -> str:
        try:
            parse(readers.read_string(value))
        except InvalidRequest as error:
            raise ValueError(str(error)) from None
        return str(value)

    return validate_text


def _parse_domain(value: Any) -> str:
    """Return a domain in the server's spelling: in lower case, and in ASCII."""
    try:
        return parse_identifier(clean_pasted_name(readers.read_string(value))).value
    except InvalidRequest as error:
        raise ValueError(str(error)) from None


def _parse_san_list(value: Any) -> str:
    """Return the names separated by commas only, which servers of all releases can parse."""
    text = ",".join(readers.read_string_list(value)) if isinstance(value, list) else readers.read_string(value)
    names = clean_pasted_names(text)
    _make_reader_from_api_parser(parse_san)(names)
    return names


def parse_check_addresses(value: Any) -> str:
    """Parse `check` addresses, given as a list or separated by commas or spaces."""
    if not isinstance(value, list):
        value = [value] if "-----" in readers.read_string(value) else re.split(r"[\s,]+", value.strip())
    return " ".join(map(_make_reader_from_api_parser(parse_probe_target), value))


def _parse_file_formats(value: Any) -> tuple[CertificateFileFormat, ...]:
    unknown = [name for name in readers.read_list(value) if name not in set(CertificateFileFormat)]
    if unknown:
        raise ValueError(f"may only contain {', '.join(CertificateFileFormat)}")
    return tuple(dict.fromkeys(CertificateFileFormat(name) for name in value))


def _parse_export_folder(value: Any) -> Path:
    folder = readers.read_absolute_path(value)
    if ".." in folder.parts:
        raise ValueError("must be a path without '..'")
    return folder


def _parse_trust_target(value: Any) -> str:
    target_ids = [target.id for target in load_targets(TargetGroup.TRUST)]
    if value not in target_ids:
        raise ValueError(f"must be one of {', '.join(target_ids)}")
    return str(value)


def parse_service_name(value: Any) -> str:
    """Parse the name of a service on this host, which may be that of a container or a systemd unit."""
    if not re.fullmatch(r"\w[\w.@:-]{0,99}", readers.read_nonempty_string(value), re.ASCII):
        raise ValueError("must be a name like 'wiki', with up to 100 letters, digits and the characters . _ @ : -")
    return str(value)


def _parse_destination_name(value: Any) -> str:
    """Parse a destination's name. It follows the rules for host names, because it is reported like a host."""
    try:
        validate_host_name(readers.read_nonempty_string(value))
    except InvalidRequest:
        raise ValueError("may only contain letters, digits and the characters '.', '_', ':', '-'") from None
    return str(value)


def _parse_deployment_program(value: Any) -> str:
    """Parse the absolute path of a program, or the name of a built-in program."""
    from acme_manager.common.plugin_runner import locate_shipped_plugin  # noqa: PLC0415 most hosts have no destination

    if "/" in readers.read_nonempty_string(value):
        return str(readers.read_absolute_path(value))
    try:
        locate_shipped_plugin(f"destinations/{value}")
    except FileNotFoundError:
        built_in_names = sorted(program.name for program in locate_shipped_plugin("destinations/ssh").parent.iterdir())
        raise ValueError(f"must be one of {', '.join(built_in_names)}, or the absolute path of a program") from None
    return str(value)


def _parse_apply_within(value: Any) -> float:
    seconds = readers.read_duration(value)
    if seconds >= MAX_PENDING_TIME.total_seconds():
        raise ValueError(f"must be less than {MAX_PENDING_TIME.days} days, so that a failure is reported in time")
    return seconds


def _parse_issuer_names(value: Any) -> tuple[str, ...]:
    return tuple(map(_parse_path_safe_name, readers.read_string_list(value)))


def _parse_delay_seconds(value: Any) -> float:
    delay = parse_setting_duration(readers.read_string(value))
    if delay < 0:
        raise ValueError("must not be negative: use a duration like 12h or 7d")
    return delay


def _parse_http_error_statuses(value: Any) -> tuple[int, ...]:
    return tuple(map(readers.make_integer_reader(400, 599), readers.read_list(value)))


_parse_days = readers.make_integer_reader(0, 2**31 - 1)
register_section(
    ConfiguredCertificate,
    readers={
        "name": _parse_path_safe_name,
        "san": _parse_san_list,
        "days": _parse_days,
        "renewal_days": readers.read_renewal_window,
        "key_type": _make_reader_from_api_parser(parse_key_type),
        "labels": _make_reader_from_api_parser(parse_labels),
    },
    hidden_fields=attrs.fields_dict(CertificateParams).keys() - AGENT_SETTINGS,  # the agent creates its own CSRs
)
register_section(InstallEntry, hidden_fields=attrs.fields_dict(CertificateParams).keys() - {"bundle"} | {"sets_bundle"})
register_required_keys(
    {
        "domain": "the main domain name of the certificate",
        "folder": "the absolute path of a folder",
        "issuer": "the name of an issuer on the server",
        "program": "the name of a built-in deployment program such as ssh, or the absolute path of your own program",
        "target": "the kind of service, such as openvpn",
    },
)

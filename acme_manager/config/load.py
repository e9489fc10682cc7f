"""Loads a configuration, at the start and while the server runs: completely or not at all, with all errors at once."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import attrs

from acme_manager.config import dotenv, plugins, readers
from acme_manager.config.document import Reading, Steps, read_document
from acme_manager.config.embedded import SERVER_ROLE, EmbeddedConfig, find_secret, read_previous
from acme_manager.config.embedded import VARIABLE as STORAGE_SECRET
from acme_manager.config.environment import read_dns, unusable_roots, with_vault_address, with_vault_variables
from acme_manager.config.flags import Flags
from acme_manager.config.http_stores import NEEDED
from acme_manager.config.model import (
    ACME,
    AUTO,
    NO_SECRET,
    PLAINTEXT,
    VAULT_PKI,
    AcmeServerConfig,
    Common,
    Config,
    DnsCredentials,
    DnsZone,
    IssuerConfig,
    TlsConfig,
    UiConfig,
    VaultConfig,
    zone_name,
)
from acme_manager.config.readers import certificates, kind_of
from acme_manager.config.schema import Problem, structure, unknown_key
from acme_manager.config.warnings import SERVICE, exposed, has_secrets, in_curly_quotes, objections, trusted_files
from acme_manager.domain.confusables import did_you_mean
from acme_manager.domain.encoding import from_base64
from acme_manager.errors import Complaint, ConfigInvalid
from acme_manager.util.files import unreadable

T = TypeVar("T", bound=attrs.AttrsInstance)

_SECTIONS = ("common", "issuer", "storage", "dns_credentials", "dns_zones", "ui", "acme_server", "tls")


def load(
    config_path: str | Path, environ: Mapping[str, str], *, allow_unverified_plugins: bool = False, strict: bool = False
) -> Config:
    """Read `config.yml` and the settings in variables. Raises ConfigInvalid with all errors.

    A plugin whose file has changed, and a missing file with CAs, are errors only if `strict`: a server starts without
    them. This only reads files.
    """
    reading = _Reading(read_document(Path(config_path), "config-path"))
    top = reading.known((), reading.document.content, _SECTIONS)
    check = partial(_check_common, allow_unverified_plugins=allow_unverified_plugins, strict=strict)
    common = reading.section(("common",), top.get("common"), Common, check)
    listed = top.get("issuer")
    if listed is None or listed == {}:
        reading.complain(
            ("issuer",),
            "is empty: configure at least one CA in this section, for example letsencrypt with its 'ca_dir_url'",
        )
    others = listed if isinstance(listed, dict) else {}
    issuers = _named(reading, "issuer", listed, IssuerConfig, lambda name, raw: _check_issuer(name, raw, others))
    unused: list[Complaint] = []
    vault, embedded = _storage(reading, top.get("storage"), environ, unused)
    credentials = _named(reading, "dns_credentials", top.get("dns_credentials"), DnsCredentials, _check_dns_credentials)
    zones = _named(reading, "dns_zones", top.get("dns_zones"), DnsZone, _check_dns_zone)
    ui = reading.section(("ui",), top.get("ui"), UiConfig, _check_ui)
    acme_server = reading.section(
        ("acme_server",), top.get("acme_server"), AcmeServerConfig, lambda raw: _check_acme_server(raw, others)
    )
    tls = reading.section(("tls",), top.get("tls"), TlsConfig, lambda raw: _check_tls(raw, others))
    dns = read_dns(environ, reading.complaints)
    (reading.complaints if strict else unused).extend(unusable_roots(environ))
    for steps, file in trusted_files(issuers, ui) if strict else ():
        try:
            certificates(str(file))
        except ValueError as error:
            reading.complain(steps, str(error))
    if reading.complaints or not (common and vault and ui and acme_server and tls):
        raise ConfigInvalid(str(config_path), reading.complaints)
    config = Config(
        common=common,
        issuers=issuers,
        vault=vault,
        embedded=embedded,
        dns=attrs.evolve(dns, zones={zone_name(name): zone for name, zone in zones.items()}),
        dns_credentials=credentials,
        ui=ui,
        acme_server=acme_server,
        tls=tls,
        environ={name: value for name, value in environ.items() if name != STORAGE_SECRET},
        digest=reading.document.digest(vault.secret_id, *(one.hash for one in common.administrators)),
    )
    found = (reading.document.complaint(*problem) for problem in objections(reading.document, config))
    open_to_all = exposed([Path(config_path)] if has_secrets(reading.document.content) else [], SERVICE)
    return attrs.evolve(config, objections=(*found, *unused), exposed=tuple(open_to_all))


def _storage(
    reading: _Reading, raw: Any, environ: Mapping[str, str], unused: list[Complaint]
) -> tuple[VaultConfig | None, EmbeddedConfig | None]:
    """Read `storage`. Embedded storage is reached like a Vault of one's own."""
    storage = reading.known(("storage",), raw, ("vault", "embedded"))
    if storage.get("embedded") is None:
        address = with_vault_address(storage.get("vault"), environ)
        vault = reading.section(("storage", "vault"), address, VaultConfig, partial(_waits, section=VaultConfig))
        return vault and with_vault_variables(vault, environ, reading.complaints, unused), None
    if storage.get("vault") is not None:
        reading.complain(
            ("storage", "embedded"),
            "can't be used together with 'storage.vault': keep the section that holds your data, and remove the other",
        )
    embedded = reading.section(("storage", "embedded"), storage["embedded"], EmbeddedConfig, lambda _: ())
    if embedded is None:
        return None, None
    key = "secret_file"
    try:
        secret = find_secret(embedded.secret_file, environ)
        key = "previous_secret_file"
        previous = read_previous(embedded.previous_secret_file)
    except ValueError as error:
        reading.complain(("storage", "embedded", key), str(error))
        return None, None
    secret_id = secret.secret_id(SERVER_ROLE) if secret else ""
    return (
        VaultConfig.embedded(embedded.socket, SERVER_ROLE, secret_id),
        attrs.evolve(embedded, secret=secret, previous_secret=previous),
    )


def _named(
    reading: _Reading,
    section: str,
    raw: Any,
    kind: type[T],
    check: Callable[[str, dict[Any, Any]], Iterable[Problem]],
) -> dict[str, T]:
    """Read sections of the same kind, each with its own name."""
    found = {}
    for name, inner in reading.mapping((section,), raw).items():
        steps: Steps = (section, str(name))
        if not isinstance(name, str):
            reading.complain(steps, f"must be text, but YAML reads it as {kind_of(name)}: put it in quotes")
            continue
        value = reading.section(steps, inner, kind, partial(check, name), name=name)
        if value is not None:
            found[name] = value
    return found


class _Reading(Reading):
    def known(self, steps: Steps, raw: Any, known: Iterable[str]) -> dict[Any, Any]:
        """Return a mapping, and report other keys than these."""
        found = self.mapping(steps, raw)
        for key in found.keys() - set(known):
            self.complain((*steps, str(key)), unknown_key(key, known))
        return found

    def section(
        self,
        steps: Steps,
        raw: Any,
        section: type[T],
        check: Callable[[dict[Any, Any]], Iterable[Problem]],
        **known: str,
    ) -> T | None:
        """Read and check one section; None if it has errors. A missing one is like an empty one."""
        raw = {} if raw is None else raw
        value, problems = structure(raw, section, **known)
        if isinstance(raw, dict):
            problems.extend(check(raw))
        for inner, message in problems:
            self.complain((*steps, *inner), message)
        return None if problems else value


@attrs.frozen(kw_only=True)
class Sources:
    """Sources that a node reads repeatedly while it runs."""

    config_path: Path
    env_path: Path | None
    process: Mapping[str, str] = attrs.field(repr=False)
    allow_unverified_plugins: bool = False
    key_file: Path | None = None  # of -server.tls-key-file

    @classmethod
    def of(cls, flags: Flags, process: Mapping[str, str]) -> Sources:
        """Return the sources that the flags specify."""
        return cls(
            config_path=Path(flags.config_path),
            env_path=Path(flags.env_config_path),
            process=process,
            allow_unverified_plugins=flags.allow_unverified_plugins,
            key_file=Path(flags.tls_key_file) if flags.tls_key_file else None,
        )

    def read(self, *, strict: bool = True) -> Config:
        """Read the current configuration. Raises ConfigInvalid, also if the file with variables can't be read."""
        file = self._file()
        variables = dotenv.overlay(self.process, file)
        allow = self.allow_unverified_plugins
        config = load(self.config_path, variables, allow_unverified_plugins=allow, strict=strict)
        return attrs.evolve(
            config,
            objections=(*config.objections, *self._objections(file)),
            exposed=(*config.exposed, *exposed(self._with_secrets(config, file), SERVICE)),
        )

    def _with_secrets(self, config: Config, file: dotenv.Variables | None) -> Iterator[Path | None]:
        """Yield the other files from which this configuration has secrets."""
        if file:
            yield self.env_path
        if config.embedded is not None:
            yield from (config.embedded.secret_file, config.embedded.previous_secret_file)
        yield from (self.key_file, config.tls.key_file)
        if config.common.rootpath_account is not None:
            yield from config.common.rootpath_account.glob("*/private_key.pem")
        for name, value in config.environ.items():
            if value and name.endswith("_FILE") and has_secrets(value, name.removesuffix("_FILE")):
                yield Path(value)

    def _file(self) -> dotenv.Variables | None:
        """Return the variables of the file; None if there is none."""
        if self.env_path is None:
            return None
        try:
            return dotenv.read(self.env_path)
        except FileNotFoundError:
            return None
        except OSError as error:
            reason = unreadable(error)
        except dotenv.DotenvInvalid as error:
            reason = str(error)
        raise ConfigInvalid(str(self.env_path), [Complaint(str(self.env_path), reason)])

    def _objections(self, file: dotenv.Variables | None) -> Iterator[Complaint]:
        """Yield what `-config-check` refuses in the file with variables although a server starts with it."""
        if file is None:
            # The usual name beside the configuration: `init` writes that file once there is a variable.
            usual = self.config_path.with_name(Flags().env_config_path)
            if self.env_path not in {None, Path(usual.name), usual}:
                yield Complaint(str(self.env_path), "does not exist: create the file, or correct -env-config-path")
            return
        for name, unset in file.unset:
            what = f"refers to ${unset}, which is not defined earlier in the file and expands to nothing"
            yield Complaint(name, f"{what}. If the $ is part of the value, write it as \\$")
        for name, value in file.items():
            if in_curly_quotes(value):
                yield Complaint(
                    name, "is in typographic quotes, which become part of the value: replace them with straight quotes"
                )


# Rules that involve several values. They check the contents of the file, not the parsed result, so that one wrong value
# does not hide errors in others.


def _check_common(raw: dict[Any, Any], *, allow_unverified_plugins: bool, strict: bool) -> Iterator[Problem]:
    """Check `common`."""
    yield from _waits(raw, Common, "http_client_retry_")
    for index, code in _entries(raw, "http_client_retry_status_code"):
        if type(number := readers.unquoted(code)) is int and not 400 <= number <= 599:
            yield ("http_client_retry_status_code", index), "must be an HTTP error status, between 400 and 599"
    yield from _api_keys(raw)
    for index, key in _entries(raw, "ring_keys"):
        if isinstance(key, str) and key != PLAINTEXT and len(from_base64(key)) not in {16, 24, 32}:  # for AES
            yield (
                ("ring_keys", index),
                (
                    "must be 16, 24 or 32 bytes in base64, the same on all nodes. Generate a key with: openssl rand "
                    "-base64 32"
                ),
            )
    for steps, message in plugins.check(raw.get("plugins"), allow_unverified=allow_unverified_plugins, files=strict):
        yield ("plugins", *steps), message
    for section, what in (("plugins", "plugin"), ("notifications", "receiver")):
        names = [one.get("name") if isinstance(one, dict) else None for _, one in _entries(raw, section)]
        for index, name in enumerate(names):
            if isinstance(name, str) and name in names[:index]:
                yield (section, index, "name"), f"is also the name of another {what}; names must be unique"


def _entries(raw: dict[Any, Any], key: str) -> Iterator[tuple[int, Any]]:
    """Yield the elements of a list in a section; what is no list is reported when it is read."""
    listed = raw.get(key)
    yield from enumerate(listed if isinstance(listed, list) else ())


def _api_keys(raw: dict[Any, Any]) -> Iterator[Problem]:
    known = dict[str, int]()
    full = raw.get("api_key_hash")
    for index, key in _entries(raw, "api_keys"):
        hashed = key.get("hash") if isinstance(key, dict) else None
        if (
            isinstance(hashed, str)
            and readers.is_true(key.get("read_only"))
            and isinstance(full, str)
            and hashed.lower() == full.lower()
        ):
            yield (
                ("api_keys", index, "read_only"),
                (
                    "conflicts with 'api_key_hash', which gives the same key full access: remove the key from one of "
                    "the two settings"
                ),
            )
        if isinstance(hashed, str) and hashed and (first := known.setdefault(hashed.lower(), index)) != index:
            what = (
                f"is the same as in entry {first + 1}: give each entry its own API key, and hash it with: printf %s "
                "KEY | sha256sum"
            )
            yield ("api_keys", index, "hash"), what


_SPECIFIED_BY = {
    ACME: ("ca_dir_url", "the URL of the CA's ACME directory"),
    VAULT_PKI: ("role", "the name of the PKI engine's role that signs the certificates"),
}


def _kind_of_ca(raw: dict[Any, Any]) -> Iterator[Problem]:
    """Check what specifies a CA of that type."""
    for kind, (key, what) in _SPECIFIED_BY.items():
        chosen = kind == (raw.get("type") or ACME)
        if chosen and not raw.get(key):
            yield (key,), f"is missing: {what}"
        elif not chosen and raw.get(key):
            yield (key,), f"is only valid with 'type: {kind}': remove this setting, or change the issuer's type"


def _check_issuer(name: str, raw: dict[Any, Any], named: dict[Any, Any]) -> Iterator[Problem]:
    """Check `issuer.<name>`; `named` are all issuers in the file."""
    if not re.fullmatch(r"[^\s/\\\x00-\x1f\x7f]+", name) or name in {".", ".."}:
        yield (), "must have a name without spaces or slashes: the name is part of paths and URLs"
    if raw.get("dns_challenge") and raw.get("http_challenge"):
        yield (), f"invalid config in '{name}' issuer, 'dns_challenge' and 'http_challenge' are mutually exclusive"
    yield from _kind_of_ca(raw)
    default_days = str(raw.get("default_days"))
    max_days = str(raw.get("max_days"))
    if default_days.isdecimal() and max_days.isdecimal() and int(default_days) > int(max_days) > 0:
        yield ("default_days",), f"must not exceed 'max_days' ({max_days})"
    store = raw.get("http_challenge")
    if isinstance(store, str) and store in NEEDED and not raw.get("http_challenge_config"):
        yield (
            ("http_challenge_config",),
            (
                f"is missing: http_challenge '{store}' requires '{NEEDED[store]}' in this setting "
                "(see http-01.md in the manual)"
            ),
        )
    if readers.is_true(raw.get("eab")):
        for key in ("kid", "hmac"):
            if raw.get(key) in (None, ""):
                yield (key,), "is missing: 'eab: true' requires the value that you got from the CA"
    yield from _check_fallback(name, raw, named)


def _check_fallback(name: str, raw: dict[Any, Any], named: dict[Any, Any]) -> Iterator[Problem]:
    for index, other in _entries(raw, "fallback"):
        if other == name:
            yield ("fallback", index), "must be a different issuer: an issuer can't be its own fallback"
        elif isinstance(other, str) and other not in named:
            yield ("fallback", index), _no_issuer(other, [one for one in named if one != name])
        elif isinstance(other, str) and _is_restricted(named[other]) and not _is_restricted(raw):
            problem = (
                f"'{other}' is restricted, but as a fallback it would issue certificates to everyone who may use "
                f"'{name}'"
            )
            yield ("fallback", index), f"{problem}: remove this fallback, or set 'restricted: true' for '{name}' too"


def _is_restricted(raw_issuer: object) -> bool:
    return isinstance(raw_issuer, dict) and readers.is_true(raw_issuer.get("restricted"))


def _check_dns_credentials(name: str, raw: dict[Any, Any]) -> Iterator[Problem]:
    """Check `dns_credentials.<name>`."""
    if name == AUTO or not re.fullmatch(r"\S+", name):
        yield (), f"must have a name without spaces; '{AUTO}' is reserved for dns_challenge"
    env = raw.get("env")
    env_from = raw.get("env_from")
    if isinstance(env, dict) and isinstance(env_from, dict):
        for variable in sorted(env.keys() & env_from.keys(), key=str):
            yield ("env_from", variable), "is also set in 'env': set the variable in either 'env' or 'env_from'"
    if not (env or env_from or raw.get("vault")):
        yield (), "has no variables: set them in 'env' or 'env_from'"


def _check_dns_zone(name: str, raw: dict[Any, Any]) -> Iterator[Problem]:
    """Check `dns_zones.<zone>`."""
    try:
        zone_name(name)
    except ValueError as error:
        yield (), str(error)
    if raw.get("wait") and raw.get("check"):
        yield ("wait",), "replaces the DNS propagation check with a fixed delay: remove either 'wait' or 'check'"


def _check_ui(raw: dict[Any, Any]) -> Iterator[Problem]:
    """Check `ui`."""
    oidc = raw.get("oidc")
    if not isinstance(oidc, dict):
        return
    if not raw.get("external_url"):
        yield (
            ("external_url",),
            (
                "is missing: single sign-on requires the URL at which browsers reach this server, like "
                "https://acme.example.com"
            ),
        )
    if not any(oidc.get(key) for key in ("admin_groups", "auditor_groups", "owners", "own_username_scope")):
        yield ("oidc",), "grants access to nobody: set 'admin_groups', 'owners' or 'own_username_scope'"


def _check_acme_server(raw: dict[Any, Any], issuers: Collection[Any]) -> Iterator[Problem]:
    """Check `acme_server`; `issuers` are all in the file."""
    if raw and not raw.get("url"):
        yield ("url",), "is missing: the https URL at which ACME clients reach this server"
    yield from _unknown_issuers(raw, ("issuer", "certificate_issuer"), issuers)


def _check_tls(raw: dict[Any, Any], issuers: Collection[Any]) -> Iterator[Problem]:
    """Check `tls`; `issuers` are all in the file."""
    files = {key: raw.get(key) for key in ("cert_file", "key_file")}
    for key, other in (("cert_file", "key_file"), ("key_file", "cert_file")):
        if files[other] and not files[key]:
            yield (key,), f"is missing: '{other}' requires '{key}'"
    if raw.get("names") and any(files.values()):
        yield (
            ("names",),
            (
                "can't be used together with 'cert_file' and 'key_file': keep 'names' to have the server order its own "
                "certificate, or keep the files to use your certificate"
            ),
        )
    if raw.get("names") and not raw.get("secret"):
        yield (
            ("secret",),
            f"{NO_SECRET}. With a secret, the API accepts only https, unless you set 'allow_plain_http: true'",
        )
    yield from _unknown_issuers(raw, ("issuer",), issuers)


def _unknown_issuers(raw: dict[Any, Any], keys: Iterable[str], issuers: Collection[Any]) -> Iterator[Problem]:
    for key in keys:
        name = raw.get(key)
        if name and isinstance(name, str) and issuers and name not in issuers:
            yield (key,), _no_issuer(name, issuers)


def _no_issuer(name: str, named: Collection[Any]) -> str:
    known = list(map(str, named))
    choice = f"; choose one of: {', '.join(known)}" if known else ""
    return f"'{name}' is not an issuer in this file{choice}{did_you_mean(name, known)}"


def _waits(raw: dict[Any, Any], section: type[attrs.AttrsInstance], prefix: str = "retry_") -> Iterator[Problem]:
    """Check the shortest and the longest pause of a section; what is no number is reported when it is read."""
    ends = [getattr(attrs.fields(section), f"{prefix}wait_{end}") for end in ("min", "max")]
    least, most = (readers.unquoted(raw.get(end.name)) or end.default for end in ends)
    if isinstance(least, int | float) and isinstance(most, int | float) and least > most:
        if readers.unquoted(raw.get(ends[0].name)):
            yield (ends[0].name,), f"must not be above '{ends[1].name}', which is {most:g}"
        else:
            yield (ends[1].name,), f"must not be below '{ends[0].name}', which is {least:g}"

"""Loads the server's configuration at startup and on reload: completely or not at all, with all errors."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import attrs

from acme_manager.common.config import dotenv, plugins, readers
from acme_manager.common.config.backup import NEEDS_EMBEDDED_STORAGE, BackupConfig
from acme_manager.common.config.dns_environment import read_dns_config
from acme_manager.common.config.document import KeyPath, ParseContext, read_yaml_document
from acme_manager.common.config.embedded import SECRET_VARIABLE as STORAGE_SECRET
from acme_manager.common.config.embedded import (
    SERVER_ROLE,
    EmbeddedConfig,
    check_member_sources,
    load_storage_secret,
    read_previous_secret,
)
from acme_manager.common.config.environment import (
    validate_lego_ca_certificates,
    with_vault_address,
    with_vault_variables,
)
from acme_manager.common.config.flags import Flags
from acme_manager.common.config.http_stores import REQUIRED_KEY_BY_STORE
from acme_manager.common.config.model import (
    ACME,
    AUTO,
    GENERATED,
    MISSING_TLS_SECRET_MESSAGE,
    PLAINTEXT,
    VAULT_PKI,
    AcmeServerConfig,
    CommonConfig,
    Config,
    DnsCredentials,
    DnsZone,
    IssuerConfig,
    TlsConfig,
    UiConfig,
    VaultConfig,
    normalize_zone_name,
)
from acme_manager.common.config.readers import describe_value_type, read_ca_file_path
from acme_manager.common.config.schema import SettingError, format_unknown_key_error, parse_section
from acme_manager.common.config.secret_references import resolve_secret_references
from acme_manager.common.config.server_checks import find_misleading_values, find_unusable_files, list_optional_ca_files
from acme_manager.common.config.warnings import (
    SERVICE_GROUP,
    find_world_readable_secret_files,
    has_secrets,
    is_in_typographic_quotes,
)
from acme_manager.common.errors import ConfigInvalid, ValidationError
from acme_manager.common.util.files import describe_read_error
from acme_manager.domain.certificates.confusables import format_did_you_mean
from acme_manager.domain.text.encoding import decode_base64_or_empty

T = TypeVar("T", bound=attrs.AttrsInstance)

_SECTIONS = ("common", "issuer", "storage", "dns_credentials", "dns_zones", "ui", "acme_server", "tls", "backup")


def load_config(
    config_path: str | Path,
    environ: Mapping[str, str],
    *,
    allow_unverified_plugins: bool = False,
    strict: bool = False,
    secret_variables: Mapping[str, str] | None = None,
) -> Config:
    """Read `config.yml` and the settings in environment variables. Raises ConfigInvalid with all errors.

    A plugin whose file has changed and a missing CA file are errors only if `strict`, because a server can start
    without them. `from_env` reads `secret_variables`, or else `environ`. This function only reads files.
    """
    context = _ServerParseContext(read_yaml_document(Path(config_path), "config-path"))
    content, referenced_secrets = resolve_secret_references(
        context, Path(config_path).parent, environ if secret_variables is None else secret_variables
    )
    if len(context.errors) > len(context.document.duplicate_key_errors):
        # Each missing secret would cause further, misleading errors.
        raise ConfigInvalid(str(config_path), context.errors)
    sections = context.expect_keys((), content, _SECTIONS)
    check = partial(_check_common, allow_unverified_plugins=allow_unverified_plugins, strict=strict)
    common = context.read_section(("common",), sections.get("common"), CommonConfig, check)
    raw_issuers = sections.get("issuer")
    if not raw_issuers and common is not None and common.issuers_from_file_only:
        context.add_error(
            ("issuer",),
            "is empty: configure at least one CA in this section, or remove common.issuers_from_file_only",
        )
    issuers_by_name = raw_issuers if isinstance(raw_issuers, dict) else {}
    issuers = _read_named_sections(
        context, "issuer", raw_issuers, IssuerConfig, lambda name, raw: _check_issuer(name, raw, issuers_by_name)
    )
    vault, embedded = _read_storage_section(context, sections.get("storage"), environ)
    credentials = _read_named_sections(
        context, "dns_credentials", sections.get("dns_credentials"), DnsCredentials, _check_dns_credentials
    )
    zones = _read_named_sections(context, "dns_zones", sections.get("dns_zones"), DnsZone, _check_dns_zone)
    ui = context.read_section(("ui",), sections.get("ui"), UiConfig, _check_ui)
    acme_server = context.read_section(
        ("acme_server",),
        sections.get("acme_server"),
        AcmeServerConfig,
        lambda raw: _check_acme_server(raw, issuers_by_name),
    )
    tls = context.read_section(("tls",), sections.get("tls"), TlsConfig, lambda raw: _check_tls(raw, issuers_by_name))
    backup = context.read_section(("backup",), sections.get("backup"), BackupConfig, lambda _raw: ())
    if vault and not embedded and backup and _asks_for_backups(backup, sections.get("backup") or {}):
        context.add_error(("backup",), f"must be removed: the section {NEEDS_EMBEDDED_STORAGE}")
    dns = read_dns_config(environ, context.errors)
    warnings: list[ValidationError] = []
    (context.errors if strict else warnings).extend(validate_lego_ca_certificates(environ))
    for key_path, file in list_optional_ca_files(issuers, ui) if strict else ():
        try:
            read_ca_file_path(str(file))
        except ValueError as error:
            context.add_error(key_path, str(error))
    if context.errors or not (common and vault and ui and acme_server and tls and backup):
        raise ConfigInvalid(str(config_path), context.errors)
    config = Config(
        common=common,
        issuers={name: issuer.with_usable_fallbacks(issuers) for name, issuer in issuers.items()},
        vault=vault,
        embedded=embedded,
        dns=attrs.evolve(dns, zones={normalize_zone_name(name): zone for name, zone in zones.items()}),
        dns_credentials=credentials,
        ui=ui,
        acme_server=acme_server,
        tls=tls,
        backup=backup,
        environ={name: value for name, value in environ.items() if name != STORAGE_SECRET},
        referenced_secrets=referenced_secrets,
        digest=context.document.compute_digest(
            vault.secret_id,
            *(api_key.hash for api_key in common.administrators),
            folder=Path(config_path).absolute().parent,
            referenced_values=referenced_secrets.values(),
        ),
    )
    for key_path, message in find_misleading_values(context.document, config):
        context.add_error(key_path, message)
    if context.errors:
        raise ConfigInvalid(str(config_path), context.errors)
    file_warnings = (context.document.make_validation_error(*problem) for problem in find_unusable_files(config))
    exposed_files = find_world_readable_secret_files(
        [Path(config_path)] if has_secrets(context.document.content) else [], SERVICE_GROUP
    )
    return attrs.evolve(config, warnings=(*file_warnings, *warnings), exposed_files=tuple(exposed_files))


def _asks_for_backups(backup: BackupConfig, raw: Mapping[str, Any]) -> bool:
    """Return True if the section `backup` turns anything on. `daily` counts only if it is written in the file."""
    return readers.is_true(raw.get("daily")) or backup != BackupConfig(daily=backup.daily)


def _read_storage_section(
    context: _ServerParseContext, raw: Any, environ: Mapping[str, str]
) -> tuple[VaultConfig | None, EmbeddedConfig | None]:
    """Read `storage`. Embedded storage also gets a VaultConfig, because it is accessed like an external Vault."""
    storage = context.expect_keys(("storage",), raw, ("vault", "embedded"))
    if storage.get("embedded") is None and storage.get("vault") is None:
        context.add_error(
            ("storage",),
            "needs the section 'embedded', with a secret_file, or 'vault' for your own Vault or OpenBao. "
            "`acme-manager-server init` creates a complete configuration",
        )
        return None, None
    if storage.get("embedded") is None:
        raw_vault = with_vault_address(storage.get("vault"), environ)
        vault = context.read_section(
            ("storage", "vault"), raw_vault, VaultConfig, partial(_check_retry_wait_range, section=VaultConfig)
        )
        if vault is not None:
            vault = with_vault_variables(vault, environ, context.errors, warnings=context.errors)
        return vault, None
    if storage.get("vault") is not None:
        context.add_error(
            ("storage", "embedded"),
            "can't be used together with 'storage.vault': keep the section that holds your data, and remove the other",
        )
    embedded = context.read_section(("storage", "embedded"), storage["embedded"], EmbeddedConfig, check_member_sources)
    if embedded is None:
        return None, None
    key = "secret_file"
    try:
        secret = load_storage_secret(embedded.secret_file, environ)
        key = "previous_secret_file"
        previous = read_previous_secret(embedded.previous_secret_file)
    except ValueError as error:
        context.add_error(("storage", "embedded", key), str(error))
        return None, None
    secret_id = secret.secret_id(SERVER_ROLE) if secret else ""
    return (
        VaultConfig.for_embedded_storage(embedded.socket, SERVER_ROLE, secret_id),
        attrs.evolve(embedded, secret=secret, previous_secret=previous),
    )


def _read_named_sections(
    context: _ServerParseContext,
    section: str,
    raw: Any,
    section_class: type[T],
    check: Callable[[str, dict[Any, Any]], Iterable[SettingError]],
) -> dict[str, T]:
    """Read sections of the same kind, each with its own name."""
    sections = {}
    for name, raw_section in context.expect_mapping((section,), raw).items():
        key_path: KeyPath = (section, str(name))
        if not isinstance(name, str):
            context.add_error(
                key_path, f"must be text, but YAML reads it as {describe_value_type(name)}: put it in quotes"
            )
            continue
        value = context.read_section(key_path, raw_section, section_class, partial(check, name), name=name)
        if value is not None:
            sections[name] = value
    return sections


class _ServerParseContext(ParseContext):
    def expect_keys(self, key_path: KeyPath, raw: Any, valid_keys: Iterable[str]) -> dict[Any, Any]:
        """Return `raw` as a mapping, and record an error for each key that is not in `valid_keys`."""
        mapping = self.expect_mapping(key_path, raw)
        for key in mapping.keys() - set(valid_keys):
            self.add_error((*key_path, str(key)), format_unknown_key_error(key, valid_keys))
        return mapping

    def read_section(
        self,
        key_path: KeyPath,
        raw: Any,
        section: type[T],
        check: Callable[[dict[Any, Any]], Iterable[SettingError]],
        **context_fields: str,
    ) -> T | None:
        """Read and check a section. Return None if the section has errors. A missing section counts as empty."""
        raw = {} if raw is None else raw
        value, problems = parse_section(raw, section, **context_fields)
        if isinstance(raw, dict):
            problems.extend(check(raw))
        for relative_path, message in problems:
            self.add_error((*key_path, *relative_path), message)
        return None if problems else value


@attrs.frozen(kw_only=True)
class ConfigSources:
    """The files and variables from which a running node loads and reloads its configuration."""

    config_path: Path
    env_path: Path | None
    process: Mapping[str, str] = attrs.field(repr=False)
    allow_unverified_plugins: bool = False
    key_file: Path | None = None  # of --server.tls-key-file

    @classmethod
    def from_flags(cls, flags: Flags, process: Mapping[str, str]) -> ConfigSources:
        """Return the sources that the flags specify."""
        return cls(
            config_path=Path(flags.config_path),
            env_path=Path(flags.env_config_path),
            process=process,
            allow_unverified_plugins=flags.allow_unverified_plugins,
            key_file=Path(flags.tls_key_file) if flags.tls_key_file else None,
        )

    def load_config(self, *, strict: bool = True) -> Config:
        """Read the current configuration. Raises ConfigInvalid, also if the file with variables can't be read."""
        file_variables = self._read_env_file()
        variables = dotenv.merge_environment(self.process, file_variables)
        allow = self.allow_unverified_plugins
        config = load_config(self.config_path, variables, allow_unverified_plugins=allow, strict=strict)
        return attrs.evolve(
            self.add_file_names(config),
            warnings=(*config.warnings, *self._find_missing_env_file(file_variables)),
            exposed_files=(
                *config.exposed_files,
                *find_world_readable_secret_files(self._list_secret_files(config, file_variables), SERVICE_GROUP),
            ),
        )

    def add_file_names(self, config: Config) -> Config:
        """Return a configuration with the paths of its files, which advice names."""
        if self.env_path is not None and os.path.lexists(self.env_path):
            config = attrs.evolve(config, env_file=str(self.env_path.absolute()))
        return attrs.evolve(config, config_file=str(self.config_path.absolute()))

    def _list_secret_files(
        self, config: Config, file_variables: dotenv.DotenvVariables | None
    ) -> Iterator[Path | None]:
        """Yield the files, other than `config.yml`, from which this configuration reads secrets."""
        if file_variables:
            yield self.env_path
        if config.embedded is not None:
            yield from (config.embedded.secret_file, config.embedded.previous_secret_file)
        yield from (self.key_file, config.tls.key_file)
        yield from (reference.file for reference in config.referenced_secrets)
        if config.common.rootpath_account is not None:
            yield from config.common.rootpath_account.glob("*/private_key.pem")
        for name, value in config.environ.items():
            if value and name.endswith("_FILE") and has_secrets(value, name.removesuffix("_FILE")):
                yield Path(value)

    def _read_env_file(self) -> dotenv.DotenvVariables | None:
        """Return the variables of the `.env` file, or None if there is no such file."""
        if self.env_path is None:
            return None
        try:
            return read_env_file(self.env_path)
        except FileNotFoundError:
            return None
        except OSError as error:
            raise ConfigInvalid(str(self.env_path), [ValidationError("", describe_read_error(error))]) from None

    def _find_missing_env_file(self, file_variables: dotenv.DotenvVariables | None) -> Iterator[ValidationError]:
        """Yield a warning if `--env-config-path` names a file that does not exist."""
        # The default file beside the configuration may be missing: `init` writes it only if there is a variable.
        default_path = self.config_path.with_name(Flags().env_config_path)
        if file_variables is None and self.env_path not in {None, Path(default_path.name), default_path}:
            yield ValidationError(str(self.env_path), "does not exist: create the file, or correct --env-config-path")


def read_env_file(path: Path) -> dotenv.DotenvVariables:
    """Read the server's `.env` file. Raises OSError, and ConfigInvalid for a malformed line or a misread value."""
    try:
        variables = dotenv.read_dotenv(path)
    except dotenv.DotenvInvalid as error:
        raise ConfigInvalid(str(path), [ValidationError("", str(error))]) from None
    errors = []
    for name, undefined in variables.undefined_references:
        problem = f"refers to ${undefined}, which is not defined earlier in the file and expands to nothing"
        errors.append(ValidationError(name, f"{problem}. If the $ is part of the value, write it as \\$"))
    for name, value in variables.items():
        if is_in_typographic_quotes(value):
            problem = "is in typographic quotes, which become part of the value"
            errors.append(ValidationError(name, f"{problem}: replace them with straight quotes"))
    if errors:
        raise ConfigInvalid(str(path), errors)
    return variables


# Rules that involve several values. They check the contents of the file, not the parsed result, so that one wrong value
# does not hide errors in others.


def _check_common(raw: dict[Any, Any], *, allow_unverified_plugins: bool, strict: bool) -> Iterator[SettingError]:
    """Check `common`."""
    yield from _check_retry_wait_range(raw, CommonConfig, "http_client_retry_")
    for index, code in _enumerate_list_value(raw, "http_client_retry_status_code"):
        if type(number := readers.coerce_number(code)) is int and not 400 <= number <= 599:
            yield ("http_client_retry_status_code", index), "must be an HTTP error status, between 400 and 599"
    yield from _check_api_keys(raw)
    for index, key in _enumerate_list_value(raw, "ring_keys"):
        if key in (GENERATED, PLAINTEXT):
            continue
        # These are the key sizes of AES.
        if isinstance(key, str) and len(decode_base64_or_empty(key)) not in {16, 24, 32}:
            yield (
                ("ring_keys", index),
                (
                    "must be 16, 24 or 32 bytes in base64, the same on all nodes. Generate a key with: openssl rand "
                    "-base64 32"
                ),
            )
    for key_path, message in plugins.validate_plugins(
        raw.get("plugins"), allow_unverified=allow_unverified_plugins, check_host=strict
    ):
        yield ("plugins", *key_path), message
    for section, noun in (("plugins", "plugin"), ("notifications", "receiver")):
        names = [
            entry.get("name") if isinstance(entry, dict) else None for _, entry in _enumerate_list_value(raw, section)
        ]
        for index, name in enumerate(names):
            if isinstance(name, str) and name in names[:index]:
                yield (section, index, "name"), f"is also the name of another {noun}; names must be unique"


def _enumerate_list_value(raw: dict[Any, Any], key: str) -> Iterator[tuple[int, Any]]:
    """Yield the index and value of each entry of a list in a section. Another type is reported when it is parsed."""
    entries = raw.get(key)
    yield from enumerate(entries if isinstance(entries, list) else ())


def _check_api_keys(raw: dict[Any, Any]) -> Iterator[SettingError]:
    index_by_hash = dict[str, int]()
    admin_hash = raw.get("api_key_hash")
    for index, key in _enumerate_list_value(raw, "api_keys"):
        hashed = key.get("hash") if isinstance(key, dict) else None
        if (
            isinstance(hashed, str)
            and readers.is_true(key.get("read_only"))
            and isinstance(admin_hash, str)
            and hashed.lower() == admin_hash.lower()
        ):
            yield (
                ("api_keys", index, "read_only"),
                (
                    "conflicts with 'api_key_hash', which gives the same key full access: remove the key from one of "
                    "the two settings"
                ),
            )
        if isinstance(hashed, str) and hashed and (first := index_by_hash.setdefault(hashed.lower(), index)) != index:
            message = (
                f"is the same as in entry {first + 1}: give each entry its own API key, and hash it with: printf %s "
                "KEY | sha256sum"
            )
            yield ("api_keys", index, "hash"), message


_REQUIRED_KEY_BY_ISSUER_TYPE = {
    ACME: ("ca_dir_url", "the URL of the CA's ACME directory"),
    VAULT_PKI: ("role", "the name of the PKI engine's role that signs the certificates"),
}


def _check_issuer_type_keys(raw: dict[Any, Any]) -> Iterator[SettingError]:
    """Check that an issuer has the key that its type requires, and not the key of another type."""
    for issuer_type, (key, description) in _REQUIRED_KEY_BY_ISSUER_TYPE.items():
        chosen = issuer_type == (raw.get("type") or ACME)
        if chosen and not raw.get(key):
            yield (key,), f"is missing: {description}"
        elif not chosen and raw.get(key):
            yield (key,), f"is only valid with 'type: {issuer_type}': remove this setting, or change the issuer's type"


def _check_issuer(name: str, raw: dict[Any, Any], all_issuers: dict[Any, Any]) -> Iterator[SettingError]:
    """Check `issuer.<name>`."""
    if not re.fullmatch(r"[^\s/\\\x00-\x1f\x7f]+", name) or name in {".", ".."}:
        yield (), "must have a name without spaces or slashes: the name is part of paths and URLs"
    if raw.get("dns_challenge") and raw.get("http_challenge"):
        yield (
            (),
            f"invalid config in '{name}' issuer, 'dns_challenge' and 'http_challenge' are mutually exclusive: "
            "remove one of them",
        )
    yield from _check_issuer_type_keys(raw)
    if raw.get("default_profile") and raw.get("type") == VAULT_PKI:
        yield ("default_profile",), "is only valid for an ACME CA: to shorten lifetimes, set 'default_days' instead"
    default_days = str(raw.get("default_days"))
    max_days = str(raw.get("max_days"))
    if default_days.isdecimal() and max_days.isdecimal() and int(default_days) > int(max_days) > 0:
        yield ("default_days",), f"must not exceed 'max_days' ({max_days})"
    store = raw.get("http_challenge")
    if isinstance(store, str) and store in REQUIRED_KEY_BY_STORE and not raw.get("http_challenge_config"):
        yield (
            ("http_challenge_config",),
            (
                f"is missing: http_challenge '{store}' requires '{REQUIRED_KEY_BY_STORE[store]}' in this setting "
                "(see http-01.md in the manual)"
            ),
        )
    if readers.is_true(raw.get("eab")):
        for key in ("kid", "hmac"):
            if raw.get(key) in (None, ""):
                yield (key,), "is missing: 'eab: true' requires the value that you got from the CA"
    yield from _check_fallback(name, raw, all_issuers)


def _check_fallback(name: str, raw: dict[Any, Any], all_issuers: dict[Any, Any]) -> Iterator[SettingError]:
    for index, other in _enumerate_list_value(raw, "fallback"):
        if other == name:
            yield ("fallback", index), "must be a different issuer: an issuer can't be its own fallback"
        elif isinstance(other, str) and other not in all_issuers:
            yield (
                ("fallback", index),
                _format_unknown_issuer_error(
                    other, [issuer_name for issuer_name in all_issuers if issuer_name != name]
                ),
            )
        elif isinstance(other, str) and _is_explicitly_restricted(all_issuers[other]) and not _is_restricted(raw):
            # A fallback that is restricted by default is only blocked: a default must not keep a server from starting.
            problem = (
                f"'{other}' is restricted, but as a fallback it would issue certificates to everyone who may use "
                f"'{name}'"
            )
            yield ("fallback", index), f"{problem}: remove this fallback, or set 'restricted: true' for '{name}' too"


def _is_explicitly_restricted(raw_issuer: object) -> bool:
    return isinstance(raw_issuer, dict) and readers.is_true(raw_issuer.get("restricted"))


def _is_restricted(raw_issuer: dict[Any, Any]) -> bool:
    if raw_issuer.get("restricted") in (None, ""):
        return raw_issuer.get("type") == VAULT_PKI
    return _is_explicitly_restricted(raw_issuer)


def _check_dns_credentials(name: str, raw: dict[Any, Any]) -> Iterator[SettingError]:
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


def _check_dns_zone(name: str, raw: dict[Any, Any]) -> Iterator[SettingError]:
    """Check `dns_zones.<zone>`."""
    try:
        normalize_zone_name(name)
    except ValueError as error:
        yield (), str(error)
    if raw.get("wait") and raw.get("check"):
        yield ("wait",), "replaces the DNS propagation check with a fixed delay: remove either 'wait' or 'check'"


def _check_ui(raw: dict[Any, Any]) -> Iterator[SettingError]:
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


def _check_acme_server(raw: dict[Any, Any], issuers: Collection[Any]) -> Iterator[SettingError]:
    """Check `acme_server`; `issuers` are all in the file."""
    if raw and not raw.get("url"):
        yield ("url",), "is missing: the https URL at which ACME clients reach this server"
    yield from _check_issuer_references(raw, ("issuer", "certificate_issuer"), issuers)


def _check_tls(raw: dict[Any, Any], issuers: Collection[Any]) -> Iterator[SettingError]:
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
            f"{MISSING_TLS_SECRET_MESSAGE}. With a secret, the API accepts only https, unless you set "
            "'allow_plain_http: true'",
        )
    yield from _check_issuer_references(raw, ("issuer",), issuers)


def _check_issuer_references(
    raw: dict[Any, Any], keys: Iterable[str], issuers: Collection[Any]
) -> Iterator[SettingError]:
    for key in keys:
        name = raw.get(key)
        if name and isinstance(name, str) and issuers and name not in issuers:
            yield (key,), _format_unknown_issuer_error(name, issuers)


def _format_unknown_issuer_error(name: str, issuers: Collection[Any]) -> str:
    issuer_names = list(map(str, issuers))
    choice = f"; choose one of: {', '.join(issuer_names)}" if issuer_names else ""
    return f"'{name}' is not an issuer in this file{choice}{format_did_you_mean(name, issuer_names)}"


def _check_retry_wait_range(
    raw: dict[Any, Any], section: type[attrs.AttrsInstance], prefix: str = "retry_"
) -> Iterator[SettingError]:
    """Check that the minimum retry delay does not exceed the maximum. A non-number is reported when it is parsed."""
    limit_fields = [getattr(attrs.fields(section), f"{prefix}wait_{end}") for end in ("min", "max")]
    minimum, maximum = (readers.coerce_number(raw.get(field.name)) or field.default for field in limit_fields)
    if isinstance(minimum, int | float) and isinstance(maximum, int | float) and minimum > maximum:
        if readers.coerce_number(raw.get(limit_fields[0].name)):
            yield (limit_fields[0].name,), f"must not be above '{limit_fields[1].name}', which is {maximum:g}"
        else:
            yield (limit_fields[1].name,), f"must not be below '{limit_fields[0].name}', which is {minimum:g}"

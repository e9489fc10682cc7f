"""Loads and validates `client-config.yml`.

A value that can't be parsed makes the whole file invalid. With any other error, the file loads, and the agent refuses
at most the entries that depend on the setting: see refusals.py. All errors are reported together.
"""

from __future__ import annotations

import hashlib
import os
import shlex
import stat
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import attrs
import msgspec
import structlog
import trio
from msgspec.structs import replace

from acme_manager.agent.config.model import (
    MODE_SETTINGS,
    OWNERSHIP_SETTINGS,
    REQUEST_SETTINGS,
    AgentConfig,
    CertificateExport,
    CommonSection,
    ConfiguredCertificate,
    Destination,
    InstallEntry,
    TrustExport,
    parse_unquoted_file_mode,
)
from acme_manager.agent.config_file.ineffective import find_ineffective_settings
from acme_manager.agent.config_file.open_keys import warn_about_world_readable_keys
from acme_manager.agent.config_file.outdated_hooks import find_outdated_hooks
from acme_manager.agent.config_file.refusals import (
    find_broken_hooks,
    find_misread_values,
    is_user_key,
    refuse_affected_entries,
)
from acme_manager.agent.config_file.warnings import (
    EXTENSION_SETTINGS,
    find_destination_conflicts,
    find_invalid_settings,
    find_local_config_warnings,
)
from acme_manager.agent.files.folders import (
    write_text_durably,
)
from acme_manager.agent.files.layout import SETUP_RECORDS_FOLDER_NAME
from acme_manager.agent.files.permissions import FileOwnership
from acme_manager.agent.hooks.command import HookCommand
from acme_manager.common.config import readers
from acme_manager.common.config.document import (
    KeyPath,
    ParseContext,
    YamlDocument,
    read_yaml_document,
)
from acme_manager.common.config.environment import with_vault_address, with_vault_variables
from acme_manager.common.config.plugins import validate_plugins
from acme_manager.common.config.schema import SettingError, format_unknown_key_error, list_section_keys, parse_section
from acme_manager.common.config.vault import VaultConfig
from acme_manager.common.config.warnings import (
    find_vault_warnings,
    find_world_readable_secret_files,
    has_secrets,
    is_world_accessible,
)
from acme_manager.common.errors import ConfigInvalid, ValidationError
from acme_manager.common.ports.clock import Clock
from acme_manager.common.util.files import read_text_file
from acme_manager.domain.certificates.names import derive_certificate_name
from acme_manager.domain.renewal.plan import parse_renewal_window

T = TypeVar("T", bound=attrs.AttrsInstance)

_TOP_LEVEL_KEYS = ("common", "certificate", "destinations", "trust_exports", "storage")
_SECTION_CLASSES = {"common": CommonSection, "certificate": ConfiguredCertificate, "destinations": Destination}
_MAX_MODE = 0o777  # earlier releases accepted every number up to this one as a mode
_log = structlog.get_logger(__name__)
_SETTLE_SECONDS = 10.0  # a file that is unchanged for this long counts as completely written
_RECENT_CHANGE_SECONDS = 3600.0  # an invalid file that changed this recently prevents a start


class LoadedAgentConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The agent's configuration with its warnings, and the SHA-256 of the file in hex.

    `invalid_settings` make `--config-check` and each run fail. `may_lack_entries` is True if one of these errors can
    hide or rename an entry. `ended` is copied from the YAML document. If `load_error` is set, the file has become
    invalid, and this is the last valid configuration.
    """

    config: AgentConfig
    warnings: tuple[ValidationError, ...]
    invalid_settings: tuple[ValidationError, ...]
    may_lack_entries: bool
    digest: str
    ended: bool
    load_error: ConfigInvalid | None = None


def load_agent_config(
    path: Path, environ: Mapping[str, str], *, pull: bool = False, secret_files: Iterable[Path] = ()
) -> LoadedAgentConfig:
    """Load and validate the configuration file. Raises ConfigInvalid with all errors.

    With `pull`, all entries only install their certificates. `secret_files` are further files that cause a warning
    if other users can read them.
    """
    reader = _AgentConfigReader(read_yaml_document(path, "client.config-path"))
    config, raw_common, refusals = _read_config(reader, path, environ, pull=pull)
    _check_against_host(reader, path, config)
    reader.warnings += reader.add_file_positions(find_ineffective_settings(config, raw_common))
    reader.warnings += reader.add_file_positions(warn_about_world_readable_keys(config.common))
    if os.path.isdir(path.with_name(SETUP_RECORDS_FOLDER_NAME)):  # noqa: PTH112 never raises
        reader.warnings += reader.add_file_positions(find_outdated_hooks(config))
    permission_warnings = find_world_readable_secret_files(
        [*([path] if has_secrets(reader.document.content) else []), *secret_files]
    )
    return LoadedAgentConfig(
        config=config,
        warnings=(*reader.warnings, *permission_warnings),
        invalid_settings=tuple(dict.fromkeys([*reader.add_file_positions(refusals), *reader.invalid_settings])),
        may_lack_entries=bool(refusals),
        digest=reader.document.compute_digest(),
        ended=reader.document.ends_with_newline,
    )


def load_agent_settings(path: Path, environ: Mapping[str, str], *, pull: bool) -> AgentConfig:
    """Return only the `config` of `load_agent_config`, without inspecting the host for warnings."""
    reader = _AgentConfigReader(read_yaml_document(path, "client.config-path"))
    config, _, _ = _read_config(reader, path, environ, pull=pull)
    return config


def _read_config(
    reader: _AgentConfigReader, path: Path, environ: Mapping[str, str], *, pull: bool
) -> tuple[AgentConfig, Mapping[str, Any], Sequence[SettingError]]:
    """Return the configuration, its unparsed section `common`, and the errors that refuse entries."""
    top_level = reader.filter_known_keys((), reader.document.content, _TOP_LEVEL_KEYS)
    common = reader.read_section(("common",), top_level.get("common"), CommonSection)
    certificates = _read_certificate_sections(reader, top_level.get("certificate"), common or CommonSection())
    destinations = _read_destination_sections(reader, top_level.get("destinations"))
    read_trust_export = partial(reader.read_section, section_class=TrustExport)
    trust_exports = dict(reader.read_section_list("trust_exports", top_level.get("trust_exports"), read_trust_export))
    storage = reader.filter_known_keys(("storage",), top_level.get("storage"), ("vault",))
    vault = None
    if storage.get("vault"):
        vault = reader.read_section(("storage", "vault"), with_vault_address(storage["vault"], environ), VaultConfig)
    if vault is not None:
        vault = with_vault_variables(vault, environ, reader.errors, reader.invalid_settings)
        reader.invalid_settings += reader.add_file_positions(find_vault_warnings(vault))
    if common is not None:
        reader.errors += reader.add_file_positions(
            _validate_common_settings(common, vault, path, has_vault_section="vault" in storage)
        )
        if pull and common.certificate_dir is None and not common.certificate_deploy:
            reader.add_error(("common", "certificate_dir"), "is missing: '--client.pull-only' installs the files there")
        elif common.certificate_dir is None and any(certificate.install for certificate in certificates):
            reader.add_error(("common", "certificate_dir"), "is missing: 'install' entries write their files there")
        if not reader.errors:
            reader.errors += reader.add_file_positions(
                _validate_destination_references(common, certificates, destinations)
            )
            reader.errors += reader.add_file_positions(_validate_exports(common, certificates, trust_exports))
    if reader.errors or common is None:
        raise ConfigInvalid(str(path), reader.errors)
    config = AgentConfig(
        common=common,
        certificates=tuple(certificates),
        vault=vault,
        destinations=destinations,
        trust_exports=tuple(trust_exports.values()),
    )
    if pull:
        config = config.as_pull_only()
    raw_common = top_level.get("common") or {}
    refusals = [*reader.unknown_keys, *reader.misread_values, *find_misread_values(reader.document)]
    refusals += find_broken_hooks(config, raw_common)
    config = attrs.evolve(config, refused=refuse_affected_entries(config, reader.document, refusals))
    return config, raw_common, refusals


@attrs.define(eq=False)
class LastValidConfigCache:
    """Caches the last valid configuration, so that the service keeps running when the file becomes invalid.

    A copy on disk survives restarts, because a package update may restart the service long after the file was broken.
    The copy is not used if the file changed recently: an administrator who has just broken the file and restarts the
    service must see the error.
    """

    cache_folder: Path | None = None  # the folder for the copy on disk; None: cache in memory only
    previous_destinations: Mapping[str, Destination] = attrs.field(factory=dict)  # configured before this start
    _loaded: LoadedAgentConfig | None = None

    @property
    def common(self) -> CommonSection:
        """The section `common` as it was last loaded."""
        return CommonSection() if self._loaded is None else self._loaded.config.common

    @property
    def destination_secret_files(self) -> Sequence[Path]:
        """The files from which the configured destinations read environment values."""
        destinations = () if self._loaded is None else self._loaded.config.destinations.values()
        return [file for destination in destinations for file in destination.files]

    def load_or_use_last_valid(
        self, path: Path, load: Callable[[Path], LoadedAgentConfig], unix_now: float
    ) -> LoadedAgentConfig:
        """Load the file, or return the last valid configuration if the file is invalid.

        Raises ConfigInvalid if there is no valid configuration to fall back to.
        """
        cache_file = self.cache_folder / f"last{str(path.absolute()).replace('/', '-')}" if self.cache_folder else None
        with suppress(ConfigInvalid, OSError):
            if self._loaded is None and cache_file:
                cached = load(cache_file)
                self.previous_destinations = cached.config.destinations
                self._loaded = cached if unix_now - path.stat().st_ctime > _RECENT_CHANGE_SECONDS else None
        try:
            loaded = load(path)
            is_empty = loaded.config == AgentConfig()
            if self._loaded is not None and is_empty:
                raise ConfigInvalid(str(path), [ValidationError("", "is empty")])
        except ConfigInvalid as error:
            if self._loaded is None:
                raise
            return replace(self._loaded, load_error=error)
        if cache_file and not is_empty and (self._loaded is None or self._loaded.digest != loaded.digest):
            with suppress(OSError):
                write_text_durably(cache_file, read_text_file(path))
        self._loaded = loaded
        return loaded


def _check_against_host(reader: _AgentConfigReader, path: Path, config: AgentConfig) -> None:
    """Record the errors and warnings that stop no entry, most of which depend on this host."""
    common = config.common
    if common.cmd_enabled and is_world_accessible(path, stat.S_IWOTH):
        message = (
            "lets every user of this host run commands as the agent, because the configuration file is "
            f"world-writable. Run: chmod o-w {shlex.quote(str(path))}"
        )
        reader.add_invalid_setting(("common", "cmd_enabled"), message)
    reader.warnings += reader.add_file_positions(find_local_config_warnings(config))
    reader.invalid_settings += reader.add_file_positions(find_invalid_settings(common, config.certificates))
    conflicts = find_destination_conflicts(config.certificates, config.destinations)
    reader.invalid_settings += reader.add_file_positions(conflicts)


def _read_certificate_sections(
    reader: _AgentConfigReader, raw: Any, common: CommonSection
) -> list[ConfiguredCertificate]:
    certificates: dict[str, ConfiguredCertificate] = {}
    for steps, certificate in reader.read_section_list("certificate", raw, reader.read_certificate_entry):
        for key, message in _validate_certificate_settings(certificate, common):
            reader.add_error((*steps, key) if key else steps, message)
        if certificate.install in certificates:
            reader.add_error(steps, f"another entry already lists '{certificate.install}': remove one of the entries")
        elif certificate.identity in certificates:  # the message starts like the Go original's
            duplicate = (
                f"name '{certificate.name}'"
                if certificate.name
                else f"issuer '{certificate.issuer}' and domain '{certificate.domain}'"
            )
            reader.add_error(
                steps, f"found multiple certificate config with {duplicate}: give each entry its own 'name'"
            )
        certificates[certificate.identity] = certificate
    return list(certificates.values())


def _read_destination_sections(reader: _AgentConfigReader, raw: Any) -> dict[str, Destination]:
    destinations: dict[str, Destination] = {}
    for steps, destination in reader.read_section_list(
        "destinations", raw, partial(reader.read_section, section_class=Destination)
    ):
        if destination.name in destinations:
            reader.add_error((*steps, "name"), "is already the name of another destination: choose a unique name")
        destinations[destination.name] = destination
        if destination.apply_within and not destination.check:
            reader.add_error((*steps, "apply_within"), "needs 'check': add the address that will serve the certificate")
        if "/" in destination.program:
            program = {"path": destination.program, "checksum": destination.checksum}
            for (*_, key), message in validate_plugins([program], allow_unverified=False):
                # The program would not run.
                reader.add_invalid_setting((*steps, str(key).replace("path", "program")), message)
    return destinations


def _validate_destination_references(
    common: CommonSection, certificates: Sequence[ConfiguredCertificate], destinations: Mapping[str, Destination]
) -> Iterator[SettingError]:
    """Yield an error for each certificate that can't be deployed to its destinations as configured."""
    for index, certificate in enumerate(certificates):
        if unknown := [name for name in certificate.destinations if name not in destinations]:
            yield (
                ("certificate", index, "destinations"),
                (
                    f"lists '{unknown[0]}', which is not defined: add it to the top-level 'destinations' section, or "
                    "correct the name"
                ),
            )
        if certificate.device_key and len(certificate.destinations) != 1:
            yield (
                ("certificate", index, "device_key"),
                ("needs exactly one destination, because each device generates its own key"),
            )
        if certificate.destinations and common.certificate_dir is None:
            yield (
                ("common", "certificate_dir"),
                ("is missing: certificates are installed there before they are delivered to destinations"),
            )


def _validate_exports(
    common: CommonSection, certificates: Sequence[ConfiguredCertificate], trust_exports: Mapping[KeyPath, TrustExport]
) -> Iterator[SettingError]:
    exports: dict[KeyPath, CertificateExport | TrustExport] = {
        ("certificate", entry_index, "exports", index): export
        for entry_index, certificate in enumerate(certificates)
        for index, export in enumerate(certificate.exports)
    }
    exports.update(trust_exports)
    folders = set()
    for steps, export in exports.items():
        if common.certificate_dir is None:
            yield steps, "needs 'certificate_dir' in 'common', where the certificate is installed first"
        elif export.folder.is_relative_to(common.certificate_dir):
            yield (*steps, "folder"), "must be outside 'certificate_dir'"
        if export.folder in folders:
            yield (*steps, "folder"), "is already the folder of another service: give each service its own folder"
        folders.add(export.folder)
        if problem := _describe_command_syntax_error(export.post_cmd_run, common):
            yield (*steps, "post_cmd_run"), problem


def _validate_certificate_settings(
    certificate: ConfiguredCertificate, common: CommonSection
) -> Iterator[tuple[str, str]]:
    """Yield the key and an error message for each conflict among the settings of one certificate."""
    if certificate.dns_challenge and certificate.http_challenge:
        yield "", "'dns_challenge' and 'http_challenge' are mutually exclusive: remove one of them"
    suggested_name = derive_certificate_name(certificate.domain)
    if suggested_name and not certificate.name:
        yield "name", f"is required if 'domain' is a SPIFFE ID: add a name for the files, such as '{suggested_name}'"
    if problem := _describe_command_syntax_error(certificate.post_cmd_run, common):
        yield "post_cmd_run", problem
    days = certificate.days or common.cert_days
    if days and certificate.renewal_days:
        max_renewal_days = parse_renewal_window(certificate.renewal_days).earliest
        if max_renewal_days >= days:
            yield "renewal_days", f"must be below 'days', which is {days}"


def _validate_common_settings(
    common: CommonSection, vault: VaultConfig | None, path: Path, *, has_vault_section: bool
) -> Iterator[SettingError]:
    """Yield the conflicts among the settings of `common`, and between `common` and `storage`."""
    folder = common.certificate_dir
    if common.certificate_deploy and folder is None:
        yield ("common", "certificate_dir"), "is missing: 'certificate_deploy: true' installs the files there"
    if folder is not None and folder.resolve() == path.resolve().parent:
        yield ("common", "certificate_dir"), "must not be the directory that contains the configuration file"
    if common.certificate_backup and vault is None and not has_vault_section:
        yield ("storage", "vault"), "is missing: 'certificate_backup: true' stores the keys there"
    extensions = {getattr(common, key) for key in EXTENSION_SETTINGS}
    for key in ("pre_cmd_run", "post_cmd_run"):
        if problem := _describe_command_syntax_error(getattr(common, key), common):
            yield ("common", key), problem
    if len(extensions) < len(EXTENSION_SETTINGS):
        yield ("common", "certificate_file_ext"), "the extensions of certificate, key and CA files must all differ"
    if common.http_client_retry_wait_min > common.http_client_retry_wait_max:
        yield ("common", "http_client_retry_wait_min"), "must not be above 'http_client_retry_wait_max'"


def _describe_command_syntax_error(text: str, common: CommonSection) -> str:
    try:
        empty = text and not HookCommand(text=text, timeout=1, shell=common.cmd_shell).arguments
    except ValueError as error:
        return f"can't be split into arguments: {error}"
    return "is blank" if empty else ""


def _describe_unknown_key(key: object, valid_keys: Iterable[str]) -> str:
    """Return the error for an unknown key, which names the right section if the key belongs in another one."""
    section_names = [name for name, section in _SECTION_CLASSES.items() if key in list_section_keys(section)]
    return (
        f"unknown key here; it belongs in '{section_names[0]}'"
        if section_names
        else format_unknown_key_error(key, valid_keys)
    )


class _AgentConfigReader(ParseContext):
    """Reads the sections of the agent's configuration, and collects the problems with which the file still loads."""

    def __init__(self, document: YamlDocument) -> None:
        super().__init__(document)
        self.warnings = list[ValidationError]()
        self.invalid_settings = list[ValidationError]()
        self.unknown_keys = list[SettingError]()
        self.misread_values = list[SettingError]()

    def add_file_positions(self, problems: Iterable[SettingError]) -> Iterator[ValidationError]:
        return (self.document.make_validation_error(*problem) for problem in problems)

    def add_invalid_setting(self, steps: KeyPath, message: str) -> None:
        self.invalid_settings.append(self.document.make_validation_error(steps, message))

    def filter_known_keys(self, steps: KeyPath, raw: Any, keys: Iterable[str]) -> dict[str, Any]:
        """Return the entries of a mapping that have one of `keys`. Record the other keys as unknown."""
        valid_keys = sorted(keys)
        entries = self.expect_mapping(steps, raw)
        for key in entries:
            if key not in valid_keys and not is_user_key(key):
                self.unknown_keys.append(((*steps, str(key)), _describe_unknown_key(key, valid_keys)))
        return {key: value for key, value in entries.items() if key in valid_keys}

    def read_section(self, steps: KeyPath, raw: Any, section_class: type[T]) -> T | None:
        """Read one section; None if it has errors."""
        errors_before = len(self.errors)
        value, problems = parse_section(
            self._restore_numbers_as_text(
                steps, self.filter_known_keys(steps, raw, list_section_keys(section_class)), section_class
            ),
            section_class,
        )
        for inner_steps, message in problems:
            self.add_error((*steps, *inner_steps), message)
        if any(message.startswith("is missing") for _, message in problems):
            # The missing key may be present, but misspelt.
            self.errors += self.add_file_positions(
                error for error in self.unknown_keys if error[0][: len(steps)] == steps
            )
        return value if len(self.errors) == errors_before else None

    def read_certificate_entry(self, steps: KeyPath, raw: Any) -> ConfiguredCertificate | None:
        """Read a request or an `install` entry; None if it has errors."""
        raw = self._read_ownership(steps, raw)
        if isinstance(raw, dict) and isinstance(raw.get("exports"), list):
            raw["exports"] = [
                self._prepare_export((*steps, "exports", index), export) for index, export in enumerate(raw["exports"])
            ]
        if not (isinstance(raw, dict) and "install" in raw):
            return self.read_section(steps, raw, ConfiguredCertificate)
        for key in sorted(REQUEST_SETTINGS & raw.keys()):
            self.add_error(
                (*steps, key),
                "can't be used with 'install', because the server manages the certificate: remove this setting, and "
                "edit the certificate on the server",
            )
        if not raw["install"]:
            self.add_error((*steps, "install"), "must be the name of a certificate on the server")
            return None
        settings = {key: value for key, value in raw.items() if key not in REQUEST_SETTINGS}
        entry = self.read_section(steps, settings, InstallEntry)
        sets_bundle = raw.get("bundle") is not None
        return attrs.evolve(entry, sets_bundle=True) if entry and sets_bundle else entry

    def read_section_list(
        self, key: str, raw: Any, read: Callable[[KeyPath, Any], T | None]
    ) -> Iterator[tuple[KeyPath, T]]:
        """Read a list of sections, and yield those without errors."""
        if not isinstance(raw, list | None):
            self.add_error((key,), f"must be a list, not {readers.describe_value_type(raw)}")
            return
        for index, raw_section in enumerate(raw or ()):
            value = read((key, index), raw_section)
            if value is not None:
                yield (key, index), value

    def _prepare_export(self, steps: KeyPath, raw: Any) -> Any:
        """Return an export's known keys, with the same corrections as in an entry."""
        if not isinstance(raw, dict):
            return raw
        section = self.filter_known_keys(steps, self._read_ownership(steps, raw), list_section_keys(CertificateExport))
        return self._restore_numbers_as_text(steps, section, CertificateExport)

    def _read_ownership(self, steps: KeyPath, raw: Any) -> Any:
        """Return a copy of a section with IDs as text, and with `owner: USER:GROUP` split into two settings."""
        if not isinstance(raw, dict):
            return raw
        section = raw | {key: str(raw[key]) for key in OWNERSHIP_SETTINGS if type(raw.get(key)) is int}
        if isinstance(section.get("owner"), str):
            ownership = FileOwnership.parse(section["owner"])
            section["owner"] = ownership.owner
            if section.get("group") in (None, ""):
                section["group"] = ownership.group
            elif ownership.group not in ("", section["group"]):
                self.add_invalid_setting((*steps, "owner"), "has a group that 'group' overrides: remove one of the two")
        return section

    def _restore_numbers_as_text(
        self, steps: KeyPath, raw: dict[str, Any], section: type[attrs.AttrsInstance]
    ) -> dict[str, Any]:
        """Return the section with text in place of values that YAML wrongly read as numbers: 0400 is not 256."""
        restored = dict(raw)
        fields = attrs.fields_dict(section)
        for key, value in raw.items():
            key_steps = (*steps, key)
            if type(value) is not int:
                continue
            if key in MODE_SETTINGS and value:
                try:
                    restored[key] = parse_unquoted_file_mode(self.document.number_literals.get(key_steps, str(value)))
                except ValueError as error:
                    if 0 < value <= _MAX_MODE:
                        self.misread_values.append((key_steps, str(error)))
                        restored[key] = f"{value:04o}"
            elif value == 0 and fields[key].default == "":
                message = "is ignored, since YAML reads it as the number 0, not as text: put the value in quotes"
                self.misread_values.append((key_steps, message))
        return restored


async def wait_until_file_settles(path: Path, digest: str, clock: Clock) -> bool:
    """Wait until the file was last written `_SETTLE_SECONDS` ago; return True if it still has this SHA-256 (hex)."""
    try:
        file_stat = await trio.to_thread.run_sync(path.stat)
        if not stat.S_ISREG(file_stat.st_mode):  # a pipe can't be read twice, and its writer has finished
            return True
        age = clock.now().timestamp() - file_stat.st_mtime
        if age < _SETTLE_SECONDS and await compute_file_sha256(path) == digest:
            pause = min(_SETTLE_SECONDS - age, _SETTLE_SECONDS)  # the clock may be wrong
            _log.info(
                "the configuration file has just changed, waiting in case it is still being written",
                path=str(path),
                seconds=round(pause, 1),
            )
            await trio.sleep(pause)
        return await compute_file_sha256(path) == digest
    except OSError:
        return False


async def compute_file_sha256(path: Path) -> str:
    """Return the SHA-256 of a file in hex; empty if it can't be read, which the next run reports."""
    with suppress(OSError):
        return hashlib.sha256(await trio.to_thread.run_sync(path.read_bytes)).hexdigest()
    return ""

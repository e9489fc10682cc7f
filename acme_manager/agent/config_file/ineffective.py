"""Find settings that have no effect, or that need a second setting to work. Each warning names the remedy.

A setting that has its default value is not reported.

The request fields of an entry (`san`, `key_type` and so on) are accepted in pull-only mode, because earlier install
commands wrote them. The planner reports those that differ from the server's certificate.
"""

from __future__ import annotations

import stat
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import attrs

from acme_manager.agent.config.model import (
    AgentConfig,
    CertificateExport,
    CertificateFileFormat,
    CommonSection,
    ConfiguredCertificate,
    KeyRenewal,
)
from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.flags import AgentFlags
from acme_manager.common.config.schema import SettingError

_KeyWarning = tuple[str, str]  # a key of a section, and the warning about it

_NO_EFFECT_IN_PULL_MODE = "has no effect with --client.pull-only"
_IGNORED_IN_PULL_MODE = {
    "cert_days": "set the certificate's lifetime on the server",
    "cert_days_renewal": "set the certificate's 'renewal_days' on the server",
    "certificate_backup": "this agent only reads backups, so enable it on the host that requests the certificate",
    "certificate_keyfile_no_generate": "this agent never generates keys",
    "pre_cmd_run": "the command runs only before changes on the server, so use 'post_cmd_run'",
    "pre_cmd_timeout": "'pre_cmd_run' never runs",
    "revoke_on_update": "revoke earlier versions on the certificate's page in the web UI",
    "revoke_on_delete": "revoke the certificate on its page in the web UI",
    "delay_before_delete": "this agent deletes no certificates on the server",
}
_TEMPORARY_FOLDERS = ("/tmp", "/var/tmp")  # noqa: S108 only compared
_NEEDS_KEYSTORE = "has no effect: add 'pkcs12' or 'jks' to 'formats'"
_KEYSTORE_FORMATS = frozenset({CertificateFileFormat.PKCS12, CertificateFileFormat.JKS})
_NEEDS_DEPLOY = "has no effect: files are only installed with 'certificate_deploy: true' in 'common'"
_COMMON_FILE_SETTINGS = ("certificate_file_perm", "certificate_keyfile_perm", "certificate_plain_files", "reload")
_ENTRY_FILE_SETTINGS = ("formats", "key_format", "owner", "group", "check", "post_cmd_run", "rollback", "exports")


def find_ineffective_settings(config: AgentConfig, raw_common: Mapping[str, Any]) -> Iterator[SettingError]:
    """Yield at most one warning for each setting. `raw_common` is the section `common` as written in the file."""
    for key, message in _keep_first_warning_per_key(_find_ineffective_common_settings(config, raw_common)):
        yield ("common", key), message
    for index, entry in enumerate(config.certificates):
        for key, message in _keep_first_warning_per_key(_find_ineffective_certificate_settings(entry, config.common)):
            yield ("certificate", index, key), message
        for export_index, export in enumerate(entry.exports):
            for key, message in _find_ineffective_export_settings(export):
                yield ("certificate", index, "exports", export_index, key), message
    yield from _find_ineffective_trust_exports(config)
    used_destinations = {name for entry in config.certificates for name in entry.destinations}
    for index, name in enumerate(config.destinations):
        if name not in used_destinations:
            yield (
                ("destinations", index),
                (f"is not used by any certificate: add 'destinations: [{name}]' to a certificate"),
            )
    if config.vault is not None and not config.installs_any and "certificate_backup" not in raw_common:
        yield ("storage", "vault"), "has no effect: keys are only backed up with 'certificate_backup: true' in 'common'"


def _find_ineffective_trust_exports(config: AgentConfig) -> Iterator[SettingError]:
    for index, trust_export in enumerate(config.trust_exports):
        if not (trust_export.rereads_crls or (trust_export.post_cmd_run and config.common.cmd_enabled)):
            risk = "without a reload, the service admits revoked clients"
            yield ("trust_exports", index), f"needs 'post_cmd_run', and 'cmd_enabled: true' in 'common': {risk}"


def find_ineffective_flags(flags: AgentFlags) -> Iterator[str]:
    """Yield a warning for each flag that has no effect."""
    if flags.tls_skip_verify:
        for name, value in (("tls-pinned-key", flags.tls_pinned_key), ("tls-ca-file", flags.tls_ca_file)):
            if value:
                yield f"--client.{name} has no effect, and the server is not verified: remove --client.tls-skip-verify"
    elif flags.tls_pinned_key and flags.tls_ca_file:
        yield "--client.tls-ca-file has no effect, because --client.tls-pinned-key takes precedence: remove either flag"
    if _list_non_default_keys(flags, ["cleanup_interval"]) and not flags.cleanup_enabled:
        yield "--client.cleanup-interval has no effect: add --client.cleanup-enabled"
    if _list_non_default_keys(flags, ["max_deletions"]) and flags.pull_only and not flags.cleanup_enabled:
        yield f"--client.max-deletions {_NO_EFFECT_IN_PULL_MODE}: to remove unused files, add --client.cleanup-enabled"
    if flags.tls_cert_file and not flags.listen_address:
        yield "--server.tls-cert-file has no effect, because /metrics is not served: set --server.listen-address"


def warn_about_temporary_folder(common: CommonSection, config_path: Path) -> Iterator[str]:
    """Yield a warning if `certificate_dir` is temporary, unless the configuration is too, as in a trial."""

    def is_temporary(path: Path) -> bool:
        return any(map(path.absolute().is_relative_to, _TEMPORARY_FOLDERS))

    if common.certificate_dir is not None and is_temporary(common.certificate_dir) and not is_temporary(config_path):
        yield (
            f"common.certificate_dir: {common.certificate_dir} is a temporary directory. The system may delete the "
            "keys, and services with PrivateTmp can't see the files: use /var/lib/acme-manager-client/certificates/"
        )


def _find_ineffective_common_settings(config: AgentConfig, raw_common: Mapping[str, Any]) -> Iterator[_KeyWarning]:
    common = config.common
    if config.requests_nothing:
        no_effect = _NO_EFFECT_IN_PULL_MODE if config.installs_all else "has no effect on 'install' entries"
        for key in _list_non_default_keys(common, _IGNORED_IN_PULL_MODE):
            yield key, f"{no_effect}: {_IGNORED_IN_PULL_MODE[key]}. Remove this setting"
        if raw_common.get("certificate_deploy") is False:
            yield "certificate_deploy", f"{no_effect}, because the files are always installed: remove this setting"
    elif _is_backup_only(common) and not config.installs_any:
        for key in _list_non_default_keys(common, _COMMON_FILE_SETTINGS):
            yield key, _NEEDS_DEPLOY
    yield from _find_ineffective_command_settings(config)
    if common.reload and not common.verify:
        yield "reload", "has no effect, because deployment verification is disabled: set 'verify: true' in 'common'"
    if common.trust and common.certificate_dir is None:
        yield "trust", "has no effect: set 'certificate_dir' in 'common', where the CA's files are written"
    if _list_non_default_keys(common, ["cert_days_renewal"]) and not all(
        entry.renewal_days or entry.install for entry in config.certificates
    ):
        yield "cert_days_renewal", "applies only to imported certificates: set 'renewal_days' on each certificate"


def _find_ineffective_command_settings(config: AgentConfig) -> Iterator[_KeyWarning]:
    common = config.common
    has_post_command = common.post_cmd_run or any(
        entry.post_cmd_run or any(export.post_cmd_run for export in entry.exports) for entry in config.certificates
    )
    has_post_command = has_post_command or any(export.post_cmd_run for export in config.trust_exports)
    if _list_non_default_keys(common, ["pre_cmd_timeout"]) and not common.pre_cmd_run:
        yield "pre_cmd_timeout", "has no effect: set 'pre_cmd_run', or remove this setting"
    if _list_non_default_keys(common, ["post_cmd_timeout"]) and not (has_post_command or common.reload):
        yield "post_cmd_timeout", "has no effect: set 'post_cmd_run', or remove this setting"
    if common.cmd_shell and not (has_post_command or common.pre_cmd_run):
        yield "cmd_shell", "has no effect: set 'post_cmd_run' or 'pre_cmd_run', or remove this setting"


def _find_ineffective_certificate_settings(
    entry: ConfiguredCertificate, common: CommonSection
) -> Iterator[_KeyWarning]:
    if entry.device_key:
        for key in _list_non_default_keys(entry, [*_ENTRY_FILE_SETTINGS, "key_renewal"]):
            yield key, "has no effect with 'device_key', which keeps no key or files on this host: remove this setting"
    elif not entry.install and _is_backup_only(common):
        for key in _list_non_default_keys(entry, [*_ENTRY_FILE_SETTINGS, "destinations"]):
            yield key, _NEEDS_DEPLOY
    yield from _find_ineffective_key_renewal(entry, common)
    if entry.allow_in_use and entry.install:
        yield "allow_in_use", f"{_NO_EFFECT_IN_PULL_MODE} or 'install': change the names on the server instead"
    if entry.rollback and not (entry.post_cmd_run or common.post_cmd_run):
        yield "rollback", "has no effect, because only a failed command causes a rollback: set 'post_cmd_run'"
    if entry.group and not _is_group_setting_effective(entry, common):
        yield "group", "has no permission to read the key: set 'certificate_keyfile_perm: 0640' in 'common'"
    yield from _find_ineffective_keystore_settings(entry)


def _find_ineffective_export_settings(export: CertificateExport) -> Iterator[_KeyWarning]:
    if export.format_password and _KEYSTORE_FORMATS.isdisjoint(export.formats):
        yield "format_password", _NEEDS_KEYSTORE


def _find_ineffective_key_renewal(entry: ConfiguredCertificate, common: CommonSection) -> Iterator[_KeyWarning]:
    if entry.key_renewal is KeyRenewal.RENEW and entry.install:
        remedy = "the server generates a new key at each renewal unless the certificate has 'reuse_key'"
        yield "key_renewal", f"{_NO_EFFECT_IN_PULL_MODE} or 'install': {remedy}. Remove this setting"
    if entry.key_renewal is KeyRenewal.RENEW and common.certificate_keyfile_no_generate:
        yield "key_renewal", "has no effect: to get new keys, remove 'certificate_keyfile_no_generate' from 'common'"


def _find_ineffective_keystore_settings(entry: ConfiguredCertificate) -> Iterator[_KeyWarning]:
    if _KEYSTORE_FORMATS.isdisjoint(entry.formats):
        for key in _list_non_default_keys(entry, ["format_password", "format_alias"]):
            yield key, _NEEDS_KEYSTORE
    if entry.pkcs12_legacy and CertificateFileFormat.PKCS12 not in entry.formats:
        yield "pkcs12_legacy", "has no effect: add 'pkcs12' to 'formats'"
    if entry.pkcs12_legacy and not entry.format_password:
        yield "pkcs12_legacy", "has no effect, because the file is not encrypted: set 'format_password'"


def _is_backup_only(common: CommonSection) -> bool:
    return common.certificate_backup and not common.certificate_deploy


def _is_group_setting_effective(entry: ConfiguredCertificate, common: CommonSection) -> bool:
    """Return True if the group can read a file, or if an owner is set. May read the key file's mode from disk."""
    if entry.owner or common.certificate_dir is None:
        return True
    key_mode = common.certificate_keyfile_perm
    if key_mode is None:
        with suppress(OSError):  # an existing key keeps its mode
            key_mode = get_certificate_paths(common, entry.identity).key.stat().st_mode
    return bool(((key_mode or 0) | (common.certificate_file_perm or 0)) & stat.S_IRGRP)


def _list_non_default_keys(section: attrs.AttrsInstance, keys: Iterable[str]) -> list[str]:
    """Return the keys whose values differ from their defaults."""
    fields = attrs.fields_dict(type(section))
    return [key for key in keys if getattr(section, key) != fields[key].default]


def _keep_first_warning_per_key(warnings: Iterable[_KeyWarning]) -> Iterable[_KeyWarning]:
    messages: dict[str, str] = {}
    for key, message in warnings:
        messages.setdefault(key, message)
    return messages.items()

"""Find settings that have no effect, or that need a second setting to work. Each warning names the remedy.

These are warnings and never errors, so that configurations of earlier releases still start. A setting that has its
default value is not reported.

The request fields of an entry (`san`, `key_type` and so on) are accepted in pull-only mode, because the install command
writes them. The planner reports those that differ from the server's certificate.
"""

from __future__ import annotations

import stat
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

import attrs

from acme_manager.agent.config.model import ClientConfig, CommonSection, Format, KeyRenewal, WantedCertificate
from acme_manager.agent.files.layout import paths_of
from acme_manager.agent.flags import ClientFlags
from acme_manager.config.schema import Problem

_Finding = tuple[str, str]  # a key of a section, and the warning about it

_PULL_ONLY = "has no effect with -client.pull-only"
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
_NEEDS_COMMANDS = "has no effect: commands only run with 'cmd_enabled: true' in 'common'"
_NEEDS_DEPLOY = "has no effect: files are only installed with 'certificate_deploy: true' in 'common'"
_COMMON_FILE_SETTINGS = ("certificate_file_perm", "certificate_keyfile_perm", "certificate_plain_files", "reload")
_ENTRY_FILE_SETTINGS = ("formats", "key_format", "owner", "group", "check", "post_cmd_run", "rollback")


def ineffective_settings(config: ClientConfig, written: Mapping[str, Any], *, pull: bool) -> Iterator[Problem]:
    """Yield at most one warning for each setting. `raw_common` is the section `common` as written in the file."""
    for key, message in _first_per_key(_in_common(config, written, pull=pull)):
        yield ("common", key), message
    for index, entry in enumerate(config.certificates):
        for key, message in _first_per_key(_in_entry(entry, config.common, pull=pull)):
            yield ("certificate", index, key), message
    used_destinations = {name for entry in config.certificates for name in entry.destinations}
    for index, name in enumerate(config.destinations):
        if name not in used_destinations:
            yield (
                ("destinations", index),
                (f"is not used by any certificate: add 'destinations: [{name}]' to a certificate"),
            )
    if config.vault is not None and not pull and "certificate_backup" not in written:
        yield ("storage", "vault"), "has no effect: keys are only backed up with 'certificate_backup: true' in 'common'"


def ineffective_flags(flags: ClientFlags) -> Iterator[str]:
    """Yield a warning for each flag that has no effect."""
    if flags.tls_skip_verify:
        for name, value in (("tls-pinned-key", flags.tls_pinned_key), ("tls-ca-file", flags.tls_ca_file)):
            if value:
                yield f"-client.{name} has no effect, and the server is not verified: remove -client.tls-skip-verify"
    elif flags.tls_pinned_key and flags.tls_ca_file:
        yield "-client.tls-ca-file has no effect, because -client.tls-pinned-key takes precedence: remove either flag"
    if _changed(flags, ["cleanup_interval"]) and not flags.cleanup_enabled:
        yield "-client.cleanup-interval has no effect: add -client.cleanup-enabled"
    if _changed(flags, ["max_deletions"]) and flags.pull_only and not flags.cleanup_enabled:
        yield f"-client.max-deletions {_PULL_ONLY}: to remove unused files, add -client.cleanup-enabled"
    if flags.tls_cert_file and not flags.listen_address:
        yield "-server.tls-cert-file has no effect, because /metrics is not served: set -server.listen-address"


def _in_common(config: ClientConfig, written: Mapping[str, Any], *, pull: bool) -> Iterator[_Finding]:
    common = config.common
    if pull:
        for key in _changed(common, _IGNORED_IN_PULL_MODE):
            yield key, f"{_PULL_ONLY}: {_IGNORED_IN_PULL_MODE[key]}. Remove this setting"
        if written.get("certificate_deploy") is False:
            yield "certificate_deploy", f"{_PULL_ONLY}, which always installs files: remove this setting"
    elif _only_backs_up(common):
        for key in _changed(common, _COMMON_FILE_SETTINGS):
            yield key, _NEEDS_DEPLOY
    yield from _command_settings(config)
    if common.reload and not common.verify:
        yield "reload", "has no effect, because deployment verification is disabled: set 'verify: true' in 'common'"
    if common.trust and common.certificate_dir is None:
        yield "trust", "has no effect: set 'certificate_dir' in 'common', where the CA's files are written"
    if _changed(common, ["cert_days_renewal"]) and not all(entry.renewal_days for entry in config.certificates):
        yield "cert_days_renewal", "applies only to imported certificates: set 'renewal_days' on each certificate"


def _command_settings(config: ClientConfig) -> Iterator[_Finding]:
    common = config.common
    if not common.cmd_enabled:
        for key in _changed(common, ["pre_cmd_run", "post_cmd_run", "reload"]):
            yield key, _NEEDS_COMMANDS
    has_post_command = common.post_cmd_run or any(entry.post_cmd_run for entry in config.certificates)
    if _changed(common, ["pre_cmd_timeout"]) and not common.pre_cmd_run:
        yield "pre_cmd_timeout", "has no effect: set 'pre_cmd_run', or remove this setting"
    if _changed(common, ["post_cmd_timeout"]) and not (has_post_command or common.reload):
        yield "post_cmd_timeout", "has no effect: set 'post_cmd_run', or remove this setting"
    if common.cmd_shell and not (has_post_command or common.pre_cmd_run):
        yield "cmd_shell", "has no effect: set 'post_cmd_run' or 'pre_cmd_run', or remove this setting"


def _in_entry(entry: WantedCertificate, common: CommonSection, *, pull: bool) -> Iterator[_Finding]:
    if entry.device_key:
        for key in _changed(entry, [*_ENTRY_FILE_SETTINGS, "key_renewal"]):
            yield key, "has no effect with 'device_key', which keeps no key or files on this host: remove this setting"
    elif not pull and _only_backs_up(common):
        for key in _changed(entry, [*_ENTRY_FILE_SETTINGS, "destinations"]):
            yield key, _NEEDS_DEPLOY
    yield from _key_renewal(entry, common, pull=pull)
    if not common.cmd_enabled:
        for key in _changed(entry, ["post_cmd_run", "rollback"]):
            yield key, _NEEDS_COMMANDS
    if entry.rollback and not (entry.post_cmd_run or common.post_cmd_run):
        yield "rollback", "has no effect, because only a failed command causes a rollback: set 'post_cmd_run'"
    if entry.group and not _group_can_read(entry, common):
        yield "group", "has no permission to read the key: set 'certificate_keyfile_perm: 0640' in 'common'"
    yield from _keystore_settings(entry)


def _key_renewal(entry: WantedCertificate, common: CommonSection, *, pull: bool) -> Iterator[_Finding]:
    if entry.key_renewal is KeyRenewal.RENEW and pull:
        remedy = "the server generates a new key at each renewal unless the certificate has 'reuse_key'"
        yield "key_renewal", f"{_PULL_ONLY}, which never generates keys: {remedy}. Remove this setting"
    if entry.key_renewal is KeyRenewal.RENEW and common.certificate_keyfile_no_generate:
        yield "key_renewal", "has no effect: to get new keys, remove 'certificate_keyfile_no_generate' from 'common'"


def _keystore_settings(entry: WantedCertificate) -> Iterator[_Finding]:
    if not {Format.PKCS12, Format.JKS} & set(entry.formats):
        for key in _changed(entry, ["format_password", "format_alias"]):
            yield key, "has no effect: add 'pkcs12' or 'jks' to 'formats'"
    if entry.pkcs12_legacy and Format.PKCS12 not in entry.formats:
        yield "pkcs12_legacy", "has no effect: add 'pkcs12' to 'formats'"
    if entry.pkcs12_legacy and not entry.format_password:
        yield "pkcs12_legacy", "has no effect, because the file is not encrypted: set 'format_password'"


def _only_backs_up(common: CommonSection) -> bool:
    return common.certificate_backup and not common.certificate_deploy


def _group_can_read(entry: WantedCertificate, common: CommonSection) -> bool:
    """Return True if the group can read a file, or if an owner is set. May read the key file's mode from disk."""
    if entry.owner or common.certificate_dir is None:
        return True
    key_mode = common.certificate_keyfile_perm
    if key_mode is None:
        with suppress(OSError):  # an existing key keeps its mode
            key_mode = paths_of(common, entry.identity).key.stat().st_mode
    return bool(((key_mode or 0) | (common.certificate_file_perm or 0)) & stat.S_IRGRP)


def _changed(section: attrs.AttrsInstance, keys: Iterable[str]) -> list[str]:
    """Return the keys whose values differ from their defaults."""
    fields = attrs.fields_dict(type(section))
    return [key for key in keys if getattr(section, key) != fields[key].default]


def _first_per_key(findings: Iterable[_Finding]) -> Iterable[_Finding]:
    messages: dict[str, str] = {}
    for key, message in findings:
        messages.setdefault(key, message)
    return messages.items()

"""The config watcher: applies changes to `config.yml` or `.env` without a restart.

A change is applied completely or not at all. A change that can't be applied is reported until it is fixed, and is
retried on every run, since the cause may be gone.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import Any

import attrs
import msgspec
import structlog
import trio
from prometheus_client import CollectorRegistry, Gauge

from acme_manager.common.config.api_key_rotation import find_newest_key_hash
from acme_manager.common.config.model import Config
from acme_manager.common.config.stored_entries import with_stored_entries, without_stored_entries
from acme_manager.common.errors import AcmeManagerError, ConfigInvalid, ValidationError
from acme_manager.common.observability.metrics import ExactNameCounter
from acme_manager.common.observability.recent_warnings import recent_warnings
from acme_manager.common.storage.vault import VaultStorage
from acme_manager.common.util.concurrency import WakeupEvent
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.services.access.api_keys.rotation import (
    API_KEY_ROTATIONS,
    ApiKeyRotationLoader,
    ApiKeyRotationStore,
)
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.settings import ConfigSubscriber, Reconfigurable, Settings, reconfigure

_log = structlog.get_logger(__name__)

_SETTLE_SECONDS = 0.5  # the files must stay unchanged for this long: half a file can be a valid configuration, too
_RECONFIGURE_TIMEOUT_SECONDS = 60.0  # for all components to prepare
_HASH_HEX_DIGITS = 12  # as many as a metric's floating-point number can hold exactly


class ConfigWatcher:
    """Compares the configuration files with the settings in use, and applies changes to the settings and components.

    `reload_requested` is triggered when an operator asks for a reload. Known problems are then logged again.
    """

    def __init__(
        self,
        settings: Settings,
        read_config: Callable[[], Config],
        components: Sequence[Reconfigurable],
        registry: CollectorRegistry,
        reload_requested: WakeupEvent,
        audit: AuditLog,
    ) -> None:
        self._settings = settings
        self._read_config = read_config
        self._reload_requested = reload_requested
        self._audit = audit
        self._components = (*components, ConfigSubscriber(settings.apply_config))

        def create_gauge(name: str, help_text: str) -> Gauge:
            return Gauge(f"acme_manager_config_{name}", help_text, registry=registry)

        self._reload_counter = ExactNameCounter(
            "acme_manager_config_reload", "Configuration changes that were applied", registry
        )
        self._error_gauge = create_gauge(
            "error", "1 if config.yml or .env has errors (this node then keeps its previous configuration), otherwise 0"
        )
        self._restart_required_gauge = create_gauge(
            "restart_required", "1 while this node must be restarted to apply changes in config.yml"
        )
        self._last_reload_gauge = create_gauge(
            "last_reload_timestamp_seconds", "Unix time at which the current configuration was loaded"
        )
        self._hash_gauge = create_gauge(
            "hash",
            "Hash of the current config.yml, ignoring the Vault secret_id setting. Nodes with the same "
            "configuration have the same hash",
        )
        self._warnings_gauge = create_gauge(
            "objections",
            "Number of missing or damaged files that the configuration names, such as CA files. If above 0, "
            "run acme-manager-server --config-check, and restore the files that it lists",
        )
        self._exposed_files_gauge = create_gauge(
            "exposed", "Number of this node's files that contain secrets and are world-readable"
        )
        self._locked_out_gauge = create_gauge(
            "locked_out",
            "1 while no admin API key or administrator group is configured, so that nobody can log in as an "
            "administrator",
        )
        self._handled_request_count = reload_requested.notify_count
        self._last_logged_problems: object = ()  # None: log them again
        self._logged_warnings: AbstractSet[ValidationError] = frozenset()  # for the configuration in use
        self._report_active_config(settings.config)
        self._last_reload_gauge.set_to_current_time()

    async def check_and_apply_changes(self) -> bool:
        """Check the files once, and apply any changes.

        Return whether a reload request was pending and is now handled.
        """
        was_requested = self._handled_request_count != self._reload_requested.notify_count
        self._handled_request_count = self._reload_requested.notify_count
        if was_requested:
            self._last_logged_problems = None
            self._reset_logged_warnings()
        try:
            loaded = await self._read_config_or_errors()
            file_config = without_stored_entries(self._settings.config)
            if loaded != file_config:
                await trio.sleep(_SETTLE_SECONDS)
                if await self._read_config_or_errors() != loaded:
                    _log.info("configuration is still being written, reading it again at the next check for changes")
                    if was_requested:
                        self._handled_request_count -= 1  # the request stays pending for the next run
                    return False
            if not isinstance(loaded, Config):
                self._report_reload_blockers(refused=loaded)
            elif loaded == file_config:
                if was_requested or self._last_logged_problems:
                    _log.info("configuration in use matches the files")
                self._report_active_config(loaded)
            else:
                async with self._settings.reconfiguration_lock:
                    await self._apply_config(with_stored_entries(loaded, self._settings.stored_entries))
        except Exception:
            self._error_gauge.set(1)
            raise
        return was_requested

    def _reset_logged_warnings(self) -> None:
        """Forget the logged warnings, which may have been fixed. Warnings that still apply will be logged again."""
        self._logged_warnings = frozenset()
        recent_warnings.clear()

    async def _read_config_or_errors(self) -> Config | tuple[ValidationError, ...]:
        """Return the configuration in the files, or its validation errors."""
        try:
            return await trio.to_thread.run_sync(self._read_config)
        except ConfigInvalid as error:
            return error.validation_errors

    async def _apply_config(self, config: Config) -> None:
        differences = diff_configs(self._settings.config, config)
        restart_changes = [change for change in differences if change.needs_restart]
        if restart_changes:
            self._report_reload_blockers(postponed=restart_changes)
            return
        self._reset_logged_warnings()
        try:
            with trio.move_on_after(_RECONFIGURE_TIMEOUT_SECONDS):
                await reconfigure(self._components, self._settings.config, config)
        except ConfigInvalid as error:
            self._report_reload_blockers(refused=error.validation_errors)
        except AcmeManagerError as error:
            self._report_reload_blockers(refused=[ValidationError("", str(error))])
        else:
            if self._settings.config is not config:
                message = f"this node could not apply the new configuration within {_RECONFIGURE_TIMEOUT_SECONDS:g} s"
                self._report_reload_blockers(refused=[ValidationError("", message)])
                return
            self._report_active_config(config)
            self._reload_counter.inc()
            self._last_reload_gauge.set_to_current_time()
            _log.info("configuration applied", changed="; ".join(map(str, differences)))
            self._audit.record_system_action(
                "config.reload",
                Ref(kind=ObjectKind.FILE, name="config.yml"),
                detail=", ".join(change.path for change in differences),
            )

    def _report_active_config(self, config: Config) -> None:
        self._report_reload_blockers()
        self._hash_gauge.set(_digest_to_metric_value(config.digest) ^ self._hash_api_keys(config))
        self._warnings_gauge.set(len(config.warnings))
        self._exposed_files_gauge.set(len(config.exposed_files))
        locked_out = [config.admin_lockout_error] if config.admin_lockout_error else []
        self._locked_out_gauge.set(len(locked_out))
        already_logged = self._logged_warnings
        self._logged_warnings = {*config.warnings, *config.exposed_files, *locked_out}
        for event, warnings, runbook_key in (
            ("configuration names a file that is missing or damaged", config.warnings, ""),
            ("nobody can log in as an administrator", locked_out, "locked out"),
            ("a file with secrets is world-readable", config.exposed_files, ""),
        ):
            for warning in warnings:
                if warning not in already_logged:
                    _log.error(event, where=warning.where, err=warning.message, alerted_as=runbook_key)

    def _hash_api_keys(self, config: Config) -> int:
        """Return a hash of the API keys that is the same whether the file has a rotated key or its replacement."""
        newest = {find_newest_key_hash(key.hash, self._settings.replaced_keys) for key in config.common.administrators}
        return _digest_to_metric_value(hashlib.sha256("".join(sorted(newest)).encode()).hexdigest()) if newest else 0

    def _report_reload_blockers(
        self, *, refused: Sequence[ValidationError] = (), postponed: Sequence[ConfigChange] = ()
    ) -> None:
        """Record why the files are not applied, and log each reason once. Without arguments, clear the reasons."""
        self._settings.reload_error = "; ".join(map(str, refused))
        self._settings.pending_restart = "; ".join(map(str, postponed))
        self._error_gauge.set(bool(refused))
        self._restart_required_gauge.set(bool(postponed))
        problems = (*refused, *postponed)
        is_new = problems != self._last_logged_problems
        self._last_logged_problems = problems
        if not is_new:
            return
        for error in refused:
            _log.warning(
                "configuration not applied, keeping the old one until this error is fixed",
                where=error.where,
                err=error.message,
            )
        if postponed:
            message = "configuration not applied: restart this node to apply the changes"
            _log.warning(message, changed=self._settings.pending_restart)


def _digest_to_metric_value(digest: str) -> int:
    return int(digest[:_HASH_HEX_DIGITS] or "0", 16)


async def register_config_watcher(
    deps: NodeDeps, components: Sequence[Reconfigurable], storage: VaultStorage, audit: AuditLog
) -> None:
    """Register the task that applies configuration changes to these components, in the given order."""
    context = deps.context
    settings = deps.settings
    key_replacements = ApiKeyRotationLoader(
        ApiKeyRotationStore(storage, deps.certificate_prefix), deps.collections.open(API_KEY_ROTATIONS), settings
    )
    await key_replacements.preload_rotations()
    components = (*components, key_replacements)
    watcher = ConfigWatcher(settings, context.sources.load_config, components, context.registry, context.hangup, audit)

    async def check_config_files() -> None:
        # If the check fails, systemd is notified anyway, because a reload may be waiting.
        was_requested = True
        previous_config = settings.config
        try:
            was_requested = await watcher.check_and_apply_changes()
            if was_requested:
                storage.try_login_again()
            if was_requested or settings.config is not previous_config:
                for wakeup in deps.tasks.recheck_triggers:
                    wakeup.notify()
            await key_replacements.refresh_rotations()
        finally:
            if was_requested:  # a check that began before the request may have read outdated files
                context.systemd.notify_reloaded(settings.reload_error or settings.pending_restart)

    deps.tasks.on_every_node.add_periodic_worker(
        context.flags.check_config_interval, "config watcher", check_config_files, context.hangup
    )


_ABSENT = object()

RESTART_REQUIRED_KEYS = frozenset(
    {
        "common.test_copy",
        "common.rootpath_certificate",  # holds certificates that storage can't accept yet
        # Vault has all stored data and the leader's fence record; its client and CA certificates are loaded at startup.
        "storage.vault.url",
        "storage.vault.namespace",
        "storage.vault.secret_engine",
        "storage.vault.certificate_prefix",
        "storage.vault.token_prefix",
        "storage.vault.ca_file",
        "acme_server.url",  # whether there is a listener at all
        "acme_server.listen_address",
    }
)
"""Keys that a node reads only at startup. All of `storage.embedded` also requires a restart."""


class ConfigChange(msgspec.Struct, frozen=True):
    """A key or variable that only one configuration has, or whose value differs."""

    path: str  # as in error messages: common.cert_timeout, issuer.le.hmac; for a variable, its name
    description: str  # `240 -> 300`; for secrets and whole sections: added, removed, changed

    def __str__(self) -> str:
        return f"{self.path}: {self.description}"

    @property
    def needs_restart(self) -> bool:
        """Whether the change can't be applied to a running node."""
        return self.path in RESTART_REQUIRED_KEYS or self.path.startswith("storage.embedded")


def diff_configs(old: Config, new: Config) -> list[ConfigChange]:
    """Return all differences, sorted by path."""
    differences = [
        *_diff_section_fields("common", old.common, new.common),
        *_diff_mappings("issuer.", old.issuers, new.issuers),
        *_diff_section_fields("storage.vault", old.vault, new.vault),
        *_diff_values("storage.embedded", old.embedded, new.embedded, is_secret=True),
        # These settings come from variables and their files.
        *_diff_section_fields("dns", *(attrs.evolve(config.dns, zones={}) for config in (old, new))),
        *_diff_mappings("dns_zones.", old.dns.zones, new.dns.zones),
        *_diff_mappings("dns_credentials.", old.dns_credentials, new.dns_credentials),
        *_diff_section_fields("ui", old.ui, new.ui),
        *_diff_section_fields("acme_server", old.acme_server, new.acme_server),
        *_diff_section_fields("tls", old.tls, new.tls),
        *_diff_section_fields("backup", old.backup, new.backup),
        *_diff_mappings("", old.environ, new.environ),
    ]
    return sorted(differences, key=lambda change: change.path)


def _diff_section_fields(path: str, old: attrs.AttrsInstance, new: attrs.AttrsInstance) -> Iterator[ConfigChange]:
    for field in attrs.fields(type(new)):
        yield from _diff_values(
            f"{path}.{field.name}", getattr(old, field.name), getattr(new, field.name), is_secret=not field.repr
        )


def _diff_mappings(prefix: str, old: Mapping[str, Any], new: Mapping[str, Any]) -> Iterator[ConfigChange]:
    for name in old.keys() | new.keys():
        yield from _diff_values(prefix + name, old.get(name, _ABSENT), new.get(name, _ABSENT), is_secret=True)


def _diff_values(path: str, old: Any, new: Any, *, is_secret: bool) -> Iterator[ConfigChange]:
    if old == new:
        return
    if attrs.has(type(old)) or attrs.has(type(new)):
        # None stands for a missing section.
        if old is None:
            old = _ABSENT
        if new is None:
            new = _ABSENT
    if old is _ABSENT or new is _ABSENT:
        yield ConfigChange(path, "added" if old is _ABSENT else "removed")
    elif attrs.has(type(old)) and type(old) is type(new):
        yield from _diff_section_fields(path, old, new)
    elif _is_list_of_named_sections(old) and _is_list_of_named_sections(new):
        yield from _diff_mappings(
            f"{path}.", {section.name: section for section in old}, {section.name: section for section in new}
        )
    else:
        yield ConfigChange(
            path,
            "changed"
            if is_secret or isinstance(new, Mapping)
            else f"{_format_config_value(old)} -> {_format_config_value(new)}",
        )


def _is_list_of_named_sections(value: Any) -> bool:
    """Return whether the value is a list of sections that each have a name, such as `common.plugins`."""
    return isinstance(value, tuple) and all(attrs.has(type(section)) and hasattr(section, "name") for section in value)


def _format_config_value(value: Any) -> str:
    match value:
        case None | "" | ():
            return "none"
        case bool():
            return str(value).lower()
        case float():
            return f"{value:g}"
        case tuple():
            return ", ".join(map(_format_config_value, value))
        case _:
            return str(value)

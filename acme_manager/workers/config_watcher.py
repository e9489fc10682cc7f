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

from acme_manager.config.key_rotation import newest_of
from acme_manager.config.model import Config
from acme_manager.errors import AcmeManagerError, Complaint, ConfigInvalid
from acme_manager.observability.metrics import ExactCounter
from acme_manager.observability.recent_warnings import memory
from acme_manager.services.access.api_keys import KnownReplacements, ReplacedKeys
from acme_manager.services.audit.log import Audit
from acme_manager.services.runtime.dependencies import Base
from acme_manager.services.settings import Follower, Reconfigurable, Settings, reconfigure
from acme_manager.storage.vault import VaultStorage
from acme_manager.util.concurrency import Bell

_log = structlog.get_logger(__name__)

_SETTLED = 0.5  # the files must stay unchanged for this long: half a file can be a valid configuration, too
_PATIENCE = 60.0  # for all components to prepare
_HASH_DIGITS = 12  # as many as a metric's floating-point number can hold exactly


class ConfigWatcher:
    """Compares the configuration files with the settings in use, and applies changes to the settings and components.

    `reload_requested` is triggered when an operator asks for a reload. Known problems are then logged again.
    """

    def __init__(
        self,
        settings: Settings,
        read: Callable[[], Config],
        parts: Sequence[Reconfigurable],
        registry: CollectorRegistry,
        asked: Bell,
        audit: Audit,
    ) -> None:
        self._settings = settings
        self._read = read
        self._asked = asked
        self._audit = audit
        self._parts = (*parts, Follower(settings.go_by))

        def create_gauge(name: str, help_text: str) -> Gauge:
            return Gauge(f"acme_manager_config_{name}", help_text, registry=registry)

        self._reloads = ExactCounter("acme_manager_config_reload", "Configuration changes that were applied", registry)
        self._error = create_gauge(
            "error", "1 if config.yml or .env has errors (this node then keeps its previous configuration), otherwise 0"
        )
        self._restart = create_gauge(
            "restart_required", "1 while this node must be restarted to apply changes in config.yml"
        )
        self._taken = create_gauge(
            "last_reload_timestamp_seconds", "Unix time at which the current configuration was loaded"
        )
        self._hash = create_gauge(
            "hash",
            "Hash of the current config.yml, ignoring the Vault secret_id setting. Nodes with the same "
            "configuration have the same hash",
        )
        self._objections = create_gauge(
            "objections",
            "Number of invalid values in config.yml and .env that don't stop the server from running. If above 0, "
            "run acme-manager-server -config-check, and correct the values that it lists",
        )
        self._exposed = create_gauge(
            "exposed", "Number of this node's files that contain secrets and are world-readable"
        )
        self._locked_out = create_gauge(
            "locked_out",
            "1 while no admin API key or administrator group is configured, so that nobody can log in as an "
            "administrator",
        )
        self._rings = asked.rings
        self._said: object = ()  # None: log them again
        self._told: AbstractSet[Complaint] = frozenset()  # for the configuration in use
        self._in_use(settings.config)
        self._taken.set_to_current_time()

    async def look(self) -> bool:
        """Check the files once, and apply any changes.

        Return whether a reload request was pending and is now handled.
        """
        was_requested = self._rings != self._asked.rings
        self._rings = self._asked.rings
        if was_requested:
            self._said = None
            self._look_anew()
        try:
            loaded = await self._see()
            if loaded != self._settings.config:
                await trio.sleep(_SETTLED)
                if await self._see() != loaded:
                    _log.info("configuration is still being written, reading it again at the next check for changes")
                    if was_requested:
                        self._rings -= 1  # the request stays pending for the next run
                    return False
            if not isinstance(loaded, Config):
                self._note_obstacles(refused=loaded)
            elif loaded == self._settings.config:
                if was_requested or self._said:
                    _log.info("configuration in use matches the files")
                self._in_use(loaded)
            else:
                await self._apply(loaded)
        except Exception:
            self._error.set(1)
            raise
        return was_requested

    def _look_anew(self) -> None:
        """Forget the logged warnings, which may have been fixed. Warnings that still apply will be logged again."""
        self._told = frozenset()
        memory.forget()

    async def _see(self) -> Config | tuple[Complaint, ...]:
        """Return the configuration in the files, or its validation errors."""
        try:
            return await trio.to_thread.run_sync(self._read)
        except ConfigInvalid as error:
            return error.complaints

    async def _apply(self, config: Config) -> None:
        differences = changes(self._settings.config, config)
        restart_changes = [change for change in differences if change.needs_restart]
        if restart_changes:
            self._note_obstacles(postponed=restart_changes)
            return
        self._look_anew()
        try:
            with trio.move_on_after(_PATIENCE):
                await reconfigure(self._parts, self._settings.config, config)
        except ConfigInvalid as error:
            self._note_obstacles(refused=error.complaints)
        except AcmeManagerError as error:
            self._note_obstacles(refused=[Complaint("", str(error))])
        else:
            if self._settings.config is not config:
                message = f"this node could not apply the new configuration within {_PATIENCE:g} s"
                self._note_obstacles(refused=[Complaint("", message)])
                return
            self._in_use(config)
            self._reloads.inc()
            self._taken.set_to_current_time()
            _log.info("configuration applied", changed="; ".join(map(str, differences)))
            self._audit.note_own("config.reload", "config.yml", detail=", ".join(change.path for change in differences))

    def _in_use(self, config: Config) -> None:
        self._note_obstacles()
        self._hash.set(_number(config.digest) ^ self._number_of_keys(config))
        self._objections.set(len(config.objections))
        self._exposed.set(len(config.exposed))
        locked_out = [config.locked_out] if config.locked_out else []
        self._locked_out.set(len(locked_out))
        already_logged = self._told
        self._told = {*config.objections, *config.exposed, *locked_out}
        for event, warnings, runbook_key in (
            ("configuration is in use, but has a value that -config-check rejects", config.objections, ""),
            ("nobody can log in as an administrator", locked_out, "locked out"),
            ("a file with secrets is world-readable", config.exposed, ""),
        ):
            for warning in warnings:
                if warning not in already_logged:
                    _log.error(event, where=warning.where, err=warning.message, told=runbook_key)

    def _number_of_keys(self, config: Config) -> int:
        """Return a hash of the API keys that is the same whether the file has a rotated key or its replacement."""
        newest = {newest_of(key.hash, self._settings.replaced_keys) for key in config.common.administrators}
        return _number(hashlib.sha256("".join(sorted(newest)).encode()).hexdigest()) if newest else 0

    def _note_obstacles(self, *, refused: Sequence[Complaint] = (), postponed: Sequence[ConfigChange] = ()) -> None:
        """Record why the files are not applied, and log each reason once. Without arguments, clear the reasons."""
        self._settings.refused = "; ".join(map(str, refused))
        self._settings.postponed = "; ".join(map(str, postponed))
        self._error.set(bool(refused))
        self._restart.set(bool(postponed))
        problems = (*refused, *postponed)
        is_new = problems != self._said
        self._said = problems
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
            _log.warning(message, changed=self._settings.postponed)


def _number(digest: str) -> int:
    return int(digest[:_HASH_DIGITS] or "0", 16)


async def follow_configuration(
    base: Base, parts: Sequence[Reconfigurable], storage: VaultStorage, audit: Audit
) -> None:
    """Register the task that applies configuration changes to these components, in the given order."""
    context = base.context
    settings = base.context.settings
    key_replacements = KnownReplacements(ReplacedKeys(storage, base.prefix), settings)
    await key_replacements.learn()
    parts = (*parts, key_replacements)
    watcher = ConfigWatcher(settings, context.sources.read, parts, context.registry, context.hangup, audit)

    async def check_config_files() -> None:
        # If the check fails, systemd is notified anyway, because a reload may be waiting.
        was_requested = True
        previous_config = settings.config
        try:
            was_requested = await watcher.look()
            if was_requested:
                storage.try_login_again()
            if was_requested or settings.config is not previous_config:
                for wakeup in base.duties.again:
                    wakeup.ring()
            await key_replacements.follow()
        finally:
            if was_requested:  # a check that began before the request may have read outdated files
                context.systemd.reloaded(settings.refused or settings.postponed)

    base.duties.always.every(context.flags.check_config_interval, "config watcher", check_config_files, context.hangup)


_ABSENT = object()

RESTART = frozenset(
    {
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
    what: str  # `240 -> 300`; for secrets and whole sections: added, removed, changed

    def __str__(self) -> str:
        return f"{self.path}: {self.what}"

    @property
    def needs_restart(self) -> bool:
        """Whether the change can't be applied to a running node."""
        return self.path in RESTART or self.path.startswith("storage.embedded")


def changes(old: Config, new: Config) -> list[ConfigChange]:
    """Return all differences, sorted by path."""
    differences = [
        *_fields("common", old.common, new.common),
        *_named("issuer.", old.issuers, new.issuers),
        *_fields("storage.vault", old.vault, new.vault),
        *_difference("storage.embedded", old.embedded, new.embedded, secret=True),
        *_fields(
            "dns", *(attrs.evolve(config.dns, zones={}) for config in (old, new))
        ),  # from variables and their files
        *_named("dns_zones.", old.dns.zones, new.dns.zones),
        *_named("dns_credentials.", old.dns_credentials, new.dns_credentials),
        *_fields("ui", old.ui, new.ui),
        *_fields("acme_server", old.acme_server, new.acme_server),
        *_fields("tls", old.tls, new.tls),
        *_named("", old.environ, new.environ),
    ]
    return sorted(differences, key=lambda change: change.path)


def _fields(path: str, old: attrs.AttrsInstance, new: attrs.AttrsInstance) -> Iterator[ConfigChange]:
    for field in attrs.fields(type(new)):
        yield from _difference(
            f"{path}.{field.name}", getattr(old, field.name), getattr(new, field.name), secret=not field.repr
        )


def _named(prefix: str, old: Mapping[str, Any], new: Mapping[str, Any]) -> Iterator[ConfigChange]:
    for name in old.keys() | new.keys():
        yield from _difference(prefix + name, old.get(name, _ABSENT), new.get(name, _ABSENT), secret=True)


def _difference(path: str, old: Any, new: Any, *, secret: bool) -> Iterator[ConfigChange]:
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
        yield from _fields(path, old, new)
    elif _are_named(old) and _are_named(new):
        yield from _named(
            f"{path}.", {section.name: section for section in old}, {section.name: section for section in new}
        )
    else:
        yield ConfigChange(path, "changed" if secret or isinstance(new, Mapping) else f"{_text(old)} -> {_text(new)}")


def _are_named(value: Any) -> bool:
    """Return whether the value is a list of sections that each have a name, such as `common.plugins`."""
    return isinstance(value, tuple) and all(attrs.has(type(section)) and hasattr(section, "name") for section in value)


def _text(value: Any) -> str:
    match value:
        case None | "" | ():
            return "none"
        case bool():
            return str(value).lower()
        case float():
            return f"{value:g}"
        case tuple():
            return ", ".join(map(_text, value))
        case _:
            return str(value)

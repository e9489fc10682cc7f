"""The config watcher: applies changes to `config.yml` or `.env` without a restart.

A change is applied as a whole or not at all. One that can't be applied is reported until it is fixed, and retried on
every run, since the obstacle may be gone.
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

_SETTLED = 0.5  # seconds for which the files must stay the same: half a file can be a valid configuration, too
_PATIENCE = 60.0  # seconds for all parts to prepare
_HASH_DIGITS = 12  # of the hash in hex: as many as a metric's floating-point number can hold exactly


class ConfigWatcher:
    """A watcher that compares what `read` returns with the settings in use, and switches them and `parts` to it.

    `asked` rings when somebody wants an answer: then known problems are logged again, too.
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

        def gauge(name: str, help: str) -> Gauge:
            return Gauge(f"acme_manager_config_{name}", help, registry=registry)

        self._reloads = ExactCounter("acme_manager_config_reload", "Configuration changes that were applied", registry)
        self._error = gauge(
            "error", "1 if config.yml or .env has errors (this node then keeps its previous configuration), otherwise 0"
        )
        self._restart = gauge("restart_required", "1 while this node must be restarted to apply changes in config.yml")
        self._taken = gauge("last_reload_timestamp_seconds", "Unix time at which the current configuration was loaded")
        self._hash = gauge(
            "hash",
            "Hash of the current config.yml, ignoring the Vault secret_id setting. Nodes with the same "
            "configuration have the same hash",
        )
        self._objections = gauge(
            "objections",
            "Number of invalid values in config.yml and .env that don't stop the server from running. If above 0, "
            "run acme-manager-server -config-check, and correct the values that it lists",
        )
        self._exposed = gauge("exposed", "Number of this node's files that contain secrets and are world-readable")
        self._locked_out = gauge(
            "locked_out",
            "1 while no admin API key or administrator group is configured, so that nobody can log in as an "
            "administrator",
        )
        self._rings = asked.rings
        self._said: object = ()  # the problem that was logged last; None: somebody wants to hear it again
        self._told: AbstractSet[Complaint] = frozenset()  # what is wrong with the configuration in use
        self._in_use(settings.config)
        self._taken.set_to_current_time()

    async def look(self) -> bool:
        """Check the files once, and apply what has changed. Return whether somebody had asked, and has the answer."""
        asked = self._rings != self._asked.rings
        self._rings = self._asked.rings
        if asked:
            self._said = None
            self._look_anew()
        try:
            seen = await self._see()
            if seen != self._settings.config:
                await trio.sleep(_SETTLED)
                if await self._see() != seen:
                    _log.info("configuration is still being written, reading it again at the next check for changes")
                    self._rings -= asked  # the answer is for the next run as well
                    return False
            if not isinstance(seen, Config):
                self._note_obstacles(refused=seen)
            elif seen == self._settings.config:
                if asked or self._said:
                    _log.info("configuration in use matches the files")
                self._in_use(seen)
            else:
                await self._apply(seen)
        except Exception:
            self._error.set(1)
            raise
        return asked

    def _look_anew(self) -> None:
        """Forget what was said, as people may have corrected it: what is still wrong will be said again."""
        self._told = frozenset()
        memory.forget()

    async def _see(self) -> Config | tuple[Complaint, ...]:
        """Return the configuration in the files, or what is wrong with them."""
        try:
            return await trio.to_thread.run_sync(self._read)
        except ConfigInvalid as error:
            return error.complaints

    async def _apply(self, config: Config) -> None:
        found = changes(self._settings.config, config)
        waiting = [change for change in found if change.needs_restart]
        if waiting:
            self._note_obstacles(postponed=waiting)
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
                late = f"this node could not apply the new configuration within {_PATIENCE:g} s"
                self._note_obstacles(refused=[Complaint("", late)])
                return
            self._in_use(config)
            self._reloads.inc()
            self._taken.set_to_current_time()
            _log.info("configuration applied", changed="; ".join(map(str, found)))
            self._audit.note_own("config.reload", "config.yml", detail=", ".join(change.path for change in found))

    def _in_use(self, config: Config) -> None:
        self._note_obstacles()
        self._hash.set(_number(config.digest) ^ self._number_of_keys(config))
        self._objections.set(len(config.objections))
        self._exposed.set(len(config.exposed))
        locked_out = [config.locked_out] if config.locked_out else []
        self._locked_out.set(len(locked_out))
        told = self._told
        self._told = {*config.objections, *config.exposed, *locked_out}
        for event, found, row in (
            ("configuration is in use, but has a value that -config-check rejects", config.objections, ""),
            ("nobody can log in as an administrator", locked_out, "locked out"),
            ("a file with secrets is world-readable", config.exposed, ""),
        ):
            for one in found:
                if one not in told:
                    _log.error(event, where=one.where, err=one.message, told=row)

    def _number_of_keys(self, config: Config) -> int:
        """Return a number for the API keys that is the same where a file has a key, or one that it has replaced."""
        newest = {newest_of(one.hash, self._settings.replaced_keys) for one in config.common.administrators}
        return _number(hashlib.sha256("".join(sorted(newest)).encode()).hexdigest()) if newest else 0

    def _note_obstacles(self, *, refused: Sequence[Complaint] = (), postponed: Sequence[ConfigChange] = ()) -> None:
        """Note why the files are not applied, and log it once; without a reason, they are."""
        self._settings.refused, self._settings.postponed = "; ".join(map(str, refused)), "; ".join(map(str, postponed))
        self._error.set(bool(refused))
        self._restart.set(bool(postponed))
        trouble = (*refused, *postponed)
        news = trouble != self._said
        self._said = trouble
        for one in refused if news else ():
            _log.warning(
                "configuration not applied, keeping the old one until this error is fixed",
                where=one.where,
                err=one.message,
            )
        if postponed and news:
            why = "configuration not applied: restart this node to apply the changes"
            _log.warning(why, changed=self._settings.postponed)


def _number(digest: str) -> int:
    return int(digest[:_HASH_DIGITS] or "0", 16)


async def follow_configuration(
    base: Base, parts: Sequence[Reconfigurable], storage: VaultStorage, audit: Audit
) -> None:
    """Apply changes to the configuration to these parts, in their order."""
    context = base.context
    settings = base.context.settings
    replaced = KnownReplacements(ReplacedKeys(storage, base.prefix), settings)
    await replaced.learn()
    parts = (*parts, replaced)
    watcher = ConfigWatcher(settings, context.sources.read, parts, context.registry, context.hangup, audit)

    async def look_at_files() -> None:
        # whoever waits for an answer gets one if this fails, too
        asked = True
        before = settings.config
        try:
            if asked := await watcher.look():
                storage.try_login_again()
            if asked or settings.config is not before:
                for bell in base.duties.again:
                    bell.ring()
            await replaced.follow()
        finally:
            if asked:  # otherwise this has begun before the request, and may have read the files from before
                context.systemd.reloaded(settings.refused or settings.postponed)

    base.duties.always.every(context.flags.check_config_interval, "config watcher", look_at_files, context.hangup)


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
"""Keys that a node reads only at startup, as it does all of `storage.embedded`."""


class ConfigChange(msgspec.Struct, frozen=True):
    """A key or variable that only one configuration has, or whose value differs."""

    path: str  # as in error messages: common.cert_timeout, issuer.le.hmac; for a variable, its name
    what: str  # `240 -> 300`; for secrets and whole sections: added, removed, changed

    def __str__(self) -> str:
        return f"{self.path}: {self.what}"

    @property
    def needs_restart(self) -> bool:
        """Whether it can't be applied to a running node."""
        return self.path in RESTART or self.path.startswith("storage.embedded")


def changes(old: Config, new: Config) -> list[ConfigChange]:
    """Return all differences, sorted by path."""
    found = [
        *_fields("common", old.common, new.common),
        *_named("issuer.", old.issuers, new.issuers),
        *_fields("storage.vault", old.vault, new.vault),
        *_difference("storage.embedded", old.embedded, new.embedded, secret=True),
        *_fields("dns", *(attrs.evolve(one.dns, zones={}) for one in (old, new))),  # from variables and their files
        *_named("dns_zones.", old.dns.zones, new.dns.zones),
        *_named("dns_credentials.", old.dns_credentials, new.dns_credentials),
        *_fields("ui", old.ui, new.ui),
        *_fields("acme_server", old.acme_server, new.acme_server),
        *_fields("tls", old.tls, new.tls),
        *_named("", old.environ, new.environ),
    ]
    return sorted(found, key=lambda change: change.path)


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
        old, new = (_ABSENT if one is None else one for one in (old, new))  # a missing section
    if old is _ABSENT or new is _ABSENT:
        yield ConfigChange(path, "added" if old is _ABSENT else "removed")
    elif attrs.has(type(old)) and type(old) is type(new):
        yield from _fields(path, old, new)
    elif _are_named(old) and _are_named(new):
        yield from _named(f"{path}.", {one.name: one for one in old}, {one.name: one for one in new})
    else:
        yield ConfigChange(path, "changed" if secret or isinstance(new, Mapping) else f"{_text(old)} -> {_text(new)}")


def _are_named(value: Any) -> bool:
    """Return whether this is a list of sections with a name each (`common.plugins`)."""
    return isinstance(value, tuple) and all(attrs.has(type(one)) and hasattr(one, "name") for one in value)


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

"""Implements the DnsProvider port with external programs, including their protocol and self-descriptions.

The messages are those of version 1 in docs/reference/plugin-protocol.md. The arguments alone are enough for a plugin.
They start with the arguments of lego's `exec` programs, so that such a program works as a plugin without changes.
Standard input has the same data as JSON.
"""

from __future__ import annotations

import json
import shutil
import socket
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from functools import partial
from math import inf
from pathlib import Path
from typing import Any

import attrs
import msgspec
import structlog
import trio
from typing_extensions import override

from acme_manager.config.model import Config, Plugin
from acme_manager.config.plugins import DNS
from acme_manager.dns.challenge import TxtRecord
from acme_manager.dns.lookup import Lookup
from acme_manager.dns.propagation import Timing
from acme_manager.dns.providers import PatientProvider, ProviderInfo, Source, Tier, is_too_fast
from acme_manager.errors import LEADERS_LOG, DnsFailed
from acme_manager.plugin_runner import PluginFailed, PluginRunner, texts
from acme_manager.util.concurrency import Bell, KeyedLocks, background, ending_after, together

ZoneOf = Callable[[str], Awaitable[str]]
"""Returns the zone that a name is in. Raises DnsFailed."""
_log = structlog.get_logger(__name__)

_LONGEST_SESSION = 7200.0  # longer than any propagation takes
_AT_ONCE = 4
_AGAIN = 600.0
VERSION = 1
PRESENT = "present"
CLEANUP = "cleanup"
HOLD = "hold"  # only for the lego plugin: present, then clean up when the socket's connection closes
CAUSES = ("credentials", "zone", "unavailable", "input")
_LONGEST_ERROR = 1000


@attrs.frozen(kw_only=True)
class RecordChange:
    """One TXT record to write or remove. Names are absolute without the final dot; `zone` may be empty.

    lego's programs compute `name` and `value` from `domain` and `key_authorization`, which are empty if unknown.
    """

    action: str
    name: str
    value: str
    zone: str = ""
    ttl: int = 60
    domain: str = ""
    key_authorization: str = attrs.field(default="", repr=False)
    socket: str = ""  # for HOLD_ACTION

    @property
    def arguments(self) -> list[str]:
        """The plugin's command-line arguments: `present|cleanup NAME. VALUE ZONE.`"""
        return [self.action, f"{self.name}.", self.value, f"{self.zone}." if self.zone else ""]

    @property
    def document(self) -> bytes:
        """The request as JSON, for standard input."""
        request = {
            "version": VERSION,
            "action": self.action,
            "name": f"{self.name}.",
            "value": self.value,
            "zone": f"{self.zone}." if self.zone else "",
            "ttl": self.ttl,
        }
        if self.key_authorization:
            request |= {"domain": self.domain, "key_authorization": self.key_authorization}
        if self.socket:
            request["socket"] = self.socket
        return json.dumps(request).encode() + b"\n"


class PluginRefusal(msgspec.Struct, frozen=True):
    """A failure as reported by a plugin. `cause` is in FAILURE_CAUSES or empty, and `retry_after` is in seconds."""

    error: str
    cause: str = ""
    retry_after: float | None = None


class Description(msgspec.Struct, frozen=True, kw_only=True):
    """The output of a plugin's `describe` action.

    `required` and `optional` are the variables that the plugin reads from its `env`. Times are in seconds, and 0 if not
    specified.
    """

    name: str = ""
    summary: str = ""
    required: tuple[str, ...] = ()
    optional: tuple[str, ...] = ()
    timeout: float = 0.0
    interval: float = 0.0


def read_refusal(said: Mapping[str, Any]) -> PluginRefusal | None:
    """Return a plugin's reason for a failure, or None if it gives none. Never raises, whatever the plugin wrote."""
    error = said.get("error")
    if not isinstance(error, str) or not error.strip():
        return None
    cause = said.get("cause")
    return PluginRefusal(
        " ".join(error.split())[:_LONGEST_ERROR],
        cause if cause in CAUSES else "",
        _seconds(said.get("retry_after")) or None,
    )


def read_description(said: Mapping[str, Any]) -> Description | None:
    """Return the description in a plugin's output, or None if its protocol version is not supported."""
    if said.get("version") != VERSION:
        return None
    timing = said.get("timing")
    timing = timing if isinstance(timing, Mapping) else {}
    return Description(
        name=_text(said.get("name")),
        summary=_text(said.get("summary")),
        required=texts(said.get("required")),
        optional=texts(said.get("optional")),
        timeout=_seconds(timing.get("timeout")),
        interval=_seconds(timing.get("interval")),
    )


def _text(value: object) -> str:
    return value[:_LONGEST_ERROR] if isinstance(value, str) else ""


def _seconds(value: object) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float):
        return 0.0
    return float(value) if 0 < value <= 86400 else 0.0


def _passing(error: str) -> str:
    return "unavailable" if is_too_fast(error) else ""


# A session is a plugin run that writes a record, and removes it when the run ends. Many of lego's providers can remove
# a record only in the process that wrote it. Such a process connects to our socket once it has written the record, and
# removes the record when the connection closes, even if this process has crashed.

Start = Callable[[str], Awaitable[None]]
"""Runs the plugin to completion; the argument is the path of the socket. Raises DnsFailed."""


class _Session:
    """A running plugin process that keeps one TXT record in place."""

    def __init__(self) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="acme-manager-hold-"))
        self.path = str(self.folder / "socket")
        self.listener = trio.socket.socket(socket.AF_UNIX)
        self.connection: trio.socket.SocketType | None = None
        self.scope = trio.CancelScope(shield=True)  # the process must survive a cancelled order, to clean up
        self.ended = trio.Event()
        self.error: DnsFailed | None = None

    async def see_through(self, start: Start) -> None:
        try:
            with self.scope:
                await start(self.path)
        except DnsFailed as error:
            self.error = error
        finally:
            self.ended.set()

    async def written(self) -> None:
        """Return once the record has been written, or the run has ended."""

        async def cancel_when_plugin_exits() -> None:
            await self.ended.wait()
            nursery.cancel_scope.cancel(reason="the run has ended")

        async with background(cancel_when_plugin_exits) as nursery:
            self.connection, _ = await self.listener.accept()

    def let_go(self) -> None:
        """Close the socket so that the plugin removes the record, whether it has already connected or not."""
        if self.connection:
            self.connection.close()
        self.listener.close()
        shutil.rmtree(self.folder, ignore_errors=True)


class PluginSessions:
    """The sessions of one order. Records are keyed by name and value."""

    def __init__(self) -> None:
        self._nursery: trio.Nursery | None = None
        self._sessions: dict[tuple[str, str], _Session] = {}

    @property
    def open(self) -> bool:
        """Whether an `open_scope` block is active, which ends the sessions on exit."""
        return self._nursery is not None

    @asynccontextmanager
    async def lasting(self) -> AsyncIterator[None]:
        """Allow sessions until the block ends, and then kill the remaining sessions."""
        async with background() as nursery:
            self._nursery = nursery
            try:
                yield
            finally:
                self._nursery = None
                for session in self._sessions.values():
                    session.let_go()
                    session.scope.cancel(reason="the order is over")
                self._sessions.clear()

    async def put(self, key: tuple[str, str], start: Start, within: float) -> None:
        """Start a session, and wait until it has written its record.

        Raises DnsFailed. `remove_record` must be called even then.
        """
        assert self._nursery is not None
        if key in self._sessions:
            return
        session = _Session()
        self._sessions[key] = session
        await session.listener.bind(session.path)
        session.listener.listen(1)
        self._nursery.start_soon(partial(session.see_through, start))
        timeout_error = DnsFailed(
            f"the DNS plugin did not create the TXT record {key[0]} within {within:g} s; check that the "
            "plugin can reach the DNS provider",
            cause="unavailable",
        )
        with ending_after(within, timeout_error):
            await session.written()
        if session.connection is None:
            session.let_go()
            del self._sessions[key]
            raise session.error or DnsFailed(
                f"the DNS plugin exited without keeping the TXT record {key[0]} in place. This kind of plugin "
                "must keep running after it creates the record, so that it can remove the record after validation: "
                "fix the plugin"
            )

    async def remove(self, key: tuple[str, str], within: float) -> bool:
        """End a record's session, and wait for the removal. Return False if there is no session. Raises DnsFailed."""
        session = self._sessions.pop(key, None)
        if session is None:
            return False
        session.let_go()
        try:
            with trio.move_on_after(within):
                await session.ended.wait()
        finally:
            ended = session.ended.is_set()
            session.scope.cancel(reason="it had its time")
        if not ended:
            raise DnsFailed(
                f"the DNS plugin did not remove the TXT record {key[0]} within {within:g} s; if the record "
                "remains in DNS, delete it manually",
                cause="unavailable",
            )
        if session.error:
            raise session.error
        return True


class PluginProvider(msgspec.Struct, frozen=True, kw_only=True):
    """Writes TXT records by running a plugin, once per change."""

    plugin: Plugin
    runner: PluginRunner
    zone_of: ZoneOf
    timing: Timing = msgspec.field(default_factory=Timing)
    interpreter: tuple[str, ...] = ()  # command to start the plugin with; empty: it is executed directly
    made_from: TxtRecord | None = None
    locks: KeyedLocks | None = None  # for a plugin that must not make concurrent changes to a zone
    sessions: PluginSessions | None = None  # for a plugin that can remove a record only in the process that wrote it
    cause_of: Callable[[str], str] = _passing  # for errors without a cause from the plugin
    variables_for: Callable[[str], Awaitable[Mapping[str, str]]] | None = None  # by record name
    sweeps: bool = False  # removing one value may remove all other values of the name
    keeps: int = 0  # 0: unlimited or unknown
    is_needed: Callable[[str], bool] = lambda _: False  # by an order in progress

    def lasting(self) -> AbstractAsyncContextManager[None]:
        """Open the block in which records are written and removed again."""
        return self.sessions.lasting() if self.sessions else nullcontext()

    async def put_txt(self, name: str, value: str) -> None:
        """Add a TXT value. Raises DnsFailed."""
        sessions = self.sessions if self.sessions and self.sessions.open else None
        change = await self._change(HOLD if sessions else PRESENT, name, value)
        async with self._turn(change):
            if sessions:
                await sessions.put((name, value), partial(self._hold, change), self.plugin.timeout)
            else:
                await self._run(self.plugin, change)

    async def remove_txt(self, name: str, value: str) -> None:
        """Remove a TXT value. Raises DnsFailed."""
        change = await self._change(CLEANUP, name, value)
        async with self._turn(change):
            if self.sweeps and self.is_needed(name):
                raise DnsFailed(
                    f"the TXT record {name} was not removed yet: another order uses the same name, and "
                    f"plugin '{self.plugin.name}' might also remove that order's record. If the record remains in "
                    "DNS after both orders have finished, delete it manually"
                )
            if self.sessions and await self.sessions.remove((name, value), self.plugin.timeout):
                return
            await self._run(self.plugin, change)

    def _turn(self, change: RecordChange) -> AbstractAsyncContextManager[None]:
        return self.locks.hold(change.zone or change.name) if self.locks else nullcontext()

    async def _hold(self, change: RecordChange, socket: str) -> None:
        await self._run(attrs.evolve(self.plugin, timeout=_LONGEST_SESSION), attrs.evolve(change, socket=socket))

    async def _change(self, action: str, name: str, value: str) -> RecordChange:
        return RecordChange(
            action=action,
            name=name,
            value=value,
            zone=await self._zone_hint(name),
            domain=self.made_from.domain if self.made_from else "",
            key_authorization=self.made_from.key_authorization if self.made_from else "",
        )

    async def _run(self, plugin: Plugin, change: RecordChange) -> None:
        if self.variables_for:
            plugin = attrs.evolve(plugin, env={**plugin.env, **await self.variables_for(change.name)})
        try:
            result = await self.runner.run(
                plugin, change.action, change.arguments, change.document, interpreter=self.interpreter
            )
        except PluginFailed as error:
            raise DnsFailed(str(error)) from error
        if result.returncode == 0:
            return
        failure = read_refusal(result.said)
        reason = failure.error if failure else f"exit code {result.returncode}; {LEADERS_LOG}"
        raise DnsFailed(
            f"plugin '{self.plugin.name}' failed to {change.action} the TXT record {change.name}: {reason}",
            cause=(failure.cause or self.cause_of(failure.error)) if failure else "",
            retry_after=failure.retry_after if failure else None,
        )

    async def _zone_hint(self, name: str) -> str:
        """Return the zone, or an empty string if the lookup fails: the plugin may know better than DNS."""
        try:
            return await self.zone_of(name)
        except DnsFailed:
            return ""


@attrs.frozen
class PluginSource(Source):
    """The configured plugins of `type: dns`."""

    runner: PluginRunner
    descriptions: Descriptions
    plugins: Mapping[str, Plugin] = attrs.field(factory=dict)
    name: str = "plugin"

    def at(self, config: Config) -> PluginSource:
        """Return a copy with the DNS plugins of the given configuration."""
        dns_plugins = {plugin.name: plugin for plugin in config.common.plugins if plugin.type == DNS}
        return attrs.evolve(self, plugins=dns_plugins)

    @override
    def provider(self, name: str, _environ: Mapping[str, str], lookup: Lookup) -> PatientProvider | None:
        """Set up a configured plugin. It gets only the variables of its own `env`, and none from the environment."""
        plugin = self.plugins.get(name)
        if plugin is None:
            return None
        timing = Timing()
        description = self.descriptions.of(plugin)
        if description:
            timing = Timing(
                timeout=description.timeout or timing.timeout, interval=description.interval or timing.interval
            )
        return PluginProvider(plugin=plugin, runner=self.runner, zone_of=lookup.zone_of, timing=timing)

    @override
    def providers(self) -> Iterable[ProviderInfo]:
        for name, plugin in sorted(self.plugins.items()):
            description = self.descriptions.of(plugin)
            summary = description.summary if description and description.summary else str(plugin.path)
            yield ProviderInfo(name=name, tier=Tier.OWN, source=self.name, summary=summary)


class Descriptions:
    """Caches the descriptions of DNS plugins. Fetches them in the background, so that a slow plugin delays nothing."""

    def __init__(self, runner: PluginRunner) -> None:
        self._runner = runner
        self._plugins: tuple[Plugin, ...] = ()
        self._known: dict[str, tuple[Plugin, Description | None]] = {}
        self._changed = Bell()

    def of(self, plugin: Plugin) -> Description | None:
        """Return a plugin's description; None if it has not answered yet, or can't."""
        described_plugin, description = self._known.get(plugin.name, (None, None))
        return description if described_plugin == plugin else None

    def go_by(self, config: Config) -> None:
        """Use the plugins of this configuration from now on."""
        self._plugins = tuple(plugin for plugin in config.common.plugins if plugin.type == DNS)
        self._changed.ring()

    async def run(self) -> None:
        """Describe new and changed plugins while the node runs. Retries plugins that hung or could not be started."""
        retry_delay = inf
        while True:
            with trio.move_on_after(retry_delay):
                await self._changed.wait()
            self._known = {plugin.name: self._known[plugin.name] for plugin in self._plugins if self._is_known(plugin)}
            undescribed = [plugin for plugin in self._plugins if not self._is_known(plugin)]
            await together(self._ask, undescribed, at_once=_AT_ONCE)
            retry_delay = inf if all(map(self._is_known, self._plugins)) else _AGAIN

    def _is_known(self, plugin: Plugin) -> bool:
        return plugin.name in self._known and self._known[plugin.name][0] == plugin

    async def _ask(self, plugin: Plugin) -> None:
        try:
            self._known[plugin.name] = plugin, read_description(await self._runner.describe(plugin))
        except PluginFailed as error:
            _log.warning(
                "can't read the plugin's description; using default settings for the plugin. Check that the plugin "
                "runs with the argument 'describe'",
                plugin=plugin.name,
                error=str(error),
            )

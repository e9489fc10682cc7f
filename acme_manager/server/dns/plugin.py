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

from acme_manager.common.config.model import Config, Plugin
from acme_manager.common.config.plugins import DNS
from acme_manager.common.errors import LEADER_LOG_HINT, DnsFailed
from acme_manager.common.plugin_runner import PluginFailed, PluginRunner, extract_string_items
from acme_manager.common.util.concurrency import (
    KeyedLocks,
    WakeupEvent,
    map_concurrently,
    raise_on_timeout,
    run_in_background,
)
from acme_manager.server.dns.challenge import TxtRecord
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.dns.propagation import PropagationTiming
from acme_manager.server.dns.providers import (
    DnsProviderInfo,
    DnsProviderSource,
    DnsProviderWithTiming,
    ProviderSupportTier,
    is_rate_limit_error,
)

ZoneFinder = Callable[[str], Awaitable[str]]
"""Returns the zone that a name is in. Raises DnsFailed."""
_log = structlog.get_logger(__name__)

_SESSION_TIMEOUT_SECONDS = 7200.0  # longer than any propagation takes
_MAX_CONCURRENT_DESCRIBES = 4
_DESCRIBE_RETRY_SECONDS = 600.0
PROTOCOL_VERSION = 1
PRESENT_ACTION = "present"
CLEANUP_ACTION = "cleanup"
HOLD_ACTION = "hold"  # only for the lego plugin: present, then clean up when the socket's connection closes
FAILURE_CAUSES = ("credentials", "zone", "unavailable", "input")
_MAX_TEXT_CHARS = 1000


@attrs.frozen(kw_only=True)
class TxtRecordChange:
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
    def request_json(self) -> bytes:
        """The request as JSON, for standard input."""
        request = {
            "version": PROTOCOL_VERSION,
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


class DnsPluginFailure(msgspec.Struct, frozen=True):
    """A failure as reported by a plugin. `cause` is in FAILURE_CAUSES or empty, and `retry_after` is in seconds."""

    error: str
    cause: str = ""
    retry_after: float | None = None


class DnsPluginDescription(msgspec.Struct, frozen=True, kw_only=True):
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


def parse_plugin_failure(output: Mapping[str, Any]) -> DnsPluginFailure | None:
    """Return a plugin's reason for a failure, or None if it gives none. Never raises, whatever the plugin wrote."""
    error = output.get("error")
    if not isinstance(error, str) or not error.strip():
        return None
    cause = output.get("cause")
    return DnsPluginFailure(
        " ".join(error.split())[:_MAX_TEXT_CHARS],
        cause if cause in FAILURE_CAUSES else "",
        _coerce_to_seconds(output.get("retry_after")) or None,
    )


def parse_plugin_description(output: Mapping[str, Any]) -> DnsPluginDescription | None:
    """Return the description in a plugin's output, or None if its protocol version is not supported."""
    if output.get("version") != PROTOCOL_VERSION:
        return None
    timing = output.get("timing")
    timing = timing if isinstance(timing, Mapping) else {}
    return DnsPluginDescription(
        name=_coerce_to_truncated_text(output.get("name")),
        summary=_coerce_to_truncated_text(output.get("summary")),
        required=extract_string_items(output.get("required")),
        optional=extract_string_items(output.get("optional")),
        timeout=_coerce_to_seconds(timing.get("timeout")),
        interval=_coerce_to_seconds(timing.get("interval")),
    )


def _coerce_to_truncated_text(value: object) -> str:
    return value[:_MAX_TEXT_CHARS] if isinstance(value, str) else ""


def _coerce_to_seconds(value: object) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float):
        return 0.0
    return float(value) if 0 < value <= 86400 else 0.0


def _get_cause_if_rate_limited(error: str) -> str:
    return "unavailable" if is_rate_limit_error(error) else ""


# A session is a plugin run that writes a record, and removes it when the run ends. Many of lego's providers can remove
# a record only in the process that wrote it. Such a process connects to our socket once it has written the record, and
# removes the record when the connection closes, even if this process has crashed.

SessionRunner = Callable[[str], Awaitable[None]]
"""Runs the plugin to completion; the argument is the path of the socket. Raises DnsFailed."""


class _DnsPluginSession:
    """A running plugin process that keeps one TXT record in place."""

    def __init__(self) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="acme-manager-hold-"))
        self.path = str(self.folder / "socket")
        self.listener = trio.socket.socket(socket.AF_UNIX)
        self.connection: trio.socket.SocketType | None = None
        self.scope = trio.CancelScope(shield=True)  # the process must survive a cancelled order, to clean up
        self.ended = trio.Event()
        self.error: DnsFailed | None = None

    async def run_plugin_to_completion(self, run_plugin: SessionRunner) -> None:
        try:
            with self.scope:
                await run_plugin(self.path)
        except DnsFailed as error:
            self.error = error
        finally:
            self.ended.set()

    async def wait_until_record_written(self) -> None:
        """Return once the record has been written, or the run has ended."""

        async def cancel_when_plugin_exits() -> None:
            await self.ended.wait()
            nursery.cancel_scope.cancel(reason="the run has ended")

        async with run_in_background(cancel_when_plugin_exits) as nursery:
            self.connection, _ = await self.listener.accept()

    def request_record_removal(self) -> None:
        """Close the socket so that the plugin removes the record, whether it has already connected or not."""
        if self.connection:
            self.connection.close()
        self.listener.close()
        shutil.rmtree(self.folder, ignore_errors=True)


class DnsPluginSessions:
    """The sessions of one order. Records are keyed by name and value."""

    def __init__(self) -> None:
        self._nursery: trio.Nursery | None = None
        self._sessions: dict[tuple[str, str], _DnsPluginSession] = {}

    @property
    def open(self) -> bool:
        """Whether an `open_scope` block is active, which ends the sessions on exit."""
        return self._nursery is not None

    @asynccontextmanager
    async def open_scope(self) -> AsyncIterator[None]:
        """Allow sessions until the block ends, and then kill the remaining sessions."""
        async with run_in_background() as nursery:
            self._nursery = nursery
            try:
                yield
            finally:
                self._nursery = None
                for session in self._sessions.values():
                    session.request_record_removal()
                    session.scope.cancel(reason="the order is over")
                self._sessions.clear()

    async def write_record(self, name_and_value: tuple[str, str], run_plugin: SessionRunner, timeout: float) -> None:
        """Start a session, and wait until it has written its record.

        Raises DnsFailed. `remove_record` must be called even then.
        """
        assert self._nursery is not None
        if name_and_value in self._sessions:
            return
        session = _DnsPluginSession()
        self._sessions[name_and_value] = session
        await session.listener.bind(session.path)
        session.listener.listen(1)
        self._nursery.start_soon(partial(session.run_plugin_to_completion, run_plugin))
        timeout_error = DnsFailed(
            f"the DNS plugin did not create the TXT record {name_and_value[0]} within {timeout:g} s; check that the "
            "plugin can reach the DNS provider",
            cause="unavailable",
        )
        with raise_on_timeout(timeout, timeout_error):
            await session.wait_until_record_written()
        if session.connection is None:
            session.request_record_removal()
            del self._sessions[name_and_value]
            raise session.error or DnsFailed(
                f"the DNS plugin exited without keeping the TXT record {name_and_value[0]} in place. This kind of "
                "plugin must keep running after it creates the record, so that it can remove the record after "
                "validation: fix the plugin"
            )

    async def remove_record(self, name_and_value: tuple[str, str], timeout: float) -> bool:
        """End a record's session, and wait for the removal. Return False if there is no session. Raises DnsFailed."""
        session = self._sessions.pop(name_and_value, None)
        if session is None:
            return False
        session.request_record_removal()
        try:
            with trio.move_on_after(timeout):
                await session.ended.wait()
        finally:
            ended = session.ended.is_set()
            session.scope.cancel(reason="it had its time")
        if not ended:
            raise DnsFailed(
                f"the DNS plugin did not remove the TXT record {name_and_value[0]} within {timeout:g} s; if the record "
                "remains in DNS, delete it manually",
                cause="unavailable",
            )
        if session.error:
            raise session.error
        return True


class PluginDnsProvider(msgspec.Struct, frozen=True, kw_only=True):
    """Writes TXT records by running a plugin, once per change."""

    plugin: Plugin
    runner: PluginRunner
    find_zone: ZoneFinder
    timing: PropagationTiming = msgspec.field(default_factory=PropagationTiming)
    interpreter: tuple[str, ...] = ()  # command to start the plugin with; empty: it is executed directly
    source_record: TxtRecord | None = None
    locks: KeyedLocks | None = None  # for a plugin that must not make concurrent changes to a zone
    sessions: DnsPluginSessions | None = None  # for a plugin that can remove a record only in the process that wrote it
    classify_error: Callable[[str], str] = _get_cause_if_rate_limited  # for errors without a cause from the plugin
    get_extra_variables: Callable[[str], Awaitable[Mapping[str, str]]] | None = None  # by record name
    removes_all_values: bool = False  # removing one value may remove all other values of the name
    max_values_per_name: int = 0  # 0: unlimited or unknown
    is_name_in_use: Callable[[str], bool] = lambda _: False  # by an order in progress

    def open_session_scope(self) -> AbstractAsyncContextManager[None]:
        """Open the block in which records are written and removed again."""
        return self.sessions.open_scope() if self.sessions else nullcontext()

    async def put_txt(self, name: str, value: str) -> None:
        """Add a TXT value. Raises DnsFailed."""
        sessions = self.sessions if self.sessions and self.sessions.open else None
        change = await self._build_record_change(HOLD_ACTION if sessions else PRESENT_ACTION, name, value)
        async with self._lock_zone_if_required(change):
            if sessions:
                await sessions.write_record(
                    (name, value), partial(self._run_plugin_session, change), self.plugin.timeout
                )
            else:
                await self._run_plugin(self.plugin, change)

    async def remove_txt(self, name: str, value: str) -> None:
        """Remove a TXT value. Raises DnsFailed."""
        change = await self._build_record_change(CLEANUP_ACTION, name, value)
        async with self._lock_zone_if_required(change):
            if self.removes_all_values and self.is_name_in_use(name):
                raise DnsFailed(
                    f"the TXT record {name} was not removed yet: another order uses the same name, and "
                    f"plugin '{self.plugin.name}' might also remove that order's record. If the record remains in "
                    "DNS after both orders have finished, delete it manually"
                )
            if self.sessions and await self.sessions.remove_record((name, value), self.plugin.timeout):
                return
            await self._run_plugin(self.plugin, change)

    def _lock_zone_if_required(self, change: TxtRecordChange) -> AbstractAsyncContextManager[None]:
        return self.locks.hold(change.zone or change.name) if self.locks else nullcontext()

    async def _run_plugin_session(self, change: TxtRecordChange, socket: str) -> None:
        await self._run_plugin(
            attrs.evolve(self.plugin, timeout=_SESSION_TIMEOUT_SECONDS), attrs.evolve(change, socket=socket)
        )

    async def _build_record_change(self, action: str, name: str, value: str) -> TxtRecordChange:
        return TxtRecordChange(
            action=action,
            name=name,
            value=value,
            zone=await self._find_zone_or_empty(name),
            domain=self.source_record.domain if self.source_record else "",
            key_authorization=self.source_record.key_authorization if self.source_record else "",
        )

    async def _run_plugin(self, plugin: Plugin, change: TxtRecordChange) -> None:
        if self.get_extra_variables:
            plugin = attrs.evolve(plugin, env={**plugin.env, **await self.get_extra_variables(change.name)})
        try:
            result = await self.runner.run(
                plugin, change.action, change.arguments, change.request_json, interpreter=self.interpreter
            )
        except PluginFailed as error:
            raise DnsFailed(str(error)) from error
        if result.returncode == 0:
            return
        failure = parse_plugin_failure(result.output)
        reason = failure.error if failure else f"exit code {result.returncode}; {LEADER_LOG_HINT}"
        verb = "change" if change.action == HOLD_ACTION else change.action  # a session both writes and removes
        raise DnsFailed(
            f"plugin '{self.plugin.name}' failed to {verb} the TXT record {change.name}: {reason}",
            cause=(failure.cause or self.classify_error(failure.error)) if failure else "",
            retry_after=failure.retry_after if failure else None,
            # A cause that is guessed from a library's text may be about a later step, such as reloading the zone.
            outcome_unknown=not (failure and failure.cause),
        )

    async def _find_zone_or_empty(self, name: str) -> str:
        """Return the zone, or an empty string if the lookup fails: the plugin may know better than DNS."""
        try:
            return await self.find_zone(name)
        except DnsFailed:
            return ""


@attrs.frozen
class ConfiguredPluginSource(DnsProviderSource):
    """The configured plugins of `type: dns`."""

    runner: PluginRunner
    descriptions: DnsPluginDescriptionCache
    plugins: Mapping[str, Plugin] = attrs.field(factory=dict)
    name: str = "plugin"

    def with_config(self, config: Config) -> ConfiguredPluginSource:
        """Return a copy with the DNS plugins of the given configuration."""
        dns_plugins = {plugin.name: plugin for plugin in config.common.plugins if plugin.type == DNS}
        return attrs.evolve(self, plugins=dns_plugins)

    @override
    def create_provider(
        self, name: str, _environ: Mapping[str, str], lookup: DnsLookup
    ) -> DnsProviderWithTiming | None:
        """Set up a configured plugin. It gets only the variables of its own `env`, and none from the environment."""
        plugin = self.plugins.get(name)
        if plugin is None:
            return None
        timing = PropagationTiming()
        description = self.descriptions.get_description(plugin)
        if description:
            timing = PropagationTiming(
                timeout=description.timeout or timing.timeout, interval=description.interval or timing.interval
            )
        return PluginDnsProvider(plugin=plugin, runner=self.runner, find_zone=lookup.find_zone, timing=timing)

    @override
    def list_providers(self) -> Iterable[DnsProviderInfo]:
        for name, plugin in sorted(self.plugins.items()):
            description = self.descriptions.get_description(plugin)
            summary = description.summary if description and description.summary else str(plugin.path)
            yield DnsProviderInfo(name=name, tier=ProviderSupportTier.OWN, source=self.name, summary=summary)


class DnsPluginDescriptionCache:
    """Caches the descriptions of DNS plugins. Fetches them in the background, so that a slow plugin delays nothing."""

    def __init__(self, runner: PluginRunner) -> None:
        self._runner = runner
        self._plugins: tuple[Plugin, ...] = ()
        self._descriptions: dict[str, tuple[Plugin, DnsPluginDescription | None]] = {}
        self._changed = WakeupEvent()

    def get_description(self, plugin: Plugin) -> DnsPluginDescription | None:
        """Return a plugin's description; None if it has not answered yet, or can't."""
        described_plugin, description = self._descriptions.get(plugin.name, (None, None))
        return description if described_plugin == plugin else None

    def reconfigure(self, config: Config) -> None:
        """Use the plugins of this configuration from now on."""
        self._plugins = tuple(plugin for plugin in config.common.plugins if plugin.type == DNS)
        self._changed.notify()

    async def refresh_descriptions_forever(self) -> None:
        """Describe new and changed plugins while the node runs. Retries plugins that hung or could not be started."""
        retry_delay = inf
        while True:
            with trio.move_on_after(retry_delay):
                await self._changed.wait()
            self._descriptions = {
                plugin.name: self._descriptions[plugin.name]
                for plugin in self._plugins
                if self._has_cached_description(plugin)
            }
            undescribed = [plugin for plugin in self._plugins if not self._has_cached_description(plugin)]
            await map_concurrently(self._fetch_description, undescribed, max_concurrency=_MAX_CONCURRENT_DESCRIBES)
            retry_delay = inf if all(map(self._has_cached_description, self._plugins)) else _DESCRIBE_RETRY_SECONDS

    def _has_cached_description(self, plugin: Plugin) -> bool:
        return plugin.name in self._descriptions and self._descriptions[plugin.name][0] == plugin

    async def _fetch_description(self, plugin: Plugin) -> None:
        try:
            self._descriptions[plugin.name] = plugin, parse_plugin_description(await self._runner.describe(plugin))
        except PluginFailed as error:
            _log.warning(
                "can't read the plugin's description; using default settings for the plugin. Check that the plugin "
                "runs with the argument 'describe'",
                plugin=plugin.name,
                error=str(error),
            )

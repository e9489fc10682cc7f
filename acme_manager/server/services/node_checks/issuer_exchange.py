"""Shares the leader's issuer status with the followers, so that all nodes show the same alerts and actions."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress

from msgspec.structs import replace

from acme_manager.common.errors import Unavailable
from acme_manager.domain.limits.sizes import truncate_text
from acme_manager.server.services.issuers.health import IssuerHealth
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.state.tables import SharedMapRecords

_PREFIX = "issuer-health/"
_MAX_ERROR_CHARACTERS = 4000


class IssuerHealthExchange:
    """Connects a node's IssuerHealthRegistry with the shared map."""

    def __init__(self, deps: NodeDeps) -> None:
        self._ring = deps.ring
        self._settings = deps.settings
        self._registry = deps.context.issuer_health
        self._records = SharedMapRecords(deps.ring, _PREFIX, IssuerHealth)
        self._published: dict[str, IssuerHealth] = {}

    @contextmanager
    def subscribed(self) -> Iterator[None]:
        """Connect the registry, and receive the leader's results while the block runs."""
        self._registry.get_leader_results = self._get_leader_results
        self._registry.on_own_result_changed = self.publish_if_leader
        with self._records.watch_changes(self._on_record_changed):
            yield

    def publish_if_leader(self) -> None:
        """Make the shared map equal to this node's results. Also call this periodically, for a new leader."""
        if not self._ring.is_leader():
            return
        results = self._registry.own_results()
        with suppress(Unavailable):  # no longer the leader
            for name in sorted(self._published.keys() - results.keys()):
                self._records.remove(name)
            for name, health in results.items():
                record = replace(health, error=truncate_text(health.error, _MAX_ERROR_CHARACTERS))
                if record != self._published.get(name):
                    self._records.put(name, record)

    def _get_leader_results(self) -> Mapping[str, IssuerHealth]:
        if self._ring.get_leader_name() in {None, self._ring.name}:
            return {}
        return {name: health for name, health in self._published.items() if name in self._settings.issuers}

    def _on_record_changed(self, name: str, health: IssuerHealth | None) -> None:
        if health is None:
            self._published.pop(name, None)
            return
        self._published[name] = health
        own = self._registry.own_results().get(name)
        if own is not None and own.ok != health.ok:  # a failover must not bring an outdated result back
            self._registry.request_check(name)

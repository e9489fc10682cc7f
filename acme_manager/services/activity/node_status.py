"""Measures this node's traffic rates, and shares its configuration and warnings with the other nodes."""

from __future__ import annotations

import hashlib
import json
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress

import msgspec
import trio

from acme_manager.domain.sizes import ENTRY
from acme_manager.observability.recent_warnings import Warned, memory
from acme_manager.ports.cluster import RingPort
from acme_manager.services.settings import Settings
from acme_manager.services.state.tables import Fact

_EVERY = 10.0
_MOST_WARNED = 20
_KEPT = 7  # rates cover the last minute
_DIGITS = 12


class NodeWatch:
    """Measures this node's traffic rates, and exchanges configuration digests and log warnings with all nodes."""

    def __init__(self, ring: RingPort, settings: Settings) -> None:
        self._ring = ring
        self._settings = settings
        self._shown = Fact(ring, "config")
        self._warned = Fact(ring, "warned")
        self._samples = deque[tuple[float, Mapping[str, int]]](maxlen=_KEPT)

    async def run(self) -> None:
        """Sample the traffic, and publish the configuration digests and warnings. Never returns."""
        while True:
            self._samples.append((trio.current_time(), dict(self._ring.statistics().get("traffic", {}))))
            self._shown.tell(self._fact())
            self._warned.tell(msgspec.json.encode(memory.latest()[:_MOST_WARNED]))
            await trio.sleep(_EVERY)

    def rates(self) -> Mapping[str, float]:
        """Return rates per second, by the names in the statistics' `traffic`; empty until there are two samples."""
        if len(self._samples) < 2:
            return {}
        first_time, first_counts = self._samples[0]
        last_time, last_counts = self._samples[-1]
        elapsed = last_time - first_time
        return {name: (count - first_counts.get(name, 0)) / elapsed for name, count in last_counts.items()}

    def warned(self) -> Mapping[str, Sequence[Warned]]:
        """Return each node's log warnings, the latest first. They may name certificates of any owner."""
        warnings = {self._ring.name: memory.latest()}
        for node, encoded in self._warned.others().items():
            with suppress(msgspec.DecodeError):  # it has another version
                warnings[node] = msgspec.json.decode(encoded, type=tuple[Warned, ...])
        return warnings

    def _fact(self) -> bytes:
        """Return the configuration's digest, which is all that earlier releases write and read, and the issuers."""
        urls = {name: issuer.ca_dir_url.encode(errors="replace") for name, issuer in self._settings.issuers.items()}
        issuers = {name: hashlib.sha256(url).hexdigest()[:_DIGITS] for name, url in urls.items()}
        return (self.configuration.encode() + json.dumps(issuers).encode())[:ENTRY]  # a truncated list is ignored

    @property
    def configuration(self) -> str:
        """The shortened digest of the `config.yml` in use."""
        return self._settings.config.digest[:_DIGITS]

    def configuration_of(self, member: str) -> str:
        """Return a member's configuration digest; empty if it has not published one."""
        return (self._shown.of(member) or b"").decode(errors="replace")[:_DIGITS]

    def issuers_of(self, member: str) -> Mapping[str, str]:
        """Return a digest of the CA's address for each issuer of a member; empty if it has not published them."""
        try:
            return msgspec.json.decode((self._shown.of(member) or b"")[_DIGITS:], type=dict[str, str])
        except ValueError:
            return {}

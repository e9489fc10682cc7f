"""Measures this node's traffic rates, and shares its configuration and warnings with the other nodes."""

from __future__ import annotations

import hashlib
import json
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress

import msgspec
import trio

from acme_manager.common.observability.recent_warnings import LoggedWarning, recent_warnings
from acme_manager.common.ports.cluster import ClusterPort
from acme_manager.domain.limits.sizes import MAX_MAP_ENTRY_BYTES
from acme_manager.server.services.settings import Settings
from acme_manager.server.services.state.tables import NodeAttribute

_SAMPLE_INTERVAL_SECONDS = 10.0
_MAX_PUBLISHED_WARNINGS = 20
_MAX_SAMPLES = 7  # rates cover the last minute
_DIGEST_LENGTH = 12


class NodeStatusExchange:
    """Measures this node's traffic rates, and exchanges configuration digests and log warnings with all nodes."""

    def __init__(self, ring: ClusterPort, settings: Settings) -> None:
        self._ring = ring
        self._settings = settings
        self._config_attribute = NodeAttribute(ring, "config")
        self._warnings_attribute = NodeAttribute(ring, "warned")
        self._samples = deque[tuple[float, Mapping[str, int]]](maxlen=_MAX_SAMPLES)

    async def sample_and_publish_forever(self) -> None:
        """Sample the traffic, and publish the configuration digests and warnings. Never returns."""
        while True:
            self._samples.append((trio.current_time(), dict(self._ring.get_statistics().get("traffic", {}))))
            self._config_attribute.publish(self._encode_config_digests())
            self._warnings_attribute.publish(
                msgspec.json.encode(recent_warnings.list_newest_first()[:_MAX_PUBLISHED_WARNINGS])
            )
            await trio.sleep(_SAMPLE_INTERVAL_SECONDS)

    def traffic_rates(self) -> Mapping[str, float]:
        """Return rates per second, by the names in the statistics' `traffic`; empty until there are two samples."""
        if len(self._samples) < 2:
            return {}
        first_time, first_counts = self._samples[0]
        last_time, last_counts = self._samples[-1]
        elapsed = last_time - first_time
        return {name: (count - first_counts.get(name, 0)) / elapsed for name, count in last_counts.items()}

    def log_warnings_by_node(self) -> Mapping[str, Sequence[LoggedWarning]]:
        """Return each node's log warnings, the latest first. They may name certificates of any owner."""
        warnings = {self._ring.name: recent_warnings.list_newest_first()}
        for node, encoded in self._warnings_attribute.values_of_other_nodes().items():
            with suppress(msgspec.DecodeError):  # it has another version
                warnings[node] = msgspec.json.decode(encoded, type=tuple[LoggedWarning, ...])
        return warnings

    def _encode_config_digests(self) -> bytes:
        """Return the configuration's digest, which is all that earlier releases write and read, and the issuers."""
        urls = {name: issuer.ca_dir_url.encode(errors="replace") for name, issuer in self._settings.issuers.items()}
        issuers = {name: hashlib.sha256(url).hexdigest()[:_DIGEST_LENGTH] for name, url in urls.items()}
        # A truncated list is ignored.
        return (self.config_digest.encode() + json.dumps(issuers).encode())[:MAX_MAP_ENTRY_BYTES]

    @property
    def config_digest(self) -> str:
        """The shortened digest of the `config.yml` in use."""
        return self._settings.config.digest[:_DIGEST_LENGTH]

    def config_digest_of_member(self, member: str) -> str:
        """Return a member's configuration digest; empty if it has not published one."""
        return (self._config_attribute.value_of_node(member) or b"").decode(errors="replace")[:_DIGEST_LENGTH]

    def issuer_digests_of_member(self, member: str) -> Mapping[str, str]:
        """Return a digest of the CA's address for each issuer of a member; empty if it has not published them."""
        try:
            return msgspec.json.decode(
                (self._config_attribute.value_of_node(member) or b"")[_DIGEST_LENGTH:], type=dict[str, str]
            )
        except ValueError:
            return {}

"""Indexes this host's certificates by name, and matches a served certificate to an installed one."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from datetime import datetime

import msgspec

from acme_manager.agent.verification.probe import Leaf, hostnames
from acme_manager.domain.verification import NameStatus, closest_match, covers, judge_name, wildcard_for
from acme_manager.util.clock import SystemClock

_FEW_CERTIFICATES = 10


class Match(msgspec.Struct, frozen=True, kw_only=True):
    """The status of a served certificate (`leaf`) for one name of the installed certificate `identity`."""

    identity: str
    name: str
    leaf: Leaf
    status: NameStatus
    current: bool = False  # `leaf` is the installed certificate, even if that has expired


class Installed:
    """The installed certificates by identity (`leaves`), and unmanaged certificates by file path (`unmanaged`)."""

    def __init__(self, leaves: Mapping[str, Leaf], others: Mapping[str, Leaf], now: datetime | None = None) -> None:
        self.leaves = leaves
        self.few = len(leaves) <= _FEW_CERTIFICATES  # every service can be probed for all of them
        self._now = now or SystemClock().now()
        self._by_fingerprint = {leaf.fingerprint: identity for identity, leaf in reversed([*leaves.items()])}
        self.others = {file: leaf for file, leaf in others.items() if not self.has(leaf)}  # some were imported
        self._by_name: dict[str, list[str]] = defaultdict(list)
        self._below_wildcard: dict[str, set[str]] = defaultdict(set)
        for identity, leaf in leaves.items():
            if leaf.client_only:
                continue
            for name in leaf.names:
                self._by_name[name].append(identity)
                self._below_wildcard[wildcard_for(name)].add(name)
        # The names to request from services, by identity or file.
        self.hostnames = {key: hostnames(leaf.names, self._by_name) for key, leaf in {**leaves, **self.others}.items()}

    def has(self, leaf: Leaf) -> bool:
        """Return True if exactly this certificate is installed."""
        return leaf.fingerprint in self._by_fingerprint

    def covering(self, name: str) -> list[str]:
        """Return the identities of the installed server certificates that are valid for a name."""
        return [*self._by_name.get(name, ()), *self._by_name.get(wildcard_for(name), ())]

    def key_types(self, name: str) -> set[str]:
        """Return the key types that are installed for a name. A certificate that lists the name precedes wildcards."""
        identities = self._by_name.get(name) or self.covering(name)
        return {self.leaves[identity].key_type for identity in identities}

    def versions(self, identities: Iterable[str]) -> frozenset[bytes]:
        """Return the fingerprints of installed certificates."""
        return frozenset(self.leaves[identity].fingerprint for identity in identities)

    def file_of(self, served: Leaf) -> str:
        """Return the file of an unmanaged certificate, which may have been renewed since; empty if there is none."""
        same_names = {file: leaf for file, leaf in self.others.items() if leaf.names == served.names}
        for file, leaf in same_names.items():
            if leaf.fingerprint == served.fingerprint:
                return file
        for file, leaf in same_names.items():
            if leaf.key_type == served.key_type and leaf.begins > served.begins:
                return file
        return ""

    def match(self, served: Leaf, requested: str, answered: Collection[str] = ()) -> Match | None:
        """Evaluate the certificate that a service sent for a name. Return None if it concerns no managed name.

        A certificate that doesn't cover the requested name is the service's default certificate. The default counts for
        all its names, except for `probed_names`, for which the service has sent a certificate separately.
        """
        is_default = not covers(served.names, requested)
        identity = self._by_fingerprint.get(served.fingerprint)
        if identity is not None:
            name = min(served.names, default="") if is_default else requested
            status = judge_name(name, served, self.leaves[identity], self._now)
            return Match(identity=identity, name=name, leaf=served, status=status, current=True)
        names = [name for name in self._names_served_by(served) if name not in answered] if is_default else [requested]
        for name in names:
            candidates = {identity: self.leaves[identity] for identity in self.covering(name)}
            if candidates:
                identity = closest_match(served, candidates)
                status = judge_name(name, served, candidates[identity], self._now)
                return Match(identity=identity, name=name, leaf=served, status=status)
        return None

    def _names_served_by(self, served: Leaf) -> list[str]:
        """Return the names of a certificate, followed by the managed names that its wildcards cover."""
        below_wildcards = {managed for name in served.names for managed in self._below_wildcard.get(name, ())}
        return sorted(served.names) + sorted(below_wildcards)

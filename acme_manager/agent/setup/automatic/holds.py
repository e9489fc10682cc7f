"""Decides which names a run of automatic sync leaves alone, although `sync` would change their sites. Does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path

import msgspec

from acme_manager.agent.automatic_sync.reloads import compute_digest
from acme_manager.agent.automatic_sync.state import MAX_RETRY_DELAY_SECONDS, AutomaticSyncState
from acme_manager.agent.site_changes.model import ComparedSite, SiteComparison
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.clock_skew import should_wait_until
from acme_manager.domain.hosts.automatic_sync import PendingNameState

MAX_REPAIRS = 2  # of one site, within the window
REPAIR_WINDOW_SECONDS = 30 * 86400.0
_TAKEOVER_LEAD_SECONDS = 3 * 86400.0
_TAKEOVER_SHARE_OF_LIFETIME = 0.1


class ClientLeaf(msgspec.Struct, frozen=True, kw_only=True):
    """The certificate in a file of another ACME client. Times are Unix seconds."""

    names: Collection[str]
    not_before: float
    not_after: float

    @property
    def takeover_time(self) -> float:
        """When the certificate is so close to its expiry that its client has evidently stopped renewing it."""
        lifetime = self.not_after - self.not_before
        return self.not_after - min(_TAKEOVER_LEAD_SECONDS, lifetime * _TAKEOVER_SHARE_OF_LIFETIME)


class OtherClientHold(msgspec.Struct, frozen=True, kw_only=True):
    """The working certificate that a site keeps, and the Unix time from which that certificate no longer counts."""

    file: Path
    until: float


def list_changed_sites(comparison: SiteComparison) -> Sequence[ComparedSite]:
    """Return the sites that lack a certificate, a name or the agent's files."""
    return [
        site for change in comparison.changes if change.added_names or change.unbound_names for site in change.sites
    ]


def find_other_client_holds(
    sites: Iterable[ComparedSite], leaves: Mapping[Path, ClientLeaf], unix_now: float
) -> Mapping[str, OtherClientHold]:
    """Return, for each name of a site with a working certificate of another client, that certificate."""
    holds = dict[str, OtherClientHold]()
    for site in sites:
        for file in site.acme_files:
            leaf = leaves.get(file)
            if leaf and unix_now < leaf.takeover_time and any(is_name_covered(leaf.names, name) for name in site.names):
                holds |= dict.fromkeys(site.names, OtherClientHold(file=file, until=leaf.takeover_time))
    return holds


def index_site_digests(comparison: SiteComparison) -> Mapping[str, str]:
    """Return a digest of each name's site. An edit of another site in the same file does not change the digest."""
    digests = dict[str, str]()
    for site in comparison.sites:
        digests |= dict.fromkeys(site.names, compute_digest(site.block_digests))
    return digests


def list_names_in_backoff(state: AutomaticSyncState, site_digests: Mapping[str, str], unix_now: float) -> set[str]:
    """Return the names whose last attempt has failed too recently, unless a person has edited their sites since."""
    return {
        name
        for name, record in state.names.items()
        if record.held_site_digest == site_digests.get(name)
        and should_wait_until(record.retry_at, unix_now, MAX_RETRY_DELAY_SECONDS)
    }


def select_recent_repairs(times: Iterable[float], unix_now: float) -> list[float]:
    """Return the times of the repairs that still count."""
    return [time for time in times if 0 <= unix_now - time < REPAIR_WINDOW_SECONDS]


def list_reverted_names(
    state: AutomaticSyncState, comparison: SiteComparison, edited_names: Collection[str], unix_now: float
) -> set[str]:
    """Return all names of the sites that a plan would edit again, although their repairs keep being reverted."""

    def is_exhausted(name: str) -> bool:
        record = state.names.get(name)
        if record and record.state is PendingNameState.REVERTED:
            return True
        return len(select_recent_repairs(state.repair_times.get(name, ()), unix_now)) >= MAX_REPAIRS

    exhausted_names = set(filter(is_exhausted, edited_names))
    return {name for site in comparison.sites if not exhausted_names.isdisjoint(site.names) for name in site.names}

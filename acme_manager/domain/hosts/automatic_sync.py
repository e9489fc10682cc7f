"""The status of automatic sync on a host, as an agent reports it. Times are in RFC 3339, by the host's clock."""

from __future__ import annotations

import enum
from collections.abc import Iterable

import attrs

from acme_manager.domain.hosts.sites import SYNC_COMMAND, ReportedSite, SiteStatus

AUTOMATIC_SYNC_COMMAND = f"{SYNC_COMMAND} --automatic"
AUTOMATIC_SYNC_SETUP_FLAG = "--automatic-sync"  # of an install command, where the person who runs it can see it
MAX_PENDING_RELOADS = 10
MAX_PENDING_NAMES = 500
MAX_REPORTED_CHANGES = 50
_MAX_NAMES_IN_SUMMARY = 20


class PendingNameState(enum.StrEnum):
    """Why automatic sync has not finished its work for a name. The most urgent state comes first.

    - `reverted`: something keeps reverting the edits, so automatic sync has stopped for the name's site.
    - `failed`: the last attempt has failed, and automatic sync retries.
    - `outdated_copy`: the name has its certificate, but Apache's HTTPS block could not follow the block for port 80.
    - `waits_for_confirmation`: a person has to confirm the host's proposal.
    - `waits_for_dns`: the name does not point to the host.
    - `other_client`: the name's site keeps the working certificate of another ACME client.
    - `redirect_unconfirmed`: the name has its certificate, but the redirect of its older site needs a person's `sync`.
    """

    REVERTED = "reverted"
    FAILED = "failed"
    OUTDATED_COPY = "outdated_copy"
    WAITS_FOR_CONFIRMATION = "waits_for_confirmation"
    WAITS_FOR_DNS = "waits_for_dns"
    OTHER_CLIENT = "other_client"
    REDIRECT_UNCONFIRMED = "redirect_unconfirmed"


_URGENCY_RANKS: dict[str, int] = {state: rank for rank, state in enumerate(PendingNameState)}


class AutomaticChangeKind(enum.StrEnum):
    """What automatic sync has changed.

    - `order`: a site has got a new certificate.
    - `update`: names were added to a site's certificate.
    - `repair`: a site was pointed to the files of its managed certificate, or has got its challenge route back.
    - `redirect`: a site has got a redirect from HTTP to HTTPS.
    - `loop`: a site has lost that redirect, because the server has found a redirect loop.
    - `copy`: the HTTPS block of an Apache site has followed an edit of the site's block for port 80.
    """

    ORDER = "order"
    UPDATE = "update"
    REPAIR = "repair"
    REDIRECT = "redirect"
    LOOP = "loop"
    COPY = "copy"


@attrs.frozen(kw_only=True)
class PendingReload:
    """A web server whose files have had edits since `since` that no person has reloaded."""

    web_server: str = ""
    since: str = ""


@attrs.frozen(kw_only=True)
class PendingName:
    """A name for which automatic sync has work left.

    - `state`: a `PendingNameState`. The server shows an unknown value as it is.
    - `detail`: the cause, such as the addresses that the name points to, or the CA's error.
    - `since`: when the name has entered the state. A further failed attempt does not change the time.
    - `retry_at`: the time of the next attempt after a failure.
    """

    name: str = ""
    state: str = ""
    detail: str = ""
    since: str = ""
    retry_at: str = ""


@attrs.frozen(kw_only=True)
class AutomaticChange:
    """A change that automatic sync has completed at the time `at`.

    - `id`: a random value that stays the same in all reports, so that the audit log records the change once.
    - `kind`: an `AutomaticChangeKind`. The server shows an unknown value as it is.
    - `names`: up to 100 affected names.
    """

    id: str = ""
    at: str = ""
    kind: str = ""
    names: tuple[str, ...] = ()


@attrs.frozen(kw_only=True)
class AutomaticSyncReport:
    """The status of automatic sync. A name that `sync` would add, and that `names` does not list, is being added.

    - `files_only`: true if automatic sync installs certificates, but edits no site.
    - `pending_reloads`: up to 10 web servers for which automatic sync waits until a person reloads them.
    - `error`, `error_since`: what stops whole runs, such as a configuration that the web server rejects.
    - `names`: up to 500 names with work left. `omitted_names` is the number of further names.
    - `changes`: up to 50 of the most recent changes, the oldest first.
    """

    files_only: bool = False
    pending_reloads: tuple[PendingReload, ...] = ()
    error: str = ""
    error_since: str = ""
    names: tuple[PendingName, ...] = ()
    omitted_names: int = 0
    changes: tuple[AutomaticChange, ...] = ()

    @property
    def is_blocked(self) -> bool:
        """Whether no run gets to the sites, because of an error or of edits that nobody has reloaded."""
        return bool(self.error or self.pending_reloads)

    def list_names_to_add(self, site: ReportedSite) -> tuple[str, ...]:
        """Return the names of a site that lack their managed certificate, and for which no person has to run `sync`."""
        if not site.needs_sync or site.status == SiteStatus.REMOVED:
            return ()
        needs_edit = site.status == SiteStatus.OTHER_FILES and not self.files_only
        return site.names if site.status == SiteStatus.NEW or needs_edit else site.added_names

    def list_names_being_added(self, sites: Iterable[ReportedSite]) -> list[str]:
        """Return the names that automatic sync should be adding now, because nothing is known to hold them back."""
        if self.is_blocked or self.omitted_names:
            return []
        pending_names = {pending.name for pending in self.names}
        names = {name for site in sites for name in self.list_names_to_add(site)}
        return sorted(names - pending_names)

    def with_most_urgent_names(self, max_names: int) -> AutomaticSyncReport:
        """Return the status with at most `max_names` names, and count the other names as omitted."""
        kept = tuple(sort_names_by_urgency(self.names)[:max_names])
        return attrs.evolve(self, names=kept, omitted_names=self.omitted_names + len(self.names) - len(kept))

    def summarize(self) -> AutomaticSyncReport:
        """Return a status for a report that lacks room: with the most urgent names, and one name of each change."""
        changes = tuple(attrs.evolve(change, names=change.names[:1]) for change in self.changes)
        return attrs.evolve(self.with_most_urgent_names(_MAX_NAMES_IN_SUMMARY), changes=changes)


def sort_names_by_urgency(names: Iterable[PendingName]) -> list[PendingName]:
    """Return the names in the order of their states, and then alphabetically."""
    return sorted(names, key=lambda pending: (_URGENCY_RANKS.get(pending.state, len(_URGENCY_RANKS)), pending.name))

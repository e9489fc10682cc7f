"""The results of the global search."""

from __future__ import annotations

import enum
from collections.abc import Callable, Sequence

import msgspec

from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.health.status import Status


class SearchKind(enum.StrEnum):
    """What a search result is. `wildcard` is a current certificate whose wildcard covers the name."""

    CURRENT = "current"
    WILDCARD = "wildcard"
    EARLIER = "earlier"
    DELETED = "deleted"
    REVOKED = "revoked"
    DISCOVERED = "discovered"
    AUDIT = "audit"
    PAGE = "page"
    HOST = "host"
    ENDPOINT = "endpoint"
    TOKEN = "token"  # noqa: S105 not a secret
    OWNER = "owner"
    ISSUER = "issuer"


class SearchHit(msgspec.Struct, frozen=True, kw_only=True):
    """One search result. `hosts` has the first of the `host_count` hosts or locations that hold this exact version."""

    title: str
    link: str
    id: str = ""
    detail: str = ""
    status: tuple[Severity, str] | None = None
    display_status: Status | None = None  # of a current certificate; people see it instead of `status`
    deployment_problem: tuple[Severity, str] | None = None  # only for JSON
    serial: str = ""
    expires_at: str | None = None
    hosts: Sequence[str] = ()
    host_count: int = 0
    history_link: str = ""
    hosts_link: str = ""


class SearchHitGroup(msgspec.Struct, frozen=True):
    """The results of one kind: the `first` few, and their `total`."""

    kind: SearchKind
    first: Sequence[SearchHit]
    total: int


class SearchOutcome(msgspec.Struct, frozen=True, kw_only=True):
    """All results. `gaps` says what could not be searched this time, and `notes` what the viewer can never find."""

    groups: Sequence[SearchHitGroup] = ()
    corrected_query: str = ""
    gaps: Sequence[str] = ()
    notes: Sequence[str] = ()


class SearchCandidate(msgspec.Struct, frozen=True, kw_only=True):
    """A possible result, with the `text` that a query is matched against.

    Only the few results that are shown get a link, because encoding a URL takes longer than matching a query.
    """

    text: str
    title: str
    build_link: Callable[[], str]
    id: str = ""
    detail: str = ""

    def build_hit(self) -> SearchHit:
        """Return the result, with its link."""
        return SearchHit(id=self.id, title=self.title, link=self.build_link(), detail=self.detail)


SearchCandidates = Sequence[SearchCandidate]

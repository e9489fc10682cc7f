"""The sites of a host's web servers, as an agent reports them."""

from __future__ import annotations

import enum
from collections.abc import Iterable

import attrs

SYNC_COMMAND = "sudo acme-manager-client sync"
MAX_REPORTED_SITES = 500
MAX_SITE_NAMES = 100  # in each list of one site


class SiteStatus(enum.StrEnum):
    """How a site compares with its certificate.

    - `current`: `sync` would change nothing.
    - `new`: the site has no managed certificate, and `sync` would get one.
    - `names_changed`: `sync` would add names to the site's certificate, or drop names.
    - `other_files`: a managed certificate covers the site, and `sync` would point the site to its files.
    - `removed`: the site is gone, and `sync` would stop installing its certificate.
    - `left_out`: a person has left the site out, so `sync` changes the site only if a person names it.
    - `own_certificate`: the site has a purchased or other manually installed certificate, with the same effect.
    """

    CURRENT = "current"
    NEW = "new"
    NAMES_CHANGED = "names_changed"
    OTHER_FILES = "other_files"
    REMOVED = "removed"
    LEFT_OUT = "left_out"
    OWN_CERTIFICATE = "own_certificate"


_PENDING_STATUSES = frozenset({SiteStatus.NEW, SiteStatus.NAMES_CHANGED, SiteStatus.OTHER_FILES, SiteStatus.REMOVED})


@attrs.frozen(kw_only=True)
class ReportedSite:
    """A site of nginx, Apache or HAProxy.

    - `status`: a `SiteStatus`. The server shows an unknown value as it is.
    - `certificate`: the ID, without the owner, of the site's managed certificate, as in the report's certificates.
    - `added_names`, `dropped_names`: what `sync` would add to that certificate, and drop from it.
    - `uncovered_names`: the names that get that certificate, or the site's own, although it does not cover them.
    - `has_stand_in`: the site's own certificate covers none of the site's names, which works only behind a proxy.
    """

    web_server: str = ""
    names: tuple[str, ...] = ()
    status: str = ""
    certificate: str = ""
    added_names: tuple[str, ...] = ()
    dropped_names: tuple[str, ...] = ()
    uncovered_names: tuple[str, ...] = ()
    has_stand_in: bool = False

    @property
    def needs_sync(self) -> bool:
        """Whether `sync` without arguments would change something for this site."""
        return self.status in _PENDING_STATUSES

    @property
    def is_skipped(self) -> bool:
        """Whether `sync` changes this site only if a person names the site."""
        return self.status in {SiteStatus.LEFT_OUT, SiteStatus.OWN_CERTIFICATE}

    @property
    def name_lists(self) -> dict[str, tuple[str, ...]]:
        """The lists of names, by field."""
        return {
            "names": self.names,
            "added_names": self.added_names,
            "dropped_names": self.dropped_names,
            "uncovered_names": self.uncovered_names,
        }


def sort_sites_by_urgency(sites: Iterable[ReportedSite]) -> list[ReportedSite]:
    """Return the sites with uncovered names, then those that `sync` would change, then the others, each by name."""
    return sorted(sites, key=lambda site: (not site.uncovered_names, not site.needs_sync, site.names, site.web_server))

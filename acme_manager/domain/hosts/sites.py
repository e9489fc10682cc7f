"""The sites of a host's web servers, as an agent reports them."""

from __future__ import annotations

import enum

import attrs

MAX_REPORTED_SITES = 500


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


@attrs.frozen(kw_only=True)
class ReportedSite:
    """A site of nginx, Apache or HAProxy.

    - `status`: a `SiteStatus`. The server shows an unknown value as it is.
    - `certificate`: the ID, without the owner, of the site's managed certificate, as in the report's certificates.
    - `added_names`, `dropped_names`: what `sync` would add to that certificate, and drop from it.
    - `uncovered_names`: the names that get that certificate, although the certificate does not cover them.
    """

    web_server: str = ""
    names: tuple[str, ...] = ()
    status: str = ""
    certificate: str = ""
    added_names: tuple[str, ...] = ()
    dropped_names: tuple[str, ...] = ()
    uncovered_names: tuple[str, ...] = ()

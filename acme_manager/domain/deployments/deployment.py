"""One entry in the list of places where a certificate is deployed."""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from datetime import datetime

import msgspec

from acme_manager.domain.deployments.downloads import KeyCopy

UNKNOWN_SERIAL = ""  # stands for an earlier version whose serial number the server does not know


class PlaceKind(enum.StrEnum):
    """The kinds of places. An agent reports each of its destinations as a host."""

    HOST = "host"
    ENDPOINT = "endpoint"
    ACME_CLIENT = "acme_client"
    SCRIPT = "script"
    MANUAL_DOWNLOAD = "manual_download"


class Replacer(enum.StrEnum):
    """Who puts the next version in a place."""

    AGENT = "agent"
    ACME_CLIENT = "acme_client"
    SCRIPT = "script"
    PERSON = "person"
    UNKNOWN = "unknown"


class Evidence(enum.StrEnum):
    """How the server knows the version in a place."""

    HANDSHAKE = "handshake"
    REPORT = "report"
    ORDER = "order"
    DOWNLOAD = "download"

    @property
    def is_observed(self) -> bool:
        """Whether the place itself was examined. Otherwise, the deployment is only assumed."""
        return self in {Evidence.HANDSHAKE, Evidence.REPORT}


_REPLACERS = {
    PlaceKind.HOST: Replacer.AGENT,
    PlaceKind.ENDPOINT: Replacer.UNKNOWN,
    PlaceKind.ACME_CLIENT: Replacer.ACME_CLIENT,
    PlaceKind.SCRIPT: Replacer.SCRIPT,
    PlaceKind.MANUAL_DOWNLOAD: Replacer.PERSON,
}


class Deployment(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A place with a copy of a certificate.

    - `versions`: the expiry of each version in the place, by serial number; None if unknown. The version that matters
      most to clients comes first. An endpoint that does not serve its expected certificate has no versions.
    - `service`: the address at which a host's agent verifies the certificate.
    - `endpoint_key`: the monitored endpoint that is the place, or that checks the place of a download.
    - `actor`: who has made the download, as in the audit log. `key_purpose` tells API keys apart; empty if unknown.
    - `token_ids`: the tokens with which a host has reported, or a caller has downloaded.
    - `key_copy`: set if the caller is known to have the private key. Only such downloads get reminders.
    - `may_have_key`: false for a caller that has only read the public certificate.
    """

    kind: PlaceKind
    place: str
    evidence: Evidence
    last_seen: datetime | None
    versions: Mapping[str, datetime | None]
    service: str = ""
    endpoint_key: str = ""
    actor: str = ""
    key_purpose: str = ""
    token_ids: Sequence[str] = ()
    key_copy: KeyCopy | None = None
    may_have_key: bool = True

    @property
    def replacer(self) -> Replacer:
        """Who puts the next version in the place."""
        return _REPLACERS[self.kind]

    @property
    def serial(self) -> str:
        """The serial number of the version that matters most."""
        return next(iter(self.versions), UNKNOWN_SERIAL)

    @property
    def expires_at(self) -> datetime | None:
        """The expiry of the version that matters most; None if unknown."""
        return self.versions.get(self.serial)

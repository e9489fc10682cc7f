"""The parts of a stored host migration that only `acme-manager-client sync` creates."""

from __future__ import annotations

from datetime import datetime

import msgspec

from acme_manager.domain.access.binding import CertificateBinding
from acme_manager.domain.hosts.sync import REMOVAL_KEY_PREFIX


class ChangedCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate whose names a host wants to change, with its ID, names and challenge before the change."""

    uid: str
    key: str
    names: tuple[str, ...]
    dns_challenge: str
    http_challenge: str


class Removal(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A certificate that a host has stopped installing.

    - `binding`: the access that the removal ends. None if the token had no access, or the certificate was gone.
    - `fingerprint`: of the version at the time of the removal.
    - `deletion_id`: set if the removal deletes the certificate.
    """

    uid: str
    binding: CertificateBinding | None = None
    fingerprint: str = ""
    deletion_id: str = ""
    is_done: bool = False
    is_undone: bool = False

    @property
    def key(self) -> str:
        """The key under which the host reports an undo."""
        return f"{REMOVAL_KEY_PREFIX}{self.uid}"


class SyncDetails(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a host has submitted with its own token, besides the proposal.

    The host chooses the migration's ID, so labels and bindings name the migration by `grant_id`, which the server
    chooses. A host could otherwise pass another host's certificate off as its own.

    A proposal of automatic sync `stays_open` for as long as the host asks for the decision.
    """

    grant_id: str
    created_at: datetime
    uses_permission: bool = False
    changed: tuple[ChangedCertificate, ...] = ()
    removals: tuple[Removal, ...] = ()
    stays_open: bool = False

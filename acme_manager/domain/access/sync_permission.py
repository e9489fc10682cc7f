"""A host's permission to get certificates without a person's confirmation."""

from __future__ import annotations

import msgspec

from acme_manager.domain.access.origin import CredentialOrigin


class SyncPermission(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Lets the host that holds a token order certificates from one issuer, for the token's owner.

    The permission covers the granted `names` and `zones`. Unless `only_grants` is set, it also covers the names that
    the host answers for. `issuer_uid` is empty unless the issuer has the name of an earlier issuer, and `team_uid`
    likewise.
    """

    issuer: str
    issuer_uid: str = ""
    team_uid: str = ""
    granted_by: CredentialOrigin
    names: tuple[str, ...] = ()
    zones: tuple[str, ...] = ()
    only_grants: bool = False

    @property
    def grants(self) -> tuple[str, ...]:
        """The granted names and zones."""
        return (*self.names, *self.zones)

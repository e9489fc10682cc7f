"""Checks, at each step of a migration, that the person's confirmation still holds."""

from __future__ import annotations

import attrs

from acme_manager.common.errors import AccessDenied, Conflict
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.hosts.migration import MigrationState
from acme_manager.domain.hosts.sharing import is_shareable
from acme_manager.domain.refs import ObjectKind
from acme_manager.server.services.access.install_commands import InstallCommandCreator, InstallCommands
from acme_manager.server.services.access.issuance_policy import CertificateAuthorizer
from acme_manager.server.services.features.migrations.record import Migration, Selection
from acme_manager.server.services.features.migrations.sync_rules import SyncingHost
from acme_manager.server.services.hosts.access.sync_permissions import SyncPermissions
from acme_manager.server.services.runtime.identities import Identities
from acme_manager.server.services.state.state import ClusterState


def require_confirmer(migration: Migration) -> InstallCommandCreator:
    """Return the person who has confirmed a migration. Raises Conflict."""
    if migration.is_declined:
        raise Conflict(f"the proposal was declined: {migration.restart_advice}")
    if migration.confirmer is None:
        raise Conflict(f"the proposal is not confirmed yet: run 'acme-manager host confirm {migration.id}'")
    return migration.confirmer


@attrs.frozen(kw_only=True, eq=False, repr=False)
class MigrationRights:
    """Decides what the host of a migration may still get."""

    state: ClusterState
    identities: Identities
    commands: InstallCommands
    authorization: CertificateAuthorizer
    permissions: SyncPermissions

    def require_unrevoked_host(self, migration: Migration) -> None:
        """Raise AccessDenied if the host's token was revoked, or its team was deleted."""
        is_revoked = bool(migration.token_id) and self.state.tokens.get(migration.token_id) is None
        if is_revoked or self._has_lost_team(migration):
            raise AccessDenied(
                "the proposal has ended, because the host's token was revoked or its team was deleted: create a new "
                "install command"
            )

    def _has_lost_team(self, migration: Migration) -> bool:
        """Return True if the migration's team was deleted. Like an install command, no migration is inherited."""
        if self.state.teams.get(migration.owner) is None:
            return migration.has_team
        return not self.identities.get(ObjectKind.TEAM, migration.owner).was_created_by(migration.last_step_at)

    def get_caller(self, migration: Migration) -> Token:
        """Return the current rights of the confirming person or the permission. Raises AccessDenied, Conflict."""
        self._require_valid_command(migration)
        confirmer = require_confirmer(migration)
        if migration.uses_permission:
            return self.permissions.get_acting_token(self.get_host(migration).token)
        return self.commands.get_acting_token(confirmer, migration.owner)

    def get_host(self, migration: Migration) -> SyncingHost:
        """Return the host of a sync, with its current token. Raises AccessDenied."""
        self.require_unrevoked_host(migration)
        token = self.state.tokens.get(migration.token_id)
        assert token is not None
        if token.username != migration.owner:
            raise AccessDenied(f"the host's token has got another owner: {migration.restart_advice}")
        return SyncingHost(migration.host, token)

    def _require_valid_command(self, migration: Migration) -> None:
        self.require_unrevoked_host(migration)
        self.commands.require_right_to_enroll(migration.creator)

    def explain_early_end(self, migration: Migration) -> str:
        """Return why the host can't do the remaining work of a migration that nobody has declined, if so."""
        if migration.is_declined or migration.is_complete:
            return ""
        try:
            if migration.confirmer:
                self.get_caller(migration)
            else:
                self._require_valid_command(migration)
        except AccessDenied as error:
            return str(error)
        return ""

    def determine_state(self, migration: Migration) -> MigrationState:
        """Return the state that people see, which includes an early end."""
        return MigrationState.ENDED if self.explain_early_end(migration) else migration.state

    def find_certificate(self, migration: Migration, selection: Selection) -> Certificate | None:
        """Return the certificate of a selection, if it exists as it was confirmed. A rename changes nothing."""
        certificate = self.find_issued(migration, selection) or self.state.certificates.get(selection.certificate_key)
        if certificate is None or not migration.is_confirmed_certificate(selection, certificate):
            return None
        if certificate.key_token:
            return certificate if selection.has_host_key or selection.changed_uid else None
        return certificate if is_shareable(certificate) and not selection.has_host_key else None

    def find_issued(self, migration: Migration, selection: Selection) -> Certificate | None:
        """Return the certificate that a selection's order has yielded, unless that was deleted or transferred."""
        certificates = reversed(self.state.uid_index.find_prepared(selection.issued_uid or selection.changed_uid))
        return next((certificate for certificate in certificates if certificate.owner == migration.owner), None)

    def authorize_key(self, migration: Migration, certificate: Certificate) -> None:
        """Raise AccessDenied or Conflict unless the confirming person could install this certificate on a host."""
        self.authorization.authorize_installation(self.get_caller(migration), certificate)

"""Validates and starts the update of a certificate, which gets a new version only if its changes need one."""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from functools import partial

import attrs
from msgspec.structs import replace

from acme_manager.common.errors import (
    InvalidRequest,
)
from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import (
    Certificate,
    CertificateId,
    CertificateParams,
    StoredCertificate,
    is_server_certificate,
)
from acme_manager.domain.certificates.custody import CertificateAction
from acme_manager.domain.request_bodies import RevocationReason, parse_revocation_reason
from acme_manager.server.services.certificates.action_checks import check_version, reject_acme_client_certificate
from acme_manager.server.services.certificates.metadata import MetadataEdits
from acme_manager.server.services.certificates.new_certificates import CertificateRequests, certificate_id_from_params
from acme_manager.server.services.orders import changes
from acme_manager.server.services.preflight.validation import (
    check_certificate_params,
    check_csr_has_new_key,
    check_token_may_modify,
)
from acme_manager.server.services.runtime.jobs import CertificateJobSpec


def _ignore_change_summary(_summary: str) -> None: ...


class CertificateEdits(CertificateRequests, MetadataEdits):
    """Updates certificates for callers. An update is validated like a request."""

    async def update(
        self,
        caller: Token,
        params: CertificateParams,
        *,
        versions: Container[str] | None = None,
        on_changes: Callable[[str], None] = _ignore_change_summary,
        allow_in_use: bool = False,
        moved_from: CertificateId | None = None,
    ) -> StoredCertificate:
        """Update a certificate: reissue it if the changes require that, else only change its metadata.

        `versions` lists the versions that the caller expects (Certificate.version); None accepts any. `on_changes` is
        called with a readable summary of the changes. Without `allow_in_use`, an update that harms a holder fails.
        With `moved_from`, that certificate is updated, and gets the ID in `params` together with its new version.

        Raises CertificateNotFound and Outdated in addition to the errors of `request`.
        """
        id = await self.prepare_request(caller, params)
        build_work = partial(
            self._build_update_work,
            caller,
            params,
            versions,
            on_changes,
            allow_in_use=allow_in_use,
            moved_from=moved_from,
        )
        stored = await self.validate_and_run(moved_from or id, build_work)
        # An order succeeds even if storage refuses the facts of its revocation.
        if params.revoke and stored.certificate.key in self._orders.to_revoke:
            await self._revocations.wait_until_facts_are_stored()
        return stored

    async def begin_update(
        self,
        caller: Token,
        params: CertificateParams,
        *,
        versions: Container[str] | None = None,
        on_changes: Callable[[str], None] = _ignore_change_summary,
        allow_in_use: bool = False,
        moved_from: CertificateId | None = None,
    ) -> CertificateId:
        """Start an update; changes of metadata alone are done on return. Raises the immediate errors of `update`."""
        id = await self.prepare_request(caller, params)
        build_work = partial(
            self._build_update_work,
            caller,
            params,
            versions,
            on_changes,
            allow_in_use=allow_in_use,
            moved_from=moved_from,
        )
        return await self.validate_and_start(moved_from or id, build_work)

    def _build_update_work(
        self,
        caller: Token,
        params: CertificateParams,
        versions: Container[str] | None,
        on_changes: Callable[[str], None],
        *,
        allow_in_use: bool,
        moved_from: CertificateId | None,
    ) -> CertificateJobSpec[StoredCertificate]:
        requested = self.validate_update_params(caller, params, moved_from)
        current = self.get_for_change(requested.id, caller)
        reason = parse_revocation_reason(params.reason)
        on_changes(changes.describe_update(current, requested))
        check_version(current, requested, versions)
        if reason is not None and not params.revoke:
            raise InvalidRequest(
                "'reason' applies only when the certificate is revoked: set 'revoke' to true, or remove 'reason'",
                "reason",
            )
        if not changes.fields_requiring_reissue(current, requested, params.move_to):
            # Agents with `revoke_on_update` also set `revoke` when only labels change, but mean only a reissue.
            unchanged = not any(changes.iter_changed_fields(current, requested))
            revoke_reason = _choose_revocation_reason(None, revoke=params.revoke and unchanged, reason=reason)
            work = partial(self._update_metadata, requested, revoke_reason, versions)
            return CertificateJobSpec(
                id=requested.id,
                signature=(requested, revoke_reason),
                run=work,
                quick=True,
                runs_concurrently=revoke_reason is None,
            )
        reject_acme_client_certificate(current)
        move_to = params.move_to if changes.is_move(current, params.move_to) else ""
        # A forbidden edit can't be confirmed, and a refused edit must send no approval request.
        self._authorization.check_limits(caller, requested, move_to=move_to)
        if not allow_in_use:
            self._edit_harms.reject_harmful_edit(current, requested, caller.id, reason)
        if move_to:
            self._authorization.authorize_new_issuer(caller, replace(requested, issuer=params.move_to))
        else:
            self._authorization.authorize_certificate(caller, requested, request_approval=True)
        requirements = self._state.directives.get_requirements(current)
        requested = changes.apply_required_key_type(requested, current, requirements)
        check_csr_has_new_key(requirements, requested, current, reason)
        self.validate_csr_key(requested.csr, requested.key)
        revoke_reason = _choose_revocation_reason(requirements.revoke, revoke=params.revoke, reason=reason)
        self._host_csrs.require_key_holder(requested)
        return attrs.evolve(self.build_order_work(caller, requested, revoke=revoke_reason), supersedes=True)

    def find_changes_requiring_reissue(
        self, caller: Token, params: CertificateParams, current: Certificate | None = None
    ) -> Sequence[str]:
        """Return the changed fields that require the certificate to be reissued; none if only metadata changes.

        Pass `current` if the certificate may not have the name in `params` yet.

        Raises InvalidRequest, NameNotAllowed, CertificateNotFound.
        """
        if current is None:
            requested = self.validate_update_params(caller, params)
            current = self.get_for_change(requested.id, caller)
        else:
            requested = self.validate_changes(caller, params, current)
            check_token_may_modify(caller, current)
        return changes.fields_requiring_reissue(current, requested, params.move_to)

    def check_new_id(self, caller: Token, current: Certificate, requested: Certificate) -> None:
        """Raise InvalidRequest or NameOnHold unless an edit can give a certificate the ID of `requested`."""
        self._get_renames().check(caller, current, requested)

    def _validate_edit_with_new_id(self, caller: Token, params: CertificateParams, current: Certificate) -> Certificate:
        requested = self.validate_changes(caller, params, current)
        if not changes.fields_requiring_reissue(current, requested, params.move_to):
            raise InvalidRequest(
                f"the update of {shorten_id(current.key)} needs no new version, so it can't change the ID: rename the "
                "certificate instead ('acme-manager certificate rename CERTIFICATE NAME')",
                "name",
            )
        self.check_new_id(caller, current, requested)
        return replace(requested, edited_key=current.key, uid=current.ref.uid)

    def validate_update_params(
        self, caller: Token, params: CertificateParams, moved_from: CertificateId | None = None
    ) -> Certificate:
        """Validate an update, and return the certificate that it requests. `moved_from` is as for `update`."""
        self._state.require_loaded()
        id = self.resolve_id(certificate_id_from_params(caller, params))
        if moved_from is not None and self.resolve_id(moved_from).key != id.key:
            return self._validate_edit_with_new_id(caller, params, self.get_for_change(moved_from, caller))
        stored = self._state.certificates.get(id.key)
        if stored is not None and not caller.read_access.covers(stored):
            stored = None  # so that errors don't reveal that a hidden certificate exists
        return self.validate_changes(caller, params, stored)

    def validate_changes(self, caller: Token, params: CertificateParams, stored: Certificate | None) -> Certificate:
        """Validate new settings for the certificate `stored`, and return the certificate that they request."""
        if stored is not None and self._keeps_key_type(params, stored):
            params = attrs.evolve(params, key_type=stored.key_type)
        requested = check_certificate_params(
            caller, params, self._get_settings_for_caller(caller), self._deps.issuers, stored
        )
        if stored is not None and is_server_certificate(stored) and not is_server_certificate(requested):
            # The edited certificate could be transferred, with the server's key in this or an earlier version.
            raise InvalidRequest(
                "the domain of the server's own certificate can't be edited: change acme_server.url instead", "domain"
            )
        if stored is None:
            return requested
        if params.move_to and requested.issuer != stored.issuer:
            raise InvalidRequest(
                "'move_to' can't be combined with a new 'issuer': keep the current 'issuer'", "move_to"
            )
        if changes.is_move(stored, params.move_to):
            self._check_move(stored, params.move_to)
            self._authorization.check_limits_of_new_issuer(caller, replace(requested, issuer=params.move_to))
            return requested.with_renewal_issuer(params.move_to)
        return changes.apply_issuer_move(requested, stored, self._state.directives.get_requirements(stored))

    def _keeps_key_type(self, params: CertificateParams, stored: Certificate) -> bool:
        """Return True if an edit omits the key type, as the request did that has got the issuer's default key type."""
        keeps_managed_key = stored.has_managed_key and (bool(stored.key_token) or not params.csr)
        has_default = bool(self._deps.settings.get_default_key_type(params.issuer))
        return has_default and keeps_managed_key and not params.key_type

    def _check_move(self, current: Certificate, issuer: str) -> None:
        """Raise InvalidRequest unless an edit can move a certificate to another issuer."""
        reject_acme_client_certificate(current)
        if is_server_certificate(current):
            reason = "the server's configuration sets its issuer: change the configuration instead"
        elif not current.permits(CertificateAction.MOVE):
            reason = (
                "it is imported: switch to automatic renewal instead ('acme-manager certificate automate CERTIFICATE')"
            )
        elif self._deps.issuers.is_manual(issuer):
            reason = "that issuer is not a CA: import the next version instead"
        elif self._state.directives.get_requirements(current).move_to:
            reason = "a bulk operation is moving it: wait for the operation, or cancel the operation"
        else:
            return
        raise InvalidRequest(f"{shorten_id(current.key)} can't move to '{issuer}', because {reason}", "move_to")


def _choose_revocation_reason(
    required_reason: RevocationReason | None, *, revoke: bool, reason: RevocationReason | None = None
) -> RevocationReason | None:
    """Return the reason for revoking the old certificate, or None to keep it. A directive may require it too."""
    if not revoke or (reason is None and required_reason is not None):
        return required_reason
    return RevocationReason.superseded if reason is None else reason

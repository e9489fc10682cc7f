"""Switches an imported certificate to automatic renewal."""

from __future__ import annotations

from functools import partial

import attrs
from msgspec.structs import replace

from acme_manager.common.errors import Conflict, InvalidRequest
from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import (
    REQUEST_FIELDS,
    Certificate,
    CertificateId,
    CertificateParams,
    StoredCertificate,
)
from acme_manager.domain.certificates.custody import CertificateAction
from acme_manager.domain.imports.requests import AutomationParams
from acme_manager.server.services.access.issuance_policy import CertificateAuthorizer
from acme_manager.server.services.certificates.actions import CertificateService
from acme_manager.server.services.impact.edit_harms import EditHarmFinder
from acme_manager.server.services.preflight.validation import check_csr_has_new_key
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.jobs import CertificateJobSpec


@attrs.frozen(kw_only=True, eq=False, repr=False)
class RenewalAutomation:
    """Orders the next version from a configured issuer. The ID stays, and a failed order changes nothing."""

    deps: NodeDeps
    certificates: CertificateService
    authorization: CertificateAuthorizer
    edit_harms: EditHarmFinder

    async def switch(self, caller: Token, id: CertificateId, params: AutomationParams) -> Certificate:
        """Switch a certificate, and wait for its order. Raises Conflict, and as CertificateService.update does."""
        await self.certificates.wait_until_request_can_be_validated(id)
        stored = await self.certificates.validate_and_run(id, partial(self._build_work, caller, id, params))
        return stored.certificate

    async def begin_switch(self, caller: Token, id: CertificateId, params: AutomationParams) -> CertificateId:
        """Start the order of `switch`. Raises the immediate errors of `switch`."""
        await self.certificates.wait_until_request_can_be_validated(id)
        return await self.certificates.validate_and_start(id, partial(self._build_work, caller, id, params))

    def _build_work(
        self, caller: Token, id: CertificateId, params: AutomationParams
    ) -> CertificateJobSpec[StoredCertificate]:
        current = self.certificates.get_for_change(id, caller)
        if not current.permits(CertificateAction.AUTOMATE):
            raise Conflict(
                f"{shorten_id(current.key)} is already renewed automatically, by the issuer '{current.next_issuer}'"
            )
        if params.issuer in {"", current.issuer}:
            raise InvalidRequest("choose the ACME issuer or private CA that is to renew the certificate", "issuer")
        ordered = self.certificates.validate_changes(caller, build_order_params(current, params), current)
        # Anybody can make a certificate to import, so the new issuer's rules apply to all of its names.
        self.authorization.check_limits_of_new_issuer(caller, ordered)
        if not params.allow_in_use:
            self.edit_harms.reject_harmful_edit(current, current.with_renewal_issuer(params.issuer), caller.id)
        self.authorization.authorize_new_issuer(caller, ordered)
        check_csr_has_new_key(self.deps.state.directives.get_requirements(current), ordered, current)
        self.certificates.validate_csr_key(ordered.csr, ordered.key)
        requested = replace(ordered, issuer=current.issuer, renewal_count=current.renewal_count + 1)
        return self.certificates.build_order_work(
            caller, requested.with_renewal_issuer(params.issuer), reason="switch to automatic renewal"
        )


def build_order_params(current: Certificate, params: AutomationParams) -> CertificateParams:
    """Return the settings of an imported certificate after the switch. Raises InvalidRequest."""
    settings = {name: getattr(current, name) for name in REQUEST_FIELDS}
    settings |= {"issuer": params.issuer, "csr": current.csr, "renewal_note": ""}
    if current.is_key_on_server:  # the lead time for a purchase would waste most of a short lifetime
        settings["renewal_days"] = ""
    if params.dns_challenge or params.http_challenge:
        if not current.is_key_on_server:
            raise InvalidRequest(
                "the host's agent would undo a challenge that is set here: set 'dns_challenge' or 'http_challenge' in "
                "the agent's configuration, and then switch without a challenge",
                "dns_challenge" if params.dns_challenge else "http_challenge",
            )
        settings |= {"dns_challenge": params.dns_challenge, "http_challenge": params.http_challenge}
    return CertificateParams(**settings)

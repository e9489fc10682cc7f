"""Authorizes a request to `/api/v1/certificate`, and reads its body."""

from __future__ import annotations

from typing import TypeVar

import attrs

from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.certificates.certificate import (
    CertificateParams,
)
from acme_manager.domain.request_bodies import (
    CertificateEditParams,
    ManualRenewalParams,
    RenewParams,
    RestoreParams,
    RevokeDeletedParams,
)
from acme_manager.server.actions.access.permissions import Viewer, authenticate_api_caller
from acme_manager.server.api.certificates.ownership import (
    authorize_and_set_request_owner,
)
from acme_manager.server.http_server.requests.bodies import read_json_body, read_sent_field_names
from acme_manager.server.http_server.requests.request import (
    current_request,
    current_services,
)


@attrs.frozen(kw_only=True)
class UpdateCheckParams(CertificateParams):
    """The body of PUT `/api/v1/certificate`, with three more fields.

    - `choose_challenge`: choose the challenge as the web UI and the CLI do, and check the update with that choice.
    - `blockers_only`: report only the DNS faults that would make the CA refuse the order, which is faster.
    - `moved_from`: the current ID of a certificate that gets another ID with the update.
    """

    choose_challenge: bool = False
    blockers_only: bool = False
    moved_from: str = ""


P = TypeVar(
    "P",
    UpdateCheckParams,
    CertificateEditParams,
    CertificateParams,
    ManualRenewalParams,
    RenewParams,
    RestoreParams,
    RevokeDeletedParams,
)


async def authorize_and_read_params(params_class: type[P], scope: Scope) -> tuple[Viewer, Token, P]:
    """Return the caller, the token with which it acts for the owner, and the request body.

    If the caller lacks the scope, the error names the certificate.
    """
    viewer = authenticate_api_caller()
    params = await read_json_body(params_class)
    set_request_certificate_names(
        params.issuer,
        params.domain,
        params.name,
        include_empty=params_class in {CertificateParams, CertificateEditParams},
    )
    return viewer, viewer.get_acting_token(authorize_and_set_request_owner(viewer, scope)), params


async def authorize_and_read_new_request() -> tuple[Viewer, Token, CertificateParams]:
    """Like `authorize_and_read_params`, but a request without an issuer gets the default issuer, if there is one.

    An unknown field may be a misspelled `issuer`, and must not send internal names to a public CA.
    """
    viewer, caller, params = await authorize_and_read_params(CertificateParams, Scope.CREATE)
    default_issuer = current_services().settings.chosen_default_issuer
    if (
        default_issuer
        and "issuer" not in await read_sent_field_names()
        and not (params.issuer or current_request().ignored_fields)
    ):
        params = attrs.evolve(params, issuer=default_issuer)
        set_request_certificate_names(params.issuer, params.domain, params.name)
    return viewer, caller, params


def set_request_certificate_names(issuer: str, domain: str, name: str, *, include_empty: bool = False) -> None:
    """Note which certificate the current request is about, so that an error can name the certificate."""
    by_name = {"name": name}
    current_request().certificate_names = (
        {"issuer": issuer, "domain": domain, **by_name} if issuer or include_empty else by_name
    )

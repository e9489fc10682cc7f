"""What the forms for API tokens, agent tokens and ACME clients share."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import attrs
from quart import Response

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.portable.limits import is_zero_or_negative_duration
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.access.patterns import validate_pattern_complexity
from acme_manager.domain.access.token import (
    Scope,
    Token,
    append_creator_to_purpose,
)
from acme_manager.domain.certificates.certificate import IMPORTED_ISSUER, Certificate, CertificateId
from acme_manager.domain.request_bodies import TokenParams
from acme_manager.domain.targets.model import Guide
from acme_manager.domain.text.comma_lists import split_comma_list
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.certificates.details import find_visible_certificate
from acme_manager.server.http_server.endpoint import current_server_endpoint
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.access.tokens.validation import normalize_token_params
from acme_manager.server.web.access.form_owner import get_owner_choices, parse_form_owner
from acme_manager.server.web.access.token_coverage import (
    MAX_CHOSEN_CERTIFICATES,
    TokenCoverage,
    compute_token_coverage,
)
from acme_manager.server.web.hosts.target_choice import build_guides_with_token
from acme_manager.server.web.rendering.forms import Form
from acme_manager.server.web.rendering.page import render_page


def get_token_form_choices(viewer: Viewer) -> dict[str, Any]:
    """Return the template variables that say which choices a token form offers."""
    issuers = current_services().settings.issuers
    return {
        "issuers": sorted({*issuers, IMPORTED_ISSUER}),
        "restricted_issuers": sorted(name for name, issuer in issuers.items() if issuer.restricted),
        "owners": get_owner_choices(viewer),
    }


def find_form_certificate(viewer: Viewer, form: Form) -> Certificate | None:
    """Return the certificate from whose page the form was opened."""
    return find_visible_certificate(viewer, CertificateId.from_key(form.sent.get("certificate", "")))


def parse_token_form(viewer: Viewer, form: Form) -> TokenParams:
    """Return the fields of a token form, without validating them."""
    return TokenParams(
        id=form["id"],
        username=parse_form_owner(viewer, form, "username") if viewer.admin else viewer.owner,
        token_name=form["token_name"],
        purpose=form["purpose"],
        scope=form.get_values("scope"),
        duration=form["duration"],
        renewable_for=form["renewable_for"],
        rate_limit_window=form["rate_limit_window"],
        rate_limit_max_requests=form.get_int("rate_limit_max_requests"),
        domains=form.get_words("domains"),
        issuers=_parse_issuers(form),
        installs=tuple(split_comma_list(form["installs"])),
        keep_secret=viewer.admin and form.is_checked("keep_secret"),  # a team's secrets must expire
    )


def parse_submitted_token_form(viewer: Viewer, form: Form) -> TokenParams:
    """Return the fields of a token form that is saved. Raises InvalidRequest for a rate limit or window of 0."""
    form.reject_zero_limits("rate_limit_max_requests", if_empty="for the server's limit")
    if is_zero_or_negative_duration(form["rate_limit_window"]):
        raise InvalidRequest(
            "enter a duration above 0, such as 1h, or leave the field empty for the server's window",
            "rate_limit_window",
        )
    return parse_token_form(viewer, form)


def _parse_issuers(form: Form) -> tuple[str, ...]:
    """Return the issuers of the selected checkboxes and the patterns of the text field, which has the same name."""
    words = " ".join(form.get_values("issuers")).replace(",", " ").split()
    return tuple(dict.fromkeys(words))


def enforce_team_token_rules(viewer: Viewer, params: TokenParams) -> TokenParams:
    """Apply the rules for non-administrators to the parameters of a token. Raises InvalidRequest.

    A team's token can't have a name or its own rate limit, and names its creator in its purpose.
    """
    if viewer.admin:
        return params
    if params.token_name:
        raise InvalidRequest("only administrators can name a token: use 'Description' instead", "token_name")
    if params.rate_limit_window or params.rate_limit_max_requests:
        raise InvalidRequest("only administrators can set the rate limit of a token", "rate_limit_max_requests")
    return attrs.evolve(params, purpose=append_creator_to_purpose(params.purpose, viewer.name))


async def preview_coverage(params: TokenParams, token: Token | None, chosen: Sequence[str]) -> TokenCoverage | None:
    """Return the coverage of a new or edited token; None if the form has no owner, or invalid patterns."""
    owner = token.username if token and params.keep_secret else params.username
    if not owner:
        return None
    try:
        params = normalize_token_params(params)
        validate_pattern_complexity(params.domains, "domains")
        validate_pattern_complexity(params.issuers, "issuers")
        if params.domains or not chosen:
            edited = Token(
                id="",
                token_hash="",
                username=owner,
                scope=(Scope.READ,),
                domains=params.domains,
                issuers=params.issuers,
                machine=params.machine,
            )
            installs = None if token and token.has_copied_patterns else chosen or params.installs
            edited = current_services().access.tokens.builder.apply_installs(edited, token, installs)
            return await compute_token_coverage(edited.granted_access)
    except InvalidRequest:
        return None
    keys = tuple(f"{owner}/{choice}" for choice in chosen[:MAX_CHOSEN_CERTIFICATES])
    return await compute_token_coverage(CertificateAccessFilter(owner, params.domains, params.issuers, keys=keys))


async def render_new_secret_page(
    viewer: Viewer, token: Token, bearer: str, certificate: Certificate | None = None, *, is_for_agent: bool = False
) -> Response:
    """Show a new secret, and how to install the certificate with it."""
    is_for_agent = is_for_agent or token.rules.is_agent
    endpoint = current_server_endpoint()
    setup_guides: Sequence[Guide] = ()
    if certificate is not None and not token.is_view_only and token.granted_access.covers(certificate):
        setup_guides = await build_guides_with_token(certificate, bearer, is_for_agent=is_for_agent)
    return await render_page(
        "tokens/new_secret.html",
        viewer,
        token=token,
        bearer=bearer,
        coverage=await compute_token_coverage(token.granted_access),
        certificate=certificate,
        guides=setup_guides,
        is_for_agent=is_for_agent,
        endpoint=endpoint,
    )

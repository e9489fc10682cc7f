"""`/ui/tokens`: the pages that create, replace, rotate and revoke API tokens.

Administrators manage all tokens, and teams their own. A new secret is shown only once.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from datetime import datetime, timedelta

import attrs
from quart import Blueprint, Response

from acme_manager.api.request import current_request, services
from acme_manager.api.tokens import created_by, note_revoked, note_token, without_hash
from acme_manager.domain import formats
from acme_manager.domain.access import Access
from acme_manager.domain.certificate import Certificate, CertificateId
from acme_manager.domain.names import searchable
from acme_manager.domain.request import TokenParams
from acme_manager.domain.search import Words, fits, words_in
from acme_manager.domain.titles import title_of
from acme_manager.domain.token import NEVER, Scope, Token, end_of, last_valid_time, lifetime_of, with_maker
from acme_manager.errors import InvalidRequest, TokenNotFound
from acme_manager.services.access.enrollment import HOST_RENEWABLE_DAYS, host_of
from acme_manager.services.access.token_updates import ALL_FIELDS, params_of
from acme_manager.services.access.tokens import mark, state
from acme_manager.web.certificate_changes import existing
from acme_manager.web.filters import moment
from acme_manager.web.forms import Form, form_page, submitted
from acme_manager.web.guides import Guide, guides
from acme_manager.web.host_access import is_client_only, server_endpoint
from acme_manager.web.page import go_to, page, page_or_json, part_of
from acme_manager.web.viewer import Viewer, find_viewer

routes = Blueprint("ui_tokens", __name__, url_prefix="/ui")

_SOON = 14 * 86400.0
_DEFAULT_DAYS = 90
_YEAR_DAYS = 365
_SHORT = timedelta(days=180)  # the list offers to extend a shorter renewal period
_RATE_FIELDS = frozenset({"rate_limit_window", "rate_limit_max_requests"})  # only administrators set them


@routes.get("/tokens")
async def tokens() -> Response:
    """Show the visible tokens, or return them as JSON by ID, like the Go implementation but without hashes."""
    viewer = await find_viewer()
    args = current_request().args
    if not viewer.sees_all:
        viewer.require_manager(viewer.owner)
    words = words_in(args.get("q", ""))
    sees_people = viewer.oversees or viewer.leads
    creator = args.get("created_by", "") if sees_people else ""
    visible = [token for token in services().tokens.list() if viewer.sees(token.username)]
    matching_tokens = [token for token in created_by(visible, creator) if _fits(token, words, sees_people=sees_people)]
    matching_tokens.sort(key=lambda token: (token.username, token.id))
    now = services().clock.now()
    renewable = services().tokens.keep(formats.RENEWED_TOKENS)
    hosts = Counter(token_id for report in services().reports.all().values() for token_id in report.senders)
    data = {token.id: without_hash(token, public=viewer.public) for token in matching_tokens}
    return await page_or_json(
        "tokens.html",
        viewer,
        data,
        lookalikes=services().owners.lookalikes(),
        hosts=hosts,
        renewal_days=_renewal_days,
        sees_people=sees_people,
        creator=creator,
        creators=sorted({token.creator for token in visible if token.creator}) if sees_people else (),
        **part_of(matching_tokens, lambda token: (token, *_state(token, now), renewable and _needs_more(token, now))),
    )


@form_page(routes, "token-create", kept=True)
async def create_page(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the form for a new token, filled in with what was typed before a session ended."""
    viewer.require_manager(viewer.owner)
    certificate = existing(viewer, CertificateId.from_key(form.sent.get("certificate", "")))
    if error or "scope" in form.fields:
        return await _form_page(
            viewer, _params(viewer, form), error, most=form["rate_limit_max_requests"], certificate=certificate
        )
    if certificate is None:
        params = TokenParams(username=viewer.owner, scope=(Scope.READ,))
        return await _form_page(viewer, services().tokens.default_validity(params, _DEFAULT_DAYS))
    names = tuple(str(identifier) for identifier in certificate.identifiers)
    purpose = f"hosts with {title_of(certificate)}"[:100]
    params = TokenParams(username=certificate.owner, scope=(Scope.READ,), domains=names, purpose=purpose)
    params = services().tokens.default_validity(params, _YEAR_DAYS, HOST_RENEWABLE_DAYS)
    return await _form_page(viewer, params, certificate=certificate)


@create_page.submitted("token.create")
async def create(viewer: Viewer, form: Form) -> Response:
    """Create a token, and show its secret this once."""
    viewer.require_manager(viewer.owner)
    token, bearer = await services().tokens.create(_allowed(viewer, _params(viewer, form)), by=current_request().who)
    note_token(token)
    return await _show_secret(
        viewer, token, bearer, existing(viewer, CertificateId.from_key(form.sent.get("certificate", "")))
    )


@form_page(routes, "token-replace", kept=True)
async def replace_page(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the form, filled in with a token's current values, or with what was typed before a session ended."""
    token = _managed(viewer, form)
    if error or "scope" in form.fields:
        expected_version = "" if error else form["known"]
        return await _form_page(
            viewer, _params(viewer, form), error, most=form["rate_limit_max_requests"], known=expected_version
        )
    return await _form_page(viewer, attrs.evolve(params_of(token), renewable_for=_remaining_renewal(token)))


def _remaining_renewal(token: Token) -> str:
    """Return for how many more days a token can be renewed; empty if a new secret would last as long anyway."""
    if token.renewal is None or not token.renewal.until:
        return ""
    days = (last_valid_time(token) - services().clock.now()).days
    return f"{days}d" if timedelta(days=days) > lifetime_of(token) else ""


@replace_page.submitted("token.replace")
async def replace(viewer: Viewer, form: Form) -> Response:
    """Change a token's permissions, and give it a new secret unless `keep_secret` is selected."""
    old_token = _managed(viewer, form)
    submitted_fields = {*form.fields, "scope"} & ALL_FIELDS  # a browser sends nothing for boxes that are not ticked
    if not viewer.admin:
        submitted_fields = (submitted_fields | {"purpose"}) - _RATE_FIELDS
    params = _allowed(viewer, _params(viewer, form))
    token, bearer = await services().tokens.replace(
        params, sent=submitted_fields, known=form["known"], by=current_request().who
    )
    note_token(token, old_token)
    return await _show_secret(viewer, token, bearer) if bearer else go_to("tokens", said="token-changed")


@form_page(routes, "token-rotate")
async def rotate_page(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Ask for confirmation before a token gets a new secret."""
    token = _managed(viewer, form)
    return await page(
        "token_rotate.html",
        viewer,
        token=token,
        known=state(token),
        hosts=services().host_access.hosts_using(token),
        failure=error,
    )


@rotate_page.submitted("token.rotate")
async def rotate(viewer: Viewer, form: Form) -> Response:
    """Give a token a new secret with the same rights and expiry date, and show the secret once."""
    old_token = _managed(viewer, form)
    purpose = old_token.purpose
    if not viewer.admin:
        if old_token.expires == NEVER:
            raise InvalidRequest(
                "this token never expires, so only an administrator can rotate its secret: choose Replace instead, "
                "and set 'Valid for'"
            )
        services().tokens.check_lifetime(old_token)
        if not (host_of(old_token) and old_token.scope == (Scope.READ,)):  # a host is found by the purpose of its token
            purpose = with_maker(purpose, viewer.name)
    token, bearer = await services().tokens.rotate(
        old_token.id, known=form["known"], by=current_request().who, purpose=purpose
    )
    return await _show_secret(viewer, token, bearer)


@submitted(routes, "token-limit", "token.limit")
async def limit(viewer: Viewer, form: Form) -> Response:
    """Restrict a token from the first release to reading only the certificates that it can change."""
    await services().tokens.limit_reading(_managed(viewer, form).id)
    return go_to("tokens", said="token-limited")


@submitted(routes, "token-renewal", "token.allow_renewal")
async def allow_renewal(viewer: Viewer, form: Form) -> Response:
    """Let the holder of a token renew it for a year from now on, or for as long as its team allows."""
    old_token = _managed(viewer, form)
    note_token(await services().tokens.allow_renewal(old_token.id, f"{_renewal_days(old_token)}d"), old_token)
    return go_to("tokens", said="token-renewable")


@form_page(routes, "token-revoke")
async def revoke_page(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Ask for confirmation before a token is revoked. A host's token redirects to the page that removes the host."""
    token = _managed(viewer, form)
    if error is None and host_of(token):
        return go_to("host-remove", id=token.id)
    version = mark(token)
    hosts = services().host_access.hosts_using(token)
    accounts = services().acme_clients.accounts_of_token(token.id)
    orphans = [
        title_of(certificate)
        for certificate in services().certificates.list(Access(token.username))
        if certificate.acme_account in accounts
    ]
    return await page(
        "token_revoke.html", viewer, token=token, known=version, hosts=hosts, orphans=orphans, failure=error
    )


@revoke_page.submitted("token.revoke")
async def revoke(viewer: Viewer, form: Form) -> Response:
    """Revoke a token permanently."""
    token = _managed(viewer, form)
    note_revoked(token)
    form.require_typed(token.username)
    await services().tokens.revoke(token.id, known=form["known"])
    return go_to("tokens", said="token-revoked")


def _managed(viewer: Viewer, form: Form) -> Token:
    """Return the token that a form refers to. Raises TokenNotFound, also if the viewer may not manage the token."""
    current_request().audited = form["id"]
    viewer.require_manager(viewer.owner)
    token = services().tokens.get(form["id"])
    if not viewer.manages(token.username):
        raise TokenNotFound(token.id)
    return token


def _allowed(viewer: Viewer, params: TokenParams) -> TokenParams:
    """Apply the rules for non-administrators to the parameters of a token. Raises InvalidRequest.

    A team's token must expire, can't have its own rate limit, and names its creator in its purpose.
    """
    if viewer.admin:
        return params
    if not params.duration:
        raise InvalidRequest("a team's token must expire: enter a duration such as 90d in 'Valid for'", "duration")
    if params.rate_limit_window or params.rate_limit_max_requests:
        raise InvalidRequest("only administrators can set the rate limit of a token", "rate_limit_max_requests")
    return attrs.evolve(params, purpose=with_maker(params.purpose, viewer.name))


def _params(viewer: Viewer, form: Form) -> TokenParams:
    return TokenParams(
        id=form["id"],
        username=services().owners.meant_by(form.sent.get("username", "")) if viewer.admin else viewer.owner,
        purpose=form["purpose"],
        scope=form.all("scope"),
        duration=form["duration"],
        renewable_for=form["renewable_for"],
        rate_limit_window=form["rate_limit_window"],
        rate_limit_max_requests=form.number("rate_limit_max_requests"),
        domains=form.words("domains"),
        issuers=form.words("issuers"),
        keep_secret=viewer.admin and form.ticked("keep_secret"),  # a team's secrets must expire
    )


async def _form_page(
    viewer: Viewer,
    params: TokenParams,
    error: BaseException | None = None,
    *,
    most: str = "",
    known: str = "",
    certificate: Certificate | None = None,
) -> Response:
    """Render the token form. `expected_version` identifies the state of the token when the user opened the form."""
    tokens = services().tokens
    token = tokens.get(params.id) if params.id else None
    return await page(
        "token_form.html",
        viewer,
        params=params,
        certificate=certificate,
        known=known or (state(token) if token else ""),
        sees_more=token is not None and token.sees_more,
        keep_purposes=tokens.keep(formats.PURPOSES),
        keep_renewals=tokens.keep(formats.RENEWED_TOKENS),
        most=most or params.rate_limit_max_requests or "",
        scopes=tuple(Scope),
        issuers=sorted(services().settings.issuers),
        restricted_issuers=sorted(name for name, issuer in services().settings.issuers.items() if issuer.restricted),
        owners=sorted(services().owners.all()) if viewer.admin else (),
        failure=error,
    )


async def _show_secret(viewer: Viewer, token: Token, bearer: str, certificate: Certificate | None = None) -> Response:
    endpoint = server_endpoint()
    setup_guides: Sequence[Guide] = ()
    if certificate is not None and token.write_access.covers(certificate):
        setup_guides = guides(certificate, endpoint, bearer, client_only=await is_client_only(certificate))
    return await page(
        "token_made.html",
        viewer,
        token=token,
        bearer=bearer,
        certificate=certificate,
        guides=setup_guides,
        endpoint=endpoint,
    )


def _fits(token: Token, words: Words, *, sees_people: bool) -> bool:
    people = (token.purpose, token.creator) if sees_people else ()
    text = searchable(" ".join((token.id, token.username, *people, *token.scope, *token.domains, *token.issuers)))
    return fits(words, text)


def _state(token: Token, now: datetime) -> tuple[str, str]:
    """Return the severity and label of a token's expiry status."""
    if token.expires == NEVER:
        return "warn", "Never expires"
    expires_at = moment(token.expires)
    if expires_at is None or expires_at <= now:
        return "bad", "Expired" if expires_at else "Unreadable"
    expires_soon = (expires_at - now).total_seconds() < _SOON
    return ("warn", "Expires soon") if expires_soon else ("good", "Valid")


def _renewal_days(token: Token) -> int:
    return services().tokens.allowed_days(token.username, _YEAR_DAYS)


def _needs_more(token: Token, now: datetime) -> bool:
    """Return whether a valid, expiring token can't be renewed, or only for a short time."""
    until = moment(token.renewal.until) if token.renewal else None
    return token.expires != NEVER and now < end_of(token.expires) and (until is None or until - now < _SHORT)

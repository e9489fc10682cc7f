"""Compares declared teams, tokens and certificates with the server's state, and validates the differences.

Nothing is written. Tokens and certificates are checked against the declared teams, which would be applied first.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress

import attrs
import trio
from msgspec.structs import replace

from acme_manager.common.config.model import AUTO
from acme_manager.common.errors import (
    AccessDenied,
    Conflict,
    InputRejected,
    InvalidRequest,
    Unavailable,
    ValidationError,
)
from acme_manager.common.portable.labels import split_labels
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.access.holder import TokenHolder
from acme_manager.domain.access.restrictions import build_administrator_token, list_disallowed_names
from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import (
    Scope,
    Token,
    format_token_expiry,
    has_token_expired,
    set_token_renewal_period,
)
from acme_manager.domain.certificates.certificate import (
    IMPORTED_ISSUER,
    METADATA_ONLY_FIELDS,
    REQUEST_FIELDS,
    RESERVED_OWNER_MESSAGE,
    SERVER_OWNER,
    Certificate,
    CertificateId,
    CertificateParams,
)
from acme_manager.domain.certificates.confusables import format_did_you_mean, normalize_confusable_name
from acme_manager.domain.certificates.custody import CertificateAction, Renewer
from acme_manager.domain.request_bodies import TokenParams
from acme_manager.domain.text.comma_lists import split_comma_list
from acme_manager.server.ring.storage_guard.identity import identity_from_json
from acme_manager.server.services.access.issuance_policy import ApprovalCheck, CertificateAuthorizer
from acme_manager.server.services.access.tokens.lifetime import check_token_lifetime
from acme_manager.server.services.access.tokens.update_fields import list_changed_token_fields
from acme_manager.server.services.access.tokens.validation import normalize_token_params
from acme_manager.server.services.access.wiring import AccessServices
from acme_manager.server.services.certificates.moves import CertificateMoves
from acme_manager.server.services.certificates.wiring import CertificateServices
from acme_manager.server.services.limits.order_limits import OrderRateLimiter, counts_towards_weekly_limit
from acme_manager.server.services.orders import changes
from acme_manager.server.services.preflight.request import IssuerMetadataCache, PreflightRequest, check_profile
from acme_manager.server.services.preflight.validation import check_token_may_modify, reject_move_outside_update
from acme_manager.server.services.runtime.dependencies import NodeDeps

_MAX_OWNER_SUGGESTIONS = 20  # per request; each suggestion compares a name with all owners


@attrs.define
class DeclarationResult:
    """What applying one declaration would do. `replaces` means that a new certificate or secret would be issued."""

    id: str = ""
    exists: bool = False
    changed_fields: Sequence[str] = ()
    replaces: bool = False
    moved_from: str = ""  # the ID from which the resource has yet to be moved
    required_secrets: list[str] = attrs.field(factory=list)
    required_deletions: list[str] = attrs.field(factory=list)  # the IDs that have to free their quota first
    cancelled_changes: list[str] = attrs.field(factory=list)  # of a pending edit that has to be cancelled first
    confirmation_reason: str = ""  # why a new issuer needs `allow_in_use`
    warnings: list[str] = attrs.field(factory=list)
    errors: list[ValidationError] = attrs.field(factory=list)

    @contextmanager
    def collect_errors(self) -> Iterator[None]:
        """Record the error with which the server would refuse the declaration, instead of raising it."""
        try:
            yield
        except InvalidRequest as error:
            self.errors += error.validation_errors
        except (InputRejected, AccessDenied, Conflict) as error:
            self.errors.append(ValidationError("", str(error)))


_PlannedCertificate = tuple[Certificate, CertificateParams, DeclarationResult]


class DeclarationChecker:
    """Checks the declarations of one request, on any node. Check the teams first.

    Approvals are requested when a certificate is ordered, so they are checked only for swaps. `token` is the
    caller, or None for an administrator. A token learns nothing about the resources of other owners.
    """

    def __init__(
        self,
        deps: NodeDeps,
        access: AccessServices,
        approvals: ApprovalCheck,
        certificates: CertificateServices,
        moves: CertificateMoves,
        limits: OrderRateLimiter,
        token: Token | None,
    ) -> None:
        self.token = token
        self._deps = deps
        self._teams = access.teams
        self._owners = access.owners
        self._approvals = approvals
        self._tokens = access.tokens
        self._certificates = certificates.actions
        self._authorization = certificates.authorization
        self._host_csrs = certificates.host_csrs
        self._moves = moves
        self._limits = limits
        self._declared_teams: dict[str, Team] = {}
        self._existing_owners = access.owners.list_owners()
        self._new_owners: dict[str, str] = {}  # by the form in which similar names are equal
        self._owner_suggestions: dict[str, str] = {}
        self._issuer_metadata: dict[str, IssuerMetadataCache] = {}
        self._planned_issuers: set[str] = set()
        self._planned_credentials: set[str] = set()

    def _get_caller(self, owner: str) -> Token:
        return self.token or build_administrator_token(owner)

    def _get_team(self, owner: str) -> Team:
        return self._declared_teams.get(owner, self._deps.state.get_team(owner))

    def require_own_owner(self, owner: str) -> None:
        """Raise InvalidRequest if the caller is a token of another owner. Call this before any lookup."""
        if self.token is not None and owner != self.token.username:
            raise InvalidRequest(
                f"the API token belongs to '{self.token.username}': correct the owner, or use an admin API key", "owner"
            )

    def expect_settings(self, issuers: Iterable[DeclarationResult], credentials: Iterable[DeclarationResult]) -> None:
        """Let teams and certificates rely on the issuers and DNS credentials that would be saved first."""
        self._planned_issuers = {result.id for result in issuers if result.changed_fields or not result.exists}
        self._planned_credentials = {result.id for result in credentials if result.changed_fields or not result.exists}

    async def read_cluster_id(self) -> str:
        """Return the ID of the cluster's storage, which is the same on all nodes; empty if the ID can't be read."""
        with suppress(Unavailable, ValueError):
            record = (await self._deps.storage.get(keys.IDENTITY.build_path(self._deps.certificate_prefix))).value
            if record is not None:
                return identity_from_json(record).id
        return ""

    async def check_teams(self, declarations: Iterable[tuple[str, Team]]) -> list[DeclarationResult]:
        """Return a result for each owner and team. Raises StillStarting."""
        existing_teams = self._teams.list_teams()
        results = []
        for owner, declared in declarations:
            await trio.lowlevel.checkpoint()
            team = declared.normalized()
            result = DeclarationResult(id=owner, exists=owner in existing_teams)
            if result.exists:
                result.changed_fields = _list_changed_team_fields(existing_teams[owner], team)
            if result.changed_fields or not result.exists:
                with result.collect_errors():
                    self.check_owner(owner)
                    self._teams.validate_team(owner, team, self._planned_issuers)
            if not result.errors:
                self._declared_teams[owner] = self._teams.bind_issuer_grants(team, existing_teams.get(owner, Team()))
            results.append(result)
        return results

    async def check_tokens(self, declarations: Sequence[tuple[TokenParams, str]]) -> list[DeclarationResult]:
        """Return a result for each named token and its previous `OWNER/NAME`, which may be empty.

        Raises StillStarting.
        """
        tokens_by_name = defaultdict[tuple[str, str], list[Token]](list)
        for token in self._tokens.list_tokens():
            tokens_by_name[token.username, token.token_name].append(token)
        results = []
        for params, moved_from in declarations:
            await trio.lowlevel.checkpoint()
            result = DeclarationResult()
            with result.collect_errors():
                if not params.token_name:
                    raise InvalidRequest("a declared token needs a name", "token_name")
                old = _select_declarable_token(tokens_by_name[params.username, params.token_name])
                old_owner, _, old_name = moved_from.partition("/")
                source = _select_declarable_token(tokens_by_name[old_owner, old_name]) if old_name else None
                if source is not None:
                    _check_token_rename(source, params, is_name_taken=old is not None)
                    result.moved_from = moved_from
                await self._check_token(params, source or old, result)
                self.warn_about_new_owner(params.username, result)
            results.append(result)
        return results

    async def _check_token(self, params: TokenParams, old: Token | None, result: DeclarationResult) -> None:
        params = normalize_token_params(params)
        now = self._deps.clock.now()
        if old is not None:
            result.id = old.id
            result.exists = True
            result.changed_fields = list_changed_token_fields(old, params)
            result.replaces = "duration" in result.changed_fields or has_token_expired(old, now)
            if not (result.changed_fields or result.replaces or result.moved_from):
                return
        self.check_owner(params.username)
        validity = await self._tokens.builder.validate_params(params, old)
        if not (params.domains or params.installs):
            self._check_token_without_names(params, old)
        if old is None or result.replaces:
            expires = format_token_expiry(None if validity.lifetime is None else now + validity.lifetime)
            token = Token(id=result.id, token_hash="", username=params.username, expires=expires)
        elif "renewable_for" in result.changed_fields and validity.renewable is not None:
            token = old
        else:
            return
        token = set_token_renewal_period(token, None if validity.renewable is None else now + validity.renewable)
        team = self._get_team(params.username)
        check_token_lifetime(team, token, now)

    def _check_token_without_names(self, params: TokenParams, old: Token | None) -> None:
        """Raise InvalidRequest if the token would be refused, or would not get the rights that the file describes."""
        scope = tuple(map(Scope, params.scope))
        declared = Token(id="", token_hash="", username=params.username, scope=scope, machine=params.machine)
        token = self._tokens.builder.apply_installs(declared, old, ())
        if token.only_installs and old and old.rules.needs_names and token.holder is TokenHolder.SCRIPT:
            raise InvalidRequest(
                "without 'machine: agent', this token needs 'domains': list the names to allow, or '*' for all names",
                "domains",
            )

    async def check_certificates(
        self, declarations: Sequence[tuple[str, CertificateParams, str]], deleted_ids: Iterable[str]
    ) -> list[DeclarationResult]:
        """Return a result for each owner, certificate and previous ID, which may be empty. Raises StillStarting.

        Quotas are counted in the order in which a plan is applied: first the moves, then the orders.
        """
        authorizer = attrs.evolve(self._authorization, is_plan=True, declared_teams=self._declared_teams)
        deletions_by_owner = await self._group_deletions(deleted_ids)
        results = [DeclarationResult() for _ in declarations]
        moves: list[_PlannedCertificate] = []
        orders: list[_PlannedCertificate] = []
        for (owner, params, moved_from), result in zip(declarations, results, strict=True):
            await trio.lowlevel.checkpoint()
            with result.collect_errors():
                ordered = self._compare_certificate(owner, params, moved_from, result)
                self.warn_about_new_owner(owner, result)
                if ordered is not None:
                    stage = moves if result.moved_from else orders
                    stage.append((ordered, params, result))
        with ExitStack() as reservations:  # the new certificates count towards their owner's quota together
            for stage in (moves, orders):
                for ordered, params, result in stage:
                    await trio.lowlevel.checkpoint()
                    with result.collect_errors():
                        self._free_quota(authorizer, ordered, deletions_by_owner[ordered.owner], result)
                        authorizer.check_limits(self._get_caller(ordered.owner), ordered)
                        reservations.enter_context(authorizer.reserve_quota(ordered))
                        await self._check_profile(ordered.owner, params, ordered.next_issuer)
                authorizer.planned_removals.update(_iter_former_owners(stage))
        await self._check_swaps([*moves, *orders])
        async for (_, params, _), result in CooperativeIterator(zip(declarations, results, strict=True)):
            self._defer_errors_about_planned_settings(params, result)
        return results

    async def _group_deletions(self, deleted_ids: Iterable[str]) -> defaultdict[str, list[str]]:
        """Return the IDs of the existing certificates that the caller may change, by owner."""
        access = self.token.write_access if self.token else ALL_CERTIFICATES
        ids_by_owner = defaultdict[str, list[str]](list)
        async for key in CooperativeIterator(dict.fromkeys(deleted_ids)):
            certificate = self._deps.state.certificates.get(key)
            if certificate is not None and access.covers(certificate):
                ids_by_owner[certificate.owner].append(key)
        return ids_by_owner

    def _free_quota(
        self, authorizer: CertificateAuthorizer, ordered: Certificate, deletions: list[str], result: DeclarationResult
    ) -> None:
        """Move as many of the owner's planned deletions into the result as the certificate needs."""
        team = self._get_team(ordered.owner)
        if not deletions or list_disallowed_names(team.names, ordered.identifiers):
            return  # a name outside the team's patterns is allowed only until its certificate is deleted
        while deletions and not authorizer.fits_quota(ordered):
            result.required_deletions.append(deletions.pop())
            authorizer.planned_removals[ordered.owner] += 1

    async def _check_swaps(self, planned: Sequence[_PlannedCertificate]) -> None:
        """Refuse to delete a certificate for a replacement that can't be issued immediately."""
        certificates = self._deps.state.certificates
        order_counts = Counter[str]()
        async for ordered, _, result in CooperativeIterator(planned):
            current = certificates.get(result.moved_from or result.id)
            if counts_towards_weekly_limit(current, ordered, self._deps.clock.now()):
                order_counts[ordered.owner] += 1
        deleted_keys = set[str]()
        async for ordered, _, result in CooperativeIterator(planned):
            if result.errors or not result.required_deletions:
                continue
            deleted_keys.update(result.required_deletions)
            with result.collect_errors():
                obstacle = self._find_name_obstacle(ordered, deleted_keys)
                if obstacle:
                    raise Conflict(
                        f"the quota is full, and {obstacle}, so no certificate is deleted to make room: raise the "
                        "team's 'max_certificates' until the new certificate is issued"
                    )
                if not result.moved_from:
                    self._check_weekly_order_limit(ordered.owner, order_counts[ordered.owner])
            async for deleted in CooperativeIterator(filter(None, map(certificates.get, result.required_deletions))):
                obstacle = self._find_name_obstacle(deleted, deleted_keys)
                if obstacle:
                    result.warnings.append(f"if this change fails, {deleted.key} can't be restored, because {obstacle}")

    def _find_name_obstacle(self, certificate: Certificate, deleted_keys: set[str]) -> str:
        """Return why the owner can't get a certificate's names after these deletions; empty if the owner can."""
        owner = certificate.owner
        issuer = certificate.next_issuer
        disallowed_names = list_disallowed_names(self._get_team(owner).names, certificate.identifiers)
        obstacles = dict.fromkeys(disallowed_names, "is not among the team's allowed names")
        for identifier in certificate.identifiers:
            if self._approvals.will_need_approval(owner, issuer, identifier.value, self._declared_teams):
                obstacles[identifier.value] = "needs approval"
        held = self._approvals.get_held_names(owner, issuer, deleted_keys) if obstacles else set()
        return next((f"{name} {obstacle}" for name, obstacle in obstacles.items() if name not in held), "")

    def _check_weekly_order_limit(self, owner: str, planned_orders: int) -> None:
        limit = self._get_team(owner).max_orders_per_week
        total = self._limits.count_orders_this_week(owner) + planned_orders
        if limit and total > limit:
            raise Conflict(
                f"'{owner}' would have {total} orders with this plan, and its weekly order limit is {limit}, so no "
                "certificate is deleted to make room: raise the team's 'max_orders_per_week', or apply the plan later"
            )

    def _defer_errors_about_planned_settings(self, params: CertificateParams, result: DeclarationResult) -> None:
        """Drop the errors that a planned issuer or planned DNS credentials may resolve. The order checks them again."""
        deferred_fields = set[str]()
        if params.issuer in self._planned_issuers:
            deferred_fields.add("issuer")
            if not (params.dns_challenge or params.http_challenge):
                deferred_fields |= {"dns_challenge", "http_challenge"}
        uses_zones = params.dns_challenge in {"", AUTO}
        if params.dns_challenge in self._planned_credentials or (uses_zones and self._planned_credentials):
            deferred_fields.add("dns_challenge")
        errors = [error for error in result.errors if error.where not in deferred_fields]
        if errors == result.errors:
            return
        result.errors = errors
        result.warnings.append("its challenge and limits are checked when it is ordered")
        current = self._deps.state.certificates.get(result.moved_from or result.id)
        if current is not None:
            current_settings = _get_comparable_settings(current)
            result.changed_fields = [
                field for field, value in _get_comparable_settings(params).items() if value != current_settings[field]
            ]
            result.replaces = True

    def _compare_certificate(
        self, owner: str, params: CertificateParams, moved_from: str, result: DeclarationResult
    ) -> Certificate | None:
        """Validate a certificate and fill in the result. Return the certificate if team limits apply to the change."""
        self.require_own_owner(owner)
        if owner == SERVER_OWNER:
            raise InvalidRequest(f"the owner '{SERVER_OWNER}' {RESERVED_OWNER_MESSAGE}", "owner")
        self.check_owner(owner)
        reject_move_outside_update(params)
        if params.csr:
            raise InvalidRequest("a declared certificate can't have a CSR: the server generates its key", "csr")
        caller = self._get_caller(owner)
        declared_id = self._certificates.resolve_id(CertificateId(owner, params.issuer, params.domain, params.name))
        result.id = declared_id.key
        current = self._find_visible_certificate(result.id)
        source = self._find_certificate_to_move(moved_from, current)
        if source is not None:
            moved = self._check_certificate_move(source, declared_id)
            result.moved_from = source.key
            if current is None or current.issued_at < source.issued_at:  # an interrupted move keeps the newest copy
                current = moved
        self._warn_about_renewal_issuer(declared_id, params.issuer, current, result)
        if current is None:
            requested = self._certificates.validate_request_params(caller, params)
            result.id = requested.key
            return requested
        result.exists = True
        if current.renewer is Renewer.PERSON:
            raise Conflict(
                f"the certificate {current.key} is imported, and a file can declare only certificates that renew "
                "automatically. Give the declared certificate a different 'name', or switch to automatic renewal first"
            )
        if not current.permits(CertificateAction.DECLARE):
            raise Conflict(
                f"the certificate {current.key} exists, and an agent, an ACME client or a script has its key. Give "
                "the declared certificate a different 'name', or delete the existing certificate first"
            )
        ordered = self._compare_settings(current, params, result)
        if source is None:
            return ordered
        if source.owner != owner:
            return ordered or current
        # The owner already has these names, within the quota.
        return replace(ordered, name=source.name) if ordered else None

    def _warn_about_renewal_issuer(
        self, declared_id: CertificateId, issuer: str, current: Certificate | None, result: DeclarationResult
    ) -> None:
        """Explain why declaring the issuer that already renews a certificate orders another certificate."""
        existing = current or self._find_visible_certificate(replace(declared_id, issuer=IMPORTED_ISSUER).key)
        if existing is not None and existing.moved_to and existing.moved_to == issuer:
            result.warnings.append(
                f"'{existing.moved_to}' already renews this certificate, which hosts and tokens know by its original "
                f"issuer. To keep the certificate, write 'issuer: {existing.issuer}'"
            )

    def _compare_settings(
        self, current: Certificate, params: CertificateParams, result: DeclarationResult
    ) -> Certificate | None:
        """Fill in the changed fields. Return the requested certificate if it would have to be ordered."""
        if _get_comparable_settings(params) == _get_comparable_settings(current):
            result.cancelled_changes = self._host_csrs.list_undeclared_changes(current, current)
            return None  # an unchanged certificate may have settings that are no longer valid
        requested = self._certificates.validate_changes(self._get_caller(current.owner), params, current)
        result.cancelled_changes = self._host_csrs.list_undeclared_changes(current, requested)
        if self.token is not None:
            check_token_may_modify(self.token, current)
        reissue_fields = changes.fields_requiring_reissue(current, requested)
        result.changed_fields = [*reissue_fields, *_list_changed_metadata_fields(current, requested)]
        result.replaces = bool(reissue_fields)
        return requested if reissue_fields else None

    def _find_certificate_to_move(self, moved_from: str, current: Certificate | None) -> Certificate | None:
        """Return the certificate with the previous ID, unless a key holder has requested it after the move."""
        if not moved_from:
            return None
        source_id = self._certificates.resolve_id(CertificateId.from_key(moved_from))
        source = self._find_visible_certificate(source_id.key)
        if source is not None and current is not None and not source.permits(CertificateAction.RENAME):
            return None
        if self.token is not None and (source is not None or current is None):  # the source may be hidden
            raise InvalidRequest(
                "only an administrator can rename a certificate: apply this change with an admin API key", "moved_from"
            )
        return source

    def _find_visible_certificate(self, key: str) -> Certificate | None:
        certificate = self._deps.state.certificates.get(key)
        if certificate is None or self.token is None or self.token.read_access.covers(certificate):
            return certificate
        return None

    def _check_certificate_move(self, source: Certificate, new_id: CertificateId) -> Certificate:
        """Return the certificate with its new ID. Raises InvalidRequest."""
        if new_id.owner not in self._declared_teams:
            self._moves.check_new_owner(new_id.owner, "owner")
        try:
            return self._moves.check_rename(source, new_id)
        except Conflict as error:
            raise InvalidRequest(f"{error}, or remove 'moved_from'", "moved_from") from None

    def warn_about_new_owner(self, owner: str, result: DeclarationResult) -> None:
        """Add a warning for an owner that the declaration would create, because its name may be a typo."""
        if owner in self._existing_owners or owner in self._declared_teams:
            return
        if self._existing_owners <= {SERVER_OWNER} and not self._declared_teams and len(self._new_owners) <= 1:
            return  # the first owner can't be a misspelling of another
        if owner not in self._owner_suggestions and len(self._owner_suggestions) < _MAX_OWNER_SUGGESTIONS:
            self._owner_suggestions[owner] = format_did_you_mean(owner, self._existing_owners)
        result.warnings.append(f"the owner '{owner}' is new, and has no team{self._owner_suggestions.get(owner, '')}")

    async def _check_profile(self, owner: str, params: CertificateParams, issuer: str) -> None:
        """Raise InvalidRequest if the CA is known to refuse the profile. A CA that is down is no error in the file."""
        if not params.profile:
            return
        metadata = self._issuer_metadata.setdefault(issuer, IssuerMetadataCache(self._deps.issuers, issuer))
        request = PreflightRequest.from_params(self._get_caller(owner), params)
        with suppress(Unavailable):
            for finding in await check_profile(request, metadata, self._deps.settings):
                if finding.ok is False:
                    raise InvalidRequest(f"{finding.detail}: {finding.remedy}", "profile")

    def check_owner(self, owner: str) -> None:
        """Raise InvalidRequest if a new owner's name is invalid, or resembles an existing or another declared name."""
        if owner in self._existing_owners:
            return
        if owner != owner.strip():
            raise InvalidRequest("the owner's name begins or ends with a space: remove the space", "owner")
        keys.build_token_path("", owner, "id")
        keys.reject_reserved_owner(owner, "owner")
        normalized = normalize_confusable_name(owner)
        if normalized not in self._new_owners:
            self._owners.check_new_owner_name(owner, "owner")
        similar = self._new_owners.setdefault(normalized, owner)
        if similar != owner:
            raise InvalidRequest(f"'{owner}' is too similar to the owner '{similar}': use the same spelling", "owner")


def _list_changed_team_fields(current: Team, declared: Team) -> list[str]:
    current_values = _to_comparable_values(current)
    return [field for field, value in _to_comparable_values(declared).items() if value != current_values[field]]


def _to_comparable_values(team: Team) -> Mapping[str, object]:
    """Return a team's settings, with sets for the lists, whose order has no effect."""
    return {field: set(value) if isinstance(value, tuple) else value for field, value in team.settings.items()}


def _get_comparable_settings(certificate: Certificate | CertificateParams) -> Mapping[str, object]:
    """Return a certificate's settings, without the spaces and empty entries that an export leaves out."""
    return {field: getattr(certificate, field) for field in REQUEST_FIELDS} | {
        "san": split_comma_list(certificate.san),
        "labels": split_labels(certificate.labels),
        "reuse_key": bool(certificate.reuse_key),  # this field and the next are None if a request omits them
        "renewal_note": certificate.renewal_note or "",
    }


def _check_token_rename(source: Token, params: TokenParams, *, is_name_taken: bool) -> None:
    if source.username != params.username:
        raise InvalidRequest(
            "a token can't move to another owner, because its secret would give access to that owner's private keys: "
            "remove 'moved_from' to create a new token",
            "moved_from",
        )
    if is_name_taken:
        raise InvalidRequest(
            f"the tokens '{source.token_name}' and '{params.token_name}' both exist: revoke one of the two tokens, or "
            "remove 'moved_from'",
            "moved_from",
        )


def _list_changed_metadata_fields(current: Certificate, requested: Certificate) -> list[str]:
    has_same_labels = split_labels(current.labels) == split_labels(requested.labels)
    changed = [field for field in METADATA_ONLY_FIELDS if getattr(current, field) != getattr(requested, field)]
    return [field for field in changed if field != "labels" or not has_same_labels]


def _iter_former_owners(planned: Iterable[_PlannedCertificate]) -> Iterator[str]:
    """Yield the owner that each transferred certificate leaves."""
    for certificate, _, result in planned:
        former_owner = result.moved_from.partition("/")[0]
        if former_owner not in {"", certificate.owner}:
            yield former_owner


def _select_declarable_token(namesakes: Sequence[Token]) -> Token | None:
    """Return the existing token with a declared name, if any. Raises Conflict if a declaration can't describe it."""
    if len(namesakes) > 1:  # for example, after a restore into storage that had other tokens
        ids = ", ".join(token.id for token in namesakes)
        raise Conflict(f"several tokens have this name ({ids}): rename or revoke all but one of them")
    if not namesakes:
        return None
    token = namesakes[0]
    # In a file, only an agent token can have no certificates: any other token without names has all certificates.
    if token.only_installs and not token.installs and not token.rules.needs_names:
        raise Conflict(f"the token {token.id} has this name, and no certificate left: revoke that token")
    if token.has_copied_patterns:
        raise Conflict(f"the token {token.id} has this name, and belongs to a host: choose another name")
    return token

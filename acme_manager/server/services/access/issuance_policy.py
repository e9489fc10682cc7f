"""Decides whether a principal may hold a certificate's names from its issuer.

Every path that creates or revives a certificate calls `CertificateAuthorizer.authorize_certificate`. A principal is a
`Token`: administrators, web UI users and the server itself have a token that is not stored. Scopes are checked earlier,
by the route.

A certificate keeps the names and the issuer that it has, so a stricter rule never blocks a renewal. A CSR with another
key, or a switch from a CSR to a server-generated key, hands these names to a new holder. A restricted issuer requires a
grant for that.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Protocol

import attrs
from msgspec.structs import replace

from acme_manager.common.errors import InvalidRequest, NameNotAllowed, QuotaReached
from acme_manager.domain.access.origin import CreatorRole
from acme_manager.domain.access.restrictions import (
    allows_issuer,
    check_token_restrictions,
    has_issuer_grant,
    list_disallowed_names,
    lists_issuer_literally,
    reject_installed_certificate,
)
from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.certificates.certificate import SERVER_OWNER, Certificate
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.keys import csrs_have_same_key
from acme_manager.domain.certificates.names import Identifier
from acme_manager.domain.limits.sizes import MAX_DELETED_CERTIFICATES_QUOTA_FACTOR
from acme_manager.domain.refs import ObjectKind
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.access.owner_names import collect_owner_names
from acme_manager.server.services.access.restricted_keys import RestrictedKeys
from acme_manager.server.services.access.teams.store import TEAMS, describe_unreadable_team
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.identities import Identities

_TEAM_ADVICE = (
    "change the team's limits on the Teams page or with `acme-manager team update TEAM` (needs administrator rights)"
)


class ApprovalCheck(Protocol):
    """Decides whether others have to approve a name. Any error of the check refuses the request."""

    def require_approval(self, requested: Certificate, *, requester: Token | None = None) -> None:
        """Raise NameNotAllowed if a name still needs approval. With `requester`, request that approval too."""

    def will_need_approval(self, owner: str, issuer: str, name: str, declared_teams: Mapping[str, Team]) -> bool:
        """Return True if a name that the owner doesn't hold needs approval once the declared teams are saved."""

    def get_held_names(self, owner: str, issuer: str, ignored_keys: Collection[str] = ()) -> set[str]:
        """Return the names that need no approval, because the owner's certificates already have these names."""


class TakeoverCheck(Protocol):
    """Protects the hosts that install a certificate."""

    def check_new_key(self, caller: Token, current: Certificate) -> None:
        """Raise NameNotAllowed if the caller must not move a certificate to a key that the server won't have."""


@attrs.frozen(kw_only=True, eq=False, repr=False)
class CertificateAuthorizer:
    """The rules for who may hold which names. Any node can check them; only the leader knows the orders in progress.

    `open_order_keys` returns the keys of the certificates that have an unfinished order at a CA. With `is_plan`,
    `declared_teams` take the place of the stored teams, and `planned_removals` don't count towards quotas.
    """

    deps: NodeDeps
    approvals: ApprovalCheck
    takeover: TakeoverCheck
    open_order_keys: Callable[[], Iterable[str]]
    get_reached_deletion_limit: Callable[[str], int | None]  # by owner
    is_plan: bool = False
    declared_teams: Mapping[str, Team] = attrs.field(factory=dict)
    planned_removals: Counter[str] = attrs.field(factory=Counter, init=False)  # numbers of certificates, by owner
    _reservations: dict[str, Counter[str]] = attrs.field(factory=dict, init=False)  # by owner and certificate key

    @property
    def restricted_keys(self) -> RestrictedKeys:
        """The rule for the private keys of restricted issuers."""
        return RestrictedKeys(self.deps)

    def authorize_installation(self, caller: Token, certificate: Certificate) -> None:
        """Raise NameNotAllowed unless the caller may give a host an existing certificate with its key."""
        self.authorize_certificate(caller, certificate)
        self.restricted_keys.require_access(caller, certificate)

    def authorize_certificate(
        self, caller: Token, requested: Certificate, *, move_to: str = "", request_approval: bool = False
    ) -> None:
        """Raise NameNotAllowed unless the caller may have this certificate for its owner.

        The order is: token restrictions, restricted issuer, the team's issuers and names, its quota, protected names.
        `move_to` is the issuer that a bulk operation is to move the certificate to. With `request_approval`, an
        enclosing `sending_approval_requests` block sends an approval request if nothing else is missing.
        """
        issuer = self.check_limits(caller, requested, move_to=move_to)
        if issuer:
            ordered = replace(requested, issuer=issuer)  # approvers have to see the issuer that it was moved to
            self.approvals.require_approval(ordered, requester=caller if request_approval else None)

    def authorize_new_issuer(self, caller: Token, ordered: Certificate) -> None:
        """Like `authorize_certificate`, for an existing certificate that gets all of its names from another issuer."""
        self.check_limits_of_new_issuer(caller, ordered)
        self.approvals.require_approval(ordered, requester=caller)

    def check_limits_of_new_issuer(self, caller: Token, ordered: Certificate) -> None:
        """Check all rules of `authorize_new_issuer` except protected names. Raises NameNotAllowed."""
        check_token_restrictions(caller, ordered.issuer, ordered.identifiers)
        self._check_teams_readable(ordered, ordered.issuer, ordered.identifiers)
        self._check_issuer_allowed(caller, ordered.owner, ordered.issuer)
        self._check_team_names(ordered.owner, ordered.issuer, ordered.identifiers)

    def check_limits(self, caller: Token, requested: Certificate, *, move_to: str = "") -> str:
        """Check all rules of `authorize_certificate` except protected names. Raises NameNotAllowed.

        Return the issuer from which the certificate gets new names, or an empty string if it gets none.
        """
        reject_installed_certificate(caller, requested.key)
        check_token_restrictions(caller, requested.issuer, requested.identifiers)
        existing = self.deps.state.certificates.get(requested.id.key)
        if existing and not requested.is_key_on_server and _certifies_another_key(requested, existing):
            self.takeover.check_new_key(caller, existing)
        issuer, added = self._find_added_names(requested, existing)
        if (
            existing
            and requested.is_key_on_server
            and (move_to or issuer) != self.deps.state.get_renewal_issuer(existing)
        ):
            self.restricted_keys.require_access(caller, existing)  # the next issuer may certify the same key
        if added or move_to:
            self._check_teams_readable(requested, move_to or issuer, added)
            self._check_issuer_allowed(caller, requested.owner, move_to or issuer, None if move_to else requested)
        elif existing is not None and _certifies_another_key(requested, existing):
            self._check_restricted_issuer_grant(caller, requested.owner, issuer, requested)
        if not added:
            return ""
        if self.deps.issuers.is_manual(requested.issuer):
            # The permission to import doesn't extend to the CA that renews the certificate after a switch.
            check_token_restrictions(caller, issuer, ())
        self._check_team_names(requested.owner, issuer, added)
        self._check_certificate_quota(requested)
        return issuer

    def may_request_again(self, caller: Token, certificate: Certificate) -> bool:
        """Return True if a token could request a certificate again after its deletion."""
        try:
            reject_installed_certificate(caller, certificate.key)
            check_token_restrictions(caller, certificate.issuer, certificate.identifiers)
            self._check_issuer_allowed(caller, certificate.owner, certificate.issuer)
        except (NameNotAllowed, InvalidRequest):
            return False
        owner = certificate.owner
        team = self._get_team(owner)
        _, certificate_count = self.deps.state.certificates.page_of_owner(owner, slice(0))
        if 0 < team.max_certificates < certificate_count or self.get_reached_deletion_limit(owner) is not None:
            return False
        # An unapproved name, or a name outside the team's patterns, is allowed only while the owner still has it.
        names = (identifier.value for identifier in certificate.identifiers)
        if any(self.approvals.will_need_approval(owner, certificate.issuer, name, {}) for name in names):
            return False
        disallowed_names = list_disallowed_names(team.names, certificate.identifiers)
        return Scope.CREATE.is_granted_by(caller.scope) and not disallowed_names

    def may_use_issuer(self, caller: Token, issuer: str) -> bool:
        """Return True if the caller may request new names from an issuer."""
        try:
            check_token_restrictions(caller, issuer, ())
            self._check_issuer_allowed(caller, caller.username, issuer)
        except NameNotAllowed:
            return False
        return True

    def fits_quota(self, requested: Certificate) -> bool:
        """Return True if the owner's certificate quota allows a certificate."""
        try:
            self._check_certificate_quota(requested)
        except NameNotAllowed:
            return False
        return True

    def check_deleted_certificate_limit(self, requested: Certificate) -> None:
        """Raise QuotaReached for the order of a new certificate if its team has too many deleted certificates.

        This rule is not part of `authorize_certificate`, because deleted certificates must stay restorable.
        """
        limit = self.get_reached_deletion_limit(requested.owner)
        if limit is None or self.deps.state.certificates.get(requested.id.key) is not None:
            return
        if not self._is_renewal_with_new_account(requested):
            raise QuotaReached(
                f"'{requested.owner}' has reached its limit of {limit} deleted certificates. Update or restore a "
                "certificate instead, or raise the team's certificate quota above "
                f"{limit // MAX_DELETED_CERTIFICATES_QUOTA_FACTOR} (needs administrator rights)",
                requested.domain,
            )

    @contextmanager
    def reserve_quota(self, requested: Certificate) -> Iterator[None]:
        """Count a certificate towards its owner's quota while the block creates it.

        Raises NameNotAllowed if other requests have used up the quota since `authorize_certificate`.
        """
        self._check_certificate_quota(requested)
        key = requested.id.key
        reserved = self._reservations.setdefault(requested.owner, Counter())
        reserved[key] += 1
        try:
            yield
        finally:
            reserved[key] -= 1
            if not reserved[key]:
                del reserved[key]
            if not reserved:
                del self._reservations[requested.owner]

    def _get_team(self, owner: str) -> Team:
        return self.declared_teams.get(owner) or self.deps.state.get_team(owner)

    def _find_added_names(
        self, requested: Certificate, existing: Certificate | None
    ) -> tuple[str, Sequence[Identifier]]:
        """Return the issuer that gets the order, and the names that the certificate doesn't have from it yet."""
        if existing is None:
            return requested.next_issuer, requested.identifiers
        current_issuer = self.deps.state.get_renewal_issuer(existing)
        if requested.issuer not in {existing.issuer, current_issuer}:
            return requested.issuer, requested.identifiers
        held = set(existing.identifiers)
        return current_issuer, [identifier for identifier in requested.identifiers if identifier not in held]

    def _check_teams_readable(self, requested: Certificate, issuer: str, added: Sequence[Identifier]) -> None:
        """Raise NameNotAllowed if an unreadable team may limit the owner, or protect one of the added names."""
        teams = self.deps.collections.open(TEAMS, self.deps.state.teams)
        owner = requested.owner
        if not teams.is_damaged or owner == SERVER_OWNER:
            return
        if issuer == requested.issuer and self._is_renewal_with_new_account(requested):
            return
        if teams.is_unreadable(owner) and owner not in self.declared_teams:
            raise NameNotAllowed(describe_unreadable_team(owner), requested.domain)
        new_names = self._filter_out_held_names(owner, issuer, [identifier.value for identifier in added])
        if new_names and not any(map(teams.is_unreadable, self.declared_teams)):
            raise NameNotAllowed(
                f"{new_names[0]} may be protected by a team whose record can't be read: save "
                "the team that the alert names again (needs administrator rights)",
                new_names[0],
            )

    def _check_issuer_allowed(
        self, caller: Token, owner: str, issuer: str, requested: Certificate | None = None
    ) -> None:
        team = self._get_team(owner)
        if not allows_issuer(team.issuers, issuer):
            message = (
                f"'{owner}' may not use the issuer '{issuer}'. Use one of the allowed issuers "
                f"({format_truncated_name_list(team.issuers)}), or {_TEAM_ADVICE}"
            )
            raise NameNotAllowed(message, issuer)
        self._check_restricted_issuer_grant(caller, owner, issuer, requested)

    def _check_restricted_issuer_grant(
        self, caller: Token, owner: str, issuer: str, requested: Certificate | None
    ) -> None:
        """Raise NameNotAllowed if the issuer is restricted, and neither the token nor its team names it."""
        team = self._get_team(owner)
        config = self.deps.settings.issuers.get(issuer)
        if config is None or not config.restricted:
            return
        identity = Identities(self.deps).get(ObjectKind.ISSUER, issuer)
        if has_issuer_grant(caller, team, issuer, identity.accepts):
            return
        if has_issuer_grant(caller, team, issuer, lambda _uids: True):
            if requested is not None and not identity.had_other_backend and self._is_renewal_by_client(requested):
                return
            raise NameNotAllowed(
                f"the issuer '{issuer}' is restricted, and your grant is for an earlier issuer with this name: ask an "
                f"administrator for a new token, or to run 'acme-manager issuer inherit {issuer}'",
                issuer,
            )
        grantees = f"the team '{owner}'"
        is_stored = self.deps.state.tokens.get(caller.id) is not None
        is_administrators_token = is_stored and caller.origin.role is CreatorRole.ADMINISTRATOR
        if is_administrators_token and not lists_issuer_literally(caller.issuers, issuer):
            grantees = f"the token {caller.id}, or of {grantees}"
        raise NameNotAllowed(
            f"the issuer '{issuer}' is restricted: add '{issuer}' to the allowed issuers of "
            f"{grantees} (needs administrator rights). A pattern such as '*' is not enough for a restricted issuer",
            issuer,
        )

    def _check_team_names(self, owner: str, issuer: str, identifiers: Sequence[Identifier]) -> None:
        patterns = self._get_team(owner).names
        refused = self._filter_out_held_names(owner, issuer, list_disallowed_names(patterns, identifiers))
        if refused:
            message = (
                f"'{owner}' may not request {format_truncated_name_list(refused)}. Use the team's allowed names "
                f"({format_truncated_name_list(patterns)}), or {_TEAM_ADVICE}"
            )
            raise NameNotAllowed(message, refused[0])

    def _check_certificate_quota(self, requested: Certificate) -> None:
        owner = requested.owner
        certificates = self.deps.state.certificates
        quota = self._get_team(owner).max_certificates
        if not quota or certificates.get(requested.id.key) is not None:
            return
        _, stored = certificates.page_of_owner(owner, slice(0))
        stored -= self.planned_removals[owner]
        reserved = self._reservations.get(owner, ())
        ordered = tuple(self.open_order_keys())
        if stored + len(reserved) + len(ordered) < quota:  # saves counting, for each of thousands of declarations
            return
        unfinished = {*reserved, *ordered} - {requested.id.key}
        in_progress = sum(key.startswith(f"{owner}/") and certificates.get(key) is None for key in unfinished)
        if stored + in_progress < quota:
            return
        if self._is_renewal_with_new_account(requested):
            return
        usage = f"has {stored} certificates"
        if self.is_plan:
            usage = f"would have at least {stored + in_progress + 1} certificates with this plan"
        elif in_progress:
            usage += f" and {in_progress} in progress"
        raise QuotaReached(
            f"'{owner}' {usage}, and its certificate quota is {quota}. Delete unused certificates, or {_TEAM_ADVICE}",
            requested.identifiers[0].value,
        )

    def _is_renewal_by_client(self, requested: Certificate) -> bool:
        """Return True if a client that holds its own key requests no new name."""
        existing = self.deps.state.certificates.get(requested.id.key)
        if existing is not None and existing.csr and requested.csr:
            _, added = self._find_added_names(requested, existing)
            if not added:
                return True
        return self._is_renewal_with_new_account(requested)

    def _is_renewal_with_new_account(self, requested: Certificate) -> bool:
        """Return True if an ACME client orders names that its owner holds, as it does after losing its account."""
        if requested.renewer is not Renewer.CLIENT:
            return False
        names = [identifier.value for identifier in requested.identifiers]
        return not self._filter_out_held_names(requested.owner, requested.issuer, names)

    def _filter_out_held_names(self, owner: str, issuer: str, names: Sequence[str]) -> Sequence[str]:
        """Return the names that no certificate of the owner has from this issuer."""
        if not names:
            return ()
        held = collect_owner_names(self.deps.state, owner, issuer)
        return [name for name in names if name not in held]


def _certifies_another_key(requested: Certificate, existing: Certificate) -> bool:
    """Return True if a request changes who holds the key. An ACME account may renew its certificate with a new key."""
    if (requested.csr, requested.key_token) == (existing.csr, existing.key_token):
        return False
    if requested.acme_account and requested.acme_account == existing.acme_account:
        return False  # also for a new order, which has no CSR yet
    if requested.key_token and not requested.csr:
        return requested.key_token != existing.key_token
    if not requested.csr:  # the server would generate the key, and return it to the caller
        return True
    return not existing.csr or not csrs_have_same_key(requested.csr, existing.csr)

"""Decides who may get the private key of a certificate from a restricted issuer.

Whoever has such a key can act as the certificate's subject, so the key needs the issuer's grant or an install right.
Scopes and a token's own restrictions are checked elsewhere. Earlier releases had no such rule: `kept_key_rights.py`
records the keys that tokens have downloaded under these releases, and then puts the rule into effect.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from datetime import datetime, timedelta

import msgspec

from acme_manager.common.errors import NameNotAllowed, Unavailable
from acme_manager.common.storage import keys
from acme_manager.domain.access.restrictions import has_issuer_grant
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.refs import ObjectKind
from acme_manager.domain.relations import HISTORY, STANDALONE
from acme_manager.domain.versions.model import CaKind
from acme_manager.server.services.access.tokens.installs import find_bound_certificate
from acme_manager.server.services.backup.review_record import RESTORE_REVIEWS, REVIEW_KEY
from acme_manager.server.services.collections.declaration import Declaration, Retention, ShareValues
from acme_manager.server.services.collections.layouts import GrowingShards, RecordPerKey
from acme_manager.server.services.issuers.ca_identity import parse_ca_id
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.identities import Identities

# A review that was left open before the upgrade must not stop deployments.
_MAX_TIME_AFTER_RESTORE = timedelta(hours=1)


class KeptKeyRight(msgspec.Struct, frozen=True, kw_only=True):
    """A token's right to the keys of one certificate. Unlike a binding, the right doesn't forbid changes."""

    token_id: str
    certificate_uid: str

    @property
    def key(self) -> str:
        """The key in the collection."""
        return f"{self.token_id}/{self.certificate_uid}"


class KeyRuleStart(msgspec.Struct, frozen=True, kw_only=True):
    """When the rule took effect. Until `is_settled`, the records of earlier downloads may still be arriving."""

    at: datetime
    is_settled: bool


KEPT_KEY_RIGHTS = Declaration[KeptKeyRight](
    kind=keys.KEPT_KEY_RIGHTS,
    title="Rights to keys that were downloaded without a grant",
    entry_type=KeptKeyRight,
    layout=GrowingShards(),
    sharing=ShareValues("kept-key-right/"),
    retention=Retention("Until the token is revoked, or gets the issuer's grant or an install right"),
    references=HISTORY,
    label=lambda _key, right: f"token {right.token_id}",
)
KEY_RULE_START = Declaration[KeyRuleStart](
    kind=keys.KEY_RULE_START,
    title="Start of the protection of restricted issuers' keys",
    entry_type=KeyRuleStart,
    layout=RecordPerKey(),
    sharing=ShareValues("key-rule-start/"),
    retention=Retention("Permanently"),
    references=STANDALONE,
    label=lambda _key, start: f"{start.at:%Y-%m-%d}",
)


class RestrictedKeys:
    """Answers on any node, from that node's copy of the shared map."""

    def __init__(self, deps: NodeDeps) -> None:
        self._deps = deps
        self._identities = Identities(deps)
        self.kept_rights = deps.collections.open(KEPT_KEY_RIGHTS)
        self.start = deps.collections.open(KEY_RULE_START)
        self._restore_reviews = deps.collections.open(RESTORE_REVIEWS)

    @property
    def _is_in_effect(self) -> bool:
        """Whether the earlier downloads are recorded. If that is unknown, keys are protected."""
        return self.start.table.get("") is not None or not self.start.is_complete

    @property
    def _is_suspended_by_restore(self) -> bool:
        """Whether a restore may have removed the rule's start. A download would then count as an earlier download."""
        review = self._restore_reviews.table.get(REVIEW_KEY)
        if review is None or self._is_in_effect:
            return False
        return self._deps.clock.now() - review.restored_at < _MAX_TIME_AFTER_RESTORE

    def is_protected(self, certificate: Certificate) -> bool:
        """Return True if the server has a certificate's key, and a restricted issuer has signed the version."""
        if not certificate.is_key_on_server:
            return False
        config = self._deps.settings.issuers.get(certificate.actual_issuer)
        if config is None:  # removing an issuer must not release its keys
            return parse_ca_id(certificate.ca, certificate.actual_issuer).kind is CaKind.PRIVATE
        return config.restricted

    def explain_refusal(self, token: Token, certificate: Certificate) -> str:
        """Return why a token that can read a certificate may not have its key; empty if the token may."""
        if not (self.is_protected(certificate) and self._is_in_effect) or self.has_explicit_right(token, certificate):
            return ""
        kept_right = KeptKeyRight(token_id=token.id, certificate_uid=certificate.ref.uid)
        if self.kept_rights.table.get(kept_right.key) is not None:
            return ""
        issuer = certificate.actual_issuer
        refusal = f"the private key of {certificate.key} is from the restricted issuer '{issuer}'"
        if has_issuer_grant(token, self._deps.state.get_team(certificate.owner), issuer, lambda _uids: True):
            return (
                f"{refusal}, and your grant is for an earlier issuer with this name: ask an administrator for a new "
                f"token, or to run 'acme-manager issuer inherit {issuer}'"
            )
        return (
            f"{refusal}: ask an administrator to add '{issuer}' by name to the allowed issuers of your token or team, "
            "or to let a token install the certificate"
        )

    def require_access(self, token: Token, certificate: Certificate) -> None:
        """Raise NameNotAllowed if a token may not have a certificate's key, and Unavailable while that is unknown."""
        if (
            self._is_suspended_by_restore
            and self.is_protected(certificate)
            and not self.has_explicit_right(token, certificate)
        ):
            raise Unavailable(
                "after the restore, the server has yet to find out which tokens may get the private key of "
                f"{certificate.key}: try again"
            )
        refusal = self.explain_refusal(token, certificate)
        if refusal:
            raise NameNotAllowed(refusal, certificate.actual_issuer)

    def has_explicit_right(self, token: Token, certificate: Certificate) -> bool:
        """Return True if a token installs a certificate, or has the grant for the issuer that has signed it."""
        if token.granted_access.find_binding(certificate):
            return True
        signer = certificate.actual_issuer
        own_issuer = self._deps.settings.issuers.get(certificate.next_issuer)
        issuers = [signer]
        if own_issuer is not None and signer in own_issuer.fallback:  # a grant includes the issuer's fallbacks
            issuers.append(own_issuer.name)
        team = self._deps.state.get_team(certificate.owner)
        return any(
            has_issuer_grant(token, team, issuer, self._identities.get(ObjectKind.ISSUER, issuer).accepts)
            for issuer in issuers
        )

    def require_member_access(self, token: Token, unchanged_uids: Collection[str] = ()) -> None:
        """Raise NameNotAllowed if a token's rights to single certificates would give a team member a further key."""
        if Scope.READ not in token.scope:
            return
        member = Token(id="", token_hash="", username=token.username)
        for certificate in self._iter_individual_certificates(token):
            if certificate.ref.uid not in unchanged_uids:
                self.require_access(member, certificate)

    def _iter_individual_certificates(self, token: Token) -> Iterator[Certificate]:
        yield from filter(None, (find_bound_certificate(self._deps, binding) for binding in token.bindings))
        uids = {right.certificate_uid for right in self.kept_rights.table.records() if right.token_id == token.id}
        if uids:
            owned = self._deps.state.certificates.records_of_owner(token.username)
            yield from (certificate for certificate in owned if certificate.ref.uid in uids)

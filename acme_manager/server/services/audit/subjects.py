"""Finds the object that a name in an audit entry stands for, and the token of the entry's actor."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from cachetools import FIFOCache
from msgspec.structs import replace

from acme_manager.domain.audit.entries import ACME_ACCOUNT_ACTOR_PREFIX, INVALID_TOKEN_ACTOR_PREFIX, AuditRecord
from acme_manager.domain.audit.subjects import AuditSubject, format_token_name
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.identities import Identities

_MAX_ENDED_TOKENS = 1000


class CallerToken(NamedTuple):
    """The owner and the `owner/name` of the token that a caller has sent, as far as they are known."""

    owner: str = ""
    name: str = ""


class AuditSubjects:
    """Looks up current objects. For an entry about a removal, resolve the subject before the removal."""

    def __init__(self, deps: NodeDeps, get_account_token_id: Callable[[str], str]) -> None:
        self.identities = Identities(deps)
        self._state = deps.state
        self._get_account_token_id = get_account_token_id
        self._ended_tokens = FIFOCache[str, CallerToken](_MAX_ENDED_TOKENS)
        self._owner_lookups: dict[ObjectKind, Callable[[str], str]] = {}

    def add_owner_lookup(self, kind: ObjectKind, find_owner: Callable[[str], str]) -> None:
        """Register the function that returns the owner of a feature's object by its name, or an empty string."""
        self._owner_lookups[kind] = find_owner

    def find(self, subject: AuditSubject) -> AuditSubject | None:
        """Return the record or the complete reference for a name; None if there is nothing to add to the subject."""
        if isinstance(subject, CertificateId):
            return self._state.certificates.get(subject.key)
        if not isinstance(subject, Ref) or subject.uid:
            return None
        if subject.kind is ObjectKind.CERTIFICATE:
            return self._state.certificates.get(subject.name)
        if subject.kind is ObjectKind.TOKEN:
            return self._state.tokens.get(subject.name)
        if subject.kind in {ObjectKind.DNS_CREDENTIALS, ObjectKind.ISSUER, ObjectKind.TEAM}:
            return self.identities.get_ref(subject.kind, subject.name.encode(errors="replace").decode())
        owner = self._find_owner(subject)
        return replace(subject, owner=owner) if owner else None

    def get_certificate(self, key: str) -> Certificate | None:
        """Return the certificate that has this ID now."""
        return self._state.certificates.get(key)

    def _find_owner(self, ref: Ref) -> str:
        if ref.kind is ObjectKind.ACME_ACCOUNT:
            return self.identify_token(self._get_account_token_id(ref.name)).owner
        find_owner = self._owner_lookups.get(ref.kind)
        return find_owner(ref.name) if find_owner else ""

    def note_logged_entry(self, entry: AuditRecord) -> None:
        """Remember a token that the entry has ended, so that its owner learns of clients that still send the token."""
        if entry.action in {"token.revoke", "token.expire"} and entry.owner and not entry.refused:
            self._ended_tokens[entry.object] = CallerToken(entry.owner, entry.object_token_name)

    def identify_token(self, token_id: str) -> CallerToken:
        """Return the owner and the name of a caller's token, which may have been revoked."""
        token = self._state.tokens.get(token_id)
        if token is None:
            return self._ended_tokens.get(token_id) or CallerToken()
        return CallerToken(token.username, format_token_name(token))

    def describe_actor(self, actor: str) -> dict[str, str]:
        """Return an entry's fields for the token that an actor uses, directly or through an ACME account."""
        if actor.startswith(("token ", INVALID_TOKEN_ACTOR_PREFIX)):
            return {"actor_token_name": self.identify_token(actor.partition("token ")[2]).name}
        if actor.startswith(ACME_ACCOUNT_ACTOR_PREFIX):
            token_id = self._get_account_token_id(actor.removeprefix(ACME_ACCOUNT_ACTOR_PREFIX).partition(" ")[0])
            return {"actor_token_name": self.identify_token(token_id).name, "account_token_id": token_id}
        return {}

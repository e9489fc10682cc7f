"""The subject of an audit entry, and the fields of the entry that follow from the subject."""

from __future__ import annotations

from typing import TypeAlias

from acme_manager.domain.access.token import Token
from acme_manager.domain.audit.certificates import build_default_certificate_fields
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.refs import ObjectKind, Ref

AuditSubject: TypeAlias = Ref | Certificate | CertificateId | Token
"""A stored record, or a reference. An ID or a reference without a UID means the object that has the name now."""

_KIND_BY_ACTION_OR_GROUP = {
    "acme_account": ObjectKind.ACME_ACCOUNT,
    "certificate": ObjectKind.CERTIFICATE,
    "dns_credentials": ObjectKind.DNS_CREDENTIALS,
    "endpoint": ObjectKind.ENDPOINT,
    "host": ObjectKind.HOST,
    "issuer": ObjectKind.ISSUER,
    "key": ObjectKind.CERTIFICATE,
    "operation": ObjectKind.BULK_OPERATION,
    "receiver": ObjectKind.RECEIVER,
    "team": ObjectKind.TEAM,
    "team.answer": ObjectKind.APPROVAL,
    "token": ObjectKind.TOKEN,
}


def get_subject_ref(subject: AuditSubject) -> Ref:
    """Return the reference to a subject. Anyone can send a certificate's ID, so an ID alone has no owner."""
    if isinstance(subject, Certificate):
        return subject.ref
    if isinstance(subject, CertificateId):
        return Ref(kind=ObjectKind.CERTIFICATE, name=subject.key)
    if isinstance(subject, Token):
        return Ref(kind=ObjectKind.TOKEN, name=subject.id, owner=subject.username)
    return subject


def build_owned_subject(kind: ObjectKind, owner: str, name: str) -> Ref:
    """Return the subject for a host, endpoint or approval, whose name is unique only within its owner."""
    return Ref(kind=kind, name=f"{owner}/{name}", owner=owner)


def build_requested_subject(action: str, target: str) -> Ref:
    """Return the subject of a request that failed before it had a subject. `target` is from the URL or parameters."""
    group_kind = _KIND_BY_ACTION_OR_GROUP.get(action.partition(".")[0], ObjectKind.REQUEST_TARGET)
    kind = _KIND_BY_ACTION_OR_GROUP.get(action, group_kind)
    owner, slash, name = target.partition("/")
    if slash and kind in {ObjectKind.APPROVAL, ObjectKind.ENDPOINT, ObjectKind.HOST}:
        return build_owned_subject(kind, owner, name)
    return Ref(kind=kind, name=target)


def build_identity_fields(action: str, ref: Ref) -> dict[str, str]:
    """Return the fields with which an entry refers to its subject."""
    is_token_of_account = action == "acme_account.create" and ref.kind is ObjectKind.TOKEN
    return {
        "object": f"token {ref.name}" if is_token_of_account else ref.name,
        "object_kind": ref.kind.value,
        "object_uid": ref.uid,
        "object_owner": ref.owner,
    }


def describe_subject(action: str, subject: AuditSubject, *, is_refused: bool) -> dict[str, str]:
    """Return the fields that only the subject's owner may see. A refused caller learns nothing about a certificate."""
    if isinstance(subject, Token) and action.startswith("token."):
        return {"object_token_name": format_token_name(subject)}
    if isinstance(subject, Certificate) and action.startswith(("certificate.", "key.")) and not is_refused:
        return build_default_certificate_fields(action, subject)
    return {}


def format_token_name(token: Token) -> str:
    """Return `owner/name`; empty if the token has no name."""
    return f"{token.username}/{token.token_name}" if token.token_name else ""

"""Validates and normalizes what a host proposes, and the names that a person gives in advance."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

import attrs
import msgspec

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.keys import parse_key_type
from acme_manager.domain.certificates.names import IdentifierType, clean_pasted_names, parse_identifier
from acme_manager.domain.hosts.migration import (
    MAX_MIGRATION_TEXT_CHARACTERS,
    MAX_PROPOSAL_BYTES,
    MAX_PROPOSED_CERTIFICATES,
    MAX_PROPOSED_NAMES,
    MIN_MIGRATION_SECRET_CHARACTERS,
    HostProposal,
    ProposedCertificate,
)
from acme_manager.domain.hosts.sites import SYNC_COMMAND
from acme_manager.domain.hosts.sync import REMOVAL_KEY_PREFIX
from acme_manager.domain.limits.sizes import truncate_text
from acme_manager.domain.text.comma_lists import split_comma_list

_KEY_HASH = re.compile("([0-9a-f]{64})?")
_MAX_UID_CHARACTERS = 64


def clean_host_text(text: str) -> str:
    """Return an untrusted text as one printable line of limited length."""
    truncated = truncate_text(text, MAX_MIGRATION_TEXT_CHARACTERS)
    return "".join(character if character.isprintable() else " " for character in truncated)


def clean_host_lines(text: str) -> str:
    """Like `clean_host_text`, but keep the line breaks."""
    return "\n".join(map(clean_host_text, truncate_text(text, MAX_MIGRATION_TEXT_CHARACTERS).splitlines()))


def normalize_proposal(proposal: HostProposal) -> HostProposal:
    """Return a proposal as it is stored and shown. A host without sites proposes nothing. Raises InvalidRequest."""
    _check_size(proposal, [proposed.names for proposed in proposal.certificates], "proposal")
    keys = [proposed.key for proposed in proposal.certificates]
    if len(set(keys)) < len(keys) or not all(key and key == clean_host_text(key).strip() for key in keys):
        raise InvalidRequest("give each proposed certificate a unique, printable 'key'", "proposal")
    return HostProposal(
        certificates=tuple(map(_normalize_certificate, proposal.certificates)),
        searched=tuple(map(clean_host_text, proposal.searched)),
        notes=tuple(map(clean_host_text, proposal.notes)),
        holds_keys=proposal.holds_keys,
    )


def normalize_sync_request(proposal: HostProposal, removed_uids: Sequence[str]) -> tuple[HostProposal, tuple[str, ...]]:
    """Return the proposal of a sync, which may be empty, and the UIDs of its removals. Raises InvalidRequest."""
    name_lists = [proposed.names for proposed in proposal.certificates]
    if _is_too_large(proposal, name_lists) or len(removed_uids) > MAX_PROPOSED_CERTIFICATES:
        raise InvalidRequest(
            f"a sync covers at most {MAX_PROPOSED_CERTIFICATES} certificates, {MAX_PROPOSED_NAMES} names and "
            f"{MAX_PROPOSAL_BYTES} bytes: run '{SYNC_COMMAND} SITE...' several times, each with a part of the sites",
            "proposal",
        )
    proposal = normalize_proposal(proposal) if proposal.certificates else HostProposal()
    if any(proposed.key.startswith(REMOVAL_KEY_PREFIX) for proposed in proposal.certificates):
        raise InvalidRequest(f"no proposed 'key' may start with '{REMOVAL_KEY_PREFIX}': choose another key", "proposal")
    uids = [*removed_uids, *filter(None, (proposed.changed_uid for proposed in proposal.certificates))]
    is_valid = all(0 < len(uid) <= _MAX_UID_CHARACTERS and uid.isprintable() for uid in uids)
    if not is_valid or len(set(uids)) < len(uids):
        raise InvalidRequest("send the UID of each changed or removed certificate once", "removed_uids")
    return proposal, tuple(removed_uids)


def validate_migration_secret(secret: str) -> None:
    """Raise InvalidRequest if the secret that a host has chosen is too short."""
    if len(secret) < MIN_MIGRATION_SECRET_CHARACTERS:
        raise InvalidRequest(f"'secret' needs at least {MIN_MIGRATION_SECRET_CHARACTERS} random characters", "secret")


def parse_given_names(lines: Sequence[str]) -> tuple[tuple[str, ...], ...]:
    """Return the names of each certificate, from one text for each certificate. Raises InvalidRequest."""
    _check_size(lines, [()] * len(lines), "names")
    name_lists = [split_comma_list(clean_pasted_names(line)) for line in lines]
    _check_size(lines, name_lists, "names")
    if any(name_lists):  # a spreadsheet saves an empty row as separators
        name_lists = [names for names in name_lists if names]
    parsed = (_parse_names(names, "names") for names in name_lists)
    return tuple({frozenset(names): names for names in parsed}.values())


def _is_too_large(content: object, name_lists: Sequence[Sequence[str]]) -> bool:
    return (
        len(name_lists) > MAX_PROPOSED_CERTIFICATES
        or sum(map(len, name_lists)) > MAX_PROPOSED_NAMES
        or len(msgspec.json.encode(content)) > MAX_PROPOSAL_BYTES
    )


def _check_size(content: object, name_lists: Sequence[Sequence[str]], field: str) -> None:
    if _is_too_large(content, name_lists):
        raise InvalidRequest(
            f"an install command covers at most {MAX_PROPOSED_CERTIFICATES} certificates, {MAX_PROPOSED_NAMES} names "
            f"and {MAX_PROPOSAL_BYTES} bytes: create several install commands, each with a part of the names",
            field,
        )


def _normalize_certificate(proposed: ProposedCertificate) -> ProposedCertificate:
    if not _KEY_HASH.fullmatch(proposed.key_sha256):
        raise InvalidRequest("'key_sha256' must be empty, or have 64 lowercase hexadecimal digits", "proposal")
    if len(proposed.replaced_uid) > _MAX_UID_CHARACTERS:
        raise InvalidRequest("'replaced_uid' must be empty, or the UID of a certificate", "proposal")
    ca = proposed.current_ca
    return attrs.evolve(
        proposed,
        names=_parse_names(proposed.names, "proposal"),
        key_type=parse_key_type(proposed.key_type).lower() if proposed.key_type else "",
        used_by=tuple(map(clean_host_text, proposed.used_by)),
        old_client=clean_host_text(proposed.old_client),
        unselected_reason=clean_host_text(proposed.unselected_reason),
        profile=clean_host_text(proposed.profile),
        current_ca=attrs.evolve(ca, name=clean_host_text(ca.name)) if ca else None,
        stops=tuple(map(clean_host_text, proposed.stops)),
    )


def _parse_names(names: Iterable[str], field: str) -> tuple[str, ...]:
    identifiers = [parse_identifier(name, field) for name in names]
    if not identifiers or any(name.type not in {IdentifierType.DNS, IdentifierType.IP} for name in identifiers):
        raise InvalidRequest("give each certificate one or more names, which are DNS names or IP addresses", field)
    return tuple(dict.fromkeys(map(str, identifiers)))

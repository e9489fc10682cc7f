"""Parses and prints `[OWNER/]NAME`, the form in which commands take certificates, hosts, endpoints and tokens."""

from __future__ import annotations

import click

from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.messages.errors import InvalidInput
from acme_manager.common.portable.object_ids import DEFAULT_OWNER, shorten_id


def split_owner(text: str, owner: str | None = None) -> tuple[str | None, str]:
    """Return the owner and the name in `[OWNER/]NAME`. `owner` is the value of --owner. Raises InvalidInput."""
    prefix, _, name = text.partition("/")
    if not prefix or not name or name.startswith("/"):  # a URI, such as a SPIFFE ID, is a name
        return owner, text
    if owner not in {None, prefix}:
        raise InvalidInput(f"--owner contradicts the owner '{prefix}' in OWNER/NAME", "Give the owner only once.")
    return prefix, name


def split_owner_of_address(text: str, owner: str | None) -> tuple[str | None, str]:
    """Like `split_owner`, for a new domain or address: `example.com/shop` and `10.0.0.0/8` must create no owner."""
    starts_with_address = not set(text.partition("/")[0]).isdisjoint(".:")
    return (owner, text) if starts_with_address else split_owner(text, owner)


def format_owner(owner: str | None) -> str:
    """Return an owner for display, or nothing if the caller sees no other owner."""
    session: Session = click.get_current_context().obj
    return owner if owner and (session.json or owner != session.hidden_owner) else ""


def format_with_owner(name: str, owner: str) -> str:
    """Return `NAME of 'OWNER'`, or only the name if the caller sees no other owner."""
    return f"{name} of '{owner}'" if format_owner(owner) else name


def format_id(object_id: str) -> str:
    """Return an ID for display: only its name or domain, as long as nobody has chosen an owner."""
    short_id = shorten_id(object_id)
    return object_id if short_id == object_id or format_owner(DEFAULT_OWNER) else short_id

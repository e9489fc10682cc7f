"""The parts of object IDs that nobody has chosen: the default owner, which messages omit, and default names."""

from __future__ import annotations

DEFAULT_OWNER = "default"  # the first owner, unless an administrator names another


def shorten_id(object_id: str) -> str:
    """Return only the name or domain in an ID of the owner `default`. Other IDs are unchanged."""
    return object_id.split("/", 2)[-1] if object_id.startswith(f"{DEFAULT_OWNER}/") else object_id


def omit_default_owner(owner: str) -> str:
    """Return an owner for display: empty if nobody has chosen that owner."""
    return "" if owner == DEFAULT_OWNER else owner


def strip_default_owner(object_id: str) -> str:
    """Return an ID without `default/`. Unlike `shorten_id`, keep the issuer, which tells a plan's entries apart."""
    return object_id.removeprefix(f"{DEFAULT_OWNER}/")


def append_owner(subject: str, owner: str) -> str:
    """Return `SUBJECT of OWNER`, or only the subject for the owner `default`."""
    return subject if owner == DEFAULT_OWNER else f"{subject} of {owner}"


def name_after_domain(domain: str) -> str:
    """Return the name that an unnamed certificate gets with a new primary domain, which its old ID can't have."""
    return domain.lower().replace("*", "wildcard")

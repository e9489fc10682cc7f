"""`acme-manager-server api-key`: rotates an admin API key on all nodes. The old key stays valid during an overlap."""

from __future__ import annotations

import os
import re
import secrets
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from shlex import quote

import attrs
import trio

from acme_manager.cli.goflags import read_or_exit, split_arguments
from acme_manager.cli.prompts import NewKeyFlags, handing_out, talk
from acme_manager.config import dotenv
from acme_manager.config.flag_types import flag
from acme_manager.config.key_rotation import Replaced, ended, with_replacement
from acme_manager.config.load import load
from acme_manager.config.model import ApiKey, Config
from acme_manager.domain import formats
from acme_manager.domain.token import hash_secret
from acme_manager.errors import Conflict, InvalidRequest, NotFound, Unavailable
from acme_manager.ring.settings import other_members
from acme_manager.services.access.api_keys import NAMELESS, ReplacedKeys
from acme_manager.setup.files import write
from acme_manager.setup.yaml_text import with_item
from acme_manager.util.clock import SystemClock
from acme_manager.util.files import read_text

_PROGRAM = "acme-manager-server api-key"
_SOON = "within 30 seconds"  # -check-config-interval
_OFFLINE = ". To rotate the key only in this node's config.yml, without overlap, add -offline"


@attrs.frozen(kw_only=True, eq=False, repr=False)
class ApiKeyFlags(NewKeyFlags):
    """The flags of `api-key`."""

    new: bool = flag(
        "new",
        False,
        "Create an additional admin API key instead of rotating one. Give the name of the person or script that "
        "will use the key: api-key NAME -new.",
    )
    overlap: float = flag(
        "overlap",
        86400.0,
        "How long the old API key stays valid after a rotation, so that you can update scripts.",
        low=0,
    )
    end_old: bool = flag(
        "end-old",
        False,
        "Immediately revoke old API keys that are still valid after a rotation. No new key is created.",
    )
    offline: bool = flag(
        "offline",
        False,
        "Rotate the API key only in this node's config.yml. Use this when storage is down. The old key stops working "
        "on this node within 30 seconds.",
    )


def main(words: Sequence[str]) -> int:
    """Run the command, and return its exit code."""
    arguments, flag_words = split_arguments(ApiKeyFlags, words)
    flags = read_or_exit(ApiKeyFlags, _PROGRAM, flag_words)
    purpose = arguments[0] if arguments else ""
    return talk(lambda: _run(flags, purpose.strip()))


def _run(flags: ApiKeyFlags, purpose: str) -> int:
    places = flags.places
    places.require_writable()
    config = load(places.config, dotenv.overlay(os.environ, places.variables()), allow_unverified_plugins=True)
    if flags.end_old:
        trio.run(_note, config, ended, "", "api-key -end-old", "api_key.end")
        print(f"All old API keys from earlier rotations stop working on every node {_SOON}.")
        return 0
    admin_keys = config.common.administrators
    has_no_key_to_rotate = not admin_keys or (config.locked_out and not purpose)  # read-only keys may still exist
    old_key = None if has_no_key_to_rotate or flags.new else _meant(admin_keys, purpose)
    key, new_hash = make_key()
    text = read_text(places.config)
    if old_key:
        text = with_new_hash(text, old_key.hash, new_hash)
        purpose = old_key.purpose
    else:
        purpose = purpose or config.contact or "administrator"
        _require_new(purpose, admin_keys if flags.new else ())
        text = with_key(text, new_hash, purpose)
    overlap_end = SystemClock().now() + timedelta(seconds=flags.overlap) if flags.overlap else None
    is_cluster_wide = False
    label = f"The new API key of {purpose}" if purpose else "The new API key"
    with handing_out(key, label, flags.api_key_file):
        if old_key and not flags.offline:
            change = partial(with_replacement, old=old_key.hash, new=new_hash, until=overlap_end)
            is_cluster_wide = trio.run(_note, config, change, _OFFLINE, "api-key", "api_key.replace", _name(old_key))
        try:
            write(places.config, text.encode())
        except OSError as error:
            if not is_cluster_wide:
                raise
            print(
                f"{places.config} could not be updated ({error.strerror}). The rotation takes effect anyway, "
                "because the nodes read the new key from storage. No action is needed."
            )
    other_nodes = ", ".join(other_members(config.common.ring_members))
    if not is_cluster_wide:
        instead = " instead of the old one" if old_key else ""
        print(f"\nThe server accepts the new key{instead} once it reloads {places.config}, {_SOON}.")
        if other_nodes:
            print(f"Copy {places.config} to the other nodes: {other_nodes}.")
        return 0
    print(f"\nEvery node accepts the new key {_SOON}.")
    if overlap_end:
        revoke_advice = (
            f"The Cluster page shows who still uses the old key. To revoke it now: {_PROGRAM} -end-old{places.flags}"
        )
        print(f"The old key stays valid until {overlap_end.astimezone():%-d %b %Y, %H:%M}. {revoke_advice}")
    if other_nodes:
        print(
            f"You don't need to update {places.config.name} on {other_nodes}: all nodes read the new key from storage."
        )
    return 0


def _name(key: ApiKey) -> str:
    return key.purpose or NAMELESS


def _require_new(purpose: str, known: Sequence[ApiKey]) -> None:
    if purpose.casefold() in {_name(key).casefold() for key in known}:
        raise Conflict(
            f"{purpose} already has an API key: omit -new to rotate it, or choose another name for the new key"
        )


def _meant(known: Sequence[ApiKey], purpose: str) -> ApiKey:
    """Return the only key whose purpose equals, or else contains, `purpose`. Raises NotFound, Conflict."""
    search_text = purpose.casefold()
    exact_matches = [key for key in known if _name(key).casefold() == search_text]
    matches = exact_matches or [key for key in known if search_text in _name(key).casefold()]
    if len(matches) == 1:
        return matches[0]
    names = ", ".join(quote(_name(key)) for key in known)
    if len(exact_matches) > 1:
        raise Conflict(
            f"common.api_keys in config.yml has {len(exact_matches)} keys with the same 'purpose' field, '{purpose}': "
            "give each a different purpose, then run the command again"
        )
    if matches:
        raise Conflict(f"several API keys match: run 'acme-manager-server api-key NAME', where NAME is one of: {names}")
    raise NotFound(
        f"there is no API key for '{purpose}'. The existing keys are for: {names}. To create a new key, add -new"
    )


async def _note(config: Config, change: Callable[[Replaced], Replaced], remedy: str, *command: str) -> bool:
    """Apply a change to the key rotations in storage, which all nodes read.

    Returns False if no server has run yet, so that there is no node to inform. Raises Conflict if storage is
    unavailable or some nodes run an older release.
    """
    from prometheus_client import CollectorRegistry

    from acme_manager.ring.storage_guard.identity import identity_from_json
    from acme_manager.services.audit.outbox import HostCommand, noted
    from acme_manager.storage.keys import IDENTITY
    from acme_manager.storage.vault import open_vault

    prefix = config.vault.certificate_prefix
    try:
        async with open_vault(config.vault, CollectorRegistry()) as storage:
            identity = (await storage.get(IDENTITY.at(prefix))).value
            if identity is None:
                return False
            if identity_from_json(identity).format < formats.REPLACED_API_KEYS:
                raise Conflict(
                    "the API key can't be rotated cluster-wide until every node runs this release of ACME Manager; "
                    f"upgrade all nodes first{remedy}"
                )
            async with noted(config.vault, HostCommand(*command)):
                await ReplacedKeys(storage, prefix).change(change)
            return True
    except Unavailable as error:
        raise Conflict(f"{error}{remedy}") from error


def make_key() -> tuple[str, str]:
    """Return a new API key and its hash."""
    key = secrets.token_urlsafe(32)
    return key, hash_secret(key)


def with_key(text: str, hash: str, purpose: str) -> str:
    """Return the configuration text with an additional API key. Raises InvalidRequest."""
    return with_item(text, ("common", "api_keys"), {"hash": hash, "purpose": purpose})


def with_new_hash(text: str, old: str, new: str) -> str:
    """Return the configuration text with every occurrence of `old_hash` replaced. Raises InvalidRequest."""
    changed = re.sub(rf"\b{old}\b", new, text, flags=re.IGNORECASE)
    if changed == text:
        message = "the key's hash was not found as plain text in config.yml: remove the key, then create one with -new"
        raise InvalidRequest(message, "common")
    return changed

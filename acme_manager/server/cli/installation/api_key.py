"""`acme-manager-server api-key`: rotates an admin API key on all nodes. The old key stays valid during an overlap."""

from __future__ import annotations

import os
import re
import secrets
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from shlex import quote

import attrs
import trio

from acme_manager.common.cli.goflags import parse_flags_or_exit, split_arguments_and_flags
from acme_manager.common.cli.prompts import NewKeyFlags, reveal_api_key_on_success, run_and_print_errors
from acme_manager.common.config import dotenv
from acme_manager.common.config.api_key_rotation import (
    ApiKeyReplacements,
    add_key_replacement,
    end_grace_periods,
    list_valid_api_keys,
)
from acme_manager.common.config.flag_types import flag
from acme_manager.common.config.load import load_config
from acme_manager.common.config.model import ApiKey, Config
from acme_manager.common.config.writing import write_config_file_atomically
from acme_manager.common.config.yaml_text import append_yaml_list_item
from acme_manager.common.errors import AcmeManagerError, Conflict, InvalidRequest, NotFound, Unavailable
from acme_manager.common.installation.secret_files import ConfigEdit, separate_secrets
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.files import read_text_file
from acme_manager.domain.access.token import hash_secret
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.times import format_go_duration
from acme_manager.server.cli.dry_run import describe_file_write
from acme_manager.server.ring.settings import list_remote_member_hosts
from acme_manager.server.services.access.api_keys.rotation import DEFAULT_API_KEY_PURPOSE, ApiKeyRotationStore

_PROGRAM = "acme-manager-server api-key"
_RELOAD_DELAY_TEXT = "within 30 seconds"  # --check-config-interval
_USERS_READ_TIMEOUT_SECONDS = 3.0
_OFFLINE_ADVICE = ". To rotate the key only in this node's config.yml, without overlap, add --offline"


@attrs.frozen(kw_only=True, eq=False, repr=False)
class ApiKeyFlags(NewKeyFlags):
    """The flags of `api-key`."""

    new: bool = flag(
        "new",
        False,
        "Create an additional admin API key instead of rotating one. Give the name of the person or script that "
        "will use the key: api-key NAME --new.",
    )
    read_only: bool = flag(
        "read-only",
        False,
        "With --new, create a key that can read everything that administrators see, and change nothing.",
    )
    dry_run: bool = flag("dry-run", False, "Show which keys would be created, replaced or revoked, and change nothing.")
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
    arguments, flag_words = split_arguments_and_flags(ApiKeyFlags, words)
    flags = parse_flags_or_exit(ApiKeyFlags, _PROGRAM, flag_words)
    purpose = arguments[0] if arguments else ""
    return run_and_print_errors(lambda: _create_or_rotate_api_key(flags, purpose.strip()))


def _create_or_rotate_api_key(flags: ApiKeyFlags, purpose: str) -> int:
    _reject_ignored_flags(flags, purpose)
    places = flags.installation_paths
    places.require_writable()
    flags.require_replaceable_key_file()
    config = load_config(
        places.config, dotenv.merge_environment(os.environ, places.read_env_variables()), allow_unverified_plugins=True
    )
    if flags.end_old and flags.dry_run:
        _print_old_keys(config, trio.run(_read_key_rotations, config))
        return 0
    if flags.end_old:
        trio.run(_store_key_rotation, config, end_grace_periods, "", "api-key --end-old", "api_key.end")
        print(f"All old API keys from earlier rotations stop working on every node {_RELOAD_DELAY_TEXT}.")
        return 0
    admin_keys = config.common.administrators
    # read-only keys may still exist.
    has_no_key_to_rotate = not admin_keys or (config.admin_lockout_error and not purpose)
    old_key = None if has_no_key_to_rotate or flags.new else _find_key_by_purpose(admin_keys, purpose)
    key, new_hash = generate_api_key()
    text = read_text_file(places.config)
    variables: Sequence[str] = ()
    if old_key:
        edit, variables = _replace_key_hash(config, text, old_key.hash, new_hash)
        purpose = old_key.purpose
    else:
        purpose = purpose or config.contact or "administrator"
        _require_unused_purpose(purpose, admin_keys if flags.new else ())
        if not flags.offline:
            _reject_name_of_invited_user(config, purpose)
        edit = separate_secrets(
            text, add_api_key_to_config(text, new_hash, purpose, read_only=flags.read_only), places.config_dir
        )
    changed_files = {**edit.secret_files, **({places.config: edit.text.encode()} if edit.text != text else {})}
    if flags.dry_run:
        _print_planned_key(flags, purpose, changed_files, is_rotation=old_key is not None)
        return 0
    overlap_end = SystemClock().now() + timedelta(seconds=flags.overlap) if flags.overlap else None
    is_cluster_wide = False
    label = f"The new API key of {purpose}" if purpose else "The new API key"
    with reveal_api_key_on_success(key, label, flags.api_key_file):
        if old_key and not flags.offline:
            change = partial(add_key_replacement, old=old_key.hash, new=new_hash, until=overlap_end)
            is_cluster_wide = trio.run(
                _store_key_rotation,
                config,
                change,
                _OFFLINE_ADVICE,
                "api-key",
                "api_key.replace",
                Ref(kind=ObjectKind.API_KEY, name=_get_key_display_name(old_key)),
            )
        _write_files(changed_files, is_optional=is_cluster_wide)
    other_nodes = ", ".join(list_remote_member_hosts(config.common.ring_members))
    if not is_cluster_wide:
        _print_manual_steps(changed_files, variables, new_hash, other_nodes, is_rotation=old_key is not None)
        return 0
    print(f"\nEvery node accepts the new key {_RELOAD_DELAY_TEXT}.")
    if overlap_end:
        revoke_advice = (
            f"The Cluster page shows who still uses the old key. To revoke it now: {_PROGRAM} "
            f"--end-old{places.path_flags_suffix}"
        )
        print(f"The old key stays valid until {overlap_end.astimezone():%-d %b %Y, %H:%M}. {revoke_advice}")
    if other_nodes:
        print(
            f"You don't need to update {places.config.name} on {other_nodes}: all nodes read the new key from storage."
        )
    return 0


def _reject_ignored_flags(flags: ApiKeyFlags, purpose: str) -> None:
    """Raise InvalidRequest for an argument that seems to narrow the command, but would have no effect."""
    if flags.end_old and (purpose or flags.new or flags.offline or flags.read_only):
        raise InvalidRequest(
            "--end-old revokes the old keys of all earlier rotations on all nodes, so it takes no PURPOSE, --new, "
            "--offline or --read-only. Nothing was changed. To see those keys, run with only --end-old --dry-run"
        )
    if flags.read_only and not flags.new:
        raise InvalidRequest(
            "--read-only needs --new, because a rotation keeps the rights of a key. Nothing was changed"
        )


def _print_planned_key(flags: ApiKeyFlags, purpose: str, files: Collection[Path], *, is_rotation: bool) -> None:
    if is_rotation:
        overlap = 0.0 if flags.offline else flags.overlap
        end = f"after {format_go_duration(overlap)}" if overlap else _RELOAD_DELAY_TEXT
        print(
            f"Would replace the API key of {purpose or DEFAULT_API_KEY_PURPOSE}. The old key would stop working {end}."
        )
    else:
        print(f"Would create {'a read-only' if flags.read_only else 'an admin'} API key for {purpose}.")
    for file in files:
        print(f"  Would write {file}")
    if flags.api_key_file:
        print(f"  {describe_file_write(Path(flags.api_key_file))}")
    print("Nothing was changed.")


def _print_old_keys(config: Config, replacements: ApiKeyReplacements) -> None:
    now = SystemClock().now()
    keys = config.common.administrators
    remaining = list_valid_api_keys(keys, end_grace_periods(replacements), now)
    old_keys = [key for key in list_valid_api_keys(keys, replacements, now) if key not in remaining]
    for key in old_keys:
        print(f"Would revoke the old API key of {_get_key_display_name(key)}.")
    print("Nothing was changed." if old_keys else "No old API key is still valid. Nothing was changed.")


async def _read_key_rotations(config: Config) -> ApiKeyReplacements:
    """Return the key rotations in storage. Raises Unavailable."""
    from prometheus_client import CollectorRegistry

    from acme_manager.common.storage.vault import open_vault

    async with open_vault(config.vault, CollectorRegistry()) as storage:
        return await ApiKeyRotationStore(storage, config.vault.certificate_prefix).read_rotations()


def _replace_key_hash(config: Config, text: str, old_hash: str, new_hash: str) -> tuple[ConfigEdit, list[str]]:
    """Return the edit that replaces a key's hash, and the variables that hold the hash. Raises InvalidRequest."""
    references = [reference for reference, value in config.referenced_secrets.items() if value.lower() == old_hash]
    if not references or old_hash in text.lower():
        text = replace_key_hash_in_config(text, old_hash, new_hash)
    files = {reference.file: f"{new_hash}\n".encode() for reference in references if reference.file}
    return ConfigEdit(text, files), [reference.variable for reference in references if reference.variable]


def _write_files(files: Mapping[Path, bytes], *, is_optional: bool) -> None:
    """Write the changed files. They are optional if the nodes read the new key from storage. Raises OSError."""
    for file, content in files.items():
        try:
            write_config_file_atomically(file, content)
        except OSError as error:
            if not is_optional:
                raise
            print(
                f"{file} could not be updated ({error.strerror}). The rotation takes effect anyway, "
                "because the nodes read the new key from storage. No action is needed."
            )


def _print_manual_steps(
    changed_files: Collection[Path], variables: Sequence[str], new_hash: str, other_nodes: str, *, is_rotation: bool
) -> None:
    """Print what remains to be done if the new key is not in storage."""
    instead = " instead of the old one" if is_rotation else ""
    if variables:
        print(
            f"\nThe server accepts the new key{instead} only after you set {' and '.join(variables)} to the following "
            f"hash on every node. Unless the variable is in .env, also restart the server.\n\n    {new_hash}"
        )
    if changed_files:
        files = ", ".join(map(str, changed_files))
        print(f"\nThe server accepts the new key{instead} once it reloads {files}, {_RELOAD_DELAY_TEXT}.")
        if other_nodes:
            print(f"Copy {files} to the other nodes: {other_nodes}.")


def _get_key_display_name(key: ApiKey) -> str:
    return key.purpose or DEFAULT_API_KEY_PURPOSE


def _require_unused_purpose(purpose: str, existing_keys: Sequence[ApiKey]) -> None:
    if purpose.casefold() in {_get_key_display_name(key).casefold() for key in existing_keys}:
        raise Conflict(
            f"{purpose} already has an API key: omit --new to rotate it, or choose another name for the new key"
        )


def _reject_name_of_invited_user(config: Config, purpose: str) -> None:
    """Raise Conflict if a user has the name. A key can still be created without storage, to regain access."""
    names = trio.run(_read_user_names, config)
    if names is None:
        print(f"Storage can't be read. Check that no invited user is named {purpose}: acme-manager user list")
    elif purpose.casefold() in map(str.casefold, names):
        raise Conflict(
            f"an invited user already has the name '{purpose}': run '{_PROGRAM} NAME --new' with another name"
        )


async def _read_user_names(config: Config) -> list[str] | None:
    """Return the names of the invited users, or None if storage can't be read."""
    from prometheus_client import CollectorRegistry

    from acme_manager.common.storage.vault import open_vault
    from acme_manager.server.services.access.users.store import USERS
    from acme_manager.server.services.collections.stored import StoredCollection

    with trio.move_on_after(_USERS_READ_TIMEOUT_SECONDS), suppress(AcmeManagerError, OSError):
        async with open_vault(config.vault, CollectorRegistry()) as storage:
            users = await StoredCollection(USERS, storage, config.vault.certificate_prefix).read_all_or_skip()
            return [user.name for user in users.values()]
    return None


def _find_key_by_purpose(keys: Sequence[ApiKey], purpose: str) -> ApiKey:
    """Return the only key whose purpose equals, or else contains, `purpose`. Raises NotFound, Conflict."""
    search_text = purpose.casefold()
    exact_matches = [key for key in keys if _get_key_display_name(key).casefold() == search_text]
    matches = exact_matches or [key for key in keys if search_text in _get_key_display_name(key).casefold()]
    if len(matches) == 1:
        return matches[0]
    names = ", ".join(quote(_get_key_display_name(key)) for key in keys)
    if len(exact_matches) > 1:
        raise Conflict(
            f"common.api_keys in config.yml has {len(exact_matches)} keys with the same 'purpose' field, '{purpose}': "
            "give each a different purpose, then run the command again"
        )
    if matches:
        raise Conflict(f"several API keys match: run 'acme-manager-server api-key NAME', where NAME is one of: {names}")
    raise NotFound(
        f"there is no API key for '{purpose}'. The existing keys are for: {names}. To create a new key, add --new"
    )


async def _store_key_rotation(
    config: Config,
    change: Callable[[ApiKeyReplacements], ApiKeyReplacements],
    remedy: str,
    command: str,
    action: str,
    subject: Ref | None = None,
) -> bool:
    """Apply a change to the key rotations in storage, which all nodes read.

    Returns False if no server has run yet, so that there is no node to inform. Raises Conflict if storage is
    unavailable or not converted yet.
    """
    from prometheus_client import CollectorRegistry

    from acme_manager.common.storage.keys import IDENTITY
    from acme_manager.common.storage.vault import open_vault
    from acme_manager.server.services.audit.outbox import AuditedCommand, audit_command
    from acme_manager.server.storage_upgrade.commands import require_converted_storage

    prefix = config.vault.certificate_prefix
    try:
        async with open_vault(config.vault, CollectorRegistry()) as storage:
            await require_converted_storage(storage, prefix)
            if (await storage.get(IDENTITY.build_path(prefix))).value is None:
                return False
            async with audit_command(config.vault, AuditedCommand(command, action, subject)):
                await ApiKeyRotationStore(storage, prefix).update_rotations(change)
            return True
    except Unavailable as error:
        raise Conflict(f"{error}{remedy}") from error


def generate_api_key() -> tuple[str, str]:
    """Return a new API key and its hash."""
    key = secrets.token_urlsafe(32)
    return key, hash_secret(key)


def add_api_key_to_config(config_text: str, key_hash: str, purpose: str, *, read_only: bool = False) -> str:
    """Return the configuration text with an additional API key. Raises InvalidRequest."""
    entry: dict[str, object] = {"hash": key_hash, "purpose": purpose}
    if read_only:
        entry["read_only"] = True
    return append_yaml_list_item(config_text, ("common", "api_keys"), entry)


def replace_key_hash_in_config(config_text: str, old_hash: str, new_hash: str) -> str:
    """Return the configuration text with every occurrence of `old_hash` replaced. Raises InvalidRequest."""
    changed = re.sub(rf"\b{old_hash}\b", new_hash, config_text, flags=re.IGNORECASE)
    if changed == config_text:
        message = "the key's hash was not found as plain text in config.yml: remove the key, then create one with --new"
        raise InvalidRequest(message, "common")
    return changed

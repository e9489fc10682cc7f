"""The flags of `backup`, `restore` and the `storage` commands, which also accept the settings of their server."""

from __future__ import annotations

import attrs

from acme_manager.common.cli.commands import ParsedCommandLine
from acme_manager.common.cli.goflags import exit_with_usage_error, find_argument_positions, parse_flags
from acme_manager.common.config.flag_types import flag
from acme_manager.common.config.flags import Flags

_SERVER_SETTING_PREFIXES = ("audit.", "check-", "cleanup.cert-", "log.", "ring.", "server.", "storage.")
_SERVER_SETTINGS = frozenset({"allow-unverified-plugins", "cleanup", "cleanup.interval"})


@attrs.frozen(kw_only=True, eq=False, repr=False)
class DryRunFlags(Flags):
    """The server's flags, and the preview of a command that changes data."""

    dry_run: bool = flag(
        "dry-run", False, "List what the command would write, overwrite or delete, and change nothing."
    )


def reject_flags_without_effect(invocation: ParsedCommandLine) -> None:
    """Exit with status 2 if a flag is neither the command's own, nor a setting of the server.

    Such a flag belongs to another command or mode, like `-cleanup.dry-run`, and the user relies on its effect.
    """
    own_flags = invocation.path[-1].shown_flags
    positions = find_argument_positions(invocation.declared_flags, invocation.words)
    flag_words = [word for position, word in enumerate(invocation.words) if position not in positions]
    for name in parse_flags(invocation.declared_flags, flag_words):
        if name not in own_flags and name not in _SERVER_SETTINGS and not name.startswith(_SERVER_SETTING_PREFIXES):
            preview = ". To preview the command, use -dry-run" if "dry-run" in own_flags else ""
            exit_with_usage_error(
                f"{invocation.title}: -{name} does not apply to this command: remove the flag{preview}"
            )

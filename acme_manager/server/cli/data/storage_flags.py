"""The flags of `backup`, `restore` and the `storage` commands, which also accept the settings of their server."""

from __future__ import annotations

import re
from pathlib import Path

import attrs

from acme_manager.common.cli.commands import ParsedCommandLine
from acme_manager.common.cli.goflags import exit_with_usage_error, find_argument_positions, parse_flags
from acme_manager.common.cli.server_user import STANDARD_STREAM
from acme_manager.common.config.flag_types import flag
from acme_manager.common.config.flags import Flags
from acme_manager.common.errors import make_flag_error
from acme_manager.common.installation.files import ServerInstallationPaths

_SERVER_SETTING_PREFIXES = ("audit.", "check-", "cleanup.cert-", "log.", "ring.", "server.", "storage.")
_SERIAL_PATTERN = re.compile(r"-?[0-9a-f][0-9a-f:]*", re.IGNORECASE)  # old CAs have issued negative numbers
_SERVER_SETTINGS = frozenset({"allow-unverified-plugins", "cleanup", "cleanup.interval"})


@attrs.frozen(kw_only=True, eq=False, repr=False)
class DryRunFlags(Flags):
    """The server's flags, and the preview of a command that changes data."""

    dry_run: bool = flag(
        "dry-run", False, "List what the command would write, overwrite or delete, and change nothing."
    )


@attrs.frozen(kw_only=True, eq=False, repr=False)
class CaImportFlags(DryRunFlags):
    """The flags of `storage ca-import`."""

    drop_revocations: str = flag(
        "drop-revocations",
        "",
        "Serial numbers (hex, comma-separated) that the new CRL may lack. Services accept these certificates again, "
        "unless they have expired.",
    )
    yes: bool = flag("yes", False, "Rotate the root of an existing built-in CA without asking.")

    def parse_confirmed_serials(self) -> set[int]:
        """Return the serial numbers in `--drop-revocations`. Raises ConfigInvalid."""
        serials = set()
        for text in self.drop_revocations.replace(",", " ").split():
            if not _SERIAL_PATTERN.fullmatch(text):
                raise make_flag_error("--drop-revocations", f"needs serial numbers in hex, such as 1FA0, not '{text}'")
            serials.add(int(text.replace(":", ""), 16))
        return serials


@attrs.frozen(kw_only=True, eq=False, repr=False)
class RestoreFlags(DryRunFlags):
    """The flags of `restore`."""

    backup_secret_file: str = flag(
        "backup.secret-file",
        "",
        "File with the storage secret from the time of the backup; - is standard input. Empty: use this node's "
        "secret, or ask on the terminal.",
    )
    backup_test_copy: bool = flag(
        "backup.test-copy", False, "Restore the server as a read-only test copy, which orders and sends nothing."
    )
    start: bool = flag("start", False, "Start the server's systemd service after the restore, without asking.")

    @property
    def installation_paths(self) -> ServerInstallationPaths:
        """The paths of the installation's existing or future files."""
        config = Path(self.config_path)
        config_path = str(config.absolute()) if config.exists() else self.config_path
        return ServerInstallationPaths.from_flags(config_path, self.env_config_path)

    def reject_conflicts(self, backup_file: Path) -> None:
        """Raise ConfigInvalid if a flag can't have its effect."""
        if self.backup_skip_safety_copy and not self.backup_replace:
            raise make_flag_error(
                "--backup.skip-safety-copy", "has no effect without --backup.replace: remove the flag"
            )
        if {backup_file, Path(self.backup_secret_file)} <= {STANDARD_STREAM, Path("/dev/stdin")}:
            raise make_flag_error("--backup.secret-file", "can't share standard input with the backup: name a file")
        if self.start and not self.installation_paths.has_systemd_service:
            raise make_flag_error(
                "--start", "needs the server's systemd service: remove the flag, and start the server after the restore"
            )


def reject_flags_without_effect(invocation: ParsedCommandLine) -> None:
    """Exit with status 2 if a flag is neither the command's own, nor a setting of the server.

    Such a flag belongs to another command or mode, like `--cleanup.dry-run`, and the user relies on its effect.
    """
    own_flags = invocation.path[-1].shown_flags
    positions = find_argument_positions(invocation.declared_flags, invocation.words)
    flag_words = [word for position, word in enumerate(invocation.words) if position not in positions]
    for name in parse_flags(invocation.declared_flags, flag_words):
        if name not in own_flags and name not in _SERVER_SETTINGS and not name.startswith(_SERVER_SETTING_PREFIXES):
            preview = ". To preview the command, use --dry-run" if "dry-run" in own_flags else ""
            exit_with_usage_error(
                f"{invocation.title}: --{name} does not apply to this command: remove the flag{preview}"
            )

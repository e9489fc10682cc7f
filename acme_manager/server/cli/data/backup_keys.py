"""The keys with which `restore` decrypts and authenticates a backup, and `acme-manager-server backup-key`."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import redirect_stdout
from pathlib import Path

import attrs

from acme_manager.common.cli.goflags import parse_flags_or_exit
from acme_manager.common.cli.prompts import parse_flag_value, prompt_until_valid, run_and_print_errors
from acme_manager.common.cli.server_user import STANDARD_STREAM, use_invoker_privileges
from acme_manager.common.config.embedded import SECRET_VARIABLE, EmbeddedConfig, StorageSecret
from acme_manager.common.config.flag_types import flag
from acme_manager.common.errors import make_flag_error
from acme_manager.common.util.files import read_text_file
from acme_manager.server.cli.data.storage_flags import RestoreFlags
from acme_manager.server.services.backup.encryption import Identity, parse_private_keys, unlock_key_file
from acme_manager.server.services.backup.secret_keys import derive_key_file

_SECRET_FLAG = "--backup.secret-file"  # noqa: S105 not a secret


@attrs.frozen(kw_only=True, eq=False, repr=False)
class BackupKeys:
    """The user's own unlocked key file, if any, and the storage secrets of which one must authenticate the backup."""

    own_key_file: bytes = b""
    secrets: Sequence[StorageSecret] = ()

    @property
    def key_file(self) -> bytes:
        """The content of an identity file that decrypts the backup."""
        return self.own_key_file or b"".join(map(derive_key_file, self.secrets))

    @property
    def identities(self) -> Sequence[Identity]:
        """The private keys in `key_file`."""
        return parse_private_keys(self.key_file)


def load_backup_keys(flags: RestoreFlags, embedded: EmbeddedConfig | None) -> BackupKeys:
    """Return the keys that the flags name, else this node's secrets, else a typed secret. Raises ConfigInvalid."""
    with use_invoker_privileges():
        own_key_file = _read_identity_file(flags)
        if flags.backup_secret_file:
            return BackupKeys(own_key_file=own_key_file, secrets=[read_storage_secret(flags.backup_secret_file)])
    if own_key_file:
        return BackupKeys(own_key_file=own_key_file)
    if embedded is not None and embedded.secret is not None:
        return BackupKeys(secrets=[secret for secret in (embedded.secret, embedded.previous_secret) if secret])
    if not sys.stdin.isatty():
        raise make_flag_error(
            _SECRET_FLAG,
            "is missing: set it to the file with the storage secret, or to - for standard input. If the backup was "
            "encrypted for your own backup key, set --backup.identity-file to the file with the private key",
        )
    return BackupKeys(secrets=[read_storage_secret("")])


def read_storage_secret(path: str) -> StorageSecret:
    """Read the secret from a file, or from standard input for `-`. Without a file, prompt. Raises ConfigInvalid."""
    if path and Path(path) != STANDARD_STREAM:
        return parse_flag_value(_SECRET_FLAG, _read_secret_file, path)
    if sys.stdin.isatty():
        question = "Storage secret of the server that made the backup (the content of its file storage.secret)"
        with redirect_stdout(sys.stderr):  # standard output may be a key file
            return prompt_until_valid(SECRET_VARIABLE, question, lambda text: _parse_secret(text.encode()))
    if not path:
        raise make_flag_error(
            _SECRET_FLAG, "is missing: set it to the file with the storage secret, or to - for standard input"
        )
    return parse_flag_value(_SECRET_FLAG, lambda _: _parse_secret(sys.stdin.buffer.read()), path)


def _read_secret_file(path: str) -> StorageSecret:
    try:
        return _parse_secret(Path(path).read_bytes())
    except OSError as error:  # the path is left out: the user may have passed the secret itself
        raise ValueError(f"must name a readable file that contains the storage secret: {error.strerror}") from None


def _parse_secret(content: bytes) -> StorageSecret:
    try:
        return StorageSecret.read(content)
    except ValueError:
        raise ValueError(
            "this is not a storage secret, which has 44 characters and ends with '='. Use the content of the file "
            "storage.secret, not the API key"
        ) from None


def _read_identity_file(flags: RestoreFlags) -> bytes:
    """Return the unlocked content of the identity file, if there is one. The file may be a pipe, so it is read once."""
    if not flags.backup_identity_file:
        if flags.backup_passphrase_file:
            raise make_flag_error("--backup.passphrase-file", "needs --backup.identity-file: set that flag too")
        return b""
    passphrase = ""
    if flags.backup_passphrase_file:
        passphrase = parse_flag_value(
            "--backup.passphrase-file",
            lambda path: read_text_file(Path(path)).rstrip("\r\n"),
            flags.backup_passphrase_file,
        )

    def load_key_file(path: str) -> bytes:
        content = unlock_key_file(Path(path).read_bytes(), passphrase)
        parse_private_keys(content)
        return content

    return parse_flag_value("--backup.identity-file", load_key_file, flags.backup_identity_file)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class BackupKeyFlags:
    """The flags of `backup-key`."""

    secret_file: str = flag(
        "backup.secret-file", "", "File with the storage secret; - is standard input. Empty: ask on the terminal."
    )


def main(words: Sequence[str]) -> int:
    """Run `backup-key`, and return its exit code."""
    flags = parse_flags_or_exit(BackupKeyFlags, "acme-manager-server backup-key", words)

    def print_key() -> int:
        print(derive_key_file(read_storage_secret(flags.secret_file)).decode(), end="")
        return 0

    return run_and_print_errors(print_key)

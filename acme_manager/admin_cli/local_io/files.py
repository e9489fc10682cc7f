"""Reads input files and secrets, and writes files atomically."""

from __future__ import annotations

import hashlib
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import click

from acme_manager.admin_cli.local_io.overwriting import KEEP_ALL_SECRETS, OverwriteRule, check_overwrite
from acme_manager.admin_cli.messages.errors import CliError, InvalidInput
from acme_manager.admin_cli.messages.text import escape_control_characters
from acme_manager.common.portable.atomic_files import AtomicWriter
from acme_manager.common.portable.text_files import TextEncodingError, decode_text

STANDARD_STREAM = "-"
MAX_INPUT_BYTES = 16 * 1024 * 1024
_WORKBOOK_SIGNATURES = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")  # XLSX and ODS; XLS


def read_input_file(name: str) -> bytes:
    """Return the content of a file, or of standard input if the name is `-`. Raises InvalidInput."""
    try:
        if name == STANDARD_STREAM:
            if sys.stdin.isatty():
                end_key = "Ctrl+Z and Enter" if os.name == "nt" else "Ctrl+D"
                click.echo(f"Paste the content, and then press {end_key} on a new line.", err=True)
            content = sys.stdin.buffer.read(MAX_INPUT_BYTES + 1)
        else:
            with Path(name).open("rb") as file:
                content = file.read(MAX_INPUT_BYTES + 1)
    except OSError as error:
        raise InvalidInput(f"can't read {name}: {error.strerror}") from None
    if len(content) > MAX_INPUT_BYTES:
        raise InvalidInput(f"can't read {name}: the file is larger than {MAX_INPUT_BYTES // 2**20} MiB")
    return content


def read_text_file(name: str) -> str:
    """Return the text in a file or standard input: UTF-8, or UTF-16 as PowerShell writes it. Raises InvalidInput."""
    try:
        return decode_text(read_input_file(name))
    except TextEncodingError as error:
        raise InvalidInput(f"can't read {name}: the file is {error}") from None


def read_csv_file(name: str) -> str:
    """Like `read_text_file`, with advice for the users of spreadsheets."""
    content = read_input_file(name)
    if content.startswith(_WORKBOOK_SIGNATURES):
        raise InvalidInput(f"can't read {name}: the file is a workbook or an archive", "Save the sheet as a CSV file.")
    try:
        return decode_text(content)
    except TextEncodingError as error:
        raise InvalidInput(
            f"can't read {name}: the file is {error}", "In Excel, choose the type 'CSV UTF-8'."
        ) from None


def read_pem_blocks(file_name: str, label: str, *, needs_order: bool = False) -> list[str]:
    """Return a file's objects of one kind as PEM. Anything else in the file, such as a private key, is never sent."""
    from acme_manager.common.portable.pki_blocks import EncodedPkiFile, PkiFileError

    file = EncodedPkiFile(read_input_file(file_name), name=file_name)
    try:
        blocks = file.require_pem_blocks(label, needs_order=needs_order)
    except PkiFileError as error:
        raise InvalidInput(f"{file_name} {error}") from None
    return [block.strip() for block in blocks]


def read_multiline_secret(file_name: str, field: str) -> str:
    """Return the secret for a field. Raises InvalidInput without the file's name, which may be the secret itself."""
    try:
        secret = read_text_file(file_name).strip()
    except InvalidInput:
        raise InvalidInput(
            f"can't read the file for {field}", "Give the name of a text file with the secret."
        ) from None
    if not secret:
        raise InvalidInput(f"the file for {field} is empty")
    return secret


class EmptySecret(InvalidInput):
    """A file or standard input contains no secret."""


def read_secret_file(name: str) -> str:
    """Return the only line in a file or standard input. Raises InvalidInput, which never quotes the content."""
    text = read_text_file(name)
    lines = text.strip().splitlines()
    if len(lines) != 1:
        source = "standard input" if name == STANDARD_STREAM else name
        error_type = InvalidInput if lines else EmptySecret
        raise error_type(f"{source} must contain exactly one line with the secret, but has {len(lines)} lines")
    return trim_secret(text)


def trim_secret(text: str) -> str:
    """Remove the whitespace around a secret. Warn unless that is only the line end: other programs keep the rest."""
    secret = text.strip()
    if secret != text.rstrip("\r\n"):
        click.echo("Warning: the password or secret is used without the whitespace at its start and end.", err=True)
    return secret


@contextmanager
def prepare_file(
    path: Path, *, private: bool, rule: OverwriteRule = KEEP_ALL_SECRETS
) -> Iterator[Callable[[bytes | Iterable[bytes]], None]]:
    """Yield a function that replaces a file atomically. Raises InvalidInput at once if the file can't be written.

    Enter this block before a request whose response can't be fetched again, such as a new token. Only the user can read
    a `private` file. On Windows, the file inherits the permissions of its folder instead. `rule` says which
    existing files are refused, and which are backed up.
    """
    if path.is_dir():
        raise InvalidInput(f"can't write {path}: it is a folder", "Give the name of a file.")
    check_overwrite(path, rule)
    is_device_or_pipe = path.exists() and not path.is_file()  # such as /dev/stdout, which must not be replaced
    try:
        writer = None if is_device_or_pipe else AtomicWriter(path.resolve(), mode=0o600 if private else 0o666)
        file = path.open("wb") if writer is None else writer.file
    except OSError as error:
        raise InvalidInput(f"can't write {path}: {error.strerror}") from None

    def write(content: bytes | Iterable[bytes]) -> None:
        try:
            file.writelines([content] if isinstance(content, bytes) else content)
            if writer is None:
                file.close()
            else:
                _back_up_if_needed(path, rule)
                writer.commit()
        except OSError as error:
            raise CliError(f"can't write {path}: {error.strerror}") from None

    try:
        yield write
    finally:
        if writer is not None:
            writer.close()
        with suppress(OSError):  # `write` has reported a failure
            file.close()


def _back_up_if_needed(path: Path, rule: OverwriteRule) -> None:
    """Copy a file whose content would be lost, and say so. The file is read again, since a request may take long.

    The backup is hidden, so a shell's `*` skips it, and keeps its extension, so `*.key` in `.gitignore` matches it. Its
    name depends on the content, so a repeated command neither adds nor replaces a backup.
    """
    inspected = check_overwrite(path, rule)
    loss = rule.describe_loss(inspected) if inspected and rule.describe_loss else ""
    if not loss:
        return
    target = path.resolve()
    content = target.read_bytes()
    backup = target.with_name(f".backup-{hashlib.sha256(content).hexdigest()[:12]}-{target.name}")
    if not backup.is_file() or backup.read_bytes() != content:
        write_file(backup, content, private=True)
    warning = f"Warning: {path} contained {loss}. The old file is kept as {backup}. Delete that backup if not needed."
    click.echo(escape_control_characters(warning), err=True)


def write_file(
    path: Path, content: bytes | Iterable[bytes], *, private: bool, rule: OverwriteRule = KEEP_ALL_SECRETS
) -> None:
    """Replace a file atomically. See `prepare_file`."""
    with prepare_file(path, private=private, rule=rule) as write:
        write(content)

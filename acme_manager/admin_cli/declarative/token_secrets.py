"""Hands the secret of a new token to the user. The server returns a secret only once."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import quote

from acme_manager.admin_cli.declarative.changes import Change
from acme_manager.admin_cli.local_io.files import prepare_file
from acme_manager.admin_cli.local_io.output import print_note
from acme_manager.admin_cli.local_io.overwriting import build_token_rule
from acme_manager.admin_cli.messages.errors import CliError, InvalidInput

SecretWriter = Callable[[str], Path | None]
"""Writes a secret and returns its file. Returns None if the secret is not in a file, and has to be printed."""


class TokenDirectory:
    """The directory of `--token-dir`, with a file `OWNER/NAME` for each new secret.

    Without a path, nothing is saved.
    """

    def __init__(self, path: Path | None) -> None:
        self._path = path

    def check_writable(self, changes: Iterable[Change]) -> None:
        """Create the directories for these changes. Raises InvalidInput if a token's file can't be written."""
        for change in changes:
            with self.prepare_writer(change):
                continue

    @contextmanager
    def prepare_writer(self, change: Change) -> Iterator[SecretWriter]:
        """Yield the writer for a token's secret. Raises InvalidInput at once if the file can't be created."""
        if self._path is None:
            yield lambda _secret: None
            return
        owner_directory = self._path / quote(change.settings["owner"], safe="@ ")
        try:
            self._path.mkdir(mode=0o700, parents=True, exist_ok=True)
            owner_directory.mkdir(mode=0o700, exist_ok=True)
        except OSError as error:
            raise InvalidInput(
                f"can't create the directory {error.filename}: {error.strerror}", "Choose another --token-dir."
            ) from None
        file: Path = owner_directory / change.settings["name"]
        token_id = change.existing.record["id"] if change.existing else None
        with prepare_file(file, private=True, rule=build_token_rule(token_id)) as write:

            def write_secret(secret: str) -> Path | None:
                try:
                    write(f"{secret}\n".encode())
                except CliError as error:
                    print_note(f"Warning: {error.message}. The secret is printed instead.", "yellow")
                    return None
                return file

            yield write_secret

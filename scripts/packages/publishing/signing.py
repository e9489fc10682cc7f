"""Gives gpg the signing key from the environment, for the duration of one step."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from scripts.packages.publishing.programs import PublishError, run_program

KEY_VARIABLE = "SIGNING_KEY"


@contextmanager
def import_signing_key() -> Iterator[str | None]:
    """Move the key from the environment into a temporary keyring, and yield its fingerprint, or None without a key.

    Programs that start in the block use that keyring. Raises PublishError if the key can't sign.
    """
    armored_key = os.environ.pop(KEY_VARIABLE, "")
    if not armored_key.strip():
        yield None
        return
    with TemporaryDirectory() as keyring:
        # Without this setting, a key with a passphrase would make gpg wait for a person.
        Path(keyring, "gpg.conf").write_text("pinentry-mode error\n")
        os.environ["GNUPGHOME"] = keyring
        try:
            yield _import_key(armored_key)
        finally:
            run_program("gpgconf", "--kill", "gpg-agent")
            del os.environ["GNUPGHOME"]


def _import_key(armored_key: str) -> str:
    advice = f"{KEY_VARIABLE} must be the output of `gpg --armor --export-secret-keys` for one key without a passphrase"
    try:
        run_program("gpg", "--batch", "--import", stdin=armored_key)
    except PublishError:  # gpg's message can quote lines of a damaged key
        raise PublishError(f"gpg can't import the signing key. {advice}") from None
    listing = run_program("gpg", "--batch", "--with-colons", "--list-secret-keys")
    fingerprints: list[str] = re.findall(r"(?m)^sec:.*\nfpr:+(\w+):", listing)
    if len(fingerprints) != 1:
        raise PublishError(f"found {len(fingerprints)} private keys. {advice}")
    try:
        run_program("gpg", "--batch", "--armor", f"--local-user={fingerprints[0]}", "--detach-sign")
    except PublishError as error:
        raise PublishError(f"the key can't sign: {error}\n{advice}, and the key must not have expired") from None
    return fingerprints[0]

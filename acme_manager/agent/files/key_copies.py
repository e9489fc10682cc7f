"""Keep the stored copies of a private key as protected as the file that services read.

The agent keeps earlier versions for rollback, and they often hold the key that is still in use. A change of mode,
owner, group or ACL must therefore reach them too, whether it comes from the configuration or was made manually.

Everything here blocks: call it in a thread.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import structlog
from msgspec.structs import replace

from acme_manager.agent.files.formats import HOLD_A_KEY
from acme_manager.agent.files.install import installed, is_interrupted, is_ours, keeps_rights, version_numbers
from acme_manager.agent.files.layout import Paths
from acme_manager.agent.files.permissions import give_rights, read_rights, remove_acl

_log = structlog.get_logger(__name__)


def align_stored_copies(paths: Paths) -> None:
    """Give the files of all stored versions the access rights of the installed files. Failures are logged."""
    try:
        for copy in _stored_copies(paths):
            reference = _model_for(paths, copy)
            if reference is not None:
                _copy_rights(paths, reference, copy)
    except FileNotFoundError:
        return  # another agent that shares the folder is replacing versions, and aligns them afterwards
    except OSError as error:
        _log.warning(
            "the owner and mode of a saved copy of a private key could not be updated: give the file in the path "
            "field the same owner and mode as the current private key file, or delete the copy",
            path=str(error.filename or paths.versions),
            err=error.strerror,
        )


def _stored_copies(paths: Paths) -> Iterator[Path]:
    """Yield the files in version folders that no public name links to."""
    if is_interrupted(paths):
        return
    linked_version = None if paths.plain else installed(paths)
    for number in version_numbers(paths):
        if number != linked_version:
            yield from (paths.versions / str(number)).iterdir()


def _model_for(paths: Paths, copy: Path) -> Path | None:
    """Return the installed file whose rights a stored copy must have, or None to leave the copy alone.

    A copy without an installed counterpart, such as a format that is no longer configured, follows the key file.
    """
    counterpart = paths.key.with_name(copy.name)
    if counterpart.is_file() and is_ours(paths, counterpart):
        return counterpart
    public_formats = [path for kind, path in paths.formats.items() if kind not in HOLD_A_KEY]
    if counterpart in {paths.certificate, paths.chain, *public_formats}:
        return None
    return paths.key if is_ours(paths, paths.key) else None


def _copy_rights(paths: Paths, model: Path, copy: Path) -> None:
    current = read_rights(copy)
    desired = replace(read_rights(model), label=current.label)
    if current == desired or not keeps_rights(paths):
        return
    descriptor = os.open(copy, os.O_RDONLY | os.O_NOFOLLOW)
    try:
        os.fchmod(descriptor, 0o600)  # so that nobody gains access between the following steps
        remove_acl(descriptor)
        give_rights(descriptor, desired)
    finally:
        os.close(descriptor)

"""What both programs do with an error that ends them: systemd must know more than others, and may hide files."""

from __future__ import annotations

import errno
import os
import sys
import traceback
from collections.abc import Mapping, Sequence
from typing import Any, BinaryIO

from acme_manager.cli.start import INTERRUPTED, reader_is_gone
from acme_manager.errors import AcmeManagerError, ConfigInvalid
from acme_manager.observability import logs
from acme_manager.util.concurrency import leaves
from acme_manager.util.files import user_name
from acme_manager.util.systemd import Systemd

CONFIGURATION = 78  # EX_CONFIG in sysexits.h; the units list it in RestartPreventExitStatus


def wants_sentences(log_format: str, log_stream: BinaryIO) -> bool:
    """Return True if the log goes to a terminal, and the user has not asked for JSON."""
    return log_format != "json" and log_stream.isatty()


def report(log: Any, error: BaseException, *, sentences: bool = False) -> int:
    """Log why a program ends, and return its exit code. Only unexpected errors get a traceback.

    With `sentences`, the reason is printed to stderr for a person instead.

    No error is that people have interrupted it, or read enough of its output. The code is 78 for systemd if another
    start would fail as well, since a file has to be corrected first. What the command line names may come with time: an
    address of this host, a free port.
    """
    found = leaves(error)
    if any(isinstance(one, KeyboardInterrupt) for one in found):
        return INTERRUPTED
    if any(isinstance(one, BrokenPipeError) for one in found) and reader_is_gone():
        return 0
    for one in found:
        if isinstance(one, SystemExit):
            raise one
    invalid = [leaf for leaf in found if isinstance(leaf, ConfigInvalid)]
    others = [leaf for leaf in found if not isinstance(leaf, ConfigInvalid)]
    unexpected = None if all(isinstance(leaf, AcmeManagerError | OSError) for leaf in others) else error
    messages = list(dict.fromkeys(map(_said, others)))
    if sentences:
        _print_errors(invalid, messages, unexpected)
    else:
        for leaf in invalid:
            logs.log_complaints(log, leaf)
        if messages:
            details = {"exc_info": unexpected} if unexpected else {}
            log.error("exiting because of an error", err="; ".join(messages), **details)
    lasting = all(isinstance(one, ConfigInvalid) and one.in_file for one in found)
    return CONFIGURATION if lasting and Systemd() else 1


def _print_errors(invalid: Sequence[ConfigInvalid], messages: Sequence[str], unexpected: BaseException | None) -> None:
    if unexpected:
        traceback.print_exception(unexpected)
    for error in invalid:
        for complaint in error.complaints:
            in_file = f" in {error.source}" if error.in_file and complaint.where != error.source else ""
            print(f"Error{in_file}: {complaint}", file=sys.stderr)
    for message in messages:
        print(f"Error: {message}", file=sys.stderr)


def _said(error: BaseException) -> str:
    """Return an error's message; those that are not ours need their type to be understood, or who may not do that."""
    if isinstance(error, PermissionError) and error.filename:
        return f"{error.filename}: {error.strerror} for {user_name(os.geteuid())}"
    return str(error) if isinstance(error, AcmeManagerError) else f"{type(error).__name__}: {error}"


def may_be_hidden(error: ConfigInvalid, environ: Mapping[str, str]) -> bool:
    """Return whether this is only about files that systemd may hide: what `ExecReload=` runs sees no credentials."""
    credentials = environ.get("CREDENTIALS_DIRECTORY", "")
    seen = not credentials or os.path.exists(credentials)  # noqa: PTH110 Path raises an error if it may not look
    reasons = os.strerror(errno.ENOENT), os.strerror(errno.EACCES)
    return not seen and all(one.message.partition(" (line ")[0].endswith(reasons) for one in error.complaints)

"""Reports fatal errors of both programs and chooses the exit code.

systemd is a special case: it needs an exit code for errors that a restart can't fix, and it may hide credential files.
"""

from __future__ import annotations

import errno
import os
import sys
import traceback
from collections.abc import Mapping, Sequence
from typing import Any, BinaryIO

from acme_manager.common.cli.start import EXIT_INTERRUPTED, discard_stdout_if_closed
from acme_manager.common.errors import AcmeManagerError, ConfigInvalid
from acme_manager.common.observability import logs
from acme_manager.common.util.concurrency import flatten_exception_group
from acme_manager.common.util.files import get_user_name
from acme_manager.common.util.systemd import SystemdNotifier

EXIT_CONFIG_INVALID = 78  # EX_CONFIG in sysexits.h; the units list it in RestartPreventExitStatus


def should_log_plain_text(log_format: str, log_stream: BinaryIO) -> bool:
    """Return True if the log goes to a terminal, and the user has not asked for JSON."""
    return log_format != "json" and log_stream.isatty()


def report_fatal_error(log: Any, error: BaseException, *, plain_text: bool = False) -> int:
    """Log the error that ends the program, and return the exit code. Only unexpected errors get a traceback.

    With `plain_text`, the error is printed to stderr instead of logged. An interrupt or a closed stdout pipe is not
    reported as an error.

    Under systemd, the exit code is 78 if a file must be corrected first, because a restart would fail as well. Errors
    in flags don't count: an address of this host or a free port may become available later.
    """
    errors = flatten_exception_group(error)
    if any(isinstance(leaf, KeyboardInterrupt) for leaf in errors):
        return EXIT_INTERRUPTED
    if any(isinstance(leaf, BrokenPipeError) for leaf in errors) and discard_stdout_if_closed():
        return 0
    for leaf in errors:
        if isinstance(leaf, SystemExit):
            raise leaf
    config_errors = [leaf for leaf in errors if isinstance(leaf, ConfigInvalid)]
    other_errors = [leaf for leaf in errors if not isinstance(leaf, ConfigInvalid)]
    unexpected = None if all(isinstance(leaf, AcmeManagerError | OSError) for leaf in other_errors) else error
    messages = list(dict.fromkeys(map(_format_error_message, other_errors)))
    if plain_text:
        _print_errors_to_stderr(config_errors, messages, unexpected)
    else:
        for leaf in config_errors:
            logs.log_config_errors(log, leaf)
        if messages:
            details = {"exc_info": unexpected} if unexpected else {}
            log.error("exiting because of an error", err="; ".join(messages), **details)
    is_permanent = all(isinstance(leaf, ConfigInvalid) and leaf.is_in_file for leaf in errors)
    return EXIT_CONFIG_INVALID if is_permanent and SystemdNotifier() else 1


def _print_errors_to_stderr(
    config_errors: Sequence[ConfigInvalid], messages: Sequence[str], unexpected: BaseException | None
) -> None:
    if unexpected:
        traceback.print_exception(unexpected)
    for error in config_errors:
        for validation_error in error.validation_errors:
            in_file = f" in {error.source}" if error.is_in_file and validation_error.where != error.source else ""
            print(f"Error{in_file}: {validation_error}", file=sys.stderr)
    for message in messages:
        print(f"Error: {message}", file=sys.stderr)


def _format_error_message(error: BaseException) -> str:
    """Return an error's message. Add the user to a permission error, and the type to any other foreign exception."""
    if isinstance(error, PermissionError) and error.filename:
        return f"{error.filename}: {error.strerror} for {get_user_name(os.geteuid())}"
    return str(error) if isinstance(error, AcmeManagerError) else f"{type(error).__name__}: {error}"


def is_caused_by_hidden_credentials(error: ConfigInvalid, environ: Mapping[str, str]) -> bool:
    """Return True if all errors are about files that systemd may hide: `ExecReload=` commands see no credentials."""
    credentials_dir = environ.get("CREDENTIALS_DIRECTORY", "")
    is_visible = not credentials_dir or os.path.exists(credentials_dir)  # noqa: PTH110 Path.exists raises PermissionError
    reasons = os.strerror(errno.ENOENT), os.strerror(errno.EACCES)
    return not is_visible and all(
        validation_error.message.partition(" (line ")[0].endswith(reasons)
        for validation_error in error.validation_errors
    )

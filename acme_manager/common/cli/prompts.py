"""Helpers for interactive commands: terminal prompts and plain-text error output."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from getpass import getpass
from pathlib import Path
from typing import TextIO, TypeVar

import attrs

from acme_manager.common.cli.output_file import API_KEY, parse_output_path, require_replaceable_output
from acme_manager.common.cli.start import EXIT_INTERRUPTED
from acme_manager.common.config import dotenv
from acme_manager.common.config.flag_types import flag
from acme_manager.common.errors import AcmeManagerError, ConfigInvalid, InputRejected, InvalidRequest, make_flag_error
from acme_manager.common.installation.files import InstallationFlags
from acme_manager.common.installation.secret_files import list_referenced_secret_files
from acme_manager.common.observability import logs
from acme_manager.common.util.concurrency import flatten_exception_group
from acme_manager.common.util.files import describe_error_without_errno, describe_read_error, open_for_atomic_replace

T = TypeVar("T")
_SECRET_NAME_PATTERN = re.compile(r"TOKEN|SECRET|PASS|KEY|HMAC|CREDENTIAL|OTP|HEARTBEAT_URL")
_NON_SECRET_NAME_PATTERN = re.compile(r"TSIG_KEY$|(?<!SECRET)(?<!HEARTBEAT)_(ID|URL|ENDPOINT|FILE|PATH|ALGORITHM)$")


def is_secret_variable(variable: str) -> bool:
    """Return True if a variable's name suggests a secret, whose value must not be echoed while it is typed."""
    return bool(_SECRET_NAME_PATTERN.search(variable)) and not _NON_SECRET_NAME_PATTERN.search(variable)


@attrs.frozen(kw_only=True)
class SettingPrompter:
    """Prompts for the settings that the command line lacks.

    `variables` provides answers in advance, mostly secrets. Without a terminal, a missing answer is an error that names
    the flag or the variable.
    """

    variables: Mapping[str, str] = attrs.field(factory=dict, repr=False)
    is_interactive: bool = attrs.field(factory=lambda: sys.stdin.isatty())  # noqa: PLW0108 sys.stdin may be replaced

    def ask_setting(
        self, name: str, question: str, parse: Callable[[str], T], *, answer: str = "", default: str | None = None
    ) -> T:
        """Return a setting from its flag, a variable, a prompt or the default, converted by `parse`.

        `name` is the flag, or the variable of a secret. `answer` is the flag's value. Without a `default`, an answer is
        required.
        """
        answer = answer or self.variables.get(name, "")
        if answer:
            return parse_flag_value(name, parse, answer)
        if self.is_interactive:
            return prompt_until_valid(name, question, parse, default)
        if default is None:
            raise make_flag_error(name, f"is missing: set {name}=VALUE to answer this question: {question}")
        return parse_flag_value(name, parse, default)


def prompt_until_valid(
    name: str, question: str, parse: Callable[[str], T], default: str | None = None, *, hidden: bool = False
) -> T:
    """Prompt on the terminal until `parse` accepts the answer. Secret variables are always `hidden`."""
    hidden = hidden or is_secret_variable(name)
    if hidden:
        hint = "(not shown) "
    elif default:
        hint = f"[{default}] "
    else:
        hint = ""
    read_line = getpass if hidden else input
    print(f"\n{question}")
    while True:
        text = read_line(f"{hint}> ").strip()
        try:
            if not text and default is None:
                raise ValueError("an answer is required")
            return parse(text or default or "")
        except (AcmeManagerError, ValueError, OSError) as error:
            print(describe_error_without_errno(error))


def parse_yes_or_no(text: str) -> bool:
    """Return True for yes and False for no. Raises ValueError for any other answer."""
    if text.lower() not in {"y", "yes", "n", "no"}:
        raise ValueError("must be yes or no")
    return text.lower()[0] == "y"


def parse_flag_value(name: str, parse: Callable[[str], T], value: str) -> T:
    """Return `parse(value)`. If that fails, raise ConfigInvalid with the name of the flag or variable."""
    try:
        return parse(value)
    except (ValueError, OSError, InputRejected) as error:
        raise make_flag_error(name, describe_error_without_errno(error)) from None


def run_and_print_errors(command: Callable[[], int]) -> int:
    """Run a command and return its exit code. Print expected errors as plain text on stderr."""
    logs.configure_logging("error", "logfmt", sys.stderr.buffer)
    try:
        return command()
    except (KeyboardInterrupt, EOFError):
        print("\nStopped.", file=sys.stderr)
        return EXIT_INTERRUPTED
    except (AcmeManagerError, OSError, BaseExceptionGroup) as error:
        errors = flatten_exception_group(error)
        if not all(isinstance(leaf, AcmeManagerError | OSError) for leaf in errors):
            raise
        sys.stdout.flush()  # in a log of both streams, the error has to come last
        for leaf in errors:
            messages: Sequence[object] = leaf.validation_errors if isinstance(leaf, InvalidRequest) else [leaf]
            if isinstance(leaf, ConfigInvalid):
                messages = [leaf.error_lines]
            if isinstance(leaf, OSError):
                messages = [describe_error_without_errno(leaf)]
            print(*map(str, messages), sep="\n", file=sys.stderr)
        return 1


def load_environment_with_file(file: str) -> dict[str, str]:
    """Return the process environment, overridden by the variables in `file`.

    The file `-` is standard input. Raises ConfigInvalid.
    """
    if not file:
        return dict(os.environ)
    try:
        file_variables = dotenv.parse_dotenv(sys.stdin.read()) if file == "-" else dotenv.read_dotenv(Path(file))
        return {**os.environ, **file_variables}
    except OSError as error:
        raise make_flag_error("--variables", f"{file} {describe_read_error(error)}") from None
    except ValueError as error:
        raise make_flag_error("--variables", f"{file}: {error}") from None


def choose_message_stream(output_file: Path) -> TextIO:
    """Return the stream for messages about an output file: stderr if the file is stdout, otherwise stdout."""
    return sys.stderr if str(output_file) in {"/dev/stdout", "/dev/fd/1", "/proc/self/fd/1"} else sys.stdout


@attrs.frozen(kw_only=True, eq=False, repr=False)
class NewKeyFlags(InstallationFlags):
    """The flags of commands that create an API key."""

    api_key_file: str = flag(
        "api-key-file",
        "",
        "Write the new API key to this file (mode 0600) instead of printing it, to keep it out of logs.",
    )

    def require_replaceable_key_file(self) -> None:
        """Raise ConfigInvalid or Conflict if the new key would replace anything but an earlier API key."""
        if not self.api_key_file:
            return
        file = parse_output_path(self.api_key_file)
        places = self.installation_paths
        own_files = (places.config, places.env, places.storage_secret_file, *list_referenced_secret_files(places))
        if file.resolve() in {own_file.resolve() for own_file in own_files}:
            raise make_flag_error("--api-key-file", f"{file} is part of the server's configuration: name another file")
        require_replaceable_output(file, API_KEY)


@contextmanager
def reveal_api_key_on_success(key: str, label: str, key_file: str) -> Iterator[None]:
    """Print an API key, or write it to `key_file`, after the block has made the key valid.

    The file is opened before the block runs, so that an unwritable file can't lose the key. A file keeps the key out of
    logs that capture a command's output, such as the log of cloud-init.
    """
    path = Path(key_file)
    if not key_file:
        yield
        print(f"\n{label} follows. Save it, because it is shown only now:\n\n    {key}")
    elif key_file.startswith("/dev/") or (path.exists() and not path.is_file()):
        # With a device or a pipe, the key stays off the disk.
        with path.open("a") as stream:
            yield
            stream.write(f"{key}\n")
    else:
        with open_for_atomic_replace(path) as output:
            output.write(f"{key}\n".encode())
            output.flush()
            os.fsync(output.fileno())
            yield
        print(f"\n{label} is in {key_file}.")

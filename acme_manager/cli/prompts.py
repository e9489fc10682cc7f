"""Commands that talk to people: questions at a terminal, and errors as sentences."""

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

from acme_manager.cli.start import INTERRUPTED
from acme_manager.config import dotenv
from acme_manager.config.flag_types import flag
from acme_manager.errors import AcmeManagerError, ConfigInvalid, InvalidRequest, Rejected, wrong_flag
from acme_manager.observability import logs
from acme_manager.setup.files import InstallationFlags
from acme_manager.util.concurrency import leaves
from acme_manager.util.files import replacement

T = TypeVar("T")
_SECRET = re.compile(r"TOKEN|SECRET|PASS|KEY|HMAC|CREDENTIAL|OTP")
_HARMLESS = re.compile(r"TSIG_KEY$|(?<!SECRET)_(ID|URL|ENDPOINT|FILE|PATH|ALGORITHM)$")


def is_secret(variable: str) -> bool:
    """Return whether the value of a variable should not be seen while it is typed, going by its name."""
    return bool(_SECRET.search(variable)) and not _HARMLESS.search(variable)


@attrs.frozen(kw_only=True)
class Dialogue:
    """Asks for what the command line lacks. `given` are variables with answers, mostly secrets.

    Without a terminal, a missing answer is an error that names the flag or the variable.
    """

    given: Mapping[str, str] = attrs.field(factory=dict, repr=False)
    at_terminal: bool = attrs.field(factory=lambda: sys.stdin.isatty())  # noqa: PLW0108 the one of that moment

    def ask(
        self, name: str, question: str, read: Callable[[str], T], *, answer: str = "", default: str | None = None
    ) -> T:
        """Return the answer, as `read` understands it. `name` is a flag, or the variable of a secret.

        `answer` is the flag's value. Without a `default`, an answer is needed.
        """
        if answer := answer or self.given.get(name, ""):
            return checked(name, read, answer)
        if self.at_terminal:
            return prompt(name, question, read, default)
        if default is None:
            raise wrong_flag(name, f"is missing: set {name}=VALUE to answer this question: {question}")
        return checked(name, read, default)


def prompt(name: str, question: str, read: Callable[[str], T], default: str | None = None) -> T:
    """Ask at a terminal until `read` accepts the answer. The answer to a question about a secret does not show."""
    hint = "(not shown) " if is_secret(name) else f"[{default}] " if default else ""
    print(f"\n{question}")
    while True:
        text = (getpass if is_secret(name) else input)(f"{hint}> ").strip()
        try:
            if not text and default is None:
                raise ValueError("an answer is required")
            return read(text or default or "")
        except (AcmeManagerError, ValueError) as error:
            print(error)


def yes_or_no(text: str) -> bool:
    """Read the answer to a question that has no other. Raises ValueError."""
    if text.lower() not in {"y", "yes", "n", "no"}:
        raise ValueError("must be yes or no")
    return text.lower()[0] == "y"


def checked(name: str, read: Callable[[str], T], answer: str) -> T:
    """Return what `read` makes of an answer. Raises ConfigInvalid, which names the flag or the variable."""
    try:
        return read(answer)
    except (ValueError, OSError, Rejected) as error:
        raise wrong_flag(name, str(error)) from None


def talk(work: Callable[[], int]) -> int:
    """Do a command's work, and return its exit code. What goes wrong is said in a sentence."""
    logs.configure("error", "logfmt", sys.stderr.buffer)
    try:
        return work()
    except (KeyboardInterrupt, EOFError):
        print("\nStopped.", file=sys.stderr)
        return INTERRUPTED
    except (AcmeManagerError, OSError, BaseExceptionGroup) as error:
        found = leaves(error)
        if not all(isinstance(leaf, AcmeManagerError | OSError) for leaf in found):
            raise
        for leaf in found:
            several: Sequence[object] = leaf.complaints if isinstance(leaf, InvalidRequest) else [leaf]
            if isinstance(leaf, ConfigInvalid):
                several = [leaf.lines]
            if isinstance(leaf, OSError) and leaf.filename:
                several = [f"{leaf.filename}: {leaf.strerror}"]
            print(*map(str, several), sep="\n", file=sys.stderr)
        return 1


def environment(file: str) -> dict[str, str]:
    """Return the variables of the process, and those of a file; `-` is standard input. Raises ConfigInvalid."""
    if not file:
        return dict(os.environ)
    try:
        found = dotenv.parse(sys.stdin.read()) if file == "-" else dotenv.read(Path(file))
        return {**os.environ, **found}
    except (OSError, ValueError) as error:
        raise wrong_flag("-variables", f"{file}: {error}") from None


def beside(file: Path) -> TextIO:
    """Return where to say something about a file that has just been written: not in it, if that is our output."""
    return sys.stderr if str(file) in {"/dev/stdout", "/dev/fd/1", "/proc/self/fd/1"} else sys.stdout


@attrs.frozen(kw_only=True, eq=False, repr=False)
class NewKeyFlags(InstallationFlags):
    """Those of a command that also makes an API key."""

    api_key_file: str = flag(
        "api-key-file",
        "",
        "Write the new API key to this file (mode 0600) instead of printing it, to keep it out of logs.",
    )


@contextmanager
def handing_out(key: str, whose: str, file: str) -> Iterator[None]:
    """Show a key once the block has made it valid. Or write it to a file, which has to be possible before.

    The log of whoever runs a command often has its output: that of cloud-init, for instance.
    """
    path = Path(file)
    if not file:
        yield
        print(f"\n{whose} follows. Save it, because it is shown only now:\n\n    {key}")
    elif file.startswith("/dev/") or (path.exists() and not path.is_file()):  # directly: the key is on no disk then
        with path.open("a") as opened:
            yield
            opened.write(f"{key}\n")
    else:
        with replacement(path) as written:
            written.write(f"{key}\n".encode())
            written.flush()
            os.fsync(written.fileno())
            yield
        print(f"\n{whose} is in {file}.")

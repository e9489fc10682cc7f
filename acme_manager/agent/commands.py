"""Commands before and after a change: argument lists, with a shell only if configured.

People who write `a && b` mean a shell. Without one, `a` would get `&&` and `b` as arguments, do half of the work, and
often succeed. So `-config-check` refuses what only a shell understands, unless it is in quotes, and it is not run.
"""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from glob import glob
from pathlib import Path
from shutil import which
from typing import IO

import msgspec
import structlog
import trio

from acme_manager.sandbox.program import unstartable
from acme_manager.util.files import search_path

_log = structlog.get_logger(__name__)

CHANGED = "ACME_MANAGER_CHANGED"  # has the identities of changed certificates for a command, one per line

FOR_A_SHELL = (
    "which only a shell understands: set 'cmd_shell: true' in 'common', or put the word in single quotes to pass it "
    "literally"
)

_QUOTES = r"""\\.|'[^']*'|"(?:\\.|[^"\\])*\""""
_WORD = re.compile(rf"""(?:{_QUOTES}|[^\s\\'"])+""", re.DOTALL)
_EXPANSION = r"\$[\w{(@*#?$!-]|`"  # which a shell also finds in double quotes
_ASSIGNMENT = re.compile(r"[A-Za-z_]\w*=")
_SHELL = re.compile(rf"&&|\|\|?|;|&(?!\S)|[<>]|{_EXPANSION}|(?<!\S)~|\A\s*{_ASSIGNMENT.pattern}")
_MAYBE_SHELL = re.compile(r"\*|\n|(?<!\S)#")  # programs understand some of it, too: systemctl reload php*-fpm

_INTERPRETER = re.compile(r"(?:ba|da|k|z)?sh|python[\d.]*|perl|ruby")
_SHELL_NAME = re.compile(r"(?:ba|da|k|z)?sh")
_SCRIPT_OPTION = re.compile(r"-[a-z]*c")
_SEPARATORS = frozenset({"&&", "||", ";", "|", "&"})
_PROGRAM_NAME = re.compile(r"[\w./+-]+")
_TYPOGRAPHIC = re.compile("[\u201c\u201d\u201e\u00ab\u00bb\u2018\u2019\u201a\u2013\u2014]")  # quotes and dashes

_OURS = frozenset({"ACME_MANAGER_TOKEN", "CREDENTIALS_DIRECTORY", "NOTIFY_SOCKET"})
_OUTPUT_SHOWN = 2000  # characters, from the end
_ROOM = 64 * 1024  # bytes on disk that output should have
_GRACE = 2.0  # seconds between SIGTERM and SIGKILL
_LAST = 3.0  # seconds to wait after that: the process may be stuck in the kernel, on a disk that does not respond
_CHANGE_USER = 1 << 6 | 1 << 7  # CAP_SETGID and CAP_SETUID (capabilities(7))


class Command(msgspec.Struct, frozen=True, kw_only=True):
    """What to run, and its timeout in seconds."""

    text: str
    timeout: float
    shell: bool = False

    @property
    def arguments(self) -> list[str]:
        """The argument list. Raises ValueError if a quote is not closed."""
        return ["/bin/sh", "-c", self.text] if self.shell else shlex.split(self.text.replace("\\\n", " "))

    @property
    def shell_syntax(self) -> str:
        """The first thing outside of quotes that is for a shell; empty if there is none, or if a shell runs this."""
        bare = _bare(self.text.strip())
        found = None if self.shell else _SHELL.search(bare) or _MAYBE_SHELL.search(bare)
        if found is None:
            return ""
        return "a second line" if found[0] == "\n" else f"'{'$' if found[0][0] == '$' else found[0].strip()}'"

    @property
    def typographic(self) -> str:
        """The first quote or dash outside of quotes that a word processor has replaced; empty if there is none."""
        found = _TYPOGRAPHIC.search(_bare(self.text))
        return found[0] if found else ""

    def expands(self, path: str) -> bool:
        """Return whether a shell takes a path with `*` for a pattern here."""
        return self.shell and path in _bare(self.text)

    def is_for_a_shell(self) -> bool:
        """Return whether a shell would run something else than we would. Looks for files, so it blocks."""
        if self.shell:
            return False
        patterns = [word for word in _WORD.findall(self.text) if "*" in _bare(word)]
        return bool(_SHELL.search(_bare(self.text))) or any(glob(shlex.split(one)[0]) for one in patterns)  # noqa: PTH207 may be absolute

    @property
    def program(self) -> str:
        """The program's name, which identifies the command in logs and metrics. Variables before it may be secrets."""
        return next((word for word in _WORD.findall(self.text) if not _ASSIGNMENT.match(word)), "command")

    @property
    def label(self) -> str:
        """The command as messages name it. A shell script is outlined by its programs: arguments may be secrets."""
        try:
            shell, option, script, *_ = self.arguments
        except ValueError:
            return self.program
        if not (_SHELL_NAME.fullmatch(Path(shell).name) and _SCRIPT_OPTION.fullmatch(option)):
            return self.program
        outline = _outline(script)
        if self.shell:
            return outline if _SEPARATORS & set(outline.split()) else self.program
        return f"{self.program} {option} {outline}".strip()

    def trouble(self) -> str:
        """Return why the program can't be run on this host; empty if it can, or if that is for a shell to find out."""
        folders = search_path(os.environ)
        where = "on this host" if "/" in self.program else f"in PATH ({folders})"
        absent = f"there is no program '{self.program}' {where}"
        try:
            program, script = ("", "") if self.shell_syntax else (*self.arguments, "")[:2]
            path = program if "/" in program else which(program, path=folders)
            if script.startswith("/") and _INTERPRETER.fullmatch(Path(program).name) and not Path(script).exists():
                return f"there is no script '{script}' on this host"
            return unstartable(Path(path)) if path else program and absent
        except FileNotFoundError:
            return absent
        except (OSError, ValueError, IndexError):
            return ""


async def run_command(command: Command, changed: Sequence[str], environ: Mapping[str, str]) -> str:
    """Run a command to its end, and return what went wrong; empty if nothing did.

    What only a shell can run is not run at all. The command does not get our token. At its timeout it is terminated,
    together with everything it has started.
    """
    if await trio.to_thread.run_sync(command.is_for_a_shell):
        return f"'{command.program}' was not run: the command contains {command.shell_syntax}, {FOR_A_SHELL}"
    env = {name: value for name, value in environ.items() if name not in _OURS}
    env |= {CHANGED: "\n".join(changed), "PATH": search_path(environ)}
    with _unnamed_file() as output:  # not a pipe: a process that the command leaves running would keep it open
        try:
            process = await trio.lowlevel.open_process(
                command.arguments,
                stdin=subprocess.DEVNULL,
                stdout=output.fileno(),
                stderr=subprocess.STDOUT,
                env=env,
                start_new_session=True,
            )
        except (OSError, ValueError) as error:
            trouble = await trio.to_thread.run_sync(command.trouble)
            return f"'{command.program}' can't be run: {trouble or error}"
        code: int | None = None
        try:
            with trio.move_on_after(command.timeout):
                code = await process.wait()
        finally:
            if code is None:
                with trio.move_on_after(_GRACE + _LAST, shield=True):
                    await _end(process)
        if code is None:
            return f"'{command.label}' timed out and was terminated after {command.timeout:g} s{_said(output)}"
        if code:
            withheld = await trio.to_thread.run_sync(_withheld)
            return f"'{command.label}' exited with code {code}{_said(output)}{withheld}"
        _log.info("command succeeded", command=command.program)
        return ""


def _outline(script: str) -> str:
    """Return the programs of a shell script without their arguments, for example `nginx … && systemctl …`."""
    lexer = shlex.shlex(script.partition("<<")[0], punctuation_chars=True, posix=True)  # a here-document is data
    lexer.whitespace_split = True
    outline: list[str] = []
    expects_program = True
    with suppress(ValueError):  # the shell reports an unclosed quote itself
        for word in lexer:
            if word in _SEPARATORS:
                outline.append(word)
                expects_program = True
            elif expects_program and _ASSIGNMENT.match(word):
                continue
            elif expects_program and _PROGRAM_NAME.fullmatch(word):
                outline.append(word)
                expects_program = False
            else:
                expects_program = False
                if outline[-1:] != ["…"]:
                    outline.append("…")
    return " ".join(outline)


def _bare(text: str) -> str:
    """Return a command with a dot for everything in quotes, except for what a shell expands there."""

    def dot(found: re.Match[str]) -> str:
        inner = re.sub(r"\\.", "", found[0], flags=re.DOTALL) if found[0].startswith('"') else ""
        return "." + "".join(re.findall(_EXPANSION, inner))

    return re.sub(_QUOTES, dot, text, flags=re.DOTALL)


def _unnamed_file() -> IO[bytes]:
    """Open one on disk, as a process that the command leaves running may write for years; else in memory.

    A container may have no folder to write to, and on a full disk, a command fails that only says what it does.
    """
    try:
        with tempfile.TemporaryFile() as trial:
            os.posix_fallocate(trial.fileno(), 0, _ROOM)
        return tempfile.TemporaryFile()
    except OSError:
        return os.fdopen(os.memfd_create("output"), "w+b")


async def _end(process: trio.Process) -> None:
    with suppress(ProcessLookupError, PermissionError):  # we may not end what sudo runs
        os.killpg(process.pid, signal.SIGTERM)
    with trio.move_on_after(_GRACE):
        await process.wait()
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(process.pid, signal.SIGKILL)
    await process.wait()


def _said(output: IO[bytes]) -> str:
    size = output.seek(0, os.SEEK_END)
    output.seek(max(0, size - _OUTPUT_SHOWN))
    text = output.read().decode(errors="replace").strip()
    return f": {text}" if text else ""


def _withheld() -> str:
    """Return what root may do in a shell, but not here, nor in a command; empty if there is nothing."""
    status = Path("/proc/self/status").read_text() if os.geteuid() == 0 else ""
    capabilities = re.search(r"(?m)^CapBnd:\s*(\w+)$", status)
    if capabilities is None:
        return ""
    missing = [] if int(capabilities[1], 16) & _CHANGE_USER == _CHANGE_USER else ["switch users"]
    if not os.access("/etc", os.W_OK):
        missing.append("write to /etc")
    why = f"the agent's systemd unit or container doesn't allow commands to {' or '.join(missing)}"
    return f" ({why})" if missing else ""

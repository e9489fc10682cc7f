"""Runs `pre_cmd_run` and `post_cmd_run` commands as argument lists, with a shell only if configured.

A user who writes `a && b` expects a shell. Without one, `a` would get `&&` and `b` as arguments, do half of the work,
and often succeed. So a command with unquoted shell syntax is rejected by `-config-check`, and is not run.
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

CHANGED = "ACME_MANAGER_CHANGED"  # passes the identities of changed certificates, one per line

FOR_A_SHELL = (
    "which only a shell understands: set 'cmd_shell: true' in 'common', or put the word in single quotes to pass it "
    "literally"
)

_QUOTES = r"""\\.|'[^']*'|"(?:\\.|[^"\\])*\""""
_WORD = re.compile(rf"""(?:{_QUOTES}|[^\s\\'"])+""", re.DOTALL)
_EXPANSION = r"\$[\w{(@*#?$!-]|`"  # a shell also expands these inside double quotes
_ASSIGNMENT = re.compile(r"[A-Za-z_]\w*=")
_SHELL = re.compile(rf"&&|\|\|?|;|&(?!\S)|[<>]|{_EXPANSION}|(?<!\S)~|\A\s*{_ASSIGNMENT.pattern}")
_MAYBE_SHELL = re.compile(r"\*|\n|(?<!\S)#")  # also valid without a shell: systemctl reload php*-fpm

_INTERPRETER = re.compile(r"(?:ba|da|k|z)?sh|python[\d.]*|perl|ruby")
_SHELL_NAME = re.compile(r"(?:ba|da|k|z)?sh")
_SCRIPT_OPTION = re.compile(r"-[a-z]*c")
_SEPARATORS = frozenset({"&&", "||", ";", "|", "&"})
_PROGRAM_NAME = re.compile(r"[\w./+-]+")
_TYPOGRAPHIC = re.compile("[\u201c\u201d\u201e\u00ab\u00bb\u2018\u2019\u201a\u2013\u2014]")  # quotes and dashes

_OURS = frozenset({"ACME_MANAGER_TOKEN", "CREDENTIALS_DIRECTORY", "NOTIFY_SOCKET"})
_OUTPUT_SHOWN = 2000  # how much of a failed command's output is shown
_ROOM = 64 * 1024  # free disk space needed to capture output in a file
_GRACE = 2.0  # between SIGTERM and SIGKILL
_LAST = 3.0  # the process may be stuck in the kernel, on a disk that does not respond
_CHANGE_USER = 1 << 6 | 1 << 7  # CAP_SETGID and CAP_SETUID (capabilities(7))


class Command(msgspec.Struct, frozen=True, kw_only=True):
    """A configured `pre_cmd_run` or `post_cmd_run` command line, and its timeout in seconds."""

    text: str
    timeout: float
    shell: bool = False

    @property
    def arguments(self) -> list[str]:
        """The argument list. Raises ValueError if a quote is not closed."""
        return ["/bin/sh", "-c", self.text] if self.shell else shlex.split(self.text.replace("\\\n", " "))

    @property
    def shell_syntax(self) -> str:
        """A description of the first unquoted shell syntax; empty if there is none, or if a shell runs the command."""
        if self.shell:
            return ""
        unquoted = _bare(self.text.strip())
        match = _SHELL.search(unquoted) or _MAYBE_SHELL.search(unquoted)
        if match is None:
            return ""
        syntax = match[0]
        if syntax == "\n":
            return "a second line"
        symbol = "$" if syntax.startswith("$") else syntax.strip()
        return f"'{symbol}'"

    @property
    def typographic(self) -> str:
        """The first unquoted typographic quote or dash, as word processors insert; empty if there is none."""
        match = _TYPOGRAPHIC.search(_bare(self.text))
        return match[0] if match else ""

    def expands(self, path: str) -> bool:
        """Return whether a shell would expand this path with `*`, because it is unquoted in the command."""
        return self.shell and path in _bare(self.text)

    def is_for_a_shell(self) -> bool:
        """Return whether the command has no shell, but a shell would run it differently. Blocks to expand globs."""
        if self.shell:
            return False
        patterns = [word for word in _WORD.findall(self.text) if "*" in _bare(word)]
        if _SHELL.search(_bare(self.text)):
            return True
        return any(glob(shlex.split(pattern)[0]) for pattern in patterns)  # noqa: PTH207 may be absolute

    @property
    def program(self) -> str:
        """The program's name, which identifies the command in logs and metrics. Variables before it may be secrets."""
        return next((word for word in _WORD.findall(self.text) if not _ASSIGNMENT.match(word)), "command")

    @property
    def label(self) -> str:
        """The command's name in messages. A shell script is reduced to its programs, as arguments may be secrets."""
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
        """Return why the program can't be run on this host; empty if it can, or if only a shell can find out."""
        folders = search_path(os.environ)
        location = "on this host" if "/" in self.program else f"in PATH ({folders})"
        not_found_message = f"there is no program '{self.program}' {location}"
        try:
            if self.shell_syntax or not self.arguments:
                return ""
            program, script = (*self.arguments, "")[:2]
            path = program if "/" in program else which(program, path=folders)
            if script.startswith("/") and _INTERPRETER.fullmatch(Path(program).name) and not Path(script).exists():
                return f"there is no script '{script}' on this host"
            if path:
                return unstartable(Path(path))
            return not_found_message if program else ""
        except FileNotFoundError:
            return not_found_message
        except (OSError, ValueError, IndexError):
            return ""


async def run_command(command: Command, changed: Sequence[str], environ: Mapping[str, str]) -> str:
    """Run a command to completion, and return its error message; empty on success.

    A command that needs a shell but has none is not run. The command does not get the agent's token. At its timeout it
    is terminated, together with every process that it has started.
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
            reason = await trio.to_thread.run_sync(command.trouble)
            return f"'{command.program}' can't be run: {reason or error}"
        exit_code: int | None = None
        try:
            with trio.move_on_after(command.timeout):
                exit_code = await process.wait()
        finally:
            if exit_code is None:
                with trio.move_on_after(_GRACE + _LAST, shield=True):
                    await _end(process)
        if exit_code is None:
            return f"'{command.label}' timed out and was terminated after {command.timeout:g} s{_said(output)}"
        if exit_code:
            privilege_hint = await trio.to_thread.run_sync(_withheld)
            return f"'{command.label}' exited with code {exit_code}{_said(output)}{privilege_hint}"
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
    """Return a command with each quoted part replaced by a dot, plus any expansions that a shell applies there."""

    def mask(match: re.Match[str]) -> str:
        inner = re.sub(r"\\.", "", match[0], flags=re.DOTALL) if match[0].startswith('"') else ""
        return "." + "".join(re.findall(_EXPANSION, inner))

    return re.sub(_QUOTES, mask, text, flags=re.DOTALL)


def _unnamed_file() -> IO[bytes]:
    """Open an unnamed file on disk for a command's output, or in memory if the disk can't be used.

    Disk is preferred, because a process that the command leaves running may write for years. But a container may have
    no writable folder, and on a full disk a command would fail just by printing its progress.
    """
    try:
        with tempfile.TemporaryFile() as space_check:
            os.posix_fallocate(space_check.fileno(), 0, _ROOM)
        return tempfile.TemporaryFile()
    except OSError:
        return os.fdopen(os.memfd_create("output"), "w+b")


async def _end(process: trio.Process) -> None:
    with suppress(ProcessLookupError, PermissionError):  # the agent may not signal what sudo runs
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
    """Return a hint about root privileges that the agent's sandbox withholds from commands; empty if none."""
    status = Path("/proc/self/status").read_text() if os.geteuid() == 0 else ""
    capabilities = re.search(r"(?m)^CapBnd:\s*(\w+)$", status)
    if capabilities is None:
        return ""
    missing = []
    if int(capabilities[1], 16) & _CHANGE_USER != _CHANGE_USER:
        missing.append("switch users")
    if not os.access("/etc", os.W_OK):
        missing.append("write to /etc")
    explanation = f"the agent's systemd unit or container doesn't allow commands to {' or '.join(missing)}"
    return f" ({explanation})" if missing else ""

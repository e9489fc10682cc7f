"""Runs `pre_cmd_run` and `post_cmd_run` commands as argument lists, with a shell only if configured.

A user who writes `a && b` expects a shell. Without one, `a` would get `&&` and `b` as arguments, do half of the work,
and often succeed. So a command with unquoted shell syntax is rejected by `--config-check`, and is not run.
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
from functools import lru_cache
from glob import glob
from pathlib import Path
from shutil import which
from typing import IO

import msgspec
import structlog
import trio

from acme_manager.agent.hooks.outside_unit import find_direct_reload_command
from acme_manager.common.sandbox.program import describe_why_not_executable
from acme_manager.common.util.files import build_program_search_path, create_memory_file

_log = structlog.get_logger(__name__)

CHANGED_ENV_VAR = "ACME_MANAGER_CHANGED"  # passes the identities of changed certificates, one per line

SHELL_SYNTAX_ADVICE = (
    "which only a shell understands: set 'cmd_shell: true' in 'common', or put the word in single quotes to pass it "
    "literally"
)

_QUOTED_TEXT = r"""\\.|'[^']*'|"(?:\\.|[^"\\])*\""""
_WORD = re.compile(rf"""(?:{_QUOTED_TEXT}|[^\s\\'"])+""", re.DOTALL)
_EXPANSION = r"\$[\w{(@*#?$!-]|`"  # a shell also expands these inside double quotes
_ASSIGNMENT = re.compile(r"[A-Za-z_]\w*=")
_SHELL_SYNTAX = re.compile(rf"&&|\|\|?|;|&(?!\S)|[<>]|{_EXPANSION}|(?<!\S)~|\A\s*{_ASSIGNMENT.pattern}")
_POSSIBLE_SHELL_SYNTAX = re.compile(r"\*|\n|(?<!\S)#")  # also valid without a shell: systemctl reload php*-fpm

_INTERPRETER = re.compile(r"(?:ba|da|k|z)?sh|python[\d.]*|perl|ruby")
_SHELL_NAME = re.compile(r"(?:ba|da|k|z)?sh")
_SCRIPT_OPTION = re.compile(r"-[a-z]*c")
_SEPARATORS = frozenset({"&&", "||", ";", "|", "&"})
_PROGRAM_NAME = re.compile(r"[\w./+-]+")
_TYPOGRAPHIC = re.compile("[\u201c\u201d\u201e\u00ab\u00bb\u2018\u2019\u201a\u2013\u2014]")  # quotes and dashes

_AGENT_ONLY_ENV_VARS = frozenset({"ACME_MANAGER_TOKEN", "CREDENTIALS_DIRECTORY", "NOTIFY_SOCKET"})
_MAX_CACHED_COMMANDS = 64
_OUTPUT_TAIL_BYTES = 2000  # how much of a failed command's output is shown
_MIN_OUTPUT_SPACE_BYTES = 64 * 1024  # free disk space needed to capture output in a file
_SIGTERM_GRACE_SECONDS = 2.0  # between SIGTERM and SIGKILL
_SIGKILL_WAIT_SECONDS = 3.0  # the process may be stuck in the kernel, on a disk that does not respond
_SWITCH_USER_CAPABILITIES = 1 << 6 | 1 << 7  # CAP_SETGID and CAP_SETUID (capabilities(7))


class HookCommand(msgspec.Struct, frozen=True, kw_only=True):
    """A configured `pre_cmd_run` or `post_cmd_run` command line, and its timeout in seconds."""

    text: str
    timeout: float
    shell: bool = False

    @property
    def arguments(self) -> list[str]:
        """The argument list. Raises ValueError if a quote is not closed."""
        return ["/bin/sh", "-c", self.text] if self.shell else list(_split_words(self.text))

    @property
    def first_shell_syntax(self) -> str:
        """A description of the first unquoted shell syntax; empty if there is none, or if a shell runs the command."""
        if self.shell:
            return ""
        unquoted = _mask_quoted_text(self.text.strip())
        match = _SHELL_SYNTAX.search(unquoted) or _POSSIBLE_SHELL_SYNTAX.search(unquoted)
        if match is None:
            return ""
        syntax = match[0]
        if syntax == "\n":
            return "a second line"
        symbol = "$" if syntax.startswith("$") else syntax.strip()
        return f"'{symbol}'"

    @property
    def first_typographic_character(self) -> str:
        """The first unquoted typographic quote or dash, as word processors insert; empty if there is none."""
        match = _TYPOGRAPHIC.search(_mask_quoted_text(self.text))
        return match[0] if match else ""

    def is_expanded_as_glob(self, path: str) -> bool:
        """Return whether a shell would expand this path with `*`, because it is unquoted in the command."""
        return self.shell and path in _mask_quoted_text(self.text)

    def needs_missing_shell(self) -> bool:
        """Return whether the command has no shell, but a shell would run it differently. Blocks to expand globs."""
        if self.shell:
            return False
        patterns = [word for word in _WORD.findall(self.text) if "*" in _mask_quoted_text(word)]
        if _SHELL_SYNTAX.search(_mask_quoted_text(self.text)):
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
        outline = _outline_shell_script(script)
        if self.shell:
            return outline if _SEPARATORS & set(outline.split()) else self.program
        return f"{self.program} {option} {outline}".strip()

    @property
    def timeout_message(self) -> str:
        """The beginning of the error that `run_hook_command` returns after a timeout."""
        return f"'{self.label}' timed out and was terminated after {self.timeout:g} s"

    def explain_why_unrunnable(self) -> str:
        """Return why the program can't be run on this host; empty if it can, or if only a shell can find out."""
        folders = build_program_search_path(os.environ)
        location = "on this host" if "/" in self.program else f"in PATH ({folders})"
        not_found_message = f"there is no program '{self.program}' {location}"
        try:
            if self.first_shell_syntax or not self.arguments:
                return ""
            program, script = (*self.arguments, "")[:2]
            path = program if "/" in program else which(program, path=folders)
            if script.startswith("/") and _INTERPRETER.fullmatch(Path(program).name) and not Path(script).exists():
                return f"there is no script '{script}' on this host"
            if path:
                return describe_why_not_executable(Path(path))
            return not_found_message if program else ""
        except FileNotFoundError:
            return not_found_message
        except (OSError, ValueError, IndexError):
            return ""


async def run_hook_command(command: HookCommand, changed_identities: Sequence[str], environ: Mapping[str, str]) -> str:
    """Run a command to completion, and return its error message; empty on success.

    A command that needs a shell but has none is not run. The command does not get the agent's token. At its timeout it
    is terminated, together with every process that it has started. A web server that runs outside its systemd unit is
    reloaded directly.
    """
    error = await _run_command(command, changed_identities, environ)
    direct_reload = await trio.to_thread.run_sync(find_direct_reload_command, command.text, error) if error else ""
    if not direct_reload:
        return error
    _log.warning("the web server runs outside its systemd unit, and is reloaded directly", command=direct_reload)
    return await _run_command(HookCommand(text=direct_reload, timeout=command.timeout), changed_identities, environ)


async def _run_command(command: HookCommand, changed_identities: Sequence[str], environ: Mapping[str, str]) -> str:
    if await trio.to_thread.run_sync(command.needs_missing_shell):
        return (
            f"'{command.program}' was not run: the command contains {command.first_shell_syntax}, {SHELL_SYNTAX_ADVICE}"
        )
    env = {name: value for name, value in environ.items() if name not in _AGENT_ONLY_ENV_VARS}
    env |= {CHANGED_ENV_VAR: "\n".join(changed_identities), "PATH": build_program_search_path(environ)}
    # Output goes to a file, because a process that the command leaves running would keep a pipe open.
    with _open_output_capture_file() as output:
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
            reason = await trio.to_thread.run_sync(command.explain_why_unrunnable)
            return f"'{command.program}' can't be run: {reason or error}"
        exit_code: int | None = None
        try:
            with trio.move_on_after(command.timeout):
                exit_code = await process.wait()
        finally:
            if exit_code is None:
                with trio.move_on_after(_SIGTERM_GRACE_SECONDS + _SIGKILL_WAIT_SECONDS, shield=True):
                    await _terminate_process_group(process)
        if exit_code is None:
            return f"{command.timeout_message}{_format_output_tail(output)}"
        if exit_code:
            privilege_hint = await trio.to_thread.run_sync(_describe_missing_root_privileges)
            return f"'{command.label}' exited with code {exit_code}{_format_output_tail(output)}{privilege_hint}"
        _log.info("command succeeded", command=command.program)
        return ""


def _outline_shell_script(script: str) -> str:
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


@lru_cache(_MAX_CACHED_COMMANDS)
def _split_words(text: str) -> tuple[str, ...]:
    """Split each text once, because the entries of a web server's certificates all have the same command."""
    return tuple(shlex.split(text.replace("\\\n", " ")))


def _mask_quoted_text(text: str) -> str:
    """Return a command with each quoted part replaced by a dot, plus any expansions that a shell applies there."""

    def mask(match: re.Match[str]) -> str:
        inner = re.sub(r"\\.", "", match[0], flags=re.DOTALL) if match[0].startswith('"') else ""
        return "." + "".join(re.findall(_EXPANSION, inner))

    return re.sub(_QUOTED_TEXT, mask, text, flags=re.DOTALL)


def _open_output_capture_file() -> IO[bytes]:
    """Open an unnamed file on disk for a command's output, or in memory if the disk can't be used.

    Disk is preferred, because a process that the command leaves running may write for years. But a container may have
    no writable folder, and on a full disk a command would fail just by printing its progress.
    """
    try:
        with tempfile.TemporaryFile() as space_check:
            os.posix_fallocate(space_check.fileno(), 0, _MIN_OUTPUT_SPACE_BYTES)
        return tempfile.TemporaryFile()
    except OSError:
        return os.fdopen(create_memory_file("output"), "w+b")


async def _terminate_process_group(process: trio.Process) -> None:
    with suppress(ProcessLookupError, PermissionError):  # the agent may not signal what sudo runs
        os.killpg(process.pid, signal.SIGTERM)
    with trio.move_on_after(_SIGTERM_GRACE_SECONDS):
        await process.wait()
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(process.pid, signal.SIGKILL)
    await process.wait()


def _format_output_tail(output: IO[bytes]) -> str:
    size = output.seek(0, os.SEEK_END)
    output.seek(max(0, size - _OUTPUT_TAIL_BYTES))
    text = output.read().decode(errors="replace").strip()
    return f": {text}" if text else ""


def _describe_missing_root_privileges() -> str:
    """Return a hint about root privileges that the agent's sandbox withholds from commands; empty if none."""
    status = Path("/proc/self/status").read_text() if os.geteuid() == 0 else ""
    capabilities = re.search(r"(?m)^CapBnd:\s*(\w+)$", status)
    if capabilities is None:
        return ""
    missing = []
    if int(capabilities[1], 16) & _SWITCH_USER_CAPABILITIES != _SWITCH_USER_CAPABILITIES:
        missing.append("switch users")
    if not os.access("/etc", os.W_OK):
        missing.append("write to /etc")
    explanation = f"the agent's systemd unit or container doesn't allow commands to {' or '.join(missing)}"
    return f" ({explanation})" if missing else ""

"""Runs the examples of the manual literally, and compares their output with the output that the page shows."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import trio

from scripts.support.markdown_pages import Block, blocks
from tests.support.preloaded_script import preloaded_admin_cli
from tests.support.program import WAIT_TIMEOUT_SECONDS

PROMPT = "$ "
ANY_TEXT = "..."
_PROGRAM_FOLDER = Path(sys.executable).parent


class Step(NamedTuple):
    """A command of a `console` block with the output shown, or a whole `bash` block, whose `output` is None."""

    command: str
    output: str | None


def steps(block: Block) -> list[Step]:
    """Split a block into its commands and their expected output.

    Only a backslash continues a command: the website's highlighting and its copy button take any other line for output.
    """
    if block.language != "console":
        return [Step(block.text, None)]
    assert block.text.startswith(PROMPT), f"{block.page}, '{block.heading}': a console block starts with '{PROMPT}'"
    parsed = []
    lines = block.text.splitlines(keepends=True)
    while lines:
        command = lines.pop(0).removeprefix(PROMPT)
        while command.endswith("\\\n"):
            command += lines.pop(0)
        output = ""
        while lines and not lines[0].startswith(PROMPT):
            output += lines.pop(0)
        parsed.append(Step(command, output))
    return parsed


def output_matches(shown: str, actual: str) -> bool:
    """Return True if `actual` is the output `shown`, in which `...` stands for any text, or for any number of lines."""
    pattern = ""
    for line in _normalized(shown).splitlines():
        if line.strip() == ANY_TEXT:
            pattern += r"(?:.*?\n)??"
        else:
            pattern += ".*?".join(map(re.escape, line.split(ANY_TEXT))) + r"\n"
    return re.fullmatch(pattern, _normalized(actual), re.DOTALL) is not None


def _normalized(output: str) -> str:
    """Remove the white space that readers can't see: at the ends of lines, and empty lines around the output."""
    return "".join(line.rstrip() + "\n" for line in output.rstrip().lstrip("\r\n").splitlines())


async def run_blocks(examples: Iterable[Block], folder: Path, variables: Mapping[str, str]) -> None:
    """Run blocks in one shell in `folder`. Raises AssertionError with each command that differs from the page.

    Every command must succeed, unless the page shows its output: that may be an error message.
    Processes that the blocks leave in the background are killed.
    """
    planned = [(block, step) for block in examples for step in steps(block)]
    assert planned, "there are no blocks to run"
    path = os.pathsep.join([str(_PROGRAM_FOLDER), os.environ["PATH"]])
    with tempfile.TemporaryDirectory() as name:
        results = Path(name)
        script = _script([step for _, step in planned], results)
        await _run_shell(script, folder, {"PATH": path, "HOME": str(folder), "LANG": "C.UTF-8", **variables})
        failures = _failures(planned, results)
    if failures:
        raise AssertionError("\n\n".join(failures))


def _script(planned: list[Step], results: Path) -> str:
    """Return a script that writes the output and exit status of each step to files in `results`."""
    (results / ".curlrc").write_text("fail\n")  # where no output is compared, an HTTP error must fail the command
    lines = ["set -u"]
    for number, step in enumerate(planned):
        if step.output is None:
            lines.append(f"set -eo pipefail; export CURL_HOME={results}; trap 'echo \"failed: $BASH_COMMAND\"' ERR")
        else:
            lines.append("set +e +o pipefail; unset CURL_HOME; trap - ERR")
        lines.append(f"{{ {step.command}\n}} >{results}/{number}.output 2>&1")
        lines.append(f"echo $? >{results}/{number}.status")
    return "\n".join(lines)


async def _run_shell(script: str, folder: Path, environ: Mapping[str, str]) -> None:
    shell = await trio.lowlevel.open_process(
        ["bash", "-c", script], stdin=subprocess.DEVNULL, cwd=folder, env=environ, start_new_session=True
    )
    try:
        with trio.move_on_after(3 * WAIT_TIMEOUT_SECONDS):  # a page starts many programs
            await shell.wait()
    finally:
        with suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
        with trio.CancelScope(shield=True):
            await shell.wait()


def _failures(planned: list[tuple[Block, Step]], results: Path) -> list[str]:
    failures = []
    for number, (block, step) in enumerate(planned):
        output_file = results / f"{number}.output"
        status_file = results / f"{number}.status"
        actual = output_file.read_text(errors="replace") if output_file.exists() else ""
        where = f"{block.page}, '{block.heading}':\n{PROMPT}{step.command}"
        if not status_file.exists():
            failures.append(f"{where}--- failed or timed out, with the output:\n{actual}")
            break
        expected = step.output or ""
        status = int(status_file.read_text())
        if status != 0 and not expected.replace(ANY_TEXT, "").strip():
            failures.append(f"{where}--- exited with status {status} and the output:\n{actual}")
        elif step.output is not None and not output_matches(expected, actual):
            failures.append(f"{where}--- the page shows:\n{expected}--- the output is:\n{actual}")
    return failures


def save_login(home: Path, variables: Mapping[str, str]) -> None:
    """Save the context that `acme-manager login` creates for `URL`, `API_KEY` and, if present, `TOKEN`."""
    context = {"urls": [variables["URL"]], "api_key": variables["API_KEY"], "token": variables.get("TOKEN", "")}
    folder = home / ".config/acme-manager"
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "contexts.json").write_text(json.dumps({"current": "dev", "contexts": {"dev": context}}))


async def run_for_dev(folder: Path, variables: Mapping[str, str], pages: Iterable[str]) -> list[str]:
    """Run the blocks marked `dev`, each page in its own shell and folder. Returns the pages that have such blocks."""
    with preloaded_admin_cli(folder) as admin_cli:
        path = os.pathsep.join([str(admin_cli.parent), str(_PROGRAM_FOLDER), os.environ["PATH"]])
        return await _run_pages(folder, {**variables, "PATH": path}, pages)


async def _run_pages(folder: Path, variables: Mapping[str, str], pages: Iterable[str]) -> list[str]:
    passed = []
    failures = []
    for page in pages:
        examples = [block for block in blocks(page) if block.run == "dev"]
        if not examples:
            continue
        home = folder / page.removesuffix(".md").replace("/", "-")
        save_login(home, variables)
        try:
            await run_blocks(examples, home, variables)
        except AssertionError as error:
            failures.append(str(error))
        else:
            passed.append(page)
    if failures:
        raise AssertionError("\n\n".join(failures))
    return passed

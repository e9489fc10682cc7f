"""Runs `acme-manager` in the test's process, in a thread, so that a server in the same process can respond."""

from __future__ import annotations

import io
import json
import os
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import redirect_stderr, redirect_stdout
from typing import Any, NamedTuple
from unittest import mock

import click
import trio

from acme_manager.admin_cli.main import PROGRAM_NAME, main, root


class CliResult(NamedTuple):
    exit_code: int
    stdout: str
    stderr: str

    def json(self) -> Any:
        return json.loads(self.stdout)


async def run_cli(*arguments: str, environ: Mapping[str, str] | None = None, stdin: str = "") -> CliResult:
    """Run one command without a terminal. Only `environ` selects the server and the stored contexts.

    Standard streams and variables belong to the process, so run only one command at a time.
    """
    return await trio.to_thread.run_sync(_run, arguments, environ or {}, stdin)


def parse_without_running(arguments: list[str]) -> str:
    """Return the title of the command that the arguments select. Raises UsageError."""
    context = click.Context(root, info_name=PROGRAM_NAME)
    while isinstance(context.command, click.Group):
        name, command, arguments = context.command.resolve_command(context, arguments)
        context = click.Context(command, parent=context, info_name=name)
    context.command.parse_args(context, arguments)
    return context.command_path


def _run(arguments: Sequence[str], environ: Mapping[str, str], stdin: str) -> CliResult:
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("ACME_MANAGER_") and not name.lower().endswith("_proxy")
    }
    output = _create_stream()
    errors = _create_stream()
    with (
        tempfile.TemporaryDirectory() as no_contexts,
        mock.patch.dict(os.environ, {**inherited, "ACME_MANAGER_CONFIG_DIR": no_contexts, **environ}, clear=True),
        mock.patch("sys.stdin", _create_stream(stdin)),
        redirect_stdout(output),
        redirect_stderr(errors),
    ):
        try:
            exit_code = main(arguments)
        except SystemExit as exit_request:  # shell completion
            exit_code = exit_request.code
    return CliResult(exit_code, output.buffer.getvalue().decode(), errors.buffer.getvalue().decode())


def _create_stream(text: str = "") -> io.TextIOWrapper[io.BytesIO]:
    return io.TextIOWrapper(io.BytesIO(text.encode()), encoding="utf-8", write_through=True)

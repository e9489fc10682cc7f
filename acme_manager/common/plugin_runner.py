"""Runs the configured plugins with their checksum, time limit and environment.

A plugin's output goes to the caller and to the log. Secrets that the plugin was given are masked in both.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Any

import attrs
import msgspec
import structlog
import trio
from prometheus_client import CollectorRegistry, Counter, Histogram

from acme_manager.common.config.plugins import Plugin
from acme_manager.common.config.schema import describe_misspelled_variable
from acme_manager.common.errors import AcmeManagerError
from acme_manager.common.portable.text_files import decode_text
from acme_manager.common.ports.clock import Clock
from acme_manager.common.sandbox.masking import SecretMasker
from acme_manager.common.sandbox.program import ExternalProgram, ProgramRefused
from acme_manager.common.sandbox.run import (
    MAX_STDERR_BYTES,
    CompletedProgram,
    ProgramOutputTooLarge,
    describe_why_program_cannot_start,
    run_sandboxed_program,
)
from acme_manager.common.util.files import get_file_fingerprints

_log = structlog.get_logger(__name__)

_PACKAGE_FOLDER = Path(__file__).parents[1]
_BOOTSTRAP_CODE = """import sys
sys.path.append(sys.argv[1])
del sys.argv[:2]
with open(sys.argv[0], "rb") as file: exec(compile(file.read(), sys.argv[0], "exec"))"""
# Runs the shipped plugins. They can import this package wherever it is installed, but nothing from the environment or
# from their own folder.
SHIPPED_PLUGIN_INTERPRETER = (sys.executable, "-I", "-c", _BOOTSTRAP_CODE, str(_PACKAGE_FOLDER.parent))
# The first folder exists in an installed wheel, and the second in a checkout.
_PLUGIN_FOLDERS = (
    _PACKAGE_FOLDER / "_plugins",
    _PACKAGE_FOLDER.parent / "plugins",
)
_KILL_GRACE_SECONDS = 2.0  # between SIGTERM and SIGKILL
_DURATION_BUCKETS_SECONDS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60)
_MAX_LOGGED_STDOUT_CHARS = 8192  # the end of the output is logged
_DESCRIBE_ACTION = "describe"
_DESCRIBE_TIMEOUT_SECONDS = 5.0
_NOT_STARTED_EXIT_CODES = frozenset({126, 127})  # of `prlimit`, `env` and shells that can't start a program


class PluginFailed(AcmeManagerError):
    """A plugin did not run to completion. The message has none of its output and is safe to show to API callers."""


class PluginMetrics:
    """Counts and times plugin runs.

    Labels: `plugin` is its name in the configuration; `exit_code` is the program's, or `timeout`, `refused`, `output`
    or `cancelled`.
    """

    def __init__(self, registry: CollectorRegistry) -> None:
        self.runs = Counter(
            "acme_manager_plugin_runs_total",
            "Number of plugin runs, by plugin, action and exit code.",
            ["plugin", "action", "exit_code"],
            registry=registry,
        )
        self.run_seconds = Histogram(
            "acme_manager_plugin_run_seconds",
            "Duration of plugin runs, in seconds.",
            ["plugin", "action"],
            registry=registry,
            buckets=_DURATION_BUCKETS_SECONDS,
        )


class PluginResult(msgspec.Struct, frozen=True):
    """A plugin's exit code, and the JSON object on its standard output (empty if the output is no JSON object)."""

    returncode: int
    output: Mapping[str, Any]


class PluginLastRun(msgspec.Struct, frozen=True):
    """The result of a plugin's latest run, for display."""

    action: str
    at: datetime  # when it started
    seconds: float
    outcome: str  # same as the metric's `exit_code`


class PluginRunner:
    """Runs plugins, counts their runs and remembers the latest run of each. There is one runner per process."""

    def __init__(self, metrics: PluginMetrics, clock: Clock) -> None:
        self._metrics = metrics
        self._clock = clock
        self.last_runs: dict[str, PluginLastRun] = {}
        # By plugin name: the program that last passed the checks, and the fingerprint of its file.
        self._verified_programs: dict[str, tuple[ExternalProgram, tuple[object, ...]]] = {}

    async def run(
        self,
        plugin: Plugin,
        action: str,
        arguments: Sequence[str],
        stdin: bytes = b"",
        *,
        interpreter: Sequence[str] = (),
        optional: bool = False,
        secret_field: str = "",
    ) -> PluginResult:
        """Run a plugin to completion, whatever its exit code. `action` is the name of this run in logs and metrics.

        `interpreter` is a command that gets the plugin as its first argument; without one, the plugin is executed
        directly. `optional` means that a failure is expected, and not logged as a warning. The output's field
        `secret_field` is returned unmasked, and is not logged.

        Raises PluginFailed if the plugin can't be started, exceeds its `timeout` or writes too much.
        """
        if not plugin.checksum:
            _log.info(
                "running a plugin without a checksum. To detect changes to the file, set the plugin's 'checksum' in "
                "the configuration",
                plugin=plugin.name,
                path=str(plugin.path),
            )
        program = _make_sandbox_program(plugin, interpreter)
        started_at = self._clock.now()
        start_time = trio.current_time()
        outcome = "cancelled"
        try:
            with trio.fail_after(plugin.timeout):
                completed = await run_sandboxed_program(
                    program, arguments, env=plugin.env, stdin=stdin, grace_seconds=_KILL_GRACE_SECONDS
                )
            outcome = str(completed.returncode)
        except trio.TooSlowError as error:
            outcome = "timeout"
            raise PluginFailed(
                f"plugin '{plugin.name}' did not finish within {plugin.timeout:g} s (timeout); check why the plugin "
                "is slow or hangs"
            ) from error
        except ProgramRefused as error:
            outcome = "refused"
            raise PluginFailed(f"plugin '{plugin.name}' was not run: {error}") from error
        except ProgramOutputTooLarge as error:
            outcome = "output"
            raise PluginFailed(
                f"plugin '{plugin.name}' wrote too much output, and was terminated: change the plugin so that it "
                "prints less"
            ) from error
        finally:
            seconds = trio.current_time() - start_time
            self._metrics.runs.labels(plugin.name, action, outcome).inc()
            self._metrics.run_seconds.labels(plugin.name, action).observe(seconds)
            self.last_runs[plugin.name] = PluginLastRun(action, started_at, seconds, outcome)
        reads_secret_files = any(name.endswith("_FILE") for name in plugin.env)
        if reads_secret_files:
            mask = await trio.to_thread.run_sync(SecretMasker, plugin.env)
        else:
            mask = SecretMasker(plugin.env)
        log_method = _log.warning if completed.returncode and not optional else _log.debug
        stdout, secret_output = _split_off_field(completed.stdout, secret_field)
        _log_plugin_result(log_method, plugin, action, attrs.evolve(completed, stdout=stdout), mask)
        return PluginResult(completed.returncode, {**parse_masked_json_object(stdout, mask), **secret_output})

    async def describe(self, plugin: Plugin, interpreter: Sequence[str] = ()) -> Mapping[str, Any]:
        """Run a plugin's `describe` action, which has no side effects, and return its output.

        The result is empty if the plugin doesn't support the action. Raises PluginFailed if the plugin can't be started
        or does not exit.
        """
        short_timeout_plugin = attrs.evolve(plugin, timeout=min(plugin.timeout, _DESCRIBE_TIMEOUT_SECONDS))
        result = await self.run(
            short_timeout_plugin, _DESCRIBE_ACTION, [_DESCRIBE_ACTION], b"{}", interpreter=interpreter, optional=True
        )
        if result.returncode in _NOT_STARTED_EXIT_CODES:
            exit_description = f"'{plugin.path} {_DESCRIBE_ACTION}' exited with code {result.returncode}"
            raise PluginFailed(
                f"plugin '{plugin.name}' needs a program that is missing. The test command {exit_description}. Run "
                "that command on the server to see which program is missing, and install the program"
            )
        return {} if result.returncode else result.output

    async def check_requirements(self, plugin: Plugin, interpreter: Sequence[str] = ()) -> str:
        """Run a plugin's `describe` action, and return its unmet requirements as text. Empty if all are met."""
        try:
            output = await self.describe(plugin, interpreter)
        except PluginFailed as error:
            return str(error)
        unset = [
            name
            for name in extract_string_items(output.get("required"))
            if not {name, f"{name}_FILE"} & plugin.env.keys()
        ]
        if unset:
            return f"needs {', '.join(unset)} in 'env'"
        supported_variables = (
            *extract_string_items(output.get("required")),
            *extract_string_items(output.get("optional")),
        )
        return describe_misspelled_variable(plugin.env, supported_variables) or "; ".join(
            extract_string_items(output.get("missing"))
        )

    async def check_runnable(self, plugin: Plugin, interpreter: Sequence[str] = ()) -> str:
        """Return the reason why a plugin would not be started, without starting it. Empty if it would start.

        The file is read again only if it has changed since it last passed this check.
        """
        program = _make_sandbox_program(plugin, interpreter)
        program_state = program, get_file_fingerprints(plugin.path)
        if self._verified_programs.get(plugin.name) != program_state:
            reason = await describe_why_program_cannot_start(program)
            if reason:
                return reason
            self._verified_programs[plugin.name] = program_state
        return ""


def locate_shipped_plugin(name: str) -> Path:
    """Return the path of a shipped plugin. Raises FileNotFoundError if the installation lacks the plugin."""
    for folder in _PLUGIN_FOLDERS:
        if (folder / name).is_file():
            return folder / name
    raise FileNotFoundError(f"the plugin {_PLUGIN_FOLDERS[0] / name} is missing; reinstall acme-manager")


def extract_string_items(value: object) -> tuple[str, ...]:
    """Return the strings in a list from a plugin's output. Empty if the value is not a list."""
    return tuple(item for item in value if isinstance(item, str)) if isinstance(value, list) else ()


def _make_sandbox_program(plugin: Plugin, interpreter: Sequence[str]) -> ExternalProgram:
    return ExternalProgram(
        path=plugin.path,
        checksum=plugin.checksum or None,
        user=plugin.user,
        limits=plugin.limits,
        interpreter=tuple(interpreter),
    )


def _split_off_field(stdout: bytes, field: str) -> tuple[bytes, Mapping[str, Any]]:
    """Return a program's JSON output without a field, and an object with only that field, if the output has it."""
    with suppress(ValueError, RecursionError):
        document = json.loads(decode_text(stdout, errors="replace")) if field else None
        if isinstance(document, dict) and field in document:
            removed = {field: document.pop(field)}
            return json.dumps(document).encode(), removed
    return stdout, {}


def parse_masked_json_object(stdout: bytes, mask: SecretMasker) -> Mapping[str, Any]:
    """Return the JSON object that a program wrote, with secrets masked. Empty for other output. Never raises."""
    try:
        document = mask.mask_json(json.loads(decode_text(stdout, errors="replace")))
    except (ValueError, RecursionError):
        return {}
    return document if isinstance(document, dict) else {}


def _log_plugin_result(
    log: Callable[..., object], plugin: Plugin, action: str, completed: CompletedProgram, mask: SecretMasker
) -> None:
    stdout, stderr = (output.decode(errors="replace") for output in (completed.stdout, completed.stderr))
    if len(completed.stderr) >= MAX_STDERR_BYTES:
        stderr = stderr.partition("\n")[2]  # a secret that was cut in half would not be masked
    log(
        "plugin ended",
        plugin=plugin.name,
        action=action,
        exit_code=completed.returncode,
        stdout=mask.mask_text(stdout)[-_MAX_LOGGED_STDOUT_CHARS:].strip(),
        stderr=mask.mask_text(stderr).strip(),
        alerted_as="plugin …",
    )

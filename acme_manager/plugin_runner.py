"""Runs the configured plugins with their checksum, time limit and environment.

What a plugin says goes to the caller and to our log, and never has a secret that the plugin was given.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any

import attrs
import msgspec
import structlog
import trio
from prometheus_client import CollectorRegistry, Counter, Histogram

from acme_manager.config.model import Plugin
from acme_manager.config.schema import misspelt
from acme_manager.errors import AcmeManagerError
from acme_manager.ports.clock import Clock
from acme_manager.sandbox.masking import Mask
from acme_manager.sandbox.program import Program, ProgramRefused
from acme_manager.sandbox.run import STDERR_KEPT, Completed, OutputTooLarge, refusal, run_confined
from acme_manager.util.concurrency import aside
from acme_manager.util.files import state_of_files

_log = structlog.get_logger(__name__)

_PACKAGE = Path(__file__).parent
_START = """import sys
sys.path.append(sys.argv[1])
del sys.argv[:2]
with open(sys.argv[0], "rb") as file: exec(compile(file.read(), sys.argv[0], "exec"))"""
# Of plugins that ship with us. They import nothing from the environment or their folder, but us, wherever we are.
INTERPRETER = (sys.executable, "-I", "-c", _START, str(_PACKAGE.parent))
_FOLDERS = (_PACKAGE / "_plugins", _PACKAGE.parent / "plugins")  # in an installed wheel, in a checkout
_GRACE = 2.0  # seconds between SIGTERM and SIGKILL
_SECONDS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60)
_LOGGED = 8192  # the last characters of standard output
_DESCRIBE = "describe"
_INTRODUCTION = 5.0  # seconds for a program to describe itself
_NOT_STARTED = frozenset({126, 127})  # exit codes of `prlimit`, `env` and shells for what they could not start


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
        self.seconds = Histogram(
            "acme_manager_plugin_run_seconds",
            "Duration of plugin runs, in seconds.",
            ["plugin", "action"],
            registry=registry,
            buckets=_SECONDS,
        )


class Answer(msgspec.Struct, frozen=True):
    """How a plugin ended, and the JSON object that it wrote to standard output; empty if it wrote something else."""

    returncode: int
    said: Mapping[str, Any]


class LastRun(msgspec.Struct, frozen=True):
    """How a plugin's latest run went, for display."""

    action: str
    at: datetime  # when it started
    seconds: float
    outcome: str  # same as the metric's `exit_code`


class PluginRunner:
    """Runs plugins. There is one per process, which counts their runs and remembers the latest run of each."""

    def __init__(self, metrics: PluginMetrics, clock: Clock) -> None:
        self._metrics, self._clock = metrics, clock
        self.last_runs: dict[str, LastRun] = {}
        self._fine: dict[
            str, tuple[Program, tuple[object, ...]]
        ] = {}  # by plugin: what would have started, and its file

    async def run(
        self,
        plugin: Plugin,
        action: str,
        arguments: Sequence[str],
        stdin: bytes = b"",
        *,
        interpreter: Sequence[str] = (),
        optional: bool = False,
    ) -> Answer:
        """Run a plugin to completion, whatever its exit code. `action` is the name of this run in logs and metrics.

        `interpreter` is a command that gets the plugin as its first argument; without one, the plugin is executed
        directly. `optional` means that a failure is expected, and not logged as a warning.

        Raises PluginFailed if the plugin can't be started, exceeds its `timeout` or writes too much.
        """
        if not plugin.checksum:
            _log.info(
                "running a plugin without a checksum. To detect changes to the file, set the plugin's 'checksum' in "
                "the configuration",
                plugin=plugin.name,
                path=str(plugin.path),
            )
        program = _program(plugin, interpreter)
        at, began, outcome = self._clock.now(), trio.current_time(), "cancelled"
        try:
            with trio.fail_after(plugin.timeout):
                done = await run_confined(program, arguments, env=plugin.env, stdin=stdin, grace=_GRACE)
            outcome = str(done.returncode)
        except trio.TooSlowError:
            outcome = "timeout"
            raise PluginFailed(
                f"plugin '{plugin.name}' did not finish within {plugin.timeout:g} s (timeout); check why the plugin "
                "is slow or hangs"
            ) from None
        except ProgramRefused as error:
            outcome = "refused"
            raise PluginFailed(f"plugin '{plugin.name}' was not run: {error}") from error
        except OutputTooLarge as error:
            outcome = "output"
            raise PluginFailed(
                f"plugin '{plugin.name}' wrote too much output, and was terminated: change the plugin so that it "
                "prints less"
            ) from error
        finally:
            seconds = trio.current_time() - began
            self._metrics.runs.labels(plugin.name, action, outcome).inc()
            self._metrics.seconds.labels(plugin.name, action).observe(seconds)
            self.last_runs[plugin.name] = LastRun(action, at, seconds, outcome)
        mask = await aside(any(name.endswith("_FILE") for name in plugin.env), Mask, plugin.env)
        _report(_log.warning if done.returncode and not optional else _log.debug, plugin, action, done, mask)
        return Answer(done.returncode, read_object(done.stdout, mask))

    async def describe(self, plugin: Plugin, interpreter: Sequence[str] = ()) -> Mapping[str, Any]:
        """Start a plugin to ask what it is, which changes nothing; empty if it can't tell.

        Raises PluginFailed if it can't be started, or does not end.
        """
        hurried = attrs.evolve(plugin, timeout=min(plugin.timeout, _INTRODUCTION))
        answer = await self.run(hurried, _DESCRIBE, [_DESCRIBE], b"{}", interpreter=interpreter, optional=True)
        if answer.returncode in _NOT_STARTED:
            tried = f"'{plugin.path} {_DESCRIBE}' exited with code {answer.returncode}"
            raise PluginFailed(
                f"plugin '{plugin.name}' needs a program that is missing. The test command {tried}. Run that command "
                "on the server to see which program is missing, and install the program"
            )
        return {} if answer.returncode else answer.said

    async def trouble(self, plugin: Plugin, interpreter: Sequence[str] = ()) -> str:
        """Start a plugin to see whether it would work, and return what it lacks; empty if it lacks nothing."""
        try:
            said = await self.describe(plugin, interpreter)
        except PluginFailed as error:
            return str(error)
        unset = [name for name in texts(said.get("required")) if not {name, f"{name}_FILE"} & plugin.env.keys()]
        if unset:
            return f"needs {', '.join(unset)} in 'env'"
        known = (*texts(said.get("required")), *texts(said.get("optional")))
        return misspelt(plugin.env, known) or "; ".join(texts(said.get("missing")))

    async def refusal(self, plugin: Plugin, interpreter: Sequence[str] = ()) -> str:
        """Return why a plugin would not be started, without starting it; empty if it would.

        Looks into the file only if it has changed since it was fine.
        """
        program = _program(plugin, interpreter)
        fine = program, state_of_files(plugin.path)
        if self._fine.get(plugin.name) != fine:
            if why := await refusal(program):
                return why
            self._fine[plugin.name] = fine
        return ""


def plugin_file(name: str) -> Path:
    """Return the path of a plugin that ships with us. Raises FileNotFoundError if the installation lacks it."""
    for folder in _FOLDERS:
        if (folder / name).is_file():
            return folder / name
    raise FileNotFoundError(f"the plugin {_FOLDERS[0] / name} is missing; reinstall acme-manager")


def texts(value: object) -> tuple[str, ...]:
    """Return the texts in a list that a program has written; none if it is something else."""
    return tuple(one for one in value if isinstance(one, str)) if isinstance(value, list) else ()


def _program(plugin: Plugin, interpreter: Sequence[str]) -> Program:
    return Program(
        path=plugin.path,
        checksum=plugin.checksum or None,
        user=plugin.user,
        limits=plugin.limits,
        interpreter=tuple(interpreter),
    )


def read_object(stdout: bytes, mask: Mask) -> Mapping[str, Any]:
    """Return the JSON object that a program wrote; empty if it wrote anything else. Never raises."""
    try:
        said = mask.document(json.loads(stdout.decode(json.detect_encoding(stdout), "replace")))
    except (ValueError, RecursionError):
        return {}
    return said if isinstance(said, dict) else {}


def _report(log: Callable[..., object], plugin: Plugin, action: str, done: Completed, mask: Mask) -> None:
    stdout, stderr = (output.decode(errors="replace") for output in (done.stdout, done.stderr))
    if len(done.stderr) >= STDERR_KEPT:
        stderr = stderr.partition("\n")[2]  # a secret that was cut in half would not be masked
    log(
        "plugin ended",
        plugin=plugin.name,
        action=action,
        exit_code=done.returncode,
        stdout=mask.text(stdout)[-_LOGGED:].strip(),
        stderr=mask.text(stderr).strip(),
        told="plugin …",
    )

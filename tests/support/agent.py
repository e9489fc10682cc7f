"""Runs `acme-manager-client`, configured for a test node."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import attrs
import trio
import yaml
from prometheus_client import CollectorRegistry

from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.monitoring.metrics import AgentMetrics
from acme_manager.agent.run.runner import AgentRunner, AgentRunResult
from acme_manager.common.cli.goflags import parse_flags_or_exit
from acme_manager.common.util.clock import SystemClock
from tests.support import closing_check
from tests.support.fork_server import OurProgram, completed
from tests.support.program import Program, new_folder
from tests.support.request_defaults import with_cli_defaults

_ROOT = Path(__file__).parents[2]


@attrs.define(kw_only=True, eq=False)
class Agent:
    """The agent of one host: its configuration, its certificates, and ways to run it."""

    url: str
    token: str = attrs.field(repr=False)
    folder: Path
    content: dict[str, Any] = attrs.field(factory=dict)

    @property
    def certificates(self) -> Path:
        """The directory into which the agent installs certificates."""
        return self.folder / "certificates"

    def configure(self, *certificates: Mapping[str, Any], **common: Any) -> None:
        """Write the configuration with an old modification time. `common` is merged into the previous settings.

        An entry that requests a certificate gets the defaults of the CLI.
        """
        self.content["common"] = {
            "certificate_deploy": True,
            "certificate_dir": f"{self.certificates}/",
            "look": False,  # don't probe the services of the test machine
            **self.content.get("common", {}),
            **common,
        }
        self.content["certificate"] = [
            dict(entry) if "install" in entry else with_cli_defaults(**entry) for entry in certificates
        ]
        self._require_closing_check()
        path = self.folder / "client-config.yml"
        path.with_suffix(".new").write_text(yaml.safe_dump(self.content))
        os.utime(path.with_suffix(".new"), (0, 0))
        path.with_suffix(".new").replace(path)

    async def run(self, *arguments: str) -> subprocess.CompletedProcess[bytes]:
        """Run the program to completion, with `arguments` before the flags for configuration and server."""
        if self._deploys_certificates(arguments):
            await trio.to_thread.run_sync(closing_check.before_command, " ".join(["acme-manager-client", *arguments]))
        argv = (*arguments, *self._flags)
        return await completed(argv, folder=self.folder, env=self._environment, program="client")

    def runner(self, *flags: str) -> AgentRunner:
        """Return an in-process runner: starting a program takes longer than most runs."""
        self._require_closing_check(flags)
        given = parse_flags_or_exit(AgentFlags, "agent", [*self._flags, *flags])
        clock = SystemClock()
        metrics = AgentMetrics(CollectorRegistry(), clock.now)
        return AgentRunner(flags=given, environ=self._environment, metrics=metrics, clock=clock)

    async def once(self, *flags: str, forced: bool = False) -> AgentRunResult:
        """Run the agent once, in this process."""
        with trio.fail_after(_RUN_TIMEOUT_SECONDS):
            return await self.runner(*flags).plan_and_apply(forced=forced)

    async def plan(self) -> dict[str, str]:
        """Return the planned action for each certificate."""
        with trio.fail_after(_RUN_TIMEOUT_SECONDS):
            async with self.runner().prepare_run() as view:
                return {step.identity: str(step.action) for step in view.steps}

    @contextmanager
    def serving(
        self, *flags: str, command: tuple[str, ...] = (), environ: Mapping[str, str] | None = None
    ) -> Iterator[Program]:
        """Run the agent as a service for the duration of a block. Without a `command`, the agent is forked."""
        self._require_closing_check(flags)
        make_program = Program if command else partial(OurProgram, kind="client")
        program = make_program(
            argv=(*(command or _ARGV), *self._flags, *flags),
            folder=new_folder(self.folder, "service"),
            env={**self._environment, **(environ or {})},
        )
        program.start()
        try:
            yield program
        finally:
            program.kill()

    def _deploys_certificates(self, flags: Sequence[str]) -> bool:
        return bool(self.content.get("certificate")) or "--client.pull-only" in flags

    def _require_closing_check(self, flags: Sequence[str] = ()) -> None:
        if self._deploys_certificates(flags):
            closing_check.make_due()

    @property
    def _flags(self) -> tuple[str, ...]:
        return (f"--client.config-path={self.folder}/client-config.yml", f"--client.manager-url={self.url}")

    @property
    def _environment(self) -> dict[str, str]:
        path = os.environ.get("PATH", "/usr/bin:/bin")
        return {"PATH": path, "PYTHONPATH": str(_ROOT), "ACME_MANAGER_TOKEN": self.token}


_RUN_TIMEOUT_SECONDS = 120.0
_ARGV = (sys.executable, "-c", "import sys; from acme_manager.common.cli.start import client; sys.exit(client())")


def agent_of(folder: Path, url: str, token: str) -> Agent:
    """Return an agent for a server, with no certificate configured yet."""
    return Agent(url=f"{url}/api/v1", token=token, folder=new_folder(folder, "agent"))

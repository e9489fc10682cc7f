"""Runs the `dev` blocks of some pages of the manual: `python -m tests.integration.dev.examples docs/access/teams.md`.

Starts a development server, unless `URL`, `TOKEN` and `API_KEY` in the environment name one that is running.
"""

from __future__ import annotations

import os
import sys
import tempfile
from pathlib import Path

import trio

from tests.integration.dev.server import READY, dev_server
from tests.support.manual import run_for_dev
from tests.support.program import WAIT_TIMEOUT_SECONDS

VARIABLES = ("URL", "TOKEN", "API_KEY")


async def run_pages(folder: Path, pages: list[str]) -> list[str]:
    """Run the examples of `pages`, and return the pages that have any."""
    if all(name in os.environ for name in VARIABLES):
        return await run_for_dev(folder, {name: os.environ[name] for name in VARIABLES}, pages)
    async with dev_server(folder / "tmp", command=True) as server:
        await server.listen(until=READY)
        try:
            return await run_for_dev(folder, server.variables, pages)
        finally:
            with trio.move_on_after(WAIT_TIMEOUT_SECONDS, shield=True):
                await server.stop()


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        try:
            passed = trio.run(run_pages, Path(folder), sys.argv[1:])
        except AssertionError as error:
            sys.exit(str(error))
    sys.stdout.write(f"passed: {', '.join(passed) or 'no page has a dev block'}\n")


if __name__ == "__main__":
    main()

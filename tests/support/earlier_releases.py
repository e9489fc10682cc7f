"""Runs an earlier release from the Git history, and upgrades its server to this checkout."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.support.fork_server import OurProgram
from tests.support.node import COMMAND, Node
from tests.support.program import ProgramFailed
from tests.support.source_tree import SourceTree, extract_commit


def extract_release(commit: str, folder: Path) -> SourceTree:
    """Write a release's source into a folder. In a shallow clone, skip the test, unless the variable `CI` is set."""
    try:
        source = extract_commit(commit, folder)
    except ProgramFailed as error:
        if os.environ.get("CI"):
            raise
        pytest.skip(str(error))
    source.compile()  # or each of the test's programs would compile every module
    return source


async def upgrade_node(node: Node) -> None:
    """Restart a node with this checkout's server, in the same folder and with the same flags."""
    earlier = node.program
    await earlier.stop()
    argv = (*COMMAND, *earlier.argv[len(COMMAND) :])
    node.program = OurProgram(argv=argv, folder=earlier.folder, place=earlier.place, niceness=earlier.niceness)
    await node.start()

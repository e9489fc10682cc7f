"""The part of `acme-manager-client sync` that runs before the rest of the command is imported."""

from __future__ import annotations

import ctypes
import os
import sys
from contextlib import suppress

from acme_manager.agent.cli.commands import AGENT
from acme_manager.agent.cli.sync_flags import SyncFlags
from acme_manager.agent.setup.sync.early_tests import start_early_tests
from acme_manager.common.cli.commands import parse_command_line
from acme_manager.common.cli.goflags import parse_flags_or_exit, split_arguments_and_flags

_M_ARENA_MAX = -8  # for mallopt(3)


def prepare() -> None:
    """Start the web servers' tests, if the command needs them. Raises SystemExit for wrong flags and the help."""
    invocation = parse_command_line(AGENT, sys.argv[1:])
    _, words = split_arguments_and_flags(SyncFlags, invocation.words)
    flags = parse_flags_or_exit(SyncFlags, invocation.title, words)
    _share_heap_between_threads()
    if flags.root == "/" and os.geteuid() == 0 and not flags.no_automatic:
        start_early_tests()


def _share_heap_between_threads() -> None:
    """Keep glibc from giving each thread its own heap, which costs a megabyte, and speeds up no Python thread."""
    with suppress(AttributeError):  # another C library
        ctypes.CDLL(None).mallopt(_M_ARENA_MAX, 1)

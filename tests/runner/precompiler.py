"""A pytest plugin that compiles test modules on a second core during the collection.

In a fresh checkout, pytest spends half of the collection on rewriting assertions. A fork fills pytest's bytecode cache
from the last module backwards, while pytest collects from the first module. Pytest replaces cache files atomically and
validates them against the source, so the collection never depends on the fork.
"""

from __future__ import annotations

import os
import signal
import warnings
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from _pytest.assertion import rewrite

if TYPE_CHECKING:
    from collections.abc import Generator


@pytest.hookimpl(wrapper=True)
def pytest_collection(session: pytest.Session) -> Generator[None, object, object]:
    """Run the fork until the collection ends."""
    pid = os.fork()
    if pid == 0:
        try:
            compile_test_modules(session.config)
        finally:
            os._exit(0)
    try:
        return (yield)
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


def compile_test_modules(config: pytest.Config) -> None:
    """Cache the selected folders' test modules, except modules with an error or warning, which pytest must report."""
    modules = [module for folder in config.args for module in sorted(Path(folder).absolute().rglob("test_*.py"))]
    for module in reversed(modules):
        with warnings.catch_warnings(action="error"), suppress(SyntaxError, Warning):
            _compile_unless_cached(module, config)


def _compile_unless_cached(module: Path, config: pytest.Config) -> None:
    cache_file = rewrite.get_cache_dir(module) / f"{module.stem}{rewrite.PYC_TAIL}"
    if not cache_file.exists() and rewrite.try_makedirs(cache_file.parent):
        source_hash, code = rewrite._rewrite_test(module, config)
        rewrite._write_pyc(config.stash[rewrite.assertstate_key], code, source_hash, cache_file)

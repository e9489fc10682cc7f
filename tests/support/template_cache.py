"""A folder in which the workers and servers of one test run share the compiled templates of the web UI.

Compiling the templates takes several CPU seconds in each process. The folder does not outlive the run, because compiled
templates also depend on the product's filters.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def create_template_cache() -> Iterator[str]:
    """Yield a new folder. Forked workers leave the block too, but only this process deletes the folder."""
    creator = os.getpid()
    folder = tempfile.mkdtemp(prefix="templates-")
    try:
        yield folder
    finally:
        if os.getpid() == creator:
            shutil.rmtree(folder)


def use_template_cache(folder: str) -> None:
    """Make this process read and write compiled templates in a folder."""
    # A run of tests without a server needs neither module.
    from jinja2 import FileSystemBytecodeCache  # noqa: PLC0415

    from acme_manager.server.web.rendering import templates  # noqa: PLC0415

    templates._environment.bytecode_cache = FileSystemBytecodeCache(folder)

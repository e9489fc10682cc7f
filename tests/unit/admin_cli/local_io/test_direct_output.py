"""Commands print through output.py, which escapes the server's text. Ruff rejects `print`."""

from __future__ import annotations

import re
from pathlib import Path

from acme_manager import admin_cli

DIRECT_OUTPUT = re.compile(r"\b(s?echo|echo_via_pager|Console|std(out|err)(\.buffer)?\.write(lines)?)\(")
# output.py imports the other modules.
OUTPUT_MODULES = {"local_io/output.py", "local_io/files.py", "local_io/terminal.py", "messages/errors.py"}


def test_only_output_modules_write_to_the_terminal():
    package = Path(admin_cli.__file__).parent
    writers = {
        path.relative_to(package).as_posix()
        for path in package.rglob("*.py")
        if DIRECT_OUTPUT.search(path.read_text(encoding="utf-8"))
    }
    assert writers == OUTPUT_MODULES, "print through admin_cli/local_io/output.py"

"""Reads the configuration lines that the install command prints for a service."""

from __future__ import annotations

import re
import shlex


def read_printed_lines(output: str, caption: str) -> str:
    """Return the indented lines below a caption."""
    match = re.search(rf"{re.escape(caption)}.*:\n((?:    .*\n)+)", output)
    assert match, output
    return match[1]


def build_dovecot_edit(output: str) -> str:
    """Return a command that follows the printed step for Dovecot 2.3: it replaces the lines in the named file."""
    (file,) = set(re.findall(r"For Dovecot 2.3, replace .* (/etc/\S+):", output))
    lines = map(str.strip, read_printed_lines(output, "For Dovecot 2.3").splitlines())
    return shlex.join(["sed", "-i", *(f"--expression=s|^{line.split()[0]} =.*|{line}|" for line in lines), file])

"""A workaround for quadratic backtracking in the header parser of h11 0.16.

An invalid header line that has a long run of spaces after its colon takes h11 seconds to reject, and blocks the event
loop meanwhile. The public interface offers no place to intercept every header and trailer line.
"""

from __future__ import annotations

import re

from h11 import _readers

_BACKTRACKING_FRAGMENT = rb":[ \t]*("
_POSSESSIVE_FRAGMENT = rb":[ \t]*+("  # accepts the same lines, because a header value never starts with whitespace


def prevent_header_backtracking() -> None:
    """Make h11 parse header lines in linear time, in the whole process. Does nothing if h11's pattern has changed."""
    header_line = getattr(_readers, "header_field_re", None)
    if isinstance(header_line, re.Pattern):
        _readers.header_field_re = re.compile(header_line.pattern.replace(_BACKTRACKING_FRAGMENT, _POSSESSIVE_FRAGMENT))

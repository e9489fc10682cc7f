"""lego's own timing, read from the machine code of the installed library: that is the version that we run.

lego writes `env.GetOrDefaultSecond("OVH_POLLING_INTERVAL", 2*time.Second)`, which becomes three instructions in a row
that load the address of the name, its length and the nanoseconds.
"""

from __future__ import annotations

import re
import struct
from importlib.util import find_spec
from pathlib import Path

import attrs

from acme_manager.server import dns
from acme_manager.server.dns.lego_providers import load_lego_providers
from acme_manager.server.dns.propagation import PropagationTiming

TABLE = Path(str(dns.__file__)).parent / "data" / "lego_providers.txt"
_LOADS = re.compile(rb"\x48\x8d\x1d(.{4})\xb9(.{4})(?:\x48\xbf(.{8})|\xbf(.{4}))", re.DOTALL)
_NAME = re.compile(rb"[A-Z0-9_]+_(?:PROPAGATION_TIMEOUT|POLLING_INTERVAL|TTL)")
_VERSION = re.compile(rb"github\.com/go-acme/lego/v\d+\tv([0-9.]+)\t")
_HEAD = re.compile(r"^(\S+) (\S+) [0-9]+/[0-9]+/[0-9]+", re.MULTILINE)
_DEFAULT_TIMING = PropagationTiming(timeout=60, interval=2)  # lego's, for providers without variables of their own
_LOADED = 1
_EXECUTABLE = 1


@attrs.frozen
class Segment:
    """A part of the file that is loaded into memory. All numbers are in bytes."""

    executable: bool
    offset: int
    address: int
    size: int


def _segments(library: bytes) -> list[Segment]:
    """Read the program headers of an ELF file for x86-64."""
    (start,), (size, count) = struct.unpack_from("<Q", library, 32), struct.unpack_from("<HH", library, 54)
    headers = (struct.unpack_from("<IIQQQQ", library, start + size * number) for number in range(count))
    return [
        Segment(bool(header[1] & _EXECUTABLE), header[2], header[3], header[5])
        for header in headers
        if header[0] == _LOADED
    ]


def installed() -> bytes:
    """The library that plugins/lego uses."""
    spec = find_spec("lego_bridge")
    assert spec is not None
    assert spec.origin is not None
    return Path(spec.origin).read_bytes()


def defaults(library: bytes) -> dict[str, int]:
    """Return the default value of each timing variable, in seconds."""
    segments = _segments(library)
    seconds_by_variable = dict[str, int]()
    for code in (segment for segment in segments if segment.executable):
        for match in _LOADS.finditer(library, code.offset, code.offset + code.size):
            distance, length = struct.unpack("<iI", match[1] + match[2])
            address = match.end(1) - code.offset + code.address + distance
            data = next((segment for segment in segments if 0 <= address - segment.address < segment.size), None)
            if data is None:
                continue
            start = address - data.address + data.offset
            if length < 100 and _NAME.fullmatch(name := library[start : start + length]):
                seconds = int.from_bytes(match[3] or match[4], "little")
                if not name.endswith(b"_TTL"):
                    seconds //= 10**9
                # Hetzner has two APIs.
                seconds_by_variable[name.decode()] = max(seconds, seconds_by_variable.get(name.decode(), 0))
    return seconds_by_variable


def updated(text: str, library: bytes) -> str:
    """Return the text of data/lego_providers.txt with the version and the timing of a library."""
    default_seconds = defaults(library)
    version = _VERSION.search(library)
    assert version is not None

    def timed(head: re.Match[str]) -> str:
        prefixes = load_lego_providers()[head[1].split(",")[0]].prefixes
        timeout, interval, ttl = (
            next(
                (default_seconds[f"{prefix}_{name}"] for prefix in prefixes if f"{prefix}_{name}" in default_seconds),
                default,
            )
            for name, default in (
                ("PROPAGATION_TIMEOUT", _DEFAULT_TIMING.timeout),
                ("POLLING_INTERVAL", _DEFAULT_TIMING.interval),
                ("TTL", 0),
            )
        )
        return f"{head[1]} {head[2]} {timeout:g}/{interval:g}/{ttl:g}"

    return _HEAD.sub(timed, re.sub(r"\(lego [0-9.]+,", f"(lego {version[1].decode()},", text, count=1))

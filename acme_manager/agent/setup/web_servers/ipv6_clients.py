"""Finds out whether clients may connect to some names over IPv6."""

from __future__ import annotations

import re
import socket
from collections.abc import Collection
from concurrent.futures import ThreadPoolExecutor
from functools import cache

_TIMEOUT_SECONDS = 10.0  # for all names
_MAX_CONCURRENT_LOOKUPS = 16
_EXACT_NAME = re.compile(r"[a-z0-9_.-]+")


def may_have_ipv6_clients(names: Collection[str]) -> bool:
    """Return True unless DNS says that none of the names has an IPv6 address. A pattern can't be looked up."""
    if not all(map(_EXACT_NAME.fullmatch, names)):
        return True
    executor = ThreadPoolExecutor(_MAX_CONCURRENT_LOOKUPS)
    try:
        return any(executor.map(_may_have_ipv6_address, names, timeout=_TIMEOUT_SECONDS))
    except TimeoutError:
        return True
    finally:
        executor.shutdown(wait=False, cancel_futures=True)


@cache  # a command plans each certificate several times
def _may_have_ipv6_address(name: str) -> bool:
    try:
        socket.getaddrinfo(name, None, socket.AF_INET6, socket.SOCK_STREAM)
    except socket.gaierror as error:
        return error.errno not in {socket.EAI_NONAME, socket.EAI_NODATA}
    except UnicodeError:  # an empty or oversized label, which no client can look up either
        return False
    return True

"""Selects where sockets are created and programs run: on this machine, or in a network namespace (namespace_hosts.py).

Code inside `with place.here():`, and every task started there, uses that place transparently. Trio's sockets, and thus
those of httpx and dnspython, are created there, and `free_ports` checks ports there. A Program always runs at the place
where it was created.
"""

from __future__ import annotations

import ctypes
import os
import socket
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache

import attrs
import httpx
import trio

from tests.support.key_exchange import use_fast_key_exchange

_NEW_NETWORK = 0x40000000  # CLONE_NEWNET
_OURS = "/proc/thread-self/ns/net"

_libc = ctypes.CDLL(None, use_errno=True)


@attrs.frozen(eq=False)
class Place:
    """A place with an address of its own. The namespace lives until it is closed and no process or socket is in it."""

    name: str
    address: str
    namespace: int | None = None  # a file descriptor; None: where this process runs

    @contextmanager
    def here(self) -> Iterator[None]:
        """Make this the current place for the duration of a block."""
        token = _place.set(self)
        try:
            yield
        finally:
            _place.reset(token)

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Move this thread into the namespace. The block must not await, because all tasks share the thread."""
        if self.namespace is None:
            yield
            return
        home = os.open(_OURS, os.O_RDONLY)
        try:
            call_libc("setns", self.namespace, _NEW_NETWORK)
            try:
                yield
            finally:
                call_libc("setns", home, _NEW_NETWORK)
        finally:
            os.close(home)

    def socket(self, family: int, type: int, proto: int = 0) -> socket.socket:
        """Return a socket that permanently belongs to this place."""
        with self.entered():
            return socket.socket(family, type, proto)

    def wire(self) -> httpx.AsyncHTTPTransport:
        """Return an httpx transport that connects from this place, wherever the request is made."""
        return _Wire(self)


THIS_MACHINE = Place("this machine", "127.0.0.1")
_place: ContextVar[Place] = ContextVar("place", default=THIS_MACHINE)


def here() -> Place:
    """Return the current place."""
    return _place.get()


def new_namespace() -> int:
    """Return the file descriptor of a new unnamed network namespace, which the kernel removes with its last user.

    Raises OSError if this process lacks the privilege.
    """
    home = os.open(_OURS, os.O_RDONLY)
    try:
        call_libc("unshare", _NEW_NETWORK)
        try:
            return os.open(_OURS, os.O_RDONLY)
        finally:
            call_libc("setns", home, _NEW_NETWORK)
    finally:
        os.close(home)


def use_places() -> None:
    """Make this Trio run create its sockets at the current place instead of in the process's namespace."""
    trio.socket.set_custom_socket_factory(_Sockets())


class _Sockets(trio.abc.SocketFactory):
    def socket(
        self, family: int = socket.AF_INET, type: int = socket.SOCK_STREAM, proto: int = 0
    ) -> trio.socket.SocketType:
        return trio.socket.from_stdlib_socket(here().socket(family, type, proto))


@cache
def trusting() -> ssl.SSLContext:
    """Return a shared TLS context without verification. Creating a context takes as long as a request."""
    return use_fast_key_exchange(httpx.create_ssl_context(verify=False))


class _Wire(httpx.AsyncHTTPTransport):
    def __init__(self, place: Place) -> None:
        super().__init__(verify=trusting(), trust_env=False)
        self._place = place

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        with self._place.here():
            return await super().handle_async_request(request)


def call_libc(name: str, *arguments: int) -> None:
    """Call a function of the C library. Raises OSError if it fails."""
    if getattr(_libc, name)(*arguments):
        number = ctypes.get_errno()
        raise OSError(number, f"{name}: {os.strerror(number)}")

"""Stores http-01 responses in memcached, keyed by path, as nginx reads them with `memcached_pass` and `$uri`."""

from __future__ import annotations

from collections.abc import Mapping

import attrs
import trio
from typing_extensions import override

from acme_manager.config.address import join_host_port
from acme_manager.config.http_stores import Server, parse_server
from acme_manager.errors import ChallengeFailed
from acme_manager.http01.store import WELL_KNOWN, Store, missing
from acme_manager.util.concurrency import together

_EXPIRY = 86400  # leftovers expire automatically, but not before the longest order ends
_PATIENCE = 5.0
_LONGEST_LINE = 1024


@attrs.frozen(eq=False, repr=False)
class Memcached(Store):
    """A store that puts each response on all of these servers."""

    servers: tuple[Server, ...]

    @classmethod
    def at(cls, place: Mapping[str, str]) -> Memcached:
        """Recreate the store from the result of `describe_location`. Raises ChallengeFailed."""
        try:
            return cls(tuple(map(parse_server, place.get("servers", "").split(","))))
        except ValueError as error:
            raise ChallengeFailed(
                f"can't clean up an http-01 response in memcached: the stored cleanup record is invalid ({error}). "
                "The leftover expires automatically"
            ) from None

    @override
    def place(self) -> Mapping[str, str]:
        return {"servers": ",".join(join_host_port(*server) for server in self.servers)}

    @override
    async def put(self, token: str, answer: str) -> None:
        """Store the response on all servers. One success is enough: a server that is down must not block renewals."""
        command = f"set /{WELL_KNOWN}/{token} 0 {_EXPIRY} {len(answer)}\r\n{answer}"  # it is ASCII
        missing(await self._each(command.encode("ascii"), {"STORED"}), len(self.servers))

    @override
    async def remove(self, token: str) -> None:
        failures = await self._each(f"delete /{WELL_KNOWN}/{token}".encode(), {"DELETED", "NOT_FOUND"})
        if failures:
            raise ChallengeFailed("; ".join(failures))

    async def _each(self, command: bytes, good: set[str]) -> list[str]:
        """Send a command to all servers, and return an error message for each server that failed."""

        async def try_command_on_server(server: Server) -> str:
            try:
                with trio.fail_after(_PATIENCE):
                    reply = await _ask(server, command)
            except trio.TooSlowError:
                reply = f"no response within {_PATIENCE:g} s"
            except (OSError, trio.BrokenResourceError) as error:
                reply = f"the connection failed: {error}"
            server_label = f"memcached server {join_host_port(*server)}"
            return "" if reply in good else f"{server_label}: {reply or 'it closed the connection'}"

        errors = await together(try_command_on_server, self.servers)
        return [error for error in errors if error]


async def _ask(server: Server, command: bytes) -> str:
    """Send a command in memcached's text protocol, and return the first line of the response."""
    async with await trio.open_tcp_stream(*server) as stream:
        await stream.send_all(command + b"\r\n")
        line = b""
        while b"\r\n" not in line and len(line) < _LONGEST_LINE:
            chunk = await stream.receive_some()
            if not chunk:
                break
            line += chunk
    return line.partition(b"\r\n")[0].decode(errors="replace")

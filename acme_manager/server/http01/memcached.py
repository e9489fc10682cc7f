"""Stores http-01 responses in memcached, keyed by path, as nginx reads them with `memcached_pass` and `$uri`."""

from __future__ import annotations

from collections.abc import Mapping

import attrs
import trio
from typing_extensions import override

from acme_manager.common.config.address import join_host_port
from acme_manager.common.config.http_stores import Server, parse_memcached_server
from acme_manager.common.errors import ChallengeFailed
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.server.http01.external_store import WELL_KNOWN, Http01ResponseStore, raise_if_all_servers_failed

_EXPIRY_SECONDS = 86400  # leftovers expire automatically, but not before the longest order ends
_SERVER_TIMEOUT_SECONDS = 5.0
_MAX_REPLY_BYTES = 1024


@attrs.frozen(eq=False, repr=False)
class MemcachedChallengeStore(Http01ResponseStore):
    """A store that puts each response on all of these servers."""

    servers: tuple[Server, ...]

    @classmethod
    def from_location(cls, location: Mapping[str, str]) -> MemcachedChallengeStore:
        """Recreate the store from the result of `describe_location`. Raises ChallengeFailed."""
        try:
            return cls(tuple(map(parse_memcached_server, location.get("servers", "").split(","))))
        except ValueError as error:
            raise ChallengeFailed(
                f"can't clean up an http-01 response in memcached: the stored cleanup record is invalid ({error}). "
                "The leftover expires automatically"
            ) from None

    @override
    def describe_location(self) -> Mapping[str, str]:
        return {"servers": ",".join(join_host_port(*server) for server in self.servers)}

    @override
    async def put_response(self, token: str, key_authorization: str) -> None:
        """Store the response on all servers. One success is enough: a server that is down must not block renewals."""
        # it is ASCII
        command = f"set /{WELL_KNOWN}/{token} 0 {_EXPIRY_SECONDS} {len(key_authorization)}\r\n{key_authorization}"
        raise_if_all_servers_failed(
            await self._send_to_all_servers(command.encode("ascii"), {"STORED"}), len(self.servers)
        )

    @override
    async def remove_response(self, token: str) -> None:
        failures = await self._send_to_all_servers(f"delete /{WELL_KNOWN}/{token}".encode(), {"DELETED", "NOT_FOUND"})
        if failures:
            raise ChallengeFailed("; ".join(failures))

    async def _send_to_all_servers(self, command: bytes, expected_replies: set[str]) -> list[str]:
        """Send a command to all servers, and return an error message for each server that failed."""

        async def try_command_on_server(server: Server) -> str:
            try:
                with trio.fail_after(_SERVER_TIMEOUT_SECONDS):
                    reply = await _send_memcached_command(server, command)
            except trio.TooSlowError:
                reply = f"no response within {_SERVER_TIMEOUT_SECONDS:g} s"
            except (OSError, trio.BrokenResourceError) as error:
                reply = f"the connection failed: {error}"
            server_label = f"memcached server {join_host_port(*server)}"
            return "" if reply in expected_replies else f"{server_label}: {reply or 'it closed the connection'}"

        errors = await map_concurrently(try_command_on_server, self.servers)
        return [error for error in errors if error]


async def _send_memcached_command(server: Server, command: bytes) -> str:
    """Send a command in memcached's text protocol, and return the first line of the response."""
    async with await trio.open_tcp_stream(*server) as stream:
        await stream.send_all(command + b"\r\n")
        line = b""
        while b"\r\n" not in line and len(line) < _MAX_REPLY_BYTES:
            chunk = await stream.receive_some()
            if not chunk:
                break
            line += chunk
    return line.partition(b"\r\n")[0].decode(errors="replace")

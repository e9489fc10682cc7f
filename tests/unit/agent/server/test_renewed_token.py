"""The renewed host token: stored with the certificates, useless in a copy, and replaced by a new token."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import attrs
import httpx

from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.files.layout import TOKENS_FILE_NAME
from acme_manager.agent.server.client import ServerClient
from acme_manager.agent.server.connection import ServerConnectionSettings
from acme_manager.agent.server.credentials import RenewedTokenStore

ONCE = CommonSection(http_client_retry_max=0)
FIRST, SECOND, THIRD, OTHER = "Zmlyc3Q=", "c2Vjb25k", "dGhpcmQ=", "b3RoZXI="
URL = "http://acme.test/api/v1"


@attrs.define
class Server:
    """A fake server that accepts some tokens, and requests renewal of the tokens that have a successor."""

    following: dict[str, str]
    valid_tokens: set[str]
    requests: list[tuple[str, str]] = attrs.field(factory=list)

    def __call__(self, request: httpx.Request) -> httpx.Response:
        token = request.headers["Authorization"].removeprefix("Bearer ")
        self.requests.append((request.method, token))
        if token not in self.valid_tokens:
            return httpx.Response(401, json={"detail": "invalid token"})
        if request.method == "POST":
            self.valid_tokens.add(self.following[token])
            return httpx.Response(200, json={"token": self.following[token]})
        return httpx.Response(200, json=[], headers={"Token-Renewal": "due"} if token in self.following else {})


async def visit(server: Server, token_store: RenewedTokenStore, folder: Path | None, given: str = FIRST) -> str:
    """Perform the token handling of one run, and return the error message."""
    token, *earlier = token_store.list_tokens(folder, given)
    async with httpx.AsyncClient(transport=httpx.MockTransport(server)) as client:
        manager = ServerClient(
            ServerConnectionSettings(urls=(URL,), token=token, fallback_tokens=tuple(earlier)), ONCE, client
        )
        await manager.list_certificates()
        await token_store.renew_token_if_due(manager)
    return token_store.save(folder)


async def test_renewed_token_is_used_after_a_restart(tmp_path: Path) -> None:
    server, folder = Server({FIRST: SECOND}, {FIRST}), tmp_path / "certificates"
    assert await visit(server, RenewedTokenStore(), folder) == ""
    assert RenewedTokenStore().list_tokens(folder, FIRST) == (SECOND, FIRST)
    server.following[SECOND] = THIRD
    assert await visit(server, RenewedTokenStore(), folder) == ""
    assert RenewedTokenStore().list_tokens(folder, FIRST) == (THIRD, SECOND, FIRST)
    assert await visit(server, RenewedTokenStore(), folder) == ""
    assert server.requests[-1] == ("GET", THIRD)


async def test_copied_folder_grants_no_access_and_a_new_token_takes_precedence(tmp_path: Path) -> None:
    server = Server({FIRST: SECOND, OTHER: THIRD}, {FIRST, OTHER})
    await visit(server, RenewedTokenStore(), tmp_path)
    assert RenewedTokenStore().list_tokens(tmp_path, OTHER) == (OTHER,)
    await visit(server, RenewedTokenStore(), tmp_path, OTHER)
    assert RenewedTokenStore().list_tokens(tmp_path, OTHER) == (THIRD, OTHER)
    assert RenewedTokenStore().list_tokens(tmp_path, FIRST) == (SECOND, FIRST), (
        "an agent with another token shares the folder"
    )
    file = tmp_path / TOKENS_FILE_NAME
    assert file.stat().st_mode & 0o777 == 0o600
    assert not any(token in file.read_text() for token in (FIRST, SECOND, THIRD, OTHER))


async def test_agent_falls_back_to_the_token_that_a_restored_server_accepts(tmp_path: Path) -> None:
    server = Server({FIRST: SECOND}, {FIRST})
    await visit(server, RenewedTokenStore(), tmp_path)
    server.valid_tokens = {FIRST}
    server.requests.clear()
    assert await visit(server, RenewedTokenStore(), tmp_path) == ""
    assert server.requests == [("GET", SECOND), ("GET", FIRST), ("POST", FIRST)]


async def test_token_that_cannot_be_saved_is_used_reported_and_saved_later(tmp_path: Path) -> None:
    server, store = Server({FIRST: SECOND}, {FIRST}), RenewedTokenStore()
    obstacle = tmp_path / f"{TOKENS_FILE_NAME}.new"
    obstacle.mkdir()
    assert "lost when the agent stops" in await visit(server, store, tmp_path)
    server.valid_tokens = {SECOND}
    assert str(obstacle) in await visit(server, store, tmp_path)
    obstacle.rmdir()
    assert await visit(server, store, tmp_path) == ""
    assert RenewedTokenStore().list_tokens(tmp_path, FIRST) == (SECOND, FIRST)
    server.following[SECOND] = THIRD
    assert "set certificate_dir" in await visit(server, store, None, SECOND)


async def test_corrupt_token_file_is_ignored_and_replaced(tmp_path: Path) -> None:
    damage: list[Any] = [b"", b"\xff\n", b"c2hvcnQ=\n", b"{}\n"]
    for content in damage:
        (tmp_path / TOKENS_FILE_NAME).write_bytes(content)
        assert RenewedTokenStore().list_tokens(tmp_path, FIRST) == (FIRST,)
        await visit(Server({FIRST: SECOND}, {FIRST}), RenewedTokenStore(), tmp_path)
        assert RenewedTokenStore().list_tokens(tmp_path, FIRST) == (SECOND, FIRST)

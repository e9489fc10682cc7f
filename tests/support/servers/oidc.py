"""An OpenID Connect provider whose login page accepts any user name without a password."""

from __future__ import annotations

import json
import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import attrs
import httpx

from tests.support.program import LOOPBACK, WAIT_TIMEOUT_SECONDS, Program, free_port, get, new_folder, on_free_ports

_SERVER = Path(__file__).with_name("oidc_server.py")
USERS: Mapping[str, tuple[str, ...]] = {
    "root": ("admins",),
    "alice": ("web-team",),
    "bob": ("mail-team", "others"),
    "mallory": (),
}
"""The users, with their groups."""


@attrs.frozen(kw_only=True)
class Provider:
    """A running identity provider that accepts any client, secret and redirect URI."""

    issuer: str
    program: Program

    async def log_in(self, url: str, user: str) -> dict[str, str]:
        """Log in at the authorization URL as a browser would, and return the query of the redirect."""
        async with httpx.AsyncClient(verify=False, trust_env=False, timeout=WAIT_TIMEOUT_SECONDS) as client:
            answer = await client.post(url, data={"sub": user})
        assert answer.status_code == httpx.codes.FOUND, answer.text
        return {name: values[0] for name, values in parse_qs(urlsplit(answer.headers["location"]).query).items()}


@asynccontextmanager
async def oidc_provider(folder: Path, users: Mapping[str, tuple[str, ...]] = USERS) -> AsyncIterator[Provider]:
    """Start the provider on loopback. In a browser, `sub` is the user name field and `Authorize` is the button."""

    async def attempt() -> Provider:
        port = free_port()
        issuer = f"http://{LOOPBACK}:{port}"
        claims = [
            json.dumps(
                {"sub": f"id-{name}", "preferred_username": name, "email": f"{name}@example.com", "groups": groups}
            )
            for name, groups in users.items()
        ]
        argv = (sys.executable, "-I", str(_SERVER), str(port), *claims)
        program = Program(argv=argv, folder=new_folder(folder, "oidc"))
        program.start()

        await program.ready(lambda: get(f"{issuer}/.well-known/openid-configuration"))
        return Provider(issuer=issuer, program=program)

    provider = await on_free_ports(attempt)
    try:
        yield provider
    finally:
        provider.program.kill()

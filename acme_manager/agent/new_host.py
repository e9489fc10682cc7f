"""What `setup` needs of the agent on a new host: the server's answer to its code, and whether a service has changed."""

from __future__ import annotations

import os
from pathlib import Path

import httpx

from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.flags import ClientFlags
from acme_manager.agent.server.client import HostCode, ManagerRefused, open_manager
from acme_manager.agent.server.credentials import RenewedToken, access_for_code
from acme_manager.agent.server.report import this_host
from acme_manager.agent.verification.probe import parse_check, probe
from acme_manager.errors import NotAuthenticated

__all__ = ["HostCode", "is_served", "use_code"]


async def use_code(
    url: str, tls: ClientFlags, code: str, token: str = "", folder: Path | None = None, *, for_good: bool, trouble: str
) -> HostCode:
    """Return what a code is for. `for_good`: this host uses it, or says which `trouble` is in the way.

    `token` is what an administrator has given this host before, whose agent has certificates in `folder`. Raises what
    the server says against the code, and NotAuthenticated if it refuses the token.
    """
    tokens = RenewedToken().tokens(folder, token) if token else ()
    way = access_for_code(f"{url}/api/v1", tls, tokens, os.environ)
    async with open_manager(way, CommonSection()) as manager:
        try:
            return await manager.use_code(code, this_host() if for_good else "", trouble)
        except ManagerRefused as error:
            if error.status != httpx.codes.UNAUTHORIZED:
                raise
            raise NotAuthenticated(str(error)) from error


async def is_served(check: str, certificate: str, name: str) -> bool:
    """Return whether a service shows a certificate (PEM). `check` is as in `client-config.yml`."""
    return not (await probe(parse_check(check), certificate, name=name)).wrong

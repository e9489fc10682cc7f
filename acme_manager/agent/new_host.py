"""The agent's functions that `setup` needs on a new host: redeeming an enrollment token, and probing a service."""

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
    """Return what an enrollment token grants. With `redeem`, this host uses it up, or reports `setup_error`.

    `token` is an API token that this host already has, and `folder` is where its agent keeps certificates. Raises the
    server's error if it refuses the enrollment token, and NotAuthenticated if it refuses the API token.
    """
    tokens = RenewedToken().tokens(folder, token) if token else ()
    access = access_for_code(f"{url}/api/v1", tls, tokens, os.environ)
    async with open_manager(access, CommonSection()) as server_client:
        try:
            return await server_client.use_code(code, this_host() if for_good else "", trouble)
        except ManagerRefused as error:
            if error.status != httpx.codes.UNAUTHORIZED:
                raise
            raise NotAuthenticated(str(error)) from error


async def is_served(check: str, certificate: str, name: str) -> bool:
    """Return whether a service presents a certificate (PEM). `check` is as in `client-config.yml`."""
    return not (await probe(parse_check(check), certificate, name=name)).wrong

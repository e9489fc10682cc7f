"""Asks the server which names reach this host, while the relay answers the server's challenge."""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus
from pathlib import Path

import attrs

from acme_manager.agent.relay.name_challenges import publish_name_challenge
from acme_manager.agent.server.client import ServerClient
from acme_manager.agent.server.errors import ServerRejectedRequest
from acme_manager.domain.hosts.sync import (
    MAX_NAMES_PER_VERIFICATION,
    NameChallenge,
    NameResult,
    NameVerification,
    NameVerificationParams,
)


async def request_name_verification(
    server_client: ServerClient, params: NameVerificationParams, relay_folder: Path | None
) -> Mapping[str, NameResult]:
    """Return the result for any number of names. Raises AcmeManagerError and OSError.

    Without the folder of an enabled relay, the server only looks the names up in DNS.
    """
    results: dict[str, NameResult] = {}
    for start in range(0, len(params.names), MAX_NAMES_PER_VERIFICATION):
        batch = attrs.evolve(params, names=params.names[start : start + MAX_NAMES_PER_VERIFICATION])
        if relay_folder:
            results |= await _verify_with_retry(server_client, relay_folder, batch)
        else:
            results |= await _request_verification(server_client, batch)
    return results


async def _verify_with_retry(
    server_client: ServerClient, folder: Path, params: NameVerificationParams
) -> Mapping[str, NameResult]:
    """Verify names, with a second challenge if the first was lost in a restart or a leader change."""
    try:
        return await _verify_with_challenge(server_client, folder, params)
    except ServerRejectedRequest as error:
        if error.status != HTTPStatus.CONFLICT:
            raise
    return await _verify_with_challenge(server_client, folder, params)


async def _verify_with_challenge(
    server_client: ServerClient, folder: Path, params: NameVerificationParams
) -> Mapping[str, NameResult]:
    challenge = await server_client.send_sync_request("/challenge", {}, NameChallenge)
    with publish_name_challenge(folder, challenge.token, challenge.value):
        return await _request_verification(server_client, attrs.evolve(params, token=challenge.token))


async def _request_verification(
    server_client: ServerClient, params: NameVerificationParams
) -> Mapping[str, NameResult]:
    return (await server_client.send_sync_request("/verification", params, NameVerification)).names

"""Has the server verify which names reach this host."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from http import HTTPStatus
from pathlib import Path

import attrs

from acme_manager.agent.relay.name_challenges import publish_name_challenge
from acme_manager.agent.server.client import ServerClient
from acme_manager.agent.server.errors import ServerRejectedRequest
from acme_manager.agent.setup.challenges.relay_service import RelaySocket, get_relay_folder, is_relay_enabled
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.common.errors import AcmeManagerError
from acme_manager.domain.hosts.sync import (
    MAX_NAMES_PER_VERIFICATION,
    HttpsResult,
    NameChallenge,
    NameResult,
    NameVerification,
    NameVerificationParams,
)


def verify_names(
    host: HostEnroller, names: Collection[str], *, check_https: bool = False, only_presence: bool = False
) -> Mapping[str, NameResult]:
    """Return where the server's request for each name arrives. Raises AcmeManagerError and OSError.

    While the relay is not enabled, the server only looks the names up in DNS. A server of release 0.6.0 ignores
    `check_https` and `only_presence`, which `NameVerificationParams` describes.
    """
    if not names:
        return {}
    unique_names = tuple(dict.fromkeys(names))
    has_relay = any(is_relay_enabled(host.places, socket) for socket in RelaySocket)

    async def verify_batches(server_client: ServerClient) -> Mapping[str, NameResult]:
        results: dict[str, NameResult] = {}
        for start in range(0, len(unique_names), MAX_NAMES_PER_VERIFICATION):
            batch = unique_names[start : start + MAX_NAMES_PER_VERIFICATION]
            params = NameVerificationParams(names=batch, check_https=check_https, only_presence=only_presence)
            if has_relay:
                results |= await _verify_with_retry(server_client, get_relay_folder(host.places), params)
            else:
                results |= await _request_verification(server_client, params)
        return results

    return host.send(verify_batches, host.places.read_existing_api_token())


def check_https_port(host: HostEnroller, names: Collection[str]) -> Mapping[str, HttpsResult]:
    """Return whether the server reaches port 443 for each name. Omits the names for which that is unknown."""
    try:
        results = verify_names(host, names, check_https=True)
    except AcmeManagerError:
        return {}
    return {name: result.https for name, result in results.items() if result.https}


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

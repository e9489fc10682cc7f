"""Has the server verify which names reach this host."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import partial

from acme_manager.agent.relay.name_verification import request_name_verification
from acme_manager.agent.setup.challenges.relay_service import RelaySocket, get_relay_folder, is_relay_enabled
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.common.errors import AcmeManagerError
from acme_manager.domain.hosts.sync import (
    HttpsResult,
    NameResult,
    NameVerificationParams,
    RedirectLoops,
)


def verify_names(
    host: HostEnroller, names: Collection[str], *, check_https: bool = False, only_presence: bool = False
) -> Mapping[str, NameResult]:
    """Return where the server's request for each name arrives. Raises AcmeManagerError and OSError.

    While the relay is not enabled, the server only looks the names up in DNS. `NameVerificationParams` describes
    `check_https` and `only_presence`.
    """
    if not names:
        return {}
    has_relay = any(is_relay_enabled(host.places, socket) for socket in RelaySocket)
    params = NameVerificationParams(
        names=tuple(dict.fromkeys(names)), check_https=check_https, only_presence=only_presence
    )
    relay_folder = get_relay_folder(host.places) if has_relay else None
    request = partial(request_name_verification, params=params, relay_folder=relay_folder)
    return host.send(request, host.places.read_existing_api_token())


def check_https_port(host: HostEnroller, names: Collection[str]) -> Mapping[str, HttpsResult]:
    """Return what the server finds on port 443 of each name. Omits the names for which that is unknown."""
    try:
        results = verify_names(host, names, check_https=True)
    except AcmeManagerError:
        return {}
    return {name: result.https for name, result in results.items() if result.https}


def fetch_looping_names(host: HostEnroller) -> Collection[str]:
    """Return the names that redirect in a loop; none after an error, because the server announces a loop again."""
    try:
        return host.send_sync_request("/redirect-loops", {}, RedirectLoops).names
    except AcmeManagerError:
        return ()

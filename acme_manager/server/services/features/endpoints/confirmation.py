"""Lets an administrator confirm the LAN addresses at which the server checks an endpoint.

A confirmation is a setting of one endpoint, so it covers no other port, server name or owner.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from ipaddress import ip_address

import attrs
from msgspec.structs import replace

from acme_manager.common.errors import AccessDenied, AddressesUnconfirmed, InvalidRequest
from acme_manager.common.tls_probe.handshake import is_ip_address
from acme_manager.domain.endpoints.address_policy import IpAddress, is_lan_address
from acme_manager.domain.endpoints.endpoint import MonitoredEndpoint
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.features.endpoints.checker import EndpointChecker
from acme_manager.server.services.features.endpoints.registry import EndpointRegistry
from acme_manager.server.services.runtime.dependencies import NodeDeps

_FIELD = "confirmed_addresses"


@attrs.frozen(eq=False, repr=False)
class AddressConfirmations:
    """Decides which confirmed addresses requested endpoints are saved with. Nothing is written.

    Methods raise AddressesUnconfirmed, only for administrators, and AccessDenied, InvalidRequest and Conflict.
    """

    _deps: NodeDeps
    _registry: EndpointRegistry
    _checker: EndpointChecker

    async def apply(self, requested: Sequence[MonitoredEndpoint], *, is_admin: bool) -> list[MonitoredEndpoint]:
        """Return the endpoints of one request. If there are several, each keeps only the addresses of its own host."""
        for endpoint in requested:
            self._authorize(endpoint, is_admin=is_admin)
        if not (is_admin and self.is_enabled):
            return list(map(self._keep_earlier_confirmation, requested))
        resolved = await self._checker.resolve_hosts({endpoint.host for endpoint in requested if not endpoint.agent})
        if len(requested) > 1:
            requested = _distribute_addresses(requested, resolved)
        endpoints = list(map(self._keep_earlier_confirmation, requested))
        self._require_confirmation(endpoints, resolved)
        return endpoints

    async def find_unconfirmed(
        self, requested: Sequence[MonitoredEndpoint], *, is_admin: bool
    ) -> Mapping[str, Sequence[str]]:
        """Return, by endpoint key, the LAN addresses that the checks skip and that the caller can confirm."""
        if not (is_admin and self.is_enabled):
            return {}
        resolved = await self._checker.resolve_hosts({endpoint.host for endpoint in requested})
        unconfirmed = {}
        for endpoint in requested:
            lan_addresses = filter(is_lan_address, resolved.get(endpoint.host, ()))
            skipped = filter(self._checker.get_address_policy(endpoint).explain_refusal, lan_addresses)
            unconfirmed[endpoint.key] = sorted(map(str, skipped))
        return unconfirmed

    def apply_without_lookup(self, requested: MonitoredEndpoint, *, is_admin: bool) -> MonitoredEndpoint:
        """Like `apply`, for a plan. A missing confirmation is noticed only if the host is an IP address."""
        self._authorize(requested, is_admin=is_admin)
        endpoint = self._keep_earlier_confirmation(requested)
        if is_admin and self.is_enabled and not endpoint.agent and is_ip_address(endpoint.host):
            self._require_confirmation([endpoint], {endpoint.host: [ip_address(endpoint.host)]})
        return endpoint

    @property
    def is_enabled(self) -> bool:
        """Whether the configuration lets administrators confirm LAN addresses."""
        return self._deps.settings.common.admin_lan_endpoints and not self._deps.context.flags.dev

    def _get_saved_addresses(self, endpoint: MonitoredEndpoint) -> tuple[str, ...]:
        saved = self._registry.endpoints.get(endpoint.key)
        return () if saved is None else saved.confirmed_addresses

    def _keep_earlier_confirmation(self, endpoint: MonitoredEndpoint) -> MonitoredEndpoint:
        return replace(
            endpoint, confirmed_addresses=endpoint.confirmed_addresses or self._get_saved_addresses(endpoint)
        )

    def _authorize(self, endpoint: MonitoredEndpoint, *, is_admin: bool) -> None:
        if endpoint.confirmed_addresses in {(), self._get_saved_addresses(endpoint)}:
            return
        if not is_admin:
            raise AccessDenied(
                "only administrators can confirm LAN addresses: ask an administrator to add the endpoint"
            )
        if endpoint.agent:
            raise InvalidRequest(
                "an agent checks only the networks in its own configuration: omit the agent or the confirmation", _FIELD
            )
        if not self.is_enabled:
            raise InvalidRequest(
                "administrators can't confirm LAN addresses on this server. To allow that, except on a development "
                "server, set `common.admin_lan_endpoints: true` in config.yml",
                _FIELD,
            )

    def _require_confirmation(
        self, endpoints: Sequence[MonitoredEndpoint], resolved: Mapping[str, Collection[IpAddress]]
    ) -> None:
        """Ask about all LAN addresses of a request at once, if the checks of a device would skip all its addresses."""
        devices = []
        all_lan_addresses = set[str]()
        needs_confirmation = False
        for endpoint in endpoints:
            addresses = resolved.get(endpoint.host, ())
            lan_addresses = sorted(map(str, filter(is_lan_address, addresses)))
            if not lan_addresses:
                continue
            needs_confirmation |= all(map(self._checker.get_address_policy(endpoint).explain_refusal, addresses))
            location = "" if is_ip_address(endpoint.host) else f" at {' and '.join(lan_addresses)}"
            devices.append(endpoint.address + location)
            all_lan_addresses.update(lan_addresses)
        if needs_confirmation:
            raise AddressesUnconfirmed(format_truncated_name_list(devices), sorted(all_lan_addresses))


def _distribute_addresses(
    requested: Sequence[MonitoredEndpoint], resolved: Mapping[str, Collection[IpAddress]]
) -> list[MonitoredEndpoint]:
    endpoints = []
    unused = {address for endpoint in requested for address in endpoint.confirmed_addresses}
    for endpoint in requested:
        own_addresses = set(map(str, resolved.get(endpoint.host, ()))).intersection(endpoint.confirmed_addresses)
        endpoints.append(replace(endpoint, confirmed_addresses=tuple(sorted(own_addresses))))
        unused -= own_addresses
    if unused:
        raise InvalidRequest(
            f"none of the names resolves to {format_truncated_name_list(sorted(unused))}: repeat the request without "
            "the confirmation, to see the current addresses",
            _FIELD,
        )
    return endpoints

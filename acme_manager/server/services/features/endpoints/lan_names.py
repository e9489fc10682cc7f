"""Lets an administrator confirm the LAN addresses at which automatic endpoints check the names of a certificate.

A confirmation adds no endpoint, and a report changes no confirmation.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from ipaddress import ip_address

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.common.errors import Conflict, InvalidRequest
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.names import collect_certificate_names, is_single_dns_name
from acme_manager.domain.endpoints.address_policy import is_lan_address
from acme_manager.domain.endpoints.automatic import STANDARD_PORTS, MonitoredName, build_name_key
from acme_manager.domain.endpoints.endpoint import HTTPS_PORT, MonitoredEndpoint
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.features.endpoints.automatic import AutomaticEndpointUpdater
from acme_manager.server.services.features.endpoints.checker import EndpointChecker
from acme_manager.server.services.features.endpoints.confirmation import AddressConfirmations
from acme_manager.server.services.features.endpoints.registry import EndpointRegistry
from acme_manager.server.services.features.endpoints.store import EndpointStore
from acme_manager.server.services.features.endpoints.validation import parse_confirmed_addresses


class LanName(msgspec.Struct, frozen=True, kw_only=True):
    """A name with its LAN addresses. `needs_confirmation` is true if the server may not connect to all of them."""

    name: str
    addresses: tuple[str, ...]
    needs_confirmation: bool


@attrs.frozen(eq=False, repr=False)
class LanNameConfirmations:
    """Previews and stores confirmations. The caller verifies that an administrator asks."""

    _registry: EndpointRegistry
    _store: EndpointStore
    _checker: EndpointChecker
    _updater: AutomaticEndpointUpdater
    _confirmations: AddressConfirmations

    @property
    def is_enabled(self) -> bool:
        """Whether a confirmation would have an effect."""
        return self._updater.is_enabled and self._confirmations.is_enabled

    async def preview(self, certificate: Certificate) -> list[LanName]:
        """On any node, return the certificate's names that resolve to the LAN, with known sites below wildcards."""
        if not self.is_enabled:
            return []
        names = set(filter(is_single_dns_name, collect_certificate_names(certificate.domain, certificate.san)))
        names.update(status.endpoint.host for status in self._registry.list_automatic_statuses(certificate.key))
        lan_names = []
        for name, resolved in sorted((await self._checker.resolve_hosts(names)).items()):
            addresses = tuple(sorted(map(str, filter(is_lan_address, resolved))))
            if addresses:
                is_refused = self._is_any_refused(certificate.owner, name, addresses)
                lan_names.append(LanName(name=name, addresses=addresses, needs_confirmation=is_refused))
        return lan_names

    async def confirm(
        self, certificate: Certificate, names: Collection[str], addresses: Collection[str]
    ) -> list[LanName]:
        """As the leader, confirm for each name those of the addresses that the name resolves to, and return the names.

        Raises Conflict, InvalidRequest and the errors of storage.
        """
        if not self.is_enabled:
            raise Conflict(
                "LAN addresses can't be confirmed for automatic endpoints: set `common.automatic_endpoints` and "
                "`common.admin_lan_endpoints` to true in config.yml"
            )
        confirmed = _match_addresses(await self.preview(certificate), set(names), parse_confirmed_addresses(addresses))
        by_key = {build_name_key(certificate.owner, lan_name.name): lan_name for lan_name in confirmed}

        def add_confirmation(key: str, stored: MonitoredName | None) -> MonitoredName:
            name = stored or MonitoredName(owner=certificate.owner, name=by_key[key].name)
            if not name.ports:
                name = replace(name, certificate=certificate.key, certificate_uid=certificate.ref.uid)
            return replace(name, confirmed_addresses=by_key[key].addresses, confirmed_ports=STANDARD_PORTS)

        saved = await self._registry.names.edit_many(by_key, add_confirmation)
        for name in filter(None, saved.values()):
            for endpoint in name.list_endpoints():
                self._store.schedule_check(endpoint.key, is_new=False)
        return confirmed

    def _is_any_refused(self, owner: str, name: str, addresses: Collection[str]) -> bool:
        stored = self._registry.names.table.get(build_name_key(owner, name))
        confirmed = stored.confirmed_addresses if stored else ()
        endpoint = MonitoredEndpoint(owner=owner, host=name, port=HTTPS_PORT, confirmed_addresses=confirmed)
        policy = self._checker.get_address_policy(endpoint)
        return any(policy.explain_refusal(ip_address(address)) for address in addresses)


def _match_addresses(current: Sequence[LanName], names: set[str], addresses: Collection[str]) -> list[LanName]:
    """Return the requested names, each with its own addresses. Raises InvalidRequest if anything is left over."""
    matches = []
    unmatched = {*names, *addresses}
    for lan_name in current:
        own_addresses = tuple(address for address in lan_name.addresses if address in addresses)
        if lan_name.name in names and own_addresses:
            is_partial = lan_name.needs_confirmation and own_addresses != lan_name.addresses
            matches.append(LanName(name=lan_name.name, addresses=own_addresses, needs_confirmation=is_partial))
            unmatched -= {lan_name.name, *own_addresses}
    if unmatched:
        raise InvalidRequest(
            f"the DNS records of the certificate's names don't match {format_truncated_name_list(sorted(unmatched))}: "
            "list the current names and LAN addresses, and confirm those",
            "confirmed_addresses",
        )
    if not matches:
        raise InvalidRequest("'names' and 'confirmed_addresses' are empty: list what you confirm", "names")
    return matches

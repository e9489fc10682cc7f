"""Finds the renewals of other ACME clients that are still needed, and whose challenges a route would take.

The routes of nginx and Apache leave a client its webroot, and certbot's plugins put their own rules first. But no route
can share a name with a client to which the web server forwards the challenges.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

import attrs

from acme_manager.agent.setup.agent_files import AgentInstallation
from acme_manager.agent.setup.inventory.host import take_inventory
from acme_manager.agent.setup.inventory.model import Candidate, ClientCertificate, FileUser
from acme_manager.agent.setup.migration.state import MigratedCertificate, Migration


@attrs.frozen
class BlockedRenewal:
    """A renewal that fails while a name has its route, and the users that still need the renewal."""

    renewal: ClientCertificate
    users: Sequence[FileUser]
    needs_only_manual_steps: bool  # the migration gives new files to each of the users

    def __str__(self) -> str:
        return (
            f"The challenge route would block the renewals of {self.renewal}, whose files are still used by "
            f"{', '.join(map(str, self.users))}. The challenges keep going to {self.renewal.client}, and this "
            "migration can't be finished, until nothing uses those files."
        )


def find_blocked_renewals(
    places: AgentInstallation, migration: Migration, web_server: str, *, switching: Sequence[MigratedCertificate]
) -> Mapping[MigratedCertificate, BlockedRenewal]:
    """Return a blocked renewal for each affected certificate. The sites of `switching` count as already switched."""
    affected = [
        certificate
        for certificate in migration.certificates.values()
        if certificate.needs_route and any(_list_competitors(migration.candidates.values(), certificate, web_server))
    ]
    candidates = take_inventory(places).candidates if affected else ()
    blocked = {}
    for certificate in affected:
        for candidate, renewal in _list_competitors(candidates, certificate, web_server):
            is_replaced = any(_replaces(successor.candidate, candidate, renewal) for successor in switching)
            users = [user for user in candidate.users if not (is_replaced and user.web_server)]
            needs_only_manual_steps = is_replaced and all(user.target for user in users)
            if users and not (certificate in blocked and needs_only_manual_steps):
                blocked[certificate] = BlockedRenewal(renewal, users, needs_only_manual_steps)
    return blocked


def _list_competitors(
    candidates: Iterable[Candidate], certificate: MigratedCertificate, web_server: str
) -> Iterator[tuple[Candidate, ClientCertificate]]:
    for candidate in candidates:
        for renewal in candidate.renewals:
            if certificate.route_names.intersection(renewal.names) and _needs_forwarding(renewal, web_server):
                yield candidate, renewal


def _needs_forwarding(renewal: ClientCertificate, web_server: str) -> bool:
    # A client that listens on port 80 itself stops the web server first.
    if not (web_server and renewal.is_renewed) or renewal.uses_dns_01 or renewal.needs_port_80:
        return False
    return renewal.has_own_listener or web_server == "haproxy"


def _replaces(successor: Candidate, old: Candidate, renewal: ClientCertificate) -> bool:
    return set(old.names) <= set(successor.names) and any(own.file == renewal.file for own in successor.renewals)

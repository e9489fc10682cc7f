"""Finds the names that need a challenge route on this host, from its migrations and its other install commands."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress

import trio

from acme_manager.agent.setup.agent_files import AgentInstallation, InstalledRoute, UndoableHostSetup
from acme_manager.agent.setup.migration.state import Migration
from acme_manager.agent.state.state_file import open_state_file
from acme_manager.common.errors import AcmeManagerError


def list_routes(setups: Iterable[UndoableHostSetup]) -> Sequence[InstalledRoute]:
    """Return the routes of the install commands for single certificates."""
    return [setup.metadata.route for setup in setups if setup.metadata.route]


def list_needed_names(
    places: AgentInstallation, setups: Sequence[UndoableHostSetup], migrations: Iterable[Migration]
) -> set[str]:
    """Return the names of the certificates that still need their route, including the names that were added later."""
    routes = list_routes(setups)
    with suppress(AcmeManagerError):  # with an invalid configuration, every route may be needed
        entries = places.load_config(pull_only=True).certificates_by_identity
        routes = [route for route in routes if route.identity in entries]
    migrated = [
        certificate
        for migration in migrations
        for certificate in migration.certificates.values()
        if certificate.needs_route and certificate.route_server
    ]
    identities = {route.identity for route in routes} | {certificate.identity for certificate in migrated}
    return {
        *(name for route in routes for name in route.names),
        *(name for certificate in migrated for name in certificate.selection.names),
        *read_installed_names(places, identities),
    }


def read_installed_names(places: AgentInstallation, identities: Collection[str]) -> set[str]:
    """Return the current names of these entries' certificates, as far as the agent's files can be read."""
    names = set[str]()
    with suppress(AcmeManagerError, OSError):
        common = places.load_config(pull_only=True).common
        entries = trio.run(lambda: open_state_file(common, read_only=True)).entries
        for identity in entries.keys() & identities:
            names.update([entries[identity].domain, *entries[identity].san.split(",")])
    return names - {""}

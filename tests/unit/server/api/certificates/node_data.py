"""Dumps a node's data, so that tests can search it for secrets."""

from __future__ import annotations

from tests.unit.server.api.harness import Api


def dump_node_data(api: Api) -> str:
    """Return all of the node's data in storage and in the shared map."""
    versions = [version.value for history in api.harness.storage._histories.values() for version in history]
    return f"{versions} {list(api.harness.cluster.items(''))}"

"""Keeps token fields out of storage until every node preserves them."""

from __future__ import annotations

import trio

from acme_manager.common.errors import Conflict
from acme_manager.domain.cluster import formats
from acme_manager.server.services.runtime.dependencies import NodeDeps

_FORMAT_UPGRADE_TIMEOUT_SECONDS = 5.0  # a cluster that still writes an older format after this has older nodes


class TokenFieldSupport:
    """Tells which token fields the cluster's storage format allows."""

    def __init__(self, deps: NodeDeps) -> None:
        self._cluster = deps.ring

    def cluster_supports_format(self, format: int) -> bool:
        """Return True if every node preserves the token fields of this record format (domain/cluster/formats.py)."""
        return self._cluster.get_data_format() >= format

    async def wait_for_field_support(
        self,
        *,
        purpose: bool = False,
        renewal: bool = False,
        name: bool = False,
        installs: bool = False,
        machine: bool = False,
    ) -> None:
        """Wait until every node can store these fields of a token. Raises Conflict after a short timeout."""
        if machine:
            format = formats.MACHINE_TOKENS
            change = "made a machine token"
        elif installs:
            format = formats.TOKEN_INSTALLS
            change = "given certificates to install"
        elif name:
            format = formats.TOKEN_NAMES
            change = "given a name"
        elif renewal:
            format = formats.RENEWED_TOKENS
            change = "made renewable"
        elif purpose:
            format = formats.PURPOSES
            change = "given a purpose"
        else:
            return
        with trio.move_on_after(_FORMAT_UPGRADE_TIMEOUT_SECONDS):
            while not self.cluster_supports_format(format):  # noqa: ASYNC110 a cluster doesn't announce changes
                await trio.sleep(0.1)
            return
        raise Conflict(f"a token can't be {change} while some nodes run an older release: upgrade all nodes first")

    def require_support_for_ending_accounts(self) -> None:
        """Raise Conflict unless every node refuses the ACME accounts that have been ended."""
        if not self.cluster_supports_format(formats.CREDENTIAL_ORIGINS):
            raise Conflict(
                "a token's ACME accounts can't be ended while some nodes run an older release: upgrade all nodes "
                "first, or revoke the token"
            )

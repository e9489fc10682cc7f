"""Delivers certificates to the named destinations now, ignoring any backoff."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from acme_manager.agent.context import RunContext
from acme_manager.agent.destinations.results import DestinationStatus
from acme_manager.agent.operations.selection import load_config_or_default
from acme_manager.agent.run.runner import AgentRunner
from acme_manager.agent.state.matching import complete_install_entries
from acme_manager.agent.state.state_file import open_state_file
from acme_manager.common.errors import InputRejected, NotFound


class DeliveryResult(msgspec.Struct, frozen=True, kw_only=True):
    """The status of each certificate at each named destination, and whether all deliveries were verified."""

    statuses: Sequence[DestinationStatus]
    is_complete: bool


async def deliver_to_destinations(runner: AgentRunner, names: Sequence[str]) -> DeliveryResult:
    """Deliver and verify, or only preview the deliveries in a dry run. Raises AcmeManagerError."""
    flags = runner.flags
    config = load_config_or_default(runner)
    unknown_names = [name for name in names if name not in config.destinations]
    if unknown_names:
        raise NotFound(
            f"{flags.config_path} has no destination '{unknown_names[0]}': use a name from its 'destinations' section"
        )
    if not names:
        raise NotFound(f"specify a destination: {', '.join(config.destinations) or 'none is configured'}")
    for entry in config.certificates:
        for name in filter(entry.destinations.__contains__, names):
            refusal = config.refused.get_delivery_reason(entry.identity, name)
            if refusal:
                raise InputRejected(f"the destination '{name}' is {refusal}")
    state_file = await open_state_file(config.common, read_only=flags.dry_run)
    config = complete_install_entries(config, state_file.entries, {})
    async with runner.open_server_client(config.common) as server_client:
        context = RunContext(config, server_client, state_file, runner.metrics, runner.clock, forced=True)
        delivery_pass = runner.create_delivery_pass(context, names)
        if flags.dry_run:
            statuses = await delivery_pass.preview_all_deliveries()
        else:
            statuses = await delivery_pass.deliver_and_verify_all()
    if not (statuses or delivery_pass.errors):
        raise NotFound(
            f"no installed certificate uses the destination '{names[0]}': add that name to a certificate's "
            f"'destinations' in {flags.config_path}, then let the agent run once to install the certificate"
        )
    has_problem = any(status.error or status.unverified_reason for status in statuses)
    return DeliveryResult(statuses=statuses, is_complete=not (delivery_pass.errors or has_problem))

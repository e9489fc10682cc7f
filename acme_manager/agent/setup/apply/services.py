"""Applies the plan of a service or destination, and verifies the services whose change was undone."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import attrs

from acme_manager.agent.config.services import list_local_services
from acme_manager.agent.setup.apply.model import Output
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.installation.service_lookup import (
    describe_next_verification,
    describe_unused_certificates,
)
from acme_manager.agent.setup.targets.local import START_WAIT_SECONDS, deploy_and_verify
from acme_manager.agent.setup.targets.model import TargetPlan, TargetResult
from acme_manager.agent.setup.targets.trust import deploy_trust_export
from acme_manager.agent.setup.transaction.interruption import Interruption
from acme_manager.agent.setup.web_servers.change import read_text_losslessly


def apply_target_plan(plan: TargetPlan, places: AgentInstallation, interruption: Interruption) -> TargetResult:
    """Apply a plan. After an error, the agent's files are restored. Raises AcmeManagerError and OSError."""
    interruption.check()
    before = places.load_config(pull_only=True)
    with _restoring_on_error(places, [places.config, *plan.own_files]):
        result = plan.apply(interruption)
    advice = describe_unused_certificates(before, places.load_config(pull_only=True))
    return attrs.evolve(result, lines=[*result.lines, *advice])


def verify_restored_services(facts: HostFacts, keys: Collection[str], output: Output) -> bool:
    """Deploy and verify the local services with these keys. Return True if the user has nothing left to do."""
    if facts.config is None:
        return True
    results = []
    for service in list_local_services(facts.config):
        if service.key in keys:
            output([f"\nVerifying {service.name} with its previous settings:"])
            host = HostEnroller.for_enrolled_host(facts.places)
            result = deploy_and_verify(host, service.key, service.settings, START_WAIT_SECONDS, force_hook=False)
            output(result.lines if result.is_complete else [*result.lines, describe_next_verification(service.key)])
            results.append(result)
    for export in facts.config.trust_exports:
        if export.key in keys:
            output([f"\nUpdating {export.name} with its previous settings:"])
            result = deploy_trust_export(HostEnroller.for_enrolled_host(facts.places), export, force_hook=False)
            output(result.lines)
            results.append(result)
    return all(result.is_complete for result in results)


@contextmanager
def _restoring_on_error(places: AgentInstallation, paths: Sequence[Path]) -> Iterator[None]:
    texts = {path: read_text_losslessly(path) if path.exists() else None for path in paths}
    try:
        yield
    except BaseException:
        for path, text in texts.items():
            places.write_own_file(path, text)
        raise

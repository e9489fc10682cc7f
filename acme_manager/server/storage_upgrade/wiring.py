"""Creates the storage upgrade, and connects it with the leader's term."""

from __future__ import annotations

from functools import partial

import attrs

from acme_manager.server.services.certificates.disclosures import KeyDisclosures
from acme_manager.server.services.monitoring.alerts.problem_list import ProblemList
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.wiring import NodeParts
from acme_manager.server.storage_upgrade.approval_requests import complete_approval_requests
from acme_manager.server.storage_upgrade.host_token_bindings import LegacyTokenBinder
from acme_manager.server.storage_upgrade.host_token_lifetimes import HostTokenMigration
from acme_manager.server.storage_upgrade.migration_grants import MigrationGrantConverter
from acme_manager.server.storage_upgrade.pasted_keys import PastedKeyRemover
from acme_manager.server.storage_upgrade.revocation_requests import RevocationRequestConverter
from acme_manager.server.storage_upgrade.silence_digests import SilenceConverter
from acme_manager.server.storage_upgrade.silence_scopes import find_earlier_scope_rule
from acme_manager.server.storage_upgrade.upgrade import StorageUpgrade, UpgradeStep

_PASTED_KEYS_INTERVAL_SECONDS = 60.0


@attrs.frozen(kw_only=True, eq=False, repr=False)
class UpgradeServices:
    """The services that convert the data of earlier releases."""

    storage: StorageUpgrade
    pasted_keys: PastedKeyRemover
    old_requests: RevocationRequestConverter


def build_upgrade_services(deps: NodeDeps, node: NodeParts) -> UpgradeServices:
    """Create the services, and register their tasks. Call this before `register_leader_term`."""
    services = node.services
    reconciler = node.leader.reconciler
    tokens = services.access.tokens
    migrations = services.features.migrations
    revocation = services.revocation

    old_requests = RevocationRequestConverter(deps, revocation.actions, revocation.pending)
    silences = SilenceConverter(silences=services.monitoring.silences, alerts=services.monitoring.alerts.collector)
    steps: list[UpgradeStep] = [
        partial(complete_approval_requests, deps),
        MigrationGrantConverter(
            store=migrations.store, rights=migrations.rights, tokens=tokens
        ).move_grants_into_bindings,
        LegacyTokenBinder(deps=deps, tokens=tokens, binder=services.hosts.token_binder).bind_legacy_tokens,
        HostTokenMigration(deps=deps, tokens=tokens, audit=services.audit).remove_default_end_dates,
        old_requests.convert_all,
        silences.convert_all,
    ]
    upgrade: StorageUpgrade = StorageUpgrade(deps, services.backups.local, steps)
    reconciler.storage_preparations.append(upgrade.prepare_storage)
    deps.tasks.on_leader.add_loops(upgrade.run_steps_until_complete)

    async def convert_requests_early() -> None:
        if not upgrade.is_complete:  # no order of a certificate that awaits its deletion may be resumed
            await old_requests.convert_all()

    revocation.pending.converters.append(convert_requests_early)

    async def convert_silences_early(problems: ProblemList) -> None:
        if not upgrade.is_complete:  # the first notifications may come before the steps
            await silences.convert(problems)

    services.monitoring.silencer.converters.append(convert_silences_early)
    services.monitoring.silencer.scope_rule_finders.append(find_earlier_scope_rule)

    # Not a step, because the Go program can store such a key after the upgrade.
    pasted_keys = PastedKeyRemover(
        deps=deps, disclosures=KeyDisclosures(deps), audit=services.audit, revocations=revocation.actions
    )
    reconciler.pasted_key_listeners.append(pasted_keys.schedule_removal)
    deps.tasks.on_leader.add_periodic_worker(
        _PASTED_KEYS_INTERVAL_SECONDS, "pasted keys", pasted_keys.run_once, pasted_keys.wakeup
    )
    return UpgradeServices(storage=upgrade, pasted_keys=pasted_keys, old_requests=old_requests)

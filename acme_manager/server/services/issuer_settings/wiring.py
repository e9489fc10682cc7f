"""Creates the service for stored issuers and DNS credentials, and registers its background tasks."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable

import attrs

from acme_manager.common.installation.files import ServerInstallationPaths
from acme_manager.common.util.concurrency import WakeupEvent
from acme_manager.domain.relations import Relation
from acme_manager.server.dns.credentials import is_reserved_for_owner
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.certificate_store.versions import CertificateVersionStore
from acme_manager.server.services.impact.analysis import ImpactAnalyzer
from acme_manager.server.services.impact.losses import CertificateLosses, LossKind
from acme_manager.server.services.impact.version_check import VersionChecker
from acme_manager.server.services.issuer_settings.change_impact import (
    SettingsImpactAnalyzer,
    list_credentials_references,
    list_issuer_references,
)
from acme_manager.server.services.issuer_settings.initial_entries import InitialEntriesImporter, locate_initial_entries
from acme_manager.server.services.issuer_settings.service import IssuerSettingsService
from acme_manager.server.services.issuer_settings.store import IssuerSettingsStore
from acme_manager.server.services.issuer_settings.validation import IssuerSettingsValidator
from acme_manager.server.services.issuers.dns_status import DnsStatusRecords
from acme_manager.server.services.runtime.dependencies import NodeDeps

_IDENTITIES_INTERVAL_SECONDS = 60.0  # a run accesses storage only after a change
_IMPORT_RETRY_SECONDS = 10.0
_IDLE_IMPORT_INTERVAL_SECONDS = 86400.0
_REFRESH_INTERVAL_SECONDS = 10.0  # a run reads storage only if the node's copy may be outdated


@attrs.frozen(kw_only=True, eq=False, repr=False)
class IssuerSettingsServices:
    """The services for the issuers and DNS credentials that are kept in storage."""

    actions: IssuerSettingsService
    store: IssuerSettingsStore
    validator: IssuerSettingsValidator
    change_impact: SettingsImpactAnalyzer
    dns_status: DnsStatusRecords
    losses: CertificateLosses


def register_initial_entries_import(deps: NodeDeps, services: IssuerSettingsServices, audit: AuditLog) -> None:
    """Let the leader store the entries that `init` has left on this node, if there are any.

    A node without entries runs the worker too, or the last run of an earlier leader would be reported as overdue.
    """
    context = deps.context
    config_path = str(context.sources.config_path.absolute())
    path = locate_initial_entries(ServerInstallationPaths.from_flags(config_path, context.flags.env_config_path))
    importer = InitialEntriesImporter(path=path, store=services.store, validator=services.validator, audit=audit)
    interval = _IMPORT_RETRY_SECONDS if os.path.lexists(path) else _IDLE_IMPORT_INTERVAL_SECONDS
    deps.tasks.on_leader.add_periodic_worker(interval, "initial issuers", importer.import_entries)


def build_issuer_settings_services(
    deps: NodeDeps,
    store: IssuerSettingsStore,
    impact: ImpactAnalyzer,
    version_checker: VersionChecker,
    versions: CertificateVersionStore,
    clean_up_deleted_credentials: Callable[[str], Awaitable[None]],
) -> IssuerSettingsServices:
    """Create the service. Starts nothing."""
    tasks = deps.tasks
    tasks.add_subscriptions(store.subscribed)
    tasks.on_every_node.add_periodic_worker(
        _REFRESH_INTERVAL_SECONDS, "stored issuers", store.refresh, store.refresh_requested
    )
    settings = deps.context.settings
    deps.references.add_lookup(
        Relation.SETTING_NAMES_ISSUER, lambda name: list_issuer_references(settings.config, name)
    )
    deps.references.add_lookup(
        Relation.SETTING_NAMES_DNS_CREDENTIALS, lambda name: list_credentials_references(settings.config, name)
    )
    deps.references.add_lookup(
        Relation.DNS_CREDENTIALS_RESERVED_FOR_TEAM,
        lambda owner: [
            name
            for name, credentials in settings.config.dns_credentials.items()
            if is_reserved_for_owner(credentials, owner)
        ],
    )
    dns_status = DnsStatusRecords(deps.collections, deps.ring, settings, deps.clock)
    config_changed = WakeupEvent()
    tasks.recheck_triggers.append(config_changed)
    tasks.on_leader.add_periodic_worker(
        _IDENTITIES_INTERVAL_SECONDS, "issuer identities", store.identities.record_config, config_changed
    )
    validator = IssuerSettingsValidator(deps, store)
    losses = CertificateLosses(deps, LossKind.DNS_CREDENTIALS)
    change_impact = SettingsImpactAnalyzer(deps, impact, dns_status, version_checker, versions)
    actions = IssuerSettingsService(
        settings=settings,
        store=store,
        validator=validator,
        losses=losses,
        change_impact=change_impact,
        dns_status=dns_status,
        clean_up_deleted_credentials=clean_up_deleted_credentials,
    )
    return IssuerSettingsServices(
        actions=actions,
        store=store,
        validator=validator,
        change_impact=change_impact,
        dns_status=dns_status,
        losses=losses,
    )

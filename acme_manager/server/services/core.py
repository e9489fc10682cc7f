"""Builds the core: the services that order, store, renew and revoke certificates. Starts nothing.

The core imports no service of an optional feature. A feature calls the core, subscribes to its changes, or implements
one of its ports: those in `CorePorts`, and the source of directives (state/directives.py).
"""

from __future__ import annotations

import attrs

from acme_manager.common.ports.acme_clients import OrderingClients
from acme_manager.server.services.access.issuance_policy import ApprovalCheck
from acme_manager.server.services.access.kept_key_rights import KeptKeyRights
from acme_manager.server.services.access.offboarding.offboarded_users import OffboardedUsers
from acme_manager.server.services.access.restore_review import RestoreReviews
from acme_manager.server.services.access.restricted_keys import RestrictedKeys
from acme_manager.server.services.access.teams.owners import OwnerDirectory
from acme_manager.server.services.access.tokens.service import Tokens
from acme_manager.server.services.activity.wiring import ActivityServices, build_activity_services
from acme_manager.server.services.audit.certificates import CertificateAudit
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.audit.subjects import AuditSubjects
from acme_manager.server.services.audit.wiring import build_audit_log
from acme_manager.server.services.certificates.edit_renames import EditRenames
from acme_manager.server.services.certificates.moves import CertificateMoves
from acme_manager.server.services.certificates.order_jobs import ManualOrderBuilder
from acme_manager.server.services.certificates.wiring import CertificateServices, build_certificate_services
from acme_manager.server.services.deployments.collector import MonitoredEndpoints
from acme_manager.server.services.deployments.downloads import DownloadedCopies
from acme_manager.server.services.hosts.access.enrollment import HostTokenBinder
from acme_manager.server.services.hosts.name_lookup import HostNameLookup
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.hosts.token_users import TokenUsers
from acme_manager.server.services.impact.edit_harms import EditHarmFinder
from acme_manager.server.services.impact.name_uses import NameUseFinder
from acme_manager.server.services.impact.version_check import VersionChecker
from acme_manager.server.services.issuer_settings.store import IssuerSettingsStore
from acme_manager.server.services.leader.wiring import LeaderServices, build_leader_services
from acme_manager.server.services.limits.wiring import LimitServices, build_limit_services
from acme_manager.server.services.orders.wiring import OrderServices, build_order_services
from acme_manager.server.services.renewal.crls import RevocationTimeReader
from acme_manager.server.services.renewal.wiring import RenewalServices, build_renewal_services
from acme_manager.server.services.revocation.wiring import RevocationServices, build_revocation_services
from acme_manager.server.services.runtime.dependencies import NodeDeps

_KEY_RULE_START_INTERVAL_SECONDS = 5.0  # keys are unprotected until the first run in the new format
_KEY_RIGHT_CLEANUP_INTERVAL_SECONDS = 300.0


@attrs.frozen(kw_only=True, eq=False, repr=False)
class CorePorts:
    """What the core asks of optional features. No port has a default, so that no check is left out by mistake."""

    approvals: ApprovalCheck
    clients: OrderingClients
    endpoints: MonitoredEndpoints  # a new version must keep the names that endpoints need
    build_manual_order: ManualOrderBuilder
    read_revocation_time: RevocationTimeReader


@attrs.frozen(kw_only=True, eq=False, repr=False)
class CoreServices:
    """The services of the main job, and the records and checks that the main job can't do without."""

    certificates: CertificateServices
    moves: CertificateMoves
    orders: OrderServices
    renewal: RenewalServices
    revocation: RevocationServices
    leader: LeaderServices

    activity: ActivityServices
    audit: AuditLog
    audit_subjects: AuditSubjects
    certificate_audit: CertificateAudit
    host_reports: HostReportRegistry
    host_token_binder: HostTokenBinder
    issuer_settings: IssuerSettingsStore
    limits: LimitServices
    offboarded_users: OffboardedUsers
    restore_reviews: RestoreReviews
    token_users: TokenUsers
    host_names: HostNameLookup
    tokens: Tokens


def build_core(deps: NodeDeps, owners: OwnerDirectory, ports: CorePorts) -> CoreServices:
    """Create the core, and register its background tasks."""
    activity = build_activity_services(deps)
    deps.renewability.has_needed_dns_records = activity.attempts.has_written_dns_records
    host_reports = _build_host_reports(deps)
    audit_subjects = AuditSubjects(deps, ports.clients.get_account_token_id)
    audit = build_audit_log(deps, audit_subjects)
    certificate_audit = CertificateAudit(deps, audit)
    limits = build_limit_services(deps, activity.progress)
    offboarded_users = OffboardedUsers(deps)
    tokens = Tokens(deps, owners, offboarded_users)
    token_users = TokenUsers(deps=deps, reports=host_reports)
    host_names = HostNameLookup(
        state=deps.state, reports=host_reports, token_users=token_users, fetches=activity.fetches
    )
    restore_reviews = RestoreReviews(deps, activity.fetches)
    host_token_binder = HostTokenBinder(deps=deps, tokens=tokens, audit=audit)
    _schedule_kept_key_rights(deps, audit, activity, host_reports, token_users)

    revocation = build_revocation_services(deps, activity.progress, certificate_audit)
    name_uses = NameUseFinder(deps=deps, reports=host_reports, endpoints=ports.endpoints)
    downloads = DownloadedCopies(deps, activity.fetches, host_reports)
    version_checker = VersionChecker(deps=deps, revoked=revocation.revoked, name_uses=name_uses, downloads=downloads)
    edit_harms = EditHarmFinder(
        deps=deps, reports=host_reports, downloads=downloads, name_uses=name_uses, version_checker=version_checker
    )
    orders = build_order_services(
        deps,
        revocation,
        limits.budgets,
        activity,
        audit=audit,
        certificate_audit=certificate_audit,
        reports=host_reports,
        host_names=host_names,
        before_create=host_token_binder.update_bindings,
        version_checker=version_checker,
        name_uses=name_uses,
        edit_harms=edit_harms,
        clients=ports.clients,
        get_renames=lambda: edit_renames,
    )
    certificates = build_certificate_services(
        deps,
        orders,
        revocation,
        limits,
        audit,
        owners=owners,
        restore_reviews=restore_reviews,
        reports=host_reports,
        token_users=token_users,
        token_binder=host_token_binder,
        approvals=ports.approvals,
        build_manual_order=ports.build_manual_order,
    )
    moves = CertificateMoves(
        deps=deps,
        archive=revocation.archive,
        certificates=certificates.actions,
        owners=owners,
        reports=host_reports,
        fetches=activity.fetches,
        restore_reviews=restore_reviews,
        pending_moves=certificates.pending_moves,
        former_ids=certificates.former_ids,
        authorization=certificates.authorization,
        store=orders.store,
        pending_csrs=orders.pending_csrs,
        open_orders=orders.open_orders,
        attempts=orders.attempts,
        revocations=revocation.actions,
        revoked=revocation.revoked,
    )
    edit_renames: EditRenames = EditRenames(
        deps=deps,
        moves=moves,
        pending_moves=certificates.pending_moves,
        store=orders.store,
        open_orders=orders.open_orders,
        attempts=orders.attempts,
        revocations=revocation.actions,
        audit=certificate_audit,
        audit_log=audit,
    )
    renewal = build_renewal_services(
        deps, certificates.actions, orders, revocation.revoked, limits.budgets, ports.read_revocation_time
    )
    issuer_settings = IssuerSettingsStore(deps)
    leader = build_leader_services(
        deps, orders, certificates, tokens, restore_reviews, issuer_settings.apply_as_new_leader
    )
    return CoreServices(
        certificates=certificates,
        moves=moves,
        orders=orders,
        renewal=renewal,
        revocation=revocation,
        leader=leader,
        activity=activity,
        audit=audit,
        audit_subjects=audit_subjects,
        certificate_audit=certificate_audit,
        host_reports=host_reports,
        host_token_binder=host_token_binder,
        issuer_settings=issuer_settings,
        limits=limits,
        offboarded_users=offboarded_users,
        restore_reviews=restore_reviews,
        token_users=token_users,
        host_names=host_names,
        tokens=tokens,
    )


def _build_host_reports(deps: NodeDeps) -> HostReportRegistry:
    """Build the registry of host reports, which also detects offline hosts."""
    reports = HostReportRegistry(deps.ring, deps.clock, deps.collections, deps.state.serials)
    deps.tasks.add_subscriptions(reports.subscribed)
    deps.tasks.on_every_node.add_loops(reports.detect_offline_hosts_forever)
    return reports


def _schedule_kept_key_rights(
    deps: NodeDeps, audit: AuditLog, activity: ActivityServices, reports: HostReportRegistry, token_users: TokenUsers
) -> None:
    """Register the workers that maintain the rights to keys that tokens have downloaded without a grant."""
    rights = KeptKeyRights(
        deps=deps,
        restricted_keys=RestrictedKeys(deps),
        audit=audit,
        fetches=activity.fetches,
        load_reports=reports.collection.synchronizer.compare_once,
        list_host_tokens=lambda certificate: (
            token for host, _ in reports.list_holdings(certificate) for token in token_users.list_tokens(host)
        ),
    )
    workers = deps.tasks.on_leader
    workers.add_periodic_worker(_KEY_RULE_START_INTERVAL_SECONDS, "key rights upgrade", rights.record_earlier_downloads)
    workers.add_periodic_worker(
        _KEY_RIGHT_CLEANUP_INTERVAL_SECONDS, "key rights cleanup", rights.remove_superseded_rights
    )

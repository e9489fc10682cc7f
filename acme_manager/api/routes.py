"""All routes of the API, in the order of the OpenAPI document."""

from __future__ import annotations

from acme_manager.api import (
    alerts,
    audit,
    bulk_operations,
    cli_download,
    declarations,
    discovery,
    dns,
    forecast,
    get_started,
    global_search,
    health,
    impact,
    issuers,
    limits,
    notifications,
    plugins,
    reports,
    status,
    swagger,
)
from acme_manager.api.access import approvals, offboarding, queued_requests, restore_review, teams, tokens
from acme_manager.api.certificates import deleted, imports, key_compromise, lifecycle, rename, search_and_download
from acme_manager.api.cluster import ring, system, workers
from acme_manager.api.cluster import status as cluster_status
from acme_manager.api.endpoints import agent_checks
from acme_manager.api.endpoints import management as endpoint_management
from acme_manager.api.hosts import agents, management
from acme_manager.api.private_ca import administration, crls

API_BLUEPRINTS = (
    status.routes,
    health.routes,
    alerts.routes,
    global_search.routes,
    lifecycle.routes,
    search_and_download.routes,
    deleted.routes,
    rename.routes,
    imports.routes,
    lifecycle.check_routes,
    key_compromise.routes,
    agents.event_routes,
    agents.discovery_routes,
    agents.finding_routes,
    agents.routes,
    management.routes,
    management.enrollment_routes,
    discovery.routes,
    endpoint_management.routes,
    agent_checks.routes,
    reports.routes,
    bulk_operations.routes,
    bulk_operations.cleanup_routes,
    ring.resync_routes,
    agents.invitation_routes,
    issuers.routes,
    crls.routes,
    administration.routes,
    forecast.routes,
    issuers.rate_limit_routes,
    limits.routes,
    dns.routes,
    tokens.routes,
    teams.routes,
    offboarding.routes,
    restore_review.routes,
    notifications.routes,
    get_started.routes,
    declarations.routes,
    impact.routes,
    approvals.routes,
    queued_requests.routes,
    approvals.question_routes,
    plugins.routes,
    audit.routes,
    workers.routes,
    ring.routes,
    cluster_status.routes,
    system.routes,
    agents.package_routes,
    cli_download.routes,
    swagger.routes,
)

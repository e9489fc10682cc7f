"""All routes of the web UI."""

from __future__ import annotations

from quart import Blueprint

from acme_manager.server.web import (
    acme_server,
    backups,
    bulk_operations,
    cluster,
    discovery,
    dns,
    endpoints,
    health,
    issuers,
    legacy,
    manual,
    private_ca,
    search,
    silences,
)
from acme_manager.server.web.access import (
    approvals,
    login,
    machine_tokens,
    offboarding,
    restore_review,
    teams,
    token_list,
    tokens,
    users,
)
from acme_manager.server.web.audit import log
from acme_manager.server.web.certificates import deleted, details, downloads, forms, imports, key_compromise, table
from acme_manager.server.web.hosts import install_scripts, key_moves, management, migrations, sync_permissions
from acme_manager.server.web.issuer_settings import dns_credentials
from acme_manager.server.web.issuer_settings import issuers as issuer_setup
from acme_manager.server.web.notifications import receivers
from acme_manager.server.web.overview import dashboard, heatmap
from acme_manager.server.web.rendering import assets, live
from acme_manager.server.web.reports import compliance, inventory

UI_BLUEPRINTS: tuple[Blueprint, ...] = (
    assets.routes,
    live.routes,
    inventory.routes,
    heatmap.routes,
    login.routes,
    dashboard.routes,
    health.routes,
    silences.routes,
    search.routes,
    token_list.routes,
    tokens.routes,
    machine_tokens.routes,
    teams.routes,
    offboarding.routes,
    users.routes,
    restore_review.routes,
    approvals.routes,
    acme_server.routes,
    issuers.routes,
    issuer_setup.routes,
    dns_credentials.routes,
    private_ca.routes,
    log.routes,
    dns.routes,
    management.routes,
    migrations.routes,
    sync_permissions.routes,
    key_moves.routes,
    install_scripts.routes,
    table.routes,
    details.routes,
    downloads.routes,
    deleted.routes,
    forms.routes,
    imports.routes,
    key_compromise.routes,
    discovery.routes,
    endpoints.routes,
    cluster.routes,
    backups.routes,
    bulk_operations.routes,
    receivers.routes,
    legacy.routes,
    compliance.routes,
    manual.routes,
)

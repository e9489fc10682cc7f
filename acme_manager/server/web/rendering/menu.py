"""The navigation menu, the actions that the search offers, and each page's link to the manual."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from acme_manager.common.errors import StillStarting, Unavailable
from acme_manager.domain.access.token import Scope
from acme_manager.domain.alerts.alert import AlertCount
from acme_manager.domain.alerts.severity import Severity
from acme_manager.server.actions.access.approvals import to_approval_participant
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.alerts import count_visible_alerts
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.web.rendering.features import get_features_in_use

HELP_PAGES: Mapping[str, str] = {
    "./": "manual/operations/troubleshooting.html",
    "health": "manual/operations/notifications.html#health-status",
    "certificates": "manual/operations/interfaces.html#web-ui",
    "certificates-deleted": "manual/certificates/request.html#restore-a-deleted-certificate",
    "certificate-request": "manual/certificates/request.html",
    "findings": "manual/certificates/endpoints.html#discover-unmanaged-certificates",
    "endpoints": "manual/certificates/endpoints.html",
    "hosts": "manual/deployment/install.html",
    "inventory": "manual/operations/interfaces.html#web-ui",
    "issuers": "manual/certificates/certificate-authorities.html",
    "private-ca": "manual/certificates/private-ca.html",
    "dns": "manual/certificates/dns-01.html",
    "ratelimits": "manual/certificates/certificate-authorities.html#ca-rate-limits",
    "cluster": "manual/installation/high-availability.html",
    "backups": "manual/operations/backup.html",
    "operations": "manual/certificates/revocation.html#bulk-operations",
    "notifications": "manual/operations/notifications.html",
    "teams": "manual/access/teams.html",
    "approvals": "manual/access/teams.html#protect-names-with-approvals",
    "tokens": "manual/access/roles.html",
    "users": "manual/access/users.html",
    "offboarding": "manual/access/users.html#offboard-a-user",
    "restore-review": "manual/operations/backup.html#review-the-restore",
    "acme-clients": "manual/deployment/acme-server.html",
    "audit": "manual/operations/audit-log.html",
    "readiness": "manual/operations/audit-log.html#compliance-report",
}
"""Where the manual explains each page of the UI. Any other page uses the entry of its section in the menu."""


class MenuEntry(msgspec.Struct, frozen=True):
    """A link to a page. `keywords` help the search to find it, and `tab` is its label in the section's tabs."""

    address: str
    title: str
    keywords: str = ""
    tab: str = ""


class NavigationSection(msgspec.Struct, frozen=True):
    """An entry of the sidebar. It opens its first page, and shows its pages as tabs if there are several."""

    title: str
    icon: str
    pages: Sequence[MenuEntry]
    count_severity: str = ""

    def has_page(self, address: str) -> bool:
        """Return True if the page is one of the section's tabs."""
        return any(page.address == address for page in self.pages)


class Navigation(msgspec.Struct, frozen=True):
    """The sidebar of one viewer. `counts` has the number of items on a page, by the page's address.

    The `unused_pages` are folded below the sections, until the installation uses their features.
    """

    sections: Sequence[NavigationSection]
    counts: Mapping[str, int]
    unused_pages: Sequence[MenuEntry]

    def count_items(self, section: NavigationSection) -> int:
        """Return the number beside a section: the sum of its pages' counts."""
        return sum(self.counts.get(page.address, 0) for page in section.pages)

    def find_section(self, address: str, parent_address: str) -> NavigationSection | None:
        """Return the section that has a page, or the page that it belongs to."""
        for section in self.sections:
            if section.has_page(address) or section.has_page(parent_address):
                return section
        return None


_SECTIONS = (
    NavigationSection(
        "Overview", "layout-dashboard", [MenuEntry("./", "Overview", "home dashboard alerts problems silences")]
    ),
    NavigationSection(
        "Certificates",
        "file-badge",
        [
            MenuEntry("certificates", "Certificates", "managed", tab="Managed"),
            MenuEntry(
                "findings",
                "Discovered certificates",
                "discovery unmanaged unknown findings found elsewhere scan nmap import",
                tab="Discovered",
            ),
            MenuEntry("endpoints", "Monitored endpoints", "monitoring external sites cdn handshake", tab="Endpoints"),
            MenuEntry("operations", "Bulk operations", "actions replace renew revoke many"),
        ],
    ),
    NavigationSection("Hosts", "server", [MenuEntry("hosts", "Hosts", "agents servers machines")]),
    NavigationSection(
        "Approvals",
        "user-check",
        [
            MenuEntry(
                "approvals",
                "Approvals",
                "approve deny withdraw pending requests protected names",
                tab="Protected names",
            ),
            MenuEntry("acme-clients", "ACME clients", "approvals approve deny pending accounts"),
        ],
        count_severity=Severity.WARN,
    ),
    NavigationSection(
        "Issuers",
        "landmark",
        [
            MenuEntry("issuers", "Issuers", "cas accounts private ca root"),
            MenuEntry("ratelimits", "Rate limits"),
            MenuEntry("dns", "DNS providers", "plugins credentials zones"),
        ],
    ),
    NavigationSection(
        "Reports",
        "chart-column",
        [
            MenuEntry("inventory", "Inventory", "reports insights statistics weak keys"),
            MenuEntry(
                "readiness",
                "Compliance report",
                "reports readiness auditors evidence print cyclonedx algorithms 47 days",
                tab="Compliance",
            ),
        ],
    ),
    NavigationSection(
        "Audit log", "scroll-text", [MenuEntry("audit", "Audit log", "history changes who did what logins")]
    ),
    NavigationSection(
        "Settings",
        "settings",
        [
            MenuEntry("users", "Users", "settings people colleagues invite administrators viewers read-only"),
            MenuEntry("teams", "Teams", "settings owners groups limits quota protected names"),
            MenuEntry("tokens", "Tokens", "settings api access keys"),
            MenuEntry("offboarding", "Offboarding", "settings users leavers offboard access review"),
            MenuEntry(
                "notifications", "Notifications", "settings messages email alerts channels receivers slack webhook"
            ),
            MenuEntry("backups", "Backups", "settings restore disaster recovery"),
            MenuEntry("cluster", "Cluster", "settings nodes ring leader members vault workers"),
        ],
    ),
)


async def build_navigation(viewer: Viewer, alerts: AlertCount | None = None) -> Navigation:
    """Return the sidebar of a viewer. A page that lists the alerts passes their count."""
    uses = get_features_in_use()
    is_used = {
        "operations": uses.bulk_operations,
        "approvals": uses.approvals,
        "teams": uses.owners,
        "offboarding": uses.offboarding,
        "cluster": uses.cluster,
    }
    sections = list_navigation_sections(viewer)
    unused_pages = [page for section in sections for page in section.pages if not is_used.get(page.address, True)]
    overview, *other_sections = _select_pages(sections, is_used)
    counts = await _count_page_items(viewer)
    with suppress(Unavailable):
        # No page waits for a rebuild of the catalogue, only to show this number.
        if alerts is None and not current_services().monitoring.catalogue.certificates.is_rebuilding():
            alerts = await count_visible_alerts(viewer)
    if alerts is not None:
        counts["./"] = alerts.total
        overview = replace(overview, count_severity=alerts.severity)
    return Navigation([overview, *other_sections], counts, unused_pages)


def list_navigation_sections(viewer: Viewer) -> Sequence[NavigationSection]:
    """Return the sections with the pages that the viewer can use."""
    services = current_services()
    is_available = {
        "findings": not viewer.public,
        "endpoints": not viewer.public,
        "operations": viewer.is_admin_or_auditor,
        "approvals": viewer.is_admin_or_auditor
        or (viewer.has_scope(Scope.READ) and services.features.approvals.is_in_use()),
        "readiness": viewer.is_admin_or_auditor,
        "audit": viewer.can_read_audit_log,
        "teams": viewer.is_admin_or_auditor or viewer.is_team_member,
        "tokens": viewer.sees_all or viewer.is_team_member,
        "acme-clients": _can_review_acme_clients(viewer),
        "offboarding": viewer.is_admin_or_auditor,
        "users": viewer.is_admin_or_auditor,
        "notifications": viewer.is_admin_or_auditor,
        "backups": viewer.is_admin_or_auditor,
        "cluster": viewer.sees_all,
    }
    return _select_pages(_SECTIONS, is_available)


def _select_pages(sections: Sequence[NavigationSection], is_selected: Mapping[str, bool]) -> list[NavigationSection]:
    """Return the sections without the pages whose address maps to False, and without empty sections."""
    selected = []
    for section in sections:
        pages = [page for page in section.pages if is_selected.get(page.address, True)]
        if pages:
            selected.append(replace(section, pages=pages))
    return selected


async def _count_page_items(viewer: Viewer) -> dict[str, int]:
    """Return the numbers in the sidebar. Every page shows them, so they come from totals that are kept up to date."""
    services = current_services()
    counts = dict[str, int]()
    with suppress(StillStarting):
        counts["approvals"] = await count_pending_approvals(viewer)
        counts["acme-clients"] = count_pending_acme_clients(viewer)
        if viewer.read_access.is_restricted:  # counting would check every certificate against the patterns
            return counts
        if viewer.sees_all:
            counts["certificates"] = services.certificates.actions.count_all()
        else:
            counts["certificates"] = services.certificates.actions.count_for_owner(viewer.owner)
        counts["hosts"] = (await services.hosts.catalogue.count_hosts(viewer.read_access)).total
    return counts


async def count_pending_approvals(viewer: Viewer) -> int:
    """Count the pending approval requests that the viewer may see."""
    if viewer.public:
        return 0
    return await current_services().features.approvals.count_pending_requests(to_approval_participant(viewer))


def count_pending_acme_clients(viewer: Viewer) -> int:
    """Count the ACME clients that are pending approval, if the viewer may see them."""
    return current_services().acme_clients.count_accounts_awaiting_approval() if _can_review_acme_clients(viewer) else 0


def _can_review_acme_clients(viewer: Viewer) -> bool:
    return viewer.is_admin_or_auditor and bool(current_services().settings.config.acme_server.approval)


def list_permitted_actions(viewer: Viewer) -> Sequence[MenuEntry]:
    """Return the forms that the viewer may use."""
    actions = list[MenuEntry]()
    if viewer.has_scope(Scope.CREATE):
        actions.append(
            MenuEntry(
                "certificate-request",
                "Request a certificate",
                "new order issue server client certificate mtls wildcard",
            )
        )
    if viewer.can_manage_tokens():
        actions.append(MenuEntry("token-create", "New token", "create api access"))
        actions.append(MenuEntry("agent-token-create", "New agent token", "create machine kubernetes trust"))
        if current_services().settings.config.acme_server.url:
            actions.append(MenuEntry("acme-client-create", "New ACME client", "create add eab certbot cert-manager"))
    if viewer.admin:
        actions.append(MenuEntry("operation-new", "Replace, renew or revoke many certificates", "new operation bulk"))
        actions.append(MenuEntry("operation-new?kind=move", "Move to another issuer", "switch migrate outage"))
    if viewer.admin and not current_services().settings.common.issuers_from_file_only:
        actions.append(MenuEntry("issuer-edit", "Add an issuer", "new ca letsencrypt eab"))
        actions.append(MenuEntry("dns-credentials-edit", "Add DNS credentials", "new provider cloudflare tsig"))
    return actions


def get_manual_link(page_name: str, section: str = "") -> str:
    """Return the address of the manual's page about a page of the UI, or else of the manual's first page."""
    return HELP_PAGES.get(page_name or "./") or HELP_PAGES.get(section, "manual/index.html")

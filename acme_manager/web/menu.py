"""The navigation menu, the actions that the search offers, and each page's link to the manual."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from acme_manager.api.request import current_services
from acme_manager.domain.token import Scope
from acme_manager.web.viewer import Viewer

HELP_PAGES: Mapping[str, str] = {
    "./": "manual/operations/troubleshooting.html",
    "certificates": "manual/operations/web-ui.html#certificates",
    "certificate-request": "manual/certificates/request.html",
    "findings": "manual/certificates/discovery.html",
    "hosts": "manual/deployment/agent.html",
    "inventory": "manual/operations/web-ui.html#other-pages",
    "issuers": "manual/certificates/certificate-authorities.html",
    "private-ca": "manual/certificates/private-ca.html",
    "dns": "manual/certificates/dns-01.html",
    "ratelimits": "manual/certificates/certificate-authorities.html#ca-rate-limits",
    "cluster": "manual/installation/high-availability.html",
    "operations": "manual/certificates/bulk-operations.html",
    "notifications": "manual/operations/notifications.html",
    "teams": "manual/access/teams.html",
    "approvals": "manual/access/approvals.html",
    "tokens": "manual/access/tokens.html",
    "acme-clients": "manual/deployment/acme-server.html",
    "audit": "manual/operations/audit-log.html",
    "readiness": "manual/operations/compliance-report.html",
}
"""Where the manual explains each page of the UI. Any other page uses the entry of its section in the menu."""


class MenuEntry(msgspec.Struct, frozen=True):
    """A link to a page. `words` are additional search keywords."""

    address: str
    title: str
    words: str = ""


def build_navigation_menu(viewer: Viewer) -> Sequence[tuple[str, Sequence[MenuEntry]]]:
    """Return the pages that the viewer may open, in groups with a heading each."""
    system = [MenuEntry("cluster", "Cluster", "nodes ring leader members vault workers backup")]
    if viewer.oversees:
        system.append(MenuEntry("operations", "Bulk operations", "actions replace renew revoke many"))
        system.append(MenuEntry("notifications", "Notifications", "messages email alerts channels slack webhook"))
        report_words = "readiness auditors evidence print cyclonedx algorithms 47 days"
        system.append(MenuEntry("readiness", "Compliance report", report_words))
    if viewer.oversees or viewer.leads:
        system.append(MenuEntry("teams", "Teams", "owners groups limits quota protected names"))
    if viewer.has_scope(Scope.READ) and current_services().approvals.is_in_use():
        system.append(MenuEntry("approvals", "Approvals", "approve deny withdraw pending requests protected names"))
    if viewer.sees_all or viewer.leads:
        system.append(MenuEntry("tokens", "Tokens", "api access keys"))
    if viewer.oversees and current_services().settings.config.acme_server.approval:
        system.append(MenuEntry("acme-clients", "ACME clients", "approve deny pending accounts"))
    if not viewer.public:
        system.append(MenuEntry("audit", "Audit log", "history changes who did what logins"))
    discovery_keywords = "discovered unmanaged unknown certificates findings found elsewhere scan nmap import"
    discovery_entries = [] if viewer.public else [MenuEntry("findings", "Discovery", discovery_keywords)]
    return (
        (
            "",
            (
                MenuEntry("./", "Overview", "home dashboard alerts problems"),
                MenuEntry("certificates", "Certificates"),
                *discovery_entries,
                MenuEntry("hosts", "Hosts", "agents servers machines"),
                MenuEntry("inventory", "Insights", "inventory statistics weak keys"),
            ),
        ),
        (
            "Issuance",
            (
                MenuEntry("issuers", "Issuers", "cas accounts private ca"),
                MenuEntry("dns", "DNS providers", "plugins credentials zones"),
                MenuEntry("ratelimits", "Rate limits"),
            ),
        ),
        ("System", system),
    )


def list_permitted_actions(viewer: Viewer) -> Sequence[MenuEntry]:
    """Return the forms that the viewer may use."""
    actions = list[MenuEntry]()
    if viewer.has_scope(Scope.CREATE):
        actions.append(MenuEntry("certificate-request", "Request a certificate", "new order issue"))
    if viewer.can_manage_tokens():
        actions.append(MenuEntry("token-create", "New token", "create api access"))
    if viewer.admin:
        actions.append(MenuEntry("operation-new", "Replace, renew or revoke many certificates", "new operation bulk"))
    return actions


def get_manual_link(page_name: str, section: str = "") -> str:
    """Return the address of the manual's page about a page of the UI, or else of the manual's first page."""
    return HELP_PAGES.get(page_name or "./") or HELP_PAGES.get(section, "manual/index.html")

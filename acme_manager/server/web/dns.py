"""`/ui/dns`: the providers, credentials and plugins for dns-01, their problems, and a test with a real record."""

from __future__ import annotations

from functools import partial

import msgspec
from quart import Blueprint, Response

from acme_manager.common.config.model import VAULT_PKI
from acme_manager.common.config.plugins import DNS
from acme_manager.domain.certificates.names import guess_dns_zone
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.dns import run_dns_provider_test, summarize_dns_setup
from acme_manager.server.actions.dns_credentials import list_dns_credentials
from acme_manager.server.dns.providers import SUPPORT_TIER_LABELS
from acme_manager.server.http_server.forwarding.forward import LEADER_TIMEOUT_SECONDS, serve_on_leader_or_locally
from acme_manager.server.http_server.requests.query import parse_query
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.monitoring.alerts.fixes.certificate_fix import CertificateFixes
from acme_manager.server.services.monitoring.alerts.fixes.credentials_fix import (
    build_credentials_link,
    get_dns_provider,
)
from acme_manager.server.web.access.viewer import get_current_viewer
from acme_manager.server.web.alerts import find_cause_action
from acme_manager.server.web.rendering.forms import Form, form_handler
from acme_manager.server.web.rendering.page import CommonPageQuery, render_page, render_page_or_json
from acme_manager.server.web.rendering.paging import paginate

routes = Blueprint("ui_dns", __name__, url_prefix="/ui")


class DnsPageQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of `/ui/dns`."""

    tab: str = ""


@routes.get("/dns")
async def show_dns_page() -> Response:
    """Show the page. For administrators, the leader renders it: plugins run there, so only it knows their last runs."""
    viewer = await get_current_viewer()
    if viewer.is_admin_or_auditor:
        return await serve_on_leader_or_locally(
            lambda: _render_dns_page(viewer), timeout_seconds=LEADER_TIMEOUT_SECONDS
        )
    return await _render_dns_page(viewer)


async def _render_dns_page(viewer: Viewer, form: Form | None = None, error: BaseException | None = None) -> Response:
    """Render the page. `form` and `error` belong to a DNS test whose input was rejected."""
    query = parse_query(CommonPageQuery).q
    summary = await summarize_dns_setup(viewer, query)
    setup = summary.data
    dns_plugins = [plugin for plugin in setup["plugins"] if plugin["type"] == DNS]
    testable_names = [entry["name"] for entry in (*setup["credentials"], *dns_plugins, *summary.ready_providers)]
    issuer_configs = current_services().settings.config.issuers.values()
    private_ca_names = {config.name for config in issuer_configs if config.type == VAULT_PKI}
    fixes = CertificateFixes(current_services().monitoring.alerts.collector)
    return await render_page_or_json(
        "dns/providers.html",
        viewer,
        setup,
        failure=error,
        form=form,
        setup=setup,
        support_tier_labels=SUPPORT_TIER_LABELS,
        tab=_select_tab(viewer, query),
        problems=summary.problems,
        acme_issuers=[issuer for issuer in setup["issuers"] if issuer["name"] not in private_ca_names],
        ready_providers=summary.ready_providers,
        provider_count=summary.provider_count,
        page=await paginate(setup["known"], lambda provider: (provider["name"],)),
        test_options=[(name, name) for name in dict.fromkeys(testable_names)],
        get_dns_provider=partial(get_dns_provider, current_services().monitoring.alerts.context),
        find_cause_action=lambda case: find_cause_action(viewer, fixes.choose(case)),
        build_credentials_link=partial(build_credentials_link, current_services().settings.config),
        credential_settings={entry.name: entry for entry in list_dns_credentials() if viewer.is_admin_or_auditor},
        automatic_issuer_names={config.name for config in issuer_configs if config.selects_challenge},
    )


def _select_tab(viewer: Viewer, query: str) -> str:
    """Return the tab that the URL selects. A search without a tab is a search for supported providers."""
    tab = parse_query(DnsPageQuery).tab
    if query or tab == "supported":
        return "supported"
    return tab if tab == "propagation" and viewer.is_admin_or_auditor else "configuration"


@form_handler(routes, "dns-test", "dns.test", _render_dns_page, admin=True)
async def submit_dns_provider_test(viewer: Viewer, form: Form) -> Response:
    """Write a test record for a domain, wait until it is visible, and remove it. Show each step and any error."""
    result = await run_dns_provider_test(form["provider"], form["domain"], form.sent.get("owner", ""))
    zone = guess_dns_zone(result.domain)
    return await render_page(
        "dns/test.html",
        viewer,
        result=result,
        zone=zone,
        owner=form.sent.get("owner", ""),
        credentials_link=build_credentials_link(current_services().settings.config, zone, result.provider),
    )

"""Decides which monitored endpoints an agent's token may check.

Every right comes from the token: its enrolled host, its domain patterns or its certificates. A reported name can only
narrow these rights.
"""

from __future__ import annotations

from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.names import collect_certificate_names
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.endpoints.endpoint import MonitoredEndpoint
from acme_manager.server.http_server.requests.request import current_services


def list_due_endpoints(token: Token, host_name: str) -> list[MonitoredEndpoint]:
    """Return the endpoints that an agent should check now. A renamed host keeps those of its enrolled name."""
    services = current_services()
    checker = services.features.endpoints.checker
    due = checker.list_due_for_agent(token.username, host_name)
    has_other_name = token.rules.is_enrolled and token.enrolled_host != host_name
    reports = services.hosts.reports
    namesakes = reports.reports_of_host(token.username, token.enrolled_host)
    if has_other_name and all(map(reports.machines.find_successor, namesakes)):
        due += checker.list_due_for_agent(token.username, token.enrolled_host)
    return [endpoint for endpoint in due if may_check_endpoint(token, endpoint)]


def may_check_endpoint(token: Token, endpoint: MonitoredEndpoint) -> bool:
    """Return True if a token may get the checks of one of its owner's endpoints, and submit their results."""
    if not endpoint.agent:
        return False
    if token.enrolled_host == endpoint.agent:
        return True
    token_users = current_services().hosts.token_users
    if token_users.is_enrolled_host(token.username, endpoint.agent):
        return False
    if not token.is_limited_to_bindings:  # a group of hosts can share such a token
        return token.write_access.covers(endpoint.served_name)
    if token.rules.is_enrolled:
        return False
    is_own_host = token_users.is_first_to_claim(token, endpoint.agent)
    return is_own_host and _installs_certificate_for(token, endpoint.requested_name)


def _installs_certificate_for(token: Token, name: str) -> bool:
    return any(
        is_name_covered(collect_certificate_names(certificate.domain, certificate.san), name)
        for certificate in current_services().certificates.actions.list(token.granted_access)
    )

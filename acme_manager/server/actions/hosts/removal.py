"""Removes hosts and revokes their tokens, and says beforehand what a removal would leave behind."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from acme_manager.common.errors import Conflict, InvalidRequest, NotFound
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.audit.subjects import build_owned_subject
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.access.tokens import revoke_tokens_with_audit
from acme_manager.server.actions.hosts.management import can_change_hosts
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.services.activity.fetches import TOKEN_USE_WINDOW
from acme_manager.server.services.hosts.reports.record import HostReport


class HostRemoval(msgspec.Struct, frozen=True, kw_only=True):
    """What the removal of hosts does to their tokens and certificates.

    `kept_tokens` stay valid although no other host is known to need them. `keep_reasons` has a clause for each
    token that stays valid, also for a shared token, by ID. `unused_certificates` are on no other host.
    """

    hosts: Sequence[HostReport]
    revoked_tokens: Sequence[Token]
    kept_tokens: Sequence[Token]
    keep_reasons: Mapping[str, str]
    unused_certificates: Sequence[Certificate]


async def plan_host_removal(viewer: Viewer, hosts: Sequence[HostReport], *, revoke_tokens: bool = True) -> HostRemoval:
    """Return what a removal does. It revokes the hosts' agent tokens, unless something else may need them."""
    revoked_tokens: dict[str, Token] = {}
    kept_tokens: dict[str, Token] = {}
    keep_reasons: dict[str, str] = {}
    async for host in CooperativeIterator(hosts):
        for token in current_services().hosts.token_users.list_own_tokens(host):
            other_hosts = _list_other_hosts(host, token)
            reason = _explain_other_use(token)
            if other_hosts:
                keep_reasons[token.id] = f"it is still in use on {format_truncated_name_list(other_hosts)}"
            elif reason or not (revoke_tokens and viewer.can_manage_tokens(token.username)):
                keep_reasons[token.id] = reason or "this removal revokes no tokens"
                kept_tokens[token.id] = token
            else:
                revoked_tokens[token.id] = token
    return HostRemoval(
        hosts=hosts,
        revoked_tokens=[token for token in revoked_tokens.values() if token.id not in keep_reasons],
        keep_reasons=keep_reasons,
        kept_tokens=list(kept_tokens.values()),
        unused_certificates=await _list_unused_certificates(viewer, hosts),
    )


def _list_other_hosts(host: HostReport, token: Token) -> list[str]:
    """Return the other hosts that need a token. A token from a person may be meant for hosts that run only monthly."""
    services = current_services()
    if token.rules.is_enrolled:
        return services.hosts.token_users.list_other_online_hosts(host.report.host, [token])
    since = to_unix_milliseconds(services.clock.certainly_passed_time() - TOKEN_USE_WINDOW)
    names = {other.report.host for other in services.hosts.token_users.list_current_reports(token) if other.at > since}
    return sorted(names - {host.report.host})


def _explain_other_use(token: Token) -> str:
    """Return why programs that send no reports may need a host's token, as a clause; empty if none does."""
    if token.rules.is_enrolled:
        return ""
    if not token.rules.is_agent:
        return "it is not an agent token"
    services = current_services()
    fetches = services.activity.fetches
    if fetches.was_used_without_agent(token.id):
        return f"an API client or the Go version's agent may have used it in the last {TOKEN_USE_WINDOW.days} days"
    if fetches.get_token_use_gap_end(token) is not None or not services.hosts.reports.collection.is_complete:
        return f"its usage in the last {TOKEN_USE_WINDOW.days} days is unknown"
    return ""


async def _list_unused_certificates(viewer: Viewer, hosts: Sequence[HostReport]) -> list[Certificate]:
    """Return the visible certificates that only these hosts report."""
    services = current_services()
    reports = services.hosts.reports
    host_keys = {host.key for host in hosts}
    certificate_keys = {
        installed.build_certificate_key(host.owner) for host in hosts for installed in host.report.certificates
    }
    certificates = filter(None, map(services.state.certificates.get, sorted(certificate_keys)))
    return [
        certificate
        async for certificate in CooperativeIterator(certificates)
        if viewer.read_access.covers(certificate)
        and reports.host_keys_with_certificate(certificate.key) <= host_keys  # faster than the next check
        and all(holder.key in host_keys for holder, _ in reports.list_holdings(certificate))
    ]


def find_removable_hosts(viewer: Viewer, owner: str = "", name: str = "") -> list[HostReport]:
    """Return one host, or without a `name` all offline hosts that the viewer may remove.

    Raises NotFound, MissingScope, and InvalidRequest if the agent is still active and the viewer is no administrator.
    """
    hosts = current_services().hosts
    if name and viewer.can_see_owner(owner):
        viewer.require_scope(Scope.UPDATE, owner, f"{owner}/{name}")
    candidates = hosts.reports.reports_of_host(owner, name) if name else hosts.catalogue.list_offline_hosts()
    host_reports = [report for report in candidates if can_change_hosts(viewer, report.owner)]
    if not host_reports:
        raise NotFound(f"there is no host '{name}' that you may remove" if name else "no hosts are offline")
    if not viewer.admin and not all(map(hosts.catalogue.can_dismiss_host, host_reports)):
        raise InvalidRequest(
            f"host '{name}' can't be removed from the list until it is disconnected, has been offline for 7 days, or "
            "its token is no longer valid. An administrator can remove the host at any time",
            "host",
        )
    return host_reports


async def remove_hosts(viewer: Viewer, owner: str = "", name: str = "", *, revoke_tokens: bool) -> HostRemoval:
    """Remove one host, or without a `name` all offline hosts. Raises the errors of `find_removable_hosts`.

    Nobody has decided about each offline host, so such an agent raises an alert if it returns and is refused.
    """
    services = current_services()
    current_request().set_audit_subject(
        build_owned_subject(ObjectKind.HOST, owner, name) if name else Ref(kind=ObjectKind.HOST, name="silent hosts")
    )
    await services.hosts.changes.load_reports()  # any report may show that a token is shared
    removal = await plan_host_removal(viewer, find_removable_hosts(viewer, owner, name), revoke_tokens=revoke_tokens)
    token_ids = await _list_tokens_without_machine(removal.hosts)
    revoked_ids = {token.id for token in removal.revoked_tokens}
    if name:
        token_ids |= revoked_ids
    else:  # a valid token is recorded only so that its host's keys get no orders
        token_ids = {token_id for token_id in token_ids - revoked_ids if services.state.tokens.get(token_id)}
    await services.activity.removed_hosts.record(token_ids)
    await revoke_tokens_with_audit(removal.revoked_tokens)  # first: after a failure, the host is there for a retry
    await services.hosts.changes.remove_hosts(removal.hosts)
    return removal


async def _list_tokens_without_machine(hosts: Sequence[HostReport]) -> set[str]:
    """Return the IDs of the hosts' tokens, including revoked tokens, except those that another machine still has."""
    services = current_services()
    host_keys = {host.key for host in hosts}
    token_ids = {
        token_id
        async for host in CooperativeIterator(hosts)
        for token_id in services.hosts.token_users.list_token_ids(host.owner, host.report.host)
    }
    return {
        token_id
        async for token_id in CooperativeIterator(token_ids)
        if all(machine.key in host_keys for machine in services.orders.key_holders.list_machines(token_id))
    }


async def revoke_tokens_and_remove_host(
    host: str,
    tokens: Sequence[Token],
    *,
    revoke_shared_tokens: bool,
    expected_versions: Mapping[str, str] | None = None,
) -> None:
    """Revoke a host's tokens, and remove only that host. Other hosts with these tokens stay listed, as refused.

    Other machines with the same host name reappear with their next report. Raises the token service's revocation
    errors, and without `revoke_shared_tokens` Conflict if another host still reports with one of the tokens.
    """
    hosts = current_services().hosts
    await hosts.changes.load_reports()
    other_hosts = hosts.token_users.list_other_online_hosts(host, tokens)
    if other_hosts and not revoke_shared_tokens:
        raise Conflict(
            f"nothing was changed: '{host}' shares its token with {format_truncated_name_list(other_hosts)}, which "
            f"would get no more renewals. Remove '{host}' without revoking its token, or choose to "
            "revoke the shared token (in the API: revoke_shared_tokens=true)"
        )
    await current_services().activity.removed_hosts.record([token.id for token in tokens])
    for token in tokens:
        is_token_of_host = any(
            own_token.id == token.id
            for report in hosts.reports.reports_of_host(token.username, host)
            for own_token in hosts.token_users.list_own_tokens(report)
        )
        await revoke_tokens_with_audit([token], expected_versions)
        if is_token_of_host:
            await hosts.changes.remove_hosts(hosts.reports.reports_of_host(token.username, host))


def find_enrolled_machines(viewer: Viewer, owner: str, host: str, token_id: str = "") -> list[Token]:
    """Return the tokens of the machines that report as a host, and the host token with `token_id` if that is given.

    A token from a person counts only if nothing else may need it.
    Raises AdministratorsOnly, and NotFound if there is no such token that the viewer may revoke.
    """
    viewer.require_token_manager(viewer.owner)
    tokens = []
    if token_id:
        token = current_services().access.tokens.get_token(token_id)
        if token.rules.is_enrolled:
            tokens.append(token)
    for report in current_services().hosts.reports.reports_of_host(owner, host):
        tokens += (
            token
            for token in current_services().hosts.token_users.list_own_tokens(report)
            if token.rules.is_enrolled or not (_list_other_hosts(report, token) or _explain_other_use(token))
        )
    if not (tokens and all(viewer.can_manage_tokens(token.username) for token in tokens)):
        subject = f"host '{host}'" if host or not token_id else f"the host with the token '{token_id}'"
        raise NotFound(
            f"{subject} is unknown, or has no agent token that only this host uses. Remove the host without revoking "
            "tokens. If nothing else needs its token, revoke that token on the Tokens page "
            "(`acme-manager token revoke TOKEN`)"
        )
    return tokens

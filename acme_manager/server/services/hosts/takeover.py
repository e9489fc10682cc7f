"""Keeps a host from taking a certificate away from the hosts that install it."""

from __future__ import annotations

from collections.abc import Collection

import attrs

from acme_manager.common.errors import NameNotAllowed
from acme_manager.domain.access.token import Token, has_token_expired
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.hosts.token_users import TokenUsers
from acme_manager.server.services.runtime.dependencies import NodeDeps


@attrs.frozen(kw_only=True, eq=False, repr=False)
class TakeoverGuard:
    """Checks the requests of API tokens. Administrators and SSO users have no stored token, and are exempt."""

    deps: NodeDeps
    reports: HostReportRegistry
    token_users: TokenUsers

    def check_new_key(self, caller: Token, current: Certificate) -> None:
        """Raise NameNotAllowed if the caller must not move a certificate to a key that the server won't have."""
        if self.deps.state.tokens.get(caller.id) is None:
            return
        own_hosts = set(self.token_users.list_hosts(caller))
        if not current.is_key_on_server and not self._has_other_requester(current, own_hosts):
            return
        installers = self._list_installers(current, caller) | self._list_hosts_without_request(current)
        if len(own_hosts) == 1:  # of several hosts with one token, any can be the sender
            installers -= own_hosts
        _reject_if_installed(current, installers, "replace its key")

    def check_deletion(self, caller: Token, current: Certificate, *, is_key_compromised: bool) -> None:
        """Raise NameNotAllowed if the caller is a host that must not delete a certificate."""
        own_hosts = set(self.token_users.list_hosts(caller))
        if not own_hosts:
            return
        is_requester = not current.has_managed_key and not self._has_other_requester(current, own_hosts)
        if is_requester and is_key_compromised:
            return
        installers = self._list_installers(current, caller)
        if len(own_hosts) == 1:
            installers -= own_hosts
        if not is_requester:  # hosts that have all removed the same request must not block each other
            installers |= self._list_hosts_without_request(current) - own_hosts
        _reject_if_installed(current, installers, "delete it")

    def _has_other_requester(self, certificate: Certificate, own_hosts: set[str]) -> bool:
        """Return True if only other hosts request a certificate. An unknown host may be a reinstalled requester."""
        requesters = {
            host.report.host
            for host, installed in self.reports.list_holdings(certificate)
            if installed.listed and not self.reports.is_offline(host, (installed,))
        }
        return bool(own_hosts and requesters) and requesters.isdisjoint(own_hosts)

    def _list_hosts_without_request(self, certificate: Certificate) -> set[str]:
        """Return the hosts that have a certificate without requesting it."""
        return {host.report.host for host, installed in self.reports.list_holdings(certificate) if not installed.listed}

    def _list_installers(self, certificate: Certificate, caller: Token) -> set[str]:
        """Return the hosts whose reports or tokens say that they install a certificate."""
        holdings = self.reports.list_holdings(certificate)
        installers = {host.report.host for host, installed in holdings if installed.only_installs}
        now = self.deps.clock.now()
        for token in self.deps.state.token_index.list_tokens_of_owner(certificate.owner):
            if certificate.key not in token.certificates or token.id == caller.id or has_token_expired(token, now):
                continue
            if token.installs and token.granted_access.find_binding(certificate):
                installers.update(self.token_users.list_hosts(token) or ["a host that has not reported yet"])
        return installers


def _reject_if_installed(certificate: Certificate, installers: Collection[str], action: str) -> None:
    if installers:
        raise NameNotAllowed(
            f"other hosts install {certificate.key} ({format_truncated_name_list(sorted(installers))}), so this token "
            f"can't {action}. Use 'install: {certificate.key.partition('/')[2]}' in the agent's configuration, or "
            "request a certificate with another name. An administrator can still change or delete the certificate",
            certificate.domain,
        )

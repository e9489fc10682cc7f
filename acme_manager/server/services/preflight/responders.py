"""Finds out who has answered a failed HTTP-01 request for an existing certificate, because the fix depends on that.

The server knows an address as one of its own if an agent with the certificate connects from that address, or if a
challenge for a name of the certificate has reached the server there. Any other address may belong to an enrolled host
that does not have the certificate yet.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

import attrs
from msgspec.structs import replace

from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.orders.validation_advice import Http01Fault, build_validation_steps, format_remedy
from acme_manager.domain.renewal.renewal_tests import TakenName, collect_reached_addresses
from acme_manager.domain.request_bodies import PreflightResult
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.hosts.name_lookup import HostNameLookup, collect_sites_by_host
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.issuers.health import IssuerHealthRegistry
from acme_manager.server.services.preflight.results import RenewalTestResults

_MAX_NAMED_HOSTS = 10
_FAULTS_ON_OWN_HOST = {
    Http01Fault.NO_ROUTE: Http01Fault.HOST_LOST_ROUTE,
    Http01Fault.REDIRECTED: Http01Fault.HOST_LOST_ROUTE,
    Http01Fault.ROUTE_FAILS: Http01Fault.RELAY_DOWN,
    Http01Fault.RELAY_CUT_OFF: Http01Fault.RELAY_CUT_OFF,
    Http01Fault.UNREACHABLE: Http01Fault.HOST_PORT_CLOSED,
}


@attrs.frozen(kw_only=True, eq=False, repr=False)
class ChallengeResponders:
    """Adapts the findings of HTTP-01 checks to what the server knows about the addresses. Sends no request."""

    host_names: HostNameLookup
    reports: HostReportRegistry
    results: RenewalTestResults
    issuer_health: IssuerHealthRegistry

    async def explain(self, certificate: Certificate, findings: Sequence[PreflightResult]) -> list[PreflightResult]:
        """Return the findings, with the cause, the hosts and the advice that fit each failure."""
        previous = self.results.get(certificate)
        address_lists = [
            *collect_reached_addresses(findings).values(),
            *(previous.addresses.values() if previous else ()),
        ]
        working_addresses = {address for addresses in address_lists for address in addresses}
        earlier_addresses = previous.addresses if previous else {}
        explained = []
        for finding in findings:
            reached_before = {address for name in finding.names for address in earlier_addresses.get(name, ())}
            lost_addresses = tuple(address for address in finding.closed_addresses if address in reached_before)
            if finding.ok and lost_addresses:
                narrowed = _narrow_to_lost_addresses(finding, lost_addresses)
                explained.append(await self._explain_closed_port(certificate, narrowed, working_addresses))
            elif not finding.ok and finding.closed_addresses and reached_before:
                explained.append(await self._explain_closed_port(certificate, finding, working_addresses))
            elif finding.ok is False:
                explained.append(await self._explain_failure(certificate, finding, working_addresses))
            elif finding.failed_address and reached_before:
                explained.append(await self._explain_lost_answer(certificate, finding, working_addresses))
            else:
                explained.append(finding)
        return explained

    async def find_taken_names(self, certificate: Certificate, findings: Sequence[PreflightResult]) -> list[TakenName]:
        """Return the names that have moved from a host with the permission for `sync` to another enrolled host.

        The other host's relay passes the challenges, so no renewal fails. Only a change of address starts a search.
        """
        previous = self.results.get(certificate)
        if previous is None:
            return []
        reached = collect_reached_addresses(findings)
        suspects = {taken.name: previous.addresses.get(taken.name, ()) for taken in previous.taken_names}
        for name, addresses in reached.items():
            if name in suspects or set(addresses).isdisjoint(previous.addresses.get(name, addresses)):
                suspects[name] = addresses
        if not suspects:
            return []
        holders = {host.key: host for host, _ in self.reports.hosts_with_certificate(certificate.id)}
        former_host = next(filter(self.host_names.has_sync_permission, holders.values()), None)
        if former_host is None:
            return []
        taken_names = []
        for name, matches in sorted((await self.host_names.find_answering_hosts(suspects, ALL_CERTIFICATES)).items()):
            # The former host may have kept its site, so only its address shows that the name still reaches it.
            others = [match.host for match in matches if match.host.key not in holders]
            if others and not any(match.has_address and match.host.key in holders for match in matches):
                new_host = others[0].report.host if others[0].owner == certificate.owner else ""
                taken_names.append(TakenName(name=name, former_host=former_host.report.host, new_host=new_host))
        return taken_names

    async def _explain_closed_port(
        self, certificate: Certificate, finding: PreflightResult, working_addresses: Collection[str]
    ) -> PreflightResult:
        known_addresses = (address for address in finding.closed_addresses if address in working_addresses)
        finding = replace(finding, failed_address=next(known_addresses, finding.closed_addresses[-1]))
        return await self._explain_lost_answer(certificate, finding, working_addresses)

    async def _explain_lost_answer(
        self, certificate: Certificate, finding: PreflightResult, working_addresses: Collection[str]
    ) -> PreflightResult:
        """Turn an unknown result into a failure, for names that earlier tests have reached.

        If the CA is unreachable too, this server may have lost its network. If the agents are gone too, their hosts are
        down or cut off. Both cases have their own alerts, so the result stays unknown.
        """
        finding = await self._explain_failure(certificate, finding, working_addresses)
        ca_health = self.issuer_health.get(certificate.next_issuer)
        is_ca_unreachable = ca_health is not None and not ca_health.directory
        holders = (host for host, _ in self.reports.hosts_with_certificate(certificate.id))
        hosts = [host for host in holders if host.report.host in finding.hosts]
        are_hosts_gone = bool(hosts) and all(host.disconnected_at or self.reports.is_offline(host) for host in hosts)
        return finding if is_ca_unreachable or are_hosts_gone else replace(finding, ok=False)

    async def _explain_failure(
        self, certificate: Certificate, finding: PreflightResult, working_addresses: Collection[str]
    ) -> PreflightResult:
        if not finding.runbook_key:
            return finding
        if not {str(identifier) for identifier in certificate.identifiers}.issuperset(finding.names):
            return finding  # an edit adds the name, which has never worked
        if finding.failed_address:
            finding = self._attribute_answer(certificate, finding, working_addresses)
        if finding.runbook_key == Http01Fault.NAME_MOVED:
            new_hosts = await self._find_new_hosts(certificate, finding)
            if new_hosts:
                finding = replace(finding, runbook_key=Http01Fault.SITE_MOVED.value, hosts=new_hosts)
        sites_by_host = collect_sites_by_host(self.reports, certificate)
        steps = build_validation_steps(finding.runbook_key, certificate, finding.names, finding.hosts, sites_by_host)
        return replace(finding, remedy=format_remedy(steps))

    async def _find_new_hosts(self, certificate: Certificate, finding: PreflightResult) -> tuple[str, ...]:
        """Return the owner's hosts without the certificate that have the failed address, or a new site for a name.

        A site has to suffice, because the server knows no address of a host that has never downloaded a certificate.
        """
        holders = {host.key for host, _ in self.reports.hosts_with_certificate(certificate.id)}
        addresses_by_name = {name: [finding.failed_address] for name in finding.names}
        matches_by_name = await self.host_names.find_answering_hosts(addresses_by_name, ALL_CERTIFICATES)
        new_hosts = {
            match.host.report.host
            for matches in matches_by_name.values()
            for match in matches
            if match.host.owner == certificate.owner and match.host.key not in holders
            if match.has_address or (match.site is not None and match.site.needs_sync)
        }
        return tuple(sorted(new_hosts)[:_MAX_NAMED_HOSTS])

    def _attribute_answer(
        self, certificate: Certificate, finding: PreflightResult, working_addresses: Collection[str]
    ) -> PreflightResult:
        fault = Http01Fault(finding.runbook_key)
        holders = self.host_names.list_hosts_of_certificate(certificate, finding.names[0], finding.failed_address)
        at_address = [holder for holder in holders if holder.has_address]
        is_own_host = bool(at_address) or fault is Http01Fault.RELAY_CUT_OFF
        if is_own_host or finding.failed_address in working_addresses:
            candidates = at_address or holders
            likeliest = [holder for holder in candidates if holder.site] or candidates
            hosts = [holder.host.report.host for holder in likeliest[:_MAX_NAMED_HOSTS]]
            if hosts:
                fault = _FAULTS_ON_OWN_HOST.get(fault, fault)
            return replace(finding, runbook_key=fault.value, hosts=tuple(hosts), is_own_host=is_own_host)
        if finding.reached_addresses:
            return replace(finding, runbook_key=Http01Fault.STRAY_ADDRESS.value)
        if working_addresses:
            return replace(finding, runbook_key=Http01Fault.NAME_MOVED.value)
        return finding


def _narrow_to_lost_addresses(finding: PreflightResult, lost_addresses: tuple[str, ...]) -> PreflightResult:
    """Turn a success into a finding about the addresses that have closed port 80. The CA may choose any of them."""
    return replace(
        finding,
        ok=None,
        detail=f"{finding.detail}, but port 80 of {', '.join(lost_addresses)} no longer accepts connections",
        runbook_key=Http01Fault.UNREACHABLE.value,
        closed_addresses=lost_addresses,
    )


def describe_responder(finding: PreflightResult) -> str:
    """Return a sentence that says who has answered; empty if the server does not know that."""
    names = format_truncated_name_list(finding.names)
    if finding.runbook_key == Http01Fault.HOST_PORT_CLOSED:
        return f"Port 80 for {names} is closed on the host {format_truncated_name_list(finding.hosts)}."
    if finding.hosts:
        verb = "probably arrive" if finding.runbook_key == Http01Fault.SITE_MOVED else "arrive"
        return f"Requests for {names} {verb} at the host {format_truncated_name_list(finding.hosts)}."
    if finding.runbook_key in {Http01Fault.NAME_MOVED, Http01Fault.STRAY_ADDRESS}:
        return f"Requests for {names} arrive at {finding.failed_address}, which is not a known host."
    return ""

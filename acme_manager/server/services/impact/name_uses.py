"""Finds the hosts and endpoints that serve a certificate's names, and refuses edits that take these names away."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from collections.abc import Set as AbstractSet

import attrs

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.domain.access.token import has_token_expired
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.names import parse_san_leniently
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.endpoints.status import EndpointStatus
from acme_manager.domain.hosts.host_report import InstalledCertificate
from acme_manager.domain.text.comma_lists import split_comma_list
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.deployments.collector import MonitoredEndpoints
from acme_manager.server.services.hosts.reports.record import UNVERIFIED_AFTER, HostReport
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.hosts.reports.verified_sites import select_used_names
from acme_manager.server.services.runtime.dependencies import NodeDeps

CONFIRMATION_ADVICE = (
    "To continue anyway, add --allow-in-use, or set 'allow_in_use' to true in the API request or in the agent's entry "
    "for the certificate"
)


@attrs.frozen
class NameUse:
    """The names that a host or an endpoint may serve with a certificate."""

    place: str
    names: AbstractSet[str]


@attrs.frozen(kw_only=True, eq=False, repr=False)
class NameUseFinder:
    """Decides which names are in use. Where a name points is irrelevant: DNS may change back at any time."""

    deps: NodeDeps
    reports: HostReportRegistry
    endpoints: MonitoredEndpoints

    def reject_lost_names(self, current: Certificate, requested: Certificate, caller_id: str) -> None:
        """Raise InvalidRequest if an edit loses a name in use."""
        losses = self.list_losses(current, _list_names(requested), requested.next_issuer, caller_id)
        if not losses:
            return
        names = format_truncated_name_list(sorted({name for loss in losses for name in loss.names}))
        places = format_truncated_name_list(dict.fromkeys(loss.place for loss in losses))
        raise InvalidRequest(
            f"{shorten_id(current.key)} was not changed, because names in use would stop working: {names}. "
            f"Their users include {places}. Remove the names there first. {CONFIRMATION_ADVICE}",
            "allow_in_use",
        )

    def list_losses(
        self, current: Certificate, new_names: Collection[str], issuer: str, caller_id: str
    ) -> list[NameUse]:
        """Return the names that endpoints, and hosts other than the caller, lose by an order from `issuer`."""
        current_names = _list_names(current) - set(current.missing_names.split(","))
        if all(is_name_covered(new_names, name) for name in current_names):
            return []
        if self.deps.issuers.is_manual(issuer):  # the edit only yields a CSR, and the import checks the names
            return []
        losses = []
        for use in self.iter_uses(current, current_names, caller_id):
            lost_names = {
                name
                for name in use.names
                if is_name_covered(current_names, name) and not is_name_covered(new_names, name)
            }
            if lost_names:
                losses.append(NameUse(use.place, lost_names))
        return losses

    def iter_uses(
        self, certificate: Certificate, valid_names: Collection[str], caller_id: str = ""
    ) -> Iterator[NameUse]:
        """Yield the endpoints that a person has added, and the hosts, except the host with the token `caller_id`.

        A place needs all names, unless the place shows which names it serves. An endpoint shows that only if the name
        that it is checked for is among the `valid_names`. Only the first host with a name gets that name, because
        thousands of hosts may have one certificate, and reading their sites is slow.
        """
        all_names = _list_names(certificate)
        for status in self.iter_serving_endpoints(certificate):
            name = status.endpoint.requested_name
            names = {name} if is_name_covered(valid_names, name) else all_names
            yield NameUse(f"the endpoint {status.endpoint.title}", names)
        holdings = self.reports.list_holdings(certificate)
        own_key = self.find_host_of_caller(certificate, holdings, caller_id) if caller_id else ""
        stale_before = to_unix_milliseconds(self.deps.clock.now() - UNVERIFIED_AFTER)
        unclaimed_names = set(all_names)
        for host, installed in holdings:
            if host.key == own_key:
                continue
            names = set(unclaimed_names)
            if names and host.last_reported_at(installed) >= stale_before:
                names = select_used_names(installed, names)
            unclaimed_names -= names
            yield NameUse(f"the host {host.report.host}", {*names, *split_comma_list(installed.extra_names)})

    def iter_serving_endpoints(self, certificate: Certificate) -> Iterator[EndpointStatus]:
        """Yield the endpoints that a person has added, and whose last check has found a certificate."""
        for status in self.endpoints.list_statuses_of_certificate(certificate.key):
            if any(served.managed == certificate.key for served in status.state.certificates):
                yield status

    def find_host_of_caller(
        self, certificate: Certificate, holdings: Collection[tuple[HostReport, InstalledCertificate]], caller_id: str
    ) -> str:
        """Return the key of the report whose agent sends an edit; empty if there is none, or several are possible.

        An agent never edits a certificate that it only installs.
        """
        candidates = {
            host.key: host
            for host, installed in holdings
            if caller_id in host.current_senders and not installed.only_installs
        }
        if len(candidates) != 1:
            return ""
        (host,) = candidates.values()
        now = self.deps.clock.now()
        has_namesake = any(  # machines with the same name share a report
            token.id != caller_id and token.read_access.covers(certificate) and not has_token_expired(token, now)
            for token in filter(None, map(self.deps.state.tokens.get, host.current_senders))
        )
        return "" if has_namesake else host.key


def _list_names(certificate: Certificate) -> set[str]:
    return set(parse_san_leniently(f"{certificate.domain},{certificate.san}"))

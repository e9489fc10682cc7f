"""Finds the copies of a certificate that people and scripts have downloaded."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime

from msgspec.structs import replace

from acme_manager.common.errors import NotFound
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.deployments.assumed import DownloadStatus, evaluate_download
from acme_manager.domain.deployments.deployment import Deployment
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.activity.fetches import CertificateFetch, CertificateFetchLog
from acme_manager.server.services.deployments.entries import build_caller_deployment, build_place_deployment
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.runtime.dependencies import NodeDeps


class DownloadedCopies:
    """Combines the stored places of people with the latest callers. Works on every node, and is fast without either."""

    def __init__(self, deps: NodeDeps, fetches: CertificateFetchLog, reports: HostReportRegistry) -> None:
        self._state = deps.state
        self._clock = deps.clock
        self.fetches = fetches
        self._places = fetches.places
        self._reports = reports

    @contextmanager
    def watch_changes(self, listener: Callable[[str], None]) -> Iterator[None]:
        """Call `listener` with the key of each certificate whose key copies change, while the block runs."""
        digests = dict[str, int]()  # so that a script that polls causes no work

        def on_download(key: str) -> None:
            fetches = self.fetches.latest_fetches(CertificateId.from_key(key)) if "/" in key else ()
            copies = frozenset((fetch.caller, fetch.key_copy) for fetch in fetches if fetch.key_copy)
            previous_digest = digests.pop(key, None)
            if copies:
                digests[key] = hash(copies)
            if digests.get(key) != previous_digest:
                listener(key)

        with self._places.watch_changes(listener), self.fetches.watch_downloads(on_download):
            yield

    def list_deployments(
        self, certificate: Certificate, now: datetime, *, with_pending: bool = False
    ) -> list[Deployment]:
        """Return the downloads, except for copies that have lapsed or are no longer used.

        `with_pending` adds the downloads of the last seconds, which this node has not flushed yet.
        """
        records = self._places.list_records(certificate)
        deployments = [build_place_deployment(record) for record in records if not record.is_unused]
        unused = {(record.key_copy.place, record.key_copy.serial) for record in records if record.is_unused}
        callers = self.list_callers(certificate, with_pending=with_pending)
        for fetch in callers:
            # The places say more than the browsers' addresses. Only a pending download still has its place.
            if fetch.is_manual and records and fetch.key_copy is None:
                continue
            if any(_continues_script(other, fetch, certificate) for other in callers):
                continue
            deployment = build_caller_deployment(fetch, certificate)
            if (deployment.place, deployment.serial) not in unused:
                deployments.append(deployment)
        return [entry for entry in deployments if entry.key_copy is None or now < entry.key_copy.lapses_at]

    def list_statuses(self, certificate: Certificate, now: datetime) -> list[DownloadStatus]:
        """Return the state of each download."""
        return [
            evaluate_download(entry, certificate, now, is_revoked=self._state.serials.look_up(entry.serial).is_revoked)
            for entry in self.list_deployments(certificate, now)
        ]

    def may_miss_scripts(self, certificate: Certificate) -> bool:
        """Return True if later callers may have displaced a script from a certificate's downloads."""
        program_names = (fetch.program_name for fetch in self.list_callers(certificate))
        return self.fetches.may_have_dropped_callers(certificate.id, program_names)

    async def mark_unused(self, certificate: Certificate, place: str, by: str) -> None:
        """As the leader, stop following a copy until its next download. Raises NotFound, and the errors of storage."""
        now = self._clock.now()
        followed = [entry for entry in self.list_deployments(certificate, now) if entry.key_copy]
        for entry in sorted(followed, key=lambda entry: entry.expires_at or now):
            if entry.key_copy and entry.place.casefold() == place.casefold():
                key_copy = replace(entry.key_copy, place=entry.place)
                await self._places.mark_unused(certificate, key_copy, entry.last_seen or now, by)
                return
        if not followed:
            raise NotFound("the certificate has no downloaded file with reminders: check the certificate's name")
        places = format_truncated_name_list([f"'{entry.place}'" for entry in followed])
        raise NotFound(f"the certificate has no downloaded file in this location: use one of the locations {places}")

    def list_callers(self, certificate: Certificate, *, with_pending: bool = False) -> Sequence[CertificateFetch]:
        """Return the latest callers, other than agents and ACME clients."""
        if with_pending:
            fetches = self.fetches.list_fetches_with_pending(certificate)
        else:
            fetches = self.fetches.latest_fetches(certificate.id)
        return [
            fetch
            for fetch in fetches
            if not fetch.by.startswith("ACME account") and not self._is_from_host(fetch, certificate)
        ]

    def _is_from_host(self, fetch: CertificateFetch, certificate: Certificate) -> bool:
        """Return True if host reports describe a caller, or if the caller is an agent that was retired."""
        token_id = fetch.token_id
        has_reported = self._reports.count_hosts_using_token(token_id) > 0
        if fetch.is_from_agent:
            return has_reported or self._state.tokens.get(token_id) is None
        return has_reported and any(token_id in host.senders for host, _ in self._reports.list_holdings(certificate))


def _continues_script(later: CertificateFetch, earlier: CertificateFetch, certificate: Certificate) -> bool:
    """Return True if a caller with a newer version is probably the same script as an earlier caller.

    Scripts get new tokens and program versions, and CI jobs get a new address for each run. But two callers that were
    active at the same time are two scripts, and so are two addresses that have downloaded the same version.
    """
    if later.key_copy is None or earlier.key_copy is None or later.key_copy.issued_at <= earlier.key_copy.issued_at:
        return False
    if later.address == earlier.address:
        return later.key_copy.first_download_at >= earlier.at
    renewal_time = earlier.key_copy.find_renewal_time(certificate)
    is_same_job = (later.by, later.program_name) == (earlier.by, earlier.program_name)
    return is_same_job and renewal_time is not None and later.key_copy.first_download_at >= renewal_time

"""Keeps an installed version while the server's newer version lacks a name that this host still serves."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress

import attrs
import trio

from acme_manager.agent.context import RunContext
from acme_manager.agent.files.formats import key_matches_certificate
from acme_manager.agent.run.apply.model import PlannedStepFailed
from acme_manager.agent.run.apply.restore_advice import describe_version_without_names, find_lost_names
from acme_manager.agent.server.errors import ServerRejectedRequest
from acme_manager.agent.site_changes.model import SiteComparison
from acme_manager.agent.state.model import CertificateStateEntry
from acme_manager.domain.certificates.certificate import StoredCertificate
from acme_manager.domain.certificates.issued import list_current_and_previous_serials
from acme_manager.domain.certificates.keys import hash_pem_text, parse_leaf_certificate
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.private_ca.crl_bundle import extract_crls
from acme_manager.domain.renewal.thresholds import EXPIRY_CRITICAL


@attrs.define(kw_only=True, eq=False)
class LostNameGuard:
    """Checks the versions that one run is about to install. The server's errors are passed on.

    A name is lost if the server has never seen the installed version, as after a restore. From a version that it knows,
    the server takes a name only on purpose, or at a person's request.

    `compare_sites` returns None if the sites are unknown. The lost names are added to `noticed_names`, for which
    automatic sync asks again.
    """

    context: RunContext
    compare_sites: Callable[[], Awaitable[SiteComparison | None]]
    noticed_names: set[str]
    _comparison: SiteComparison | None = attrs.field(default=None, init=False)
    _comparison_lock: trio.Lock = attrs.field(factory=trio.Lock, init=False)

    async def record(self, identity: str, lost_names: Sequence[str]) -> None:
        """Record the names that only the installed version has, for the host's report and for `sync`."""
        self.noticed_names.update(lost_names)
        await self.context.state_file.update_entry(identity, lost_names=tuple(lost_names))

    async def fail_if_needed_name_is_lost(self, identity: str, stored: StoredCertificate) -> None:
        """Raise PlannedStepFailed if the installed version has to stay, because the server's version lacks a name."""
        entry = self.context.state_file.entries.get(identity)
        if entry is None or not self.context.config.only_installs(identity):  # or the configuration decides the names
            return
        if stored.certificate.uid != entry.uid:  # the entry was given another certificate
            return
        installed_pem = await self._read_working_version(identity, entry)
        lost_names = find_lost_names(stored, installed_pem) if installed_pem else ()
        if not lost_names:
            return
        installed = parse_leaf_certificate(installed_pem)
        if installed.serial in list_current_and_previous_serials(stored.certificate):
            return
        comparison = await self._compare_sites_once()
        listed_names = _select_listed_names(comparison, identity, lost_names)
        needed_names = listed_names
        if not self.context.forced:  # a person's way to give up the names of other services, whose clients are unknown
            unserved_names = comparison.list_unserved_names(identity)
            needed_names = [name for name in lost_names if name in listed_names or name not in unserved_names]
        await self.record(identity, needed_names)
        hold_until = installed.not_after - EXPIRY_CRITICAL.compute_lead_time(installed.not_after - installed.not_before)
        latest_now = max(self.context.clock.now(), self.context.server_time)
        if not needed_names or latest_now >= hold_until or await self._is_revoked(entry, installed.serial):
            return
        raise PlannedStepFailed(
            describe_version_without_names(
                stored, installed_pem, entry, needed_names, hold_until, has_site=bool(listed_names)
            )
        )

    async def _read_working_version(self, identity: str, entry: CertificateStateEntry) -> str:
        """Return the certificate that the agent has installed; empty if that certificate or its key is gone."""
        files = await trio.to_thread.run_sync(self.context.certificate_files(identity).read_installed)
        is_intact = bool(files.key and files.certificate) and hash_pem_text(files.certificate) == entry.fingerprint
        return files.certificate if is_intact and key_matches_certificate(files.key, files.certificate) else ""

    async def _compare_sites_once(self) -> SiteComparison:
        async with self._comparison_lock:
            if self._comparison is None:
                self._comparison = await self.compare_sites() or SiteComparison(sites=(), changes=())
            return self._comparison

    async def _is_revoked(self, entry: CertificateStateEntry, serial: str) -> bool:
        """Return True if the installed version is revoked, or about to be.

        A private CA also revokes a version that the server has lost, which then shows only in the CA's CRL.
        """
        server_client = self.context.server_client
        if await server_client.is_version_revoked(entry, entry.fingerprint, issued_at=entry.issued_at):
            return True
        with suppress(ServerRejectedRequest, ValueError):  # the issuer is no private CA, or has no usable CRL
            trust = await server_client.fetch_roots_and_crls(entry.next_issuer or entry.issuer)
            return await trio.to_thread.run_sync(_is_serial_in_crls, serial, trust.crl_bundle)
        return False


def _select_listed_names(comparison: SiteComparison, identity: str, names: Collection[str]) -> Sequence[str]:
    """Return the names that cover a name of a site with this certificate."""
    site_names = {name for site in comparison.list_present_sites(identity) for name in site.names}
    return [name for name in names if any(is_name_covered([name], site_name) for site_name in site_names)]


def _is_serial_in_crls(serial: str, crl_bundle: str) -> bool:
    return any(int(serial, 16) in crl.read_revoked_serials() for crl in extract_crls(crl_bundle))

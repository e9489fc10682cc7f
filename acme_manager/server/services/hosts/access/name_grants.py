"""Decides which names the grants of a host cover. The verification, the examination and each order ask here."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping

import attrs
import trio

from acme_manager.common.errors import DnsFailed
from acme_manager.common.util.concurrency import CooperativeIterator, map_concurrently
from acme_manager.domain.access.grants import find_granted_zone, matches_grant
from acme_manager.domain.access.sync_permission import SyncPermission
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import SERVER_OWNER, Certificate
from acme_manager.domain.certificates.custody import KeyHolder
from acme_manager.domain.certificates.names import collect_certificate_names
from acme_manager.domain.certificates.wildcards import get_covering_wildcard
from acme_manager.domain.hosts.sites import SiteStatus
from acme_manager.domain.relations import Relation
from acme_manager.server.services.hosts.reports.record import HostReport
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.issuers.ca_identity import identify_ca, is_known_public_ca
from acme_manager.server.services.preflight.dns import is_private_address, is_public_ca
from acme_manager.server.services.preflight.request import IssuerMetadataCache
from acme_manager.server.services.runtime.dependencies import NodeDeps

_MAX_CONCURRENT_LOOKUPS = 32
_LOOKUP_TIMEOUT_SECONDS = 10.0  # for all names of one decision


@attrs.frozen(kw_only=True)
class Coverage:
    """Whether a host's grants cover one name. `reason` is a clause that says why they don't."""

    reason: str = ""
    needs_public_address: bool = False  # a zone covers the name once the name is known to have a public address
    may_be_internal: bool = False  # a person has granted the exact name, or the CA publishes no name

    @property
    def is_covered(self) -> bool:
        """Whether the host needs no proof and no confirmation for the name."""
        return not self.reason


class _NameIndex:
    """Finds the names of a set that a certificate or a site with some other name would also serve."""

    def __init__(self, names: Iterable[str]) -> None:
        self._names = set(names)
        self._names_by_wildcard: dict[str, list[str]] = {}
        for name in self._names:
            self._names_by_wildcard.setdefault(get_covering_wildcard(name), []).append(name)

    def find_overlaps(self, other_names: Iterable[str]) -> Iterator[str]:
        """Yield the names that equal one of the other names, cover one, or are covered by one."""
        for other_name in other_names:
            yield from self._names.intersection((other_name, get_covering_wildcard(other_name)))
            yield from self._names_by_wildcard.get(other_name, ())


@attrs.frozen(kw_only=True, eq=False, repr=False)
class NameGrants:
    """Applies the rules for granted names and zones. The caller checks that the host can use its permission."""

    deps: NodeDeps
    reports: HostReportRegistry

    async def decide(
        self, token: Token, names: Iterable[str], *, issued_names: Collection[str] = ()
    ) -> Mapping[str, Coverage]:
        """Return for each normalized name whether the grants of a host's token cover the name.

        An exact grant always does. A zone covers no name that another host has, and at a public CA no name without a
        public address. The CA has already certified the `issued_names` for this host, so they need no address.
        """
        permission = token.sync_permission
        coverages = {name: _build_ungranted(name) for name in names}
        if permission is None:
            return coverages
        exact_names = coverages.keys() & permission.names
        zone_names = {name for name in coverages.keys() - exact_names if find_granted_zone(permission, name)}
        coverages |= dict.fromkeys(exact_names, Coverage(may_be_internal=True))
        coverages |= dict.fromkeys(zone_names, Coverage())
        if not zone_names:
            return coverages
        taken_names = await self._find_names_of_other_hosts(token, zone_names)
        for name in taken_names:
            coverages[name] = Coverage(reason=f"another host has {name}, so only a grant of that exact name covers it")
        new_names = zone_names.difference(taken_names, issued_names)
        if new_names and await self._may_publish(permission.issuer):
            coverages |= await self._find_names_without_public_address(new_names)
        else:
            coverages |= dict.fromkeys(new_names, Coverage(may_be_internal=True))
        return coverages

    async def is_public_issuer(self, issuer: str) -> bool | None:
        """Return True if an issuer's CA is public, and None if the CA does not respond."""
        if self.deps.issuers.is_private_ca(issuer):
            return False
        if is_known_public_ca(identify_ca(self.deps.settings.issuers[issuer])):
            return True
        return await is_public_ca(IssuerMetadataCache(self.deps.issuers, issuer))

    async def _may_publish(self, issuer: str) -> bool:
        """Return False only if neither an issuer nor a fallback of the issuer can write to a CT log."""
        config = self.deps.settings.issuers.get(issuer)
        if config is None:
            return True
        results = await map_concurrently(self.is_public_issuer, [issuer, *config.fallback])
        return any(is_public is not False for is_public in results)

    async def _find_names_without_public_address(self, names: Collection[str]) -> Mapping[str, Coverage]:
        """Look the names up. A lookup that fails or takes too long has found no address."""
        uncovered = {
            name: Coverage(
                reason=f"{name} is not known to have a public address, so only a grant of that exact name covers it",
                needs_public_address=True,
            )
            for name in names
        }

        async def check_name(name: str) -> None:
            # A wildcard in a CT log reveals only its base name, so the address of either is enough.
            for queried_name in dict.fromkeys((name.removeprefix("*."), name)):
                if await self._has_public_address(queried_name):
                    del uncovered[name]
                    return

        with trio.move_on_after(_LOOKUP_TIMEOUT_SECONDS):
            await map_concurrently(check_name, list(names), max_concurrency=_MAX_CONCURRENT_LOOKUPS)
        return uncovered

    async def _has_public_address(self, name: str) -> bool:
        try:
            addresses = await self.deps.solvers.lookup.list_addresses(name)
        except DnsFailed:
            return False
        return not all(map(is_private_address, addresses))

    async def _find_names_of_other_hosts(self, token: Token, names: Collection[str]) -> set[str]:
        """Return the names that the sites or certificates of other hosts serve, whatever their owner and state."""
        self.deps.state.require_loaded()
        index = _NameIndex(names)
        taken_names = set[str]()
        async for host in CooperativeIterator(tuple(self.reports.all_reports().values())):
            if not _is_own_report(token, host):
                sites = (site for site in host.report.sites or () if site.status != SiteStatus.REMOVED)
                taken_names.update(index.find_overlaps(name for site in sites for name in site.names))
        async for certificate in CooperativeIterator(tuple(self.deps.state.certificates.records())):
            overlaps = set(index.find_overlaps(collect_certificate_names(certificate.domain, certificate.san)))
            if not overlaps <= taken_names and await self._is_on_other_host(token, certificate):
                taken_names |= overlaps
        return taken_names

    async def _is_on_other_host(self, token: Token, certificate: Certificate) -> bool:
        """Return True if a machine other than a token's host has the certificate, or may install it."""
        if certificate.owner == SERVER_OWNER:
            return True
        if any(not _is_own_report(token, host) for host, _ in self.reports.hosts_with_certificate(certificate.id)):
            return True
        if certificate.key_holder in {KeyHolder.HOST, KeyHolder.CLIENT}:
            return True
        tokens = self.deps.state.tokens
        if certificate.key_token != token.id and tokens.get(certificate.key_token) is not None:
            return True
        bound_tokens = await self.deps.references.find_records(
            Relation.TOKEN_BOUND_TO_CERTIFICATE, certificate.ref.uid, tokens
        )
        return any(bound_token.id != token.id for bound_token in bound_tokens)


def decide_dropped_name(permission: SyncPermission | None, name: str) -> Coverage:
    """Return whether grants cover a name that leaves a host's certificate. It may have moved, or have no address."""
    return Coverage() if permission and matches_grant(permission, name) else _build_ungranted(name)


def _build_ungranted(name: str) -> Coverage:
    return Coverage(reason=f"{name} is not granted to this host")


def _is_own_report(token: Token, host: HostReport) -> bool:
    return token.id in host.current_senders

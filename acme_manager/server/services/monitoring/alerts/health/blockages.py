"""Decides which problems stop a certificate's orders, both for the forecast and for the cause of a failed order."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain

import attrs

from acme_manager.domain.alerts.problem import Blockage, Problem
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.server.dns.challenge import is_within_zone
from acme_manager.server.services.monitoring.alerts.system import SystemAlertContext

KeyedBlockage = tuple[str, Blockage]  # with the key of its problem
_BlockagesByName = Mapping[str, Sequence[KeyedBlockage]]


@attrs.frozen(repr=False)
class BlockageIndex:
    """The blockages of problems, by what an order needs. Create with `collect`."""

    _context: SystemAlertContext
    _by_issuer: _BlockagesByName  # an empty name stands for all issuers
    _by_provider: _BlockagesByName
    _by_credentials: _BlockagesByName

    @classmethod
    def collect(
        cls,
        problems: Iterable[Problem],
        context: SystemAlertContext,
        select: Callable[[Blockage], bool] = lambda _blockage: True,
    ) -> BlockageIndex:
        """Index the selected blockages."""
        by_issuer = defaultdict[str, list[KeyedBlockage]](list)
        by_provider = defaultdict[str, list[KeyedBlockage]](list)
        by_credentials = defaultdict[str, list[KeyedBlockage]](list)
        for problem in problems:
            for blockage in filter(select, problem.blocks):
                if blockage.dns_credentials:
                    by_credentials[blockage.dns_credentials].append((problem.key, blockage))
                elif blockage.dns_provider:
                    by_provider[blockage.dns_provider].append((problem.key, blockage))
                else:
                    by_issuer[blockage.issuer].append((problem.key, blockage))
        return cls(context, by_issuer, by_provider, by_credentials)

    def __iter__(self) -> Iterator[KeyedBlockage]:
        return chain(*self._by_issuer.values(), *self._by_provider.values(), *self._by_credentials.values())

    def iter_matches(self, certificate: Certificate, issuer: str) -> Iterator[KeyedBlockage]:
        """Yield the blockages that stop a certificate's order at an issuer, the most general blockage first."""
        profile = "" if certificate.moved_to else certificate.profile
        config = self._context.settings.issuers.get(issuer)
        if config is not None:
            profile = config.choose_profile(profile)
        for key, blockage in chain(self._by_issuer.get("", ()), self._by_issuer.get(issuer, ())):
            if blockage.profile in {None, profile}:
                yield key, blockage
        if self._by_provider or self._by_credentials:
            yield from self._iter_dns_matches(certificate)

    def _iter_dns_matches(self, certificate: Certificate) -> Iterator[KeyedBlockage]:
        outlook = self._context.renewability.evaluate(certificate)
        yield from self._get_provider_blockages(outlook.dns_provider)
        for record_name, writers in outlook.writers.items():
            for name in writers[:1]:  # an order continues without the additional providers
                yield from self._get_provider_blockages(name)
                for key, blockage in self._by_credentials.get(name, ()):
                    if not blockage.zones or any(
                        not zone or is_within_zone(record_name, zone) for zone in blockage.zones
                    ):
                        yield key, blockage

    def _get_provider_blockages(self, name: str) -> Sequence[KeyedBlockage]:
        """Return the blockages of a DNS provider, or of the provider of the DNS credentials with that name."""
        credentials = self._context.settings.config.dns_credentials.get(name)
        return self._by_provider.get(name if credentials is None else credentials.provider, ())

"""Decides which names and certificates the sites no longer need. Any doubt keeps them. Does no I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from fnmatch import fnmatchcase

from acme_manager.agent.site_changes.model import (
    FileOrigin,
    HostBlocks,
    ManagedCertificate,
    SiteBlock,
    SiteHistory,
    SiteSource,
    UnchangedName,
    UnchangedReason,
)
from acme_manager.agent.site_changes.names import select_site_names
from acme_manager.domain.certificates.names import normalize_name
from acme_manager.domain.certificates.wildcards import get_covering_wildcard, is_name_covered


class RemovalFinder:
    """Compares the history of one host's sites with their present blocks.

    The sites with the `replaced_site_names` get a new certificate, so the files that they name now don't count.
    """

    def __init__(self, host: HostBlocks, history: SiteHistory, replaced_site_names: Collection[str] = ()) -> None:
        self._host = host
        self._history = history
        self._blocks_by_identity = defaultdict[str, list[SiteBlock]](list)
        self._listed_names = set(host.proxied_names)
        replaced_names = set[str]()  # that have a certificate in their own block
        self._lasting_identities = set[str]()
        for block in host.blocks:
            for identity in block.identities:
                self._blocks_by_identity[identity].append(block)
            is_replaced = bool(block.names) and all(name in replaced_site_names for name in block.names)
            if not is_replaced or block.is_catch_all or not block.is_editable:
                self._lasting_identities.update(block.identities)
            names = select_site_names(block.names)
            self._listed_names.update(block.names, map(normalize_name, block.names))
            lasting_files = [file for file in block.certificates if file.origin in {FileOrigin.MANAGED, FileOrigin.OWN}]
            if block.is_editable:
                replaced_names.update(
                    name for name in names for file in lasting_files if is_name_covered(file.names, name)
                )
        # A site may yet need any certificate with one of these names.
        self._needed_names = _add_wildcards(self._listed_names - replaced_names)

    def is_unused(self, certificate: ManagedCertificate) -> bool:
        """Return True if all names of a certificate had sites, which are gone or have other certificates now."""
        return (
            self._may_shrink(certificate)
            and certificate.identity not in self._lasting_identities
            and self._needed_names.isdisjoint(certificate.names)
            and all(self.find_former_source(certificate, name) for name in certificate.names)
        )

    def list_unlisted_names(self, certificate: ManagedCertificate) -> Sequence[str]:
        """Return the names of a certificate that certainly no site lists, either exactly or by a pattern."""
        if not self._may_shrink(certificate):
            return []
        blocks = self._blocks_by_identity.get(certificate.identity, ())
        return [
            name
            for name in certificate.names
            if not (name in self._listed_names or name in self._needed_names)
            and not any(_may_list(block, name) for block in blocks)
        ]

    def list_dropped_names(self, certificate: ManagedCertificate) -> Sequence[str]:
        """Return the names of a certificate that a site had, and that no site has or may serve now."""
        blocks = self._blocks_by_identity.get(certificate.identity, ())
        if any(block.is_catch_all or block.is_default for block in blocks):
            return []
        return [name for name in self.list_unlisted_names(certificate) if self.find_former_source(certificate, name)]

    def explain_kept_names(self, certificate: ManagedCertificate, dropped: Collection[str]) -> Iterator[UnchangedName]:
        """Yield the names that stay on a certificate although no site lists them, unless a site never had to."""
        blocks = self._blocks_by_identity.get(certificate.identity, ())
        for name in () if self._host.read_errors else certificate.names:
            if name in dropped or name in self._listed_names or name in self._needed_names:
                continue
            if any(is_name_covered([name], site_name) for block in blocks for site_name in block.names):
                continue
            reason = self._explain_kept_name(certificate, name, blocks)
            if reason:
                yield UnchangedName(name=name, reason=reason, identity=certificate.identity)

    def _explain_kept_name(
        self, certificate: ManagedCertificate, name: str, blocks: Sequence[SiteBlock]
    ) -> UnchangedReason | None:
        may_be_served = any(block.is_catch_all or block.is_default or _may_list(block, name) for block in blocks)
        if self.find_former_source(certificate, name) is None:
            is_unexpected = blocks and not may_be_served and self._may_shrink(certificate)
            return UnchangedReason.NEVER_LISTED if is_unexpected else None
        if certificate.is_fixed:
            return UnchangedReason.FIXED_CERTIFICATE
        if certificate.has_other_uses:
            return UnchangedReason.OTHER_USES
        return UnchangedReason.DEFAULT_SITE if may_be_served else UnchangedReason.FILES_IN_USE

    def find_former_source(self, certificate: ManagedCertificate, name: str) -> SiteSource | None:
        """Return the configuration that had a site for a certificate's name; None unless it could be read again."""
        former_names = self._history.site_names.get(certificate.identity, ())
        sources = [
            self._history.sources.get(former) for former in sorted(former_names) if is_name_covered([name], former)
        ]
        return sources[0] if sources and all(source in self._host.sources for source in sources) else None

    def _may_shrink(self, certificate: ManagedCertificate) -> bool:
        return not (self._host.read_errors or certificate.is_fixed or certificate.has_other_uses)


def _add_wildcards(names: set[str]) -> set[str]:
    return names | set(map(get_covering_wildcard, names))


def _may_list(block: SiteBlock, certificate_name: str) -> bool:
    """Return True if a block's names may match a certificate's name. Regular expressions are not evaluated."""
    return any(
        pattern.startswith("~")
        or fnmatchcase(certificate_name, pattern)
        or is_name_covered([certificate_name], pattern)
        for pattern in block.names
    )

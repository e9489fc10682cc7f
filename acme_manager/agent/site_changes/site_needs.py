"""Decides what one site needs: a new certificate, more names, other files, or nothing. Does no I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from fnmatch import fnmatchcase

import attrs
from msgspec.structs import replace

from acme_manager.agent.site_changes.aliases import find_tls_partners, only_redirects
from acme_manager.agent.site_changes.blocks import APACHE
from acme_manager.agent.site_changes.grouping import BlockGroup
from acme_manager.agent.site_changes.model import (
    CertificateFile,
    ComparedSite,
    FileOrigin,
    HostBlocks,
    ManagedCertificate,
    SiteBlock,
    SiteHistory,
    TlsAlias,
)
from acme_manager.agent.site_changes.names import select_site_names
from acme_manager.agent.site_changes.pattern_sites import list_patterns, matches_pattern, overrides_pattern_site
from acme_manager.agent.web_config.access_rules import is_internal_site
from acme_manager.common.portable.no_proxy import is_loopback
from acme_manager.domain.certificates.wildcards import get_covering_wildcard, is_name_covered
from acme_manager.domain.hosts.sites import SiteStatus


@attrs.frozen
class SiteNeeds:
    """A site, and the names that `certificate` lacks or does not serve. Without a certificate, the site is new."""

    site: ComparedSite
    certificate: ManagedCertificate | None = None
    missing_names: Sequence[str] = ()
    unbound_names: Sequence[str] = ()


class SiteExaminer:
    """Examines the sites of one host. The sites with a name in `named` count even if a person has left them out."""

    def __init__(
        self, host: HostBlocks, certificates: Sequence[ManagedCertificate], history: SiteHistory, named: Collection[str]
    ) -> None:
        self._history = history
        self._named = frozenset(named)
        self._proxied_names = frozenset(host.proxied_names)
        self._certificates = {certificate.identity: certificate for certificate in certificates}
        self._listed_names = {name for block in host.blocks for name in block.names}
        self._served_identities = {identity for block in host.blocks for identity in block.identities}
        self._by_name = defaultdict[str, list[ManagedCertificate]](list)  # by present and by former name
        for certificate in certificates:
            for name in {*certificate.names, *history.site_names.get(certificate.identity, ())}:
                self._by_name[name].append(certificate)
        self._tls_blocks_by_name = defaultdict[str, list[SiteBlock]](list)
        self._caught_names = set[str]()
        self._fitting_files = {  # the own certificates that cover a name of a site which uses them
            file.path
            for block in host.blocks
            for file in block.certificates
            if file.origin is FileOrigin.OWN
            and any(is_name_covered(file.names, name) for name in select_site_names(block.names))
        }
        self._pattern_blocks = [block for block in host.blocks if list_patterns(block.names)]
        self._blocks_for_unlisted_names = [
            block for block in host.blocks if block.has_tls and (block.is_https_fallback or list_patterns(block.names))
        ]
        for block in host.blocks:
            if block.has_tls and any(file.origin is not FileOrigin.PLACEHOLDER for file in block.certificates):
                for name in block.names:
                    self._tls_blocks_by_name[name].append(block)
            if block.is_catch_all:
                self._caught_names.update(name for file in block.certificates if file.identity for name in file.names)

    def examine(self, group: BlockGroup) -> SiteNeeds | None:
        """Return what a site needs; None if another web server provides TLS for all its names."""
        names = [name for name in group.names if not self._is_terminated_elsewhere(group, name)]
        if not names:
            return None
        is_named = not self._named.isdisjoint(group.names)
        left_out = frozenset() if is_named else self._history.left_out_names.intersection(names)
        wanted = [name for name in names if name not in left_out]
        present = self._find_present_certificate(group)
        site = _describe_site(group, uncovered_names=[name for name in wanted if _is_uncovered(group, name)])
        if not is_named:
            if present is None and any(map(_has_own_certificate, group.blocks)):
                return SiteNeeds(self._describe_own_certificate(site, group, wanted))
            own_names = [name for name in wanted if _has_only_own_certificates(group.blocks_by_name[name])]
            site = replace(site, own_certificate_names=own_names)
            wanted = [name for name in wanted if name not in own_names]
        certificate = present or self._find_certificate_for(wanted)
        found_aliases = (self._find_alias(group, name, certificate, replaces_own=is_named) for name in wanted)
        aliases = {alias.name: alias for alias in found_aliases if alias}
        site = replace(
            site,
            names_without_tls=[name for name in wanted if self._lacks_tls_block(group, name)],
            tls_aliases=list(aliases.values()),
        )
        if certificate is None:
            status = SiteStatus.LEFT_OUT if left_out else SiteStatus.NEW
            return SiteNeeds(replace(site, status=status), missing_names=() if left_out else wanted)
        skipped = [name for name in names if name in left_out and not self._is_served(group, name, replaces_own=False)]
        site = replace(site, left_out_names=skipped)
        unserved = [
            name for name in wanted if name in aliases or not self._is_served(group, name, replaces_own=is_named)
        ]
        missing = [name for name in unserved if not is_name_covered(certificate.names, name)]
        unbound = [name for name in unserved if name not in missing]
        has_other_files = any(name not in aliases for name in unbound) or bool(unserved and present is None)
        if has_other_files and unbound:
            missing += self._list_names_of_old_files(group, certificate)
        missing += [lost for lost in certificate.lost_names if any(is_name_covered([lost], name) for name in wanted)]
        status = SiteStatus.CURRENT
        if has_other_files:
            status = SiteStatus.OTHER_FILES
        elif unserved:
            status = SiteStatus.NAMES_CHANGED
        return SiteNeeds(replace(site, status=status, identity=certificate.identity), certificate, missing, unbound)

    def _describe_own_certificate(self, site: ComparedSite, group: BlockGroup, names: Sequence[str]) -> ComparedSite:
        """Return a site that keeps its own certificate, with the names that the certificate lacks.

        A certificate for none of the site's names may be a stand-in behind a proxy that does not validate the name.
        """
        uncovered_names = list(site.uncovered_names)
        borrowing_names = []
        has_stand_in = False
        for name in names:
            blocks = group.blocks_by_name[name]
            files = [file for block in blocks for file in block.certificates]
            if not files or name.startswith("*") or any(file.identity for file in files) or _may_cover(files, name):
                continue
            if any(is_name_covered(file.names, other) for file in files for other in group.names):
                uncovered_names.append(name)
                continue
            has_stand_in = True
            is_reachable = not all(is_loopback(host) for block in blocks for host in block.https_hosts)
            if is_reachable and any(file.path in self._fitting_files for file in files):
                borrowing_names.append(name)
        return replace(
            site,
            status=SiteStatus.OWN_CERTIFICATE,
            uncovered_names=uncovered_names,
            has_stand_in=has_stand_in,
            borrowing_names=borrowing_names,
        )

    def _is_terminated_elsewhere(self, group: BlockGroup, name: str) -> bool:
        """Return True if a name has no certificate in its site, but has TLS in another web server or proxy."""
        own_blocks = group.blocks_by_name[name]
        if any(block in own_blocks for block in self._tls_blocks_by_name.get(name, ())):
            return False
        tls_blocks = (
            *self._tls_blocks_by_name.get(name, ()),
            *self._tls_blocks_by_name.get(get_covering_wildcard(name), ()),
        )
        return is_name_covered(self._proxied_names, name) or any(
            block.source != own_blocks[0].source and block.is_editable for block in tls_blocks
        )

    def _find_present_certificate(self, group: BlockGroup) -> ManagedCertificate | None:
        """Return the site's managed certificate. One that only came along with a copied file does not count."""
        identities = dict.fromkeys(identity for block in group.blocks for identity in block.identities)
        for certificate in (self._certificates[identity] for identity in identities):
            if any(is_name_covered(certificate.names, name) or self._had(certificate, name) for name in group.names):
                return certificate
        return None

    def _find_certificate_for(self, names: Sequence[str]) -> ManagedCertificate | None:
        """Return the best certificate that covers all names, or else has or had one of them."""
        exact = [certificate for name in names for certificate in self._by_name.get(name, ())]
        wildcards = [
            certificate for name in names[:1] for certificate in self._by_name.get(get_covering_wildcard(name), ())
        ]

        def covers_all(certificate: ManagedCertificate) -> bool:
            return all(is_name_covered(certificate.names, name) for name in names)

        def rank(certificate: ManagedCertificate) -> tuple[bool, int, int]:
            former_count = sum(self._had(certificate, name) for name in names)
            return covers_all(certificate), former_count, sum(name in certificate.names for name in names)

        return max([*exact, *filter(covers_all, wildcards)], key=rank, default=None)

    def _had(self, certificate: ManagedCertificate, name: str) -> bool:
        return name in self._history.site_names.get(certificate.identity, ())

    def _is_served(self, group: BlockGroup, name: str, *, replaces_own: bool) -> bool:
        """Return True if a name gets a managed certificate that covers it, wherever the name can get one."""
        blocks = group.blocks_by_name[name]
        tls_blocks = [block for block in blocks if block.has_tls and (replaces_own or not _has_own_certificate(block))]
        if tls_blocks:
            return all(_has_managed_certificate(block, name) for block in tls_blocks)
        plain_blocks = [block for block in blocks if _can_get_tls(group, block)]
        if plain_blocks:
            return self._is_served_by_other_site(plain_blocks, name)
        candidates = (*self._by_name.get(name, ()), *self._by_name.get(get_covering_wildcard(name), ()))
        return any(
            certificate.identity in self._served_identities and is_name_covered(certificate.names, name)
            for certificate in candidates
        )

    def _is_served_by_other_site(self, plain_blocks: Sequence[SiteBlock], name: str) -> bool:
        """Return True if a catch-all or a pattern's site has a managed certificate for a name, and keeps that name."""
        matching = [
            block
            for block in self._pattern_blocks
            if block.source == plain_blocks[0].source
            and any(matches_pattern(pattern, name) for pattern in list_patterns(block.names))
        ]
        tls_directives = [block.directive for block in matching if block.directive and block.has_tls]
        http_directives = [block.directive for block in matching if block.directive and block.http_hosts]
        is_hidden = all(_is_hidden(block, matching) for block in plain_blocks)
        if not is_hidden and overrides_pattern_site(name, tls_directives, http_directives):
            return False
        return name in self._caught_names or any(
            block.directive and _has_managed_certificate(block, name) for block in matching
        )

    def _lacks_tls_block(self, group: BlockGroup, name: str) -> bool:
        """Return True if a name of a site with TLS is only on port 80, and no certificate will cover the name."""
        return _is_only_on_port_80(group, name) and not any(
            block in group.blocks or _may_cover(block.certificates, name)
            for block in self._list_answering_blocks(group, name)
        )

    def _list_answering_blocks(self, group: BlockGroup, name: str) -> Sequence[SiteBlock]:
        """Return the TLS blocks that may get an unlisted name. A regular expression may match any name."""
        return [
            block
            for block in self._blocks_for_unlisted_names
            if block.source == group.blocks_by_name[name][0].source
            and (block.is_https_fallback or any(_may_match(pattern, name) for pattern in list_patterns(block.names)))
        ]

    def _find_alias(
        self, group: BlockGroup, name: str, certificate: ManagedCertificate | None, *, replaces_own: bool
    ) -> TlsAlias | None:
        """Return where to add a name that only the site's blocks for port 80 have; None if that would be a guess."""
        if not _is_only_on_port_80(group, name) or name in self._tls_blocks_by_name:
            return None
        if certificate and certificate.is_fixed and not is_name_covered(certificate.names, name):
            return None
        plain_blocks = group.blocks_by_name[name]
        shared_names = dict.fromkeys(select_site_names(other for block in plain_blocks for other in block.names))
        namesakes = (block for other in shared_names for block in self._tls_blocks_by_name.get(other, ()))
        tls_blocks = [block for block in dict.fromkeys(namesakes) if block.source == plain_blocks[0].source]
        partners = find_tls_partners(group, name, tls_blocks)
        if not partners or (any(map(_has_own_certificate, partners)) and not replaces_own):
            return None
        has_content = not all(map(only_redirects, plain_blocks))
        if not has_content and any(self._had(other, name) for other in self._by_name.get(name, ())):
            return None  # a shared redirect may have outlived the name's own site
        for block in self._list_answering_blocks(group, name):
            if any(fnmatchcase(name, pattern) for pattern in list_patterns(block.names)):
                return None
            is_other_site = has_content and not (block in partners or block.is_catch_all or list_patterns(block.names))
            if _may_cover(block.certificates, name) and not is_other_site:
                return None  # the name works
        return TlsAlias(
            name=name, files=frozenset(block.file for block in partners), shared_names=frozenset(shared_names)
        )

    def _list_names_of_old_files(self, group: BlockGroup, certificate: ManagedCertificate) -> Sequence[str]:
        """Return the names that only another client's certificate has, and that the site may serve as the default."""
        files = (file for block in group.blocks for file in block.certificates if file.origin is FileOrigin.ACME)
        return [
            name
            for name in select_site_names(name for file in files for name in file.names)
            if not (name in self._listed_names or name in self._by_name or name in self._history.left_out_names)
            and not is_name_covered(certificate.names, name)
        ]


def _describe_site(group: BlockGroup, uncovered_names: Sequence[str]) -> ComparedSite:
    blocks = group.blocks
    files = [file for block in blocks for file in block.certificates]
    possible_leftovers = (file for block in blocks if block.may_be_leftover for file in block.certificates)
    wrong_identities = (
        identity for name in uncovered_names for block in group.blocks_by_name[name] for identity in block.identities
    )
    return ComparedSite(
        web_server=blocks[0].source.web_server,
        names=group.names,
        file=blocks[0].file,
        status=SiteStatus.CURRENT,
        identity=next(wrong_identities, ""),
        foreign_files=list(dict.fromkeys(file.path for file in files if not file.identity)),
        possible_leftovers=list(dict.fromkeys(file.path for file in possible_leftovers if not file.identity)),
        block_digests=[block.text_digest for block in blocks],
        acme_files=list(dict.fromkeys(file.path for file in files if file.origin is FileOrigin.ACME)),
        uncovered_names=uncovered_names,
        internal_names=[name for name in group.names if _is_unpublished_and_internal(group.blocks_by_name[name], name)],
    )


def _is_unpublished_and_internal(blocks: Sequence[SiteBlock], name: str) -> bool:
    """Return True if no ACME certificate of a name's blocks has the name, and a block denies all public addresses."""
    files = (file for block in blocks for file in block.certificates)
    if any(file.origin in {FileOrigin.ACME, FileOrigin.MANAGED} and name in file.names for file in files):
        return False
    return any(block.directive and is_internal_site(block.directive, block.inherited_rules) for block in blocks)


def _can_get_tls(group: BlockGroup, block: SiteBlock) -> bool:
    """Return False for a block that would redirect to itself, or that has a name of one of the site's TLS blocks."""
    namesakes = (other for name in block.names for other in group.blocks_by_name.get(name, ()))
    return not block.redirects_to_https and (block.has_tls or not any(other.has_tls for other in namesakes))


def _is_only_on_port_80(group: BlockGroup, name: str) -> bool:
    """Return True if a site has TLS, but a name is only in blocks that have no TLS, and can't get it."""
    blocks = group.blocks_by_name[name]
    return not any(block.has_tls or _can_get_tls(group, block) for block in blocks) and group.blocks[0].has_tls


def _is_uncovered(group: BlockGroup, name: str) -> bool:
    """Return True if a name gets a managed certificate, and none that covers the name. A pattern has no clients."""
    files = [file for block in group.blocks_by_name[name] for file in block.certificates]
    return any(file.identity for file in files) and not (_may_cover(files, name) or name.startswith("*"))


def _may_cover(files: Sequence[CertificateFile], name: str) -> bool:
    return any(is_name_covered(file.names, name) or file.origin is FileOrigin.UNKNOWN for file in files)


def _is_hidden(block: SiteBlock, matching: Sequence[SiteBlock]) -> bool:
    """Return True if earlier blocks with a matching pattern get a block's requests on port 80, as in Apache."""
    earlier = (other for other in matching if not other.has_tls and other.plain_position < block.plain_position)
    hosts = {host for other in earlier for host in other.http_hosts}
    return block.source.web_server == APACHE and hosts.issuperset(block.http_hosts)


def _may_match(pattern: str, name: str) -> bool:
    return pattern.startswith("~") or fnmatchcase(name, pattern)


def _has_managed_certificate(block: SiteBlock, name: str) -> bool:
    return any(file.identity and is_name_covered(file.names, name) for file in block.certificates)


def _has_own_certificate(block: SiteBlock) -> bool:
    origins = {file.origin for file in block.certificates}
    return FileOrigin.MANAGED not in origins and not origins.isdisjoint({FileOrigin.OWN, FileOrigin.UNKNOWN})


def _has_only_own_certificates(blocks: Sequence[SiteBlock]) -> bool:
    tls_blocks = [block for block in blocks if block.has_tls]
    return bool(tls_blocks) and all(map(_has_own_certificate, tls_blocks))

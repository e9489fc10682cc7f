"""Compares a host's sites with its managed certificates. Does no I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

import attrs
from msgspec.structs import replace

from acme_manager.agent.site_changes.grouping import group_blocks
from acme_manager.agent.site_changes.model import (
    CertificateChange,
    ComparedSite,
    HostBlocks,
    ManagedCertificate,
    SiteComparison,
    SiteHistory,
    UnchangedName,
    UnchangedReason,
)
from acme_manager.agent.site_changes.names import remove_redundant_names, select_site_names, toggle_www
from acme_manager.agent.site_changes.removals import RemovalFinder
from acme_manager.agent.site_changes.site_needs import SiteExaminer, SiteNeeds
from acme_manager.agent.site_changes.unreachable_names import list_hidden_names, list_unicode_names
from acme_manager.domain.certificates.names import normalize_name
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.hosts.sites import SiteStatus

_PLACEHOLDER_NAMES = frozenset({"", "_", "*", "localhost", "localhost.localdomain", "127.0.0.1", "::1", "[::1]"})


def compare_sites(
    host: HostBlocks, certificates: Sequence[ManagedCertificate], history: SiteHistory, named: Collection[str] = ()
) -> SiteComparison:
    """Return what `sync` would do. Sites with a name in `named` count even if they would be left alone."""
    excluded_names = {name for block in host.blocks for name in block.excluded_names}
    history = replace(history, left_out_names=history.left_out_names | excluded_names)
    examiner = SiteExaminer(host, certificates, history, named)
    all_needs = [
        needs
        for source in dict.fromkeys(block.source for block in host.blocks)
        for group in group_blocks(block for block in host.blocks if block.source == source and block.is_editable)
        for needs in filter(None, [examiner.examine(group)])
    ]
    needs_by_identity = defaultdict[str, list[SiteNeeds]](list)
    for needs in all_needs:
        if needs.certificate:
            needs_by_identity[needs.certificate.identity].append(needs)
    changes = list(_list_new_certificates(all_needs))
    removals = RemovalFinder(host, history, {name for change in changes for name in change.added_names})
    sites = {needs.site.key: needs.site for needs in all_needs}
    unchanged_names = list(_list_skipped_names(host, {name for site in sites.values() for name in site.names}))
    for certificate in certificates:
        change = _find_change(certificate, needs_by_identity[certificate.identity], removals)
        if change:
            changes.append(change)
            sites.update((site.key, site) for site in change.sites)
        if not (change and change.is_unused):
            unchanged_names += removals.explain_kept_names(certificate, change.dropped_names if change else ())
    return SiteComparison(
        sites=list(sites.values()),
        changes=changes,
        certificates=certificates,
        unlisted_names={
            certificate.identity: removals.list_unlisted_names(certificate) for certificate in certificates
        },
        unchanged_names=unchanged_names,
        web_servers={source.web_server for source in host.sources},
        unicode_names=list(list_unicode_names(host.blocks)),
        hidden_names=list(list_hidden_names(host.blocks)),
        excluded_names=excluded_names,
        read_errors=host.read_errors,
    )


def _list_skipped_names(host: HostBlocks, site_names: Collection[str]) -> Iterator[UnchangedName]:
    """Yield the names of blocks that belong to none of the compared sites, and that have no managed certificate."""
    for block in host.blocks:
        for name in block.names:
            if name in site_names or name in _PLACEHOLDER_NAMES:
                continue
            if any(file.identity and is_name_covered(file.names, name) for file in block.certificates):
                continue
            if is_name_covered(host.proxied_names, name):
                yield UnchangedName(name=name, reason=UnchangedReason.PROXIED)
            elif not select_site_names([normalize_name(name)]):  # a name in Unicode has its own advice
                yield UnchangedName(name=name, reason=UnchangedReason.NO_DNS_NAME)
            elif not block.is_editable:
                yield UnchangedName(name=name, reason=UnchangedReason.NOT_EDITABLE)


def _list_new_certificates(all_needs: Sequence[SiteNeeds]) -> Iterator[CertificateChange]:
    """Yield one certificate for each site that needs one. The same site in two web servers shares a certificate."""
    changes: dict[frozenset[str], CertificateChange] = {}
    for needs in all_needs:
        if needs.missing_names and (needs.certificate is None or needs.certificate.is_fixed):
            names = remove_redundant_names(needs.missing_names)
            change = changes.get(frozenset(names), CertificateChange(added_names=names))
            changes[frozenset(names)] = replace(change, sites=[*change.sites, needs.site])
    yield from changes.values()


def _find_change(
    certificate: ManagedCertificate, all_needs: Sequence[SiteNeeds], removals: RemovalFinder
) -> CertificateChange | None:
    """Return how a certificate differs from the sites that have it or will get it; None if it does not differ."""
    if not all_needs and removals.is_unused(certificate):
        site = _describe_former_site(certificate, certificate.names, SiteStatus.REMOVED, removals)
        return CertificateChange(certificate=certificate, sites=[site], is_unused=True)
    if certificate.is_fixed:
        all_needs = [attrs.evolve(needs, missing_names=()) for needs in all_needs]
    added = remove_redundant_names([name for needs in all_needs for name in needs.missing_names])
    unbound = list(dict.fromkeys(name for needs in all_needs for name in needs.unbound_names))
    dropped = [
        name
        for name in removals.list_dropped_names(certificate)
        if not any(is_name_covered([name], site_name) for site_name in unbound)
    ]
    if len(dropped) == len(certificate.names) and not added:  # a block still names the files
        dropped = []
    if not (added or dropped or unbound):
        return None
    shrunk = _select_shrunk_sites(all_needs, dropped)
    sites = [
        replace(needs.site, status=SiteStatus.NAMES_CHANGED) if needs.site.status is SiteStatus.CURRENT else needs.site
        for needs in all_needs
        if needs.missing_names or needs.unbound_names or needs in shrunk
    ]
    return CertificateChange(
        certificate=certificate,
        sites=sites or [_describe_former_site(certificate, dropped, SiteStatus.NAMES_CHANGED, removals)],
        added_names=added,
        dropped_names=dropped,
        unbound_names=unbound,
    )


def _select_shrunk_sites(all_needs: Sequence[SiteNeeds], dropped_names: Sequence[str]) -> Sequence[SiteNeeds]:
    """Return the sites under which the dropped names are shown: those with a similar name, or else the first site."""
    if not dropped_names:
        return []
    similar_names = set(map(toggle_www, dropped_names))
    return [needs for needs in all_needs if not similar_names.isdisjoint(needs.site.names)] or all_needs[:1]


def _describe_former_site(
    certificate: ManagedCertificate, names: Sequence[str], status: SiteStatus, removals: RemovalFinder
) -> ComparedSite:
    source = removals.find_former_source(certificate, names[0])
    assert source is not None
    file = Path(source.main_file)
    return ComparedSite(
        web_server=source.web_server, names=names, file=file, status=status, identity=certificate.identity
    )

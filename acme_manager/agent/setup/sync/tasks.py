"""Turns the differences between sites and certificates into tasks, before the server is asked. Does no I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from shlex import quote

import attrs

from acme_manager.agent.files.layout import SITE_LINKS_FOLDER_NAME
from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.setup.sync.model import SyncNotice, SyncOptions, SyncTask
from acme_manager.agent.site_changes.exclusions import EXCLUSION_COMMENT
from acme_manager.agent.site_changes.model import (
    CertificateChange,
    ComparedSite,
    ManagedCertificate,
    SiteComparison,
    UnchangedReason,
)
from acme_manager.common.errors import NotFound
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.hosts.sites import SYNC_COMMAND, SiteStatus

_UNCHANGED_SITE_MESSAGES = {
    SiteStatus.LEFT_OUT: f"left out earlier. To get a certificate, run `{SYNC_COMMAND} NAME`.",
    SiteStatus.OWN_CERTIFICATE: (
        f"keeps a certificate that the agent does not manage. To replace that certificate, run `{SYNC_COMMAND} NAME`."
    ),
}
_DROP_COMMAND = "acme-manager certificate update {primary_name} --remove-domain {name}"
_DROP_ADVICE = f"To drop the name, run `{_DROP_COMMAND}`."
_UNCHANGED_NAME_MESSAGES = {
    UnchangedReason.DEFAULT_SITE: (
        "has no site any more, but stays on {identity}, because a default site or a pattern may still answer for the "
        f"name. {_DROP_ADVICE} If the server finds the name in use, add --allow-in-use."
    ),
    UnchangedReason.FILES_IN_USE: (
        "has no site any more, but stays on {identity}, because a site still names that certificate's files."
    ),
    UnchangedReason.NEVER_LISTED: (
        f"stays on {{identity}}, because no site of this host has had the name. {_DROP_ADVICE}"
    ),
    UnchangedReason.FIXED_CERTIFICATE: (
        "has no site any more, but stays on {identity}, because that certificate is imported, or requested by an entry "
        "of the agent's configuration."
    ),
    UnchangedReason.OTHER_USES: (
        "has no site any more, but stays on {identity}, which another service of this host also uses. If no client of "
        f"that service connects to the name, drop the name with `{_DROP_COMMAND} --allow-in-use`."
    ),
    UnchangedReason.NO_DNS_NAME: "gets no certificate, because it is a pattern, an address or a local name.",
    UnchangedReason.NOT_EDITABLE: (
        "gets no certificate, because its site does not listen on port 80, or its web server is stopped."
    ),
    UnchangedReason.PROXIED: "gets no certificate, because Caddy provides TLS for the name.",
}


def list_tasks(
    comparison: SiteComparison, installed: Mapping[str, HostEnrollment], options: SyncOptions
) -> Sequence[SyncTask]:
    """Return a task for each new certificate, and for each installed certificate that has or had sites.

    `installed` has the host's certificates that the server knows, by identity. Raises NotFound for an unknown site.
    """
    sites_by_identity = defaultdict[str, list[ComparedSite]](list)
    for site in comparison.sites:
        if site.status not in _UNCHANGED_SITE_MESSAGES:
            sites_by_identity[site.identity].append(site)
    tasks = [
        SyncTask(sites=change.sites, added_names=change.added_names)
        for change in comparison.changes
        if change.certificate is None
    ]
    changes = {change.certificate.identity: change for change in comparison.changes if change.certificate}
    for certificate in comparison.certificates:
        change = changes.get(certificate.identity, CertificateChange())
        sites = sites_by_identity[certificate.identity] or change.sites
        current = installed.get(certificate.identity)
        if change.is_unused:
            tasks.append(SyncTask(sites=sites, identity=certificate.identity, installed=current, is_unused=True))
        elif sites and current and current.has_foreign_key:
            note = f"Another host holds the key of {certificate.identity}. The sites keep their files."
            replacement = _build_replacement(certificate, change, sites)
            tasks.append(attrs.evolve(replacement, replaced_uid=current.uid, key_type=current.key_type, notes=[note]))
        elif sites and current:
            update = _build_update(certificate.identity, current, change, sites)
            tasks.append(attrs.evolve(update, unlisted_names=comparison.unlisted_names.get(certificate.identity, ())))
        elif sites and not certificate.is_fixed:
            tasks.append(_build_replacement(certificate, change, sites))
    return _apply_options(tasks, comparison, options)


def _apply_options(tasks: Sequence[SyncTask], comparison: SiteComparison, options: SyncOptions) -> Sequence[SyncTask]:
    if options.keeps_site_files:
        tasks = [attrs.evolve(task, unbound_names=()) for task in tasks]
    if options.held_names:
        tasks = [task.without_work_for(options.held_names) for task in tasks]
        tasks = [task for task in tasks if task.names or task.is_unused]
    if options.site_names:
        _require_known_names(comparison, tasks, options.site_names)
        tasks = [_limit_to_sites(task, options.site_names) for task in tasks if _has_name(task, options.site_names)]
    return tasks


def list_retired_names(comparison: SiteComparison) -> Collection[str]:
    """Return the exact names of the certificates without sites, unless a site with another certificate has the name."""
    site_names = {name for site in comparison.sites if site.status is not SiteStatus.REMOVED for name in site.names}
    return {
        name
        for site in comparison.sites
        if site.status is SiteStatus.REMOVED
        for name in site.names
        if "*" not in name and not is_name_covered(site_names, name)
    }


def list_wanted_names(comparison: SiteComparison) -> Collection[str] | None:
    """Return the names that still need a certificate; None if not all sites could be read."""
    if comparison.read_errors:
        return None
    return {name for change in comparison.changes for name in change.added_names}


def describe_unchanged_sites(comparison: SiteComparison, options: SyncOptions) -> Iterator[SyncNotice]:
    """Yield the sites that stay as they are until a person names or edits them, and what could not be read."""
    if not options.site_names:
        yield from _describe_skipped_sites(comparison)
    for site in comparison.sites:
        is_selected = not options.site_names or not set(options.site_names).isdisjoint(site.names)
        names_without_tls = site.list_names_to_add_manually(keeps_site_files=options.keeps_site_files)
        if names_without_tls and is_selected:
            message = (
                "gets another site's certificate on HTTPS, because only the site's block for port 80 has the name. "
                f"Add the name to the TLS block in {site.file}, and reload the web server."
            )
            yield SyncNotice(subjects=names_without_tls, message=message, is_failure=True)
        has_wrong_files = site.status is SiteStatus.OTHER_FILES and site.uncovered_names
        if options.keeps_site_files and has_wrong_files and is_selected:
            message = (
                f"gets a certificate for other names, because {site.file} names that certificate's files. Make the "
                f"template name the links in the folder {SITE_LINKS_FOLDER_NAME}/NAME, and reload the web server."
            )
            yield SyncNotice(subjects=site.uncovered_names, message=message, is_failure=True)
    for name in comparison.unicode_names if not options.site_names else ():
        message = (
            f"gets no certificate, because a web server never matches a name in Unicode. Write {name.ascii_name} in "
            f"{name.file}, reload the web server, and run this command again."
        )
        yield SyncNotice(subjects=[name.name], message=message, is_failure=True)
    for error in comparison.read_errors:
        message = f"Not all sites could be read, so nothing is dropped: {error}"
        yield SyncNotice(subjects=(), message=message, is_failure=True)


def _describe_skipped_sites(comparison: SiteComparison) -> Iterator[SyncNotice]:
    for status, message in _UNCHANGED_SITE_MESSAGES.items():
        names = [name for site in comparison.sites if site.status is status for name in site.names]
        if status is SiteStatus.LEFT_OUT:
            names += [name for site in comparison.sites for name in site.left_out_names]
        else:
            names += [name for site in comparison.sites for name in site.own_certificate_names]
        excluded = [name for name in names if name in comparison.excluded_names]
        if excluded:
            yield SyncNotice(subjects=excluded, message=f"excluded by the comment `{EXCLUSION_COMMENT}`.")
        if len(excluded) < len(names):
            yield SyncNotice(
                subjects=[name for name in names if name not in comparison.excluded_names], message=message
            )


def describe_unchanged_names(
    comparison: SiteComparison, options: SyncOptions, mentioned_names: Collection[str]
) -> Iterator[SyncNotice]:
    """Yield the names that are kept without a site, or skipped, unless the plan has already mentioned them."""
    primary_names = {certificate.identity: certificate.names[0] for certificate in comparison.certificates}
    names_by_message = defaultdict[str, dict[str, None]](dict)
    for unchanged in comparison.unchanged_names:
        is_selected = not options.site_names or unchanged.name in options.site_names
        if is_selected and unchanged.name not in mentioned_names:
            template = _UNCHANGED_NAME_MESSAGES[unchanged.reason]
            message = template.format(
                name=quote(unchanged.name),
                identity=unchanged.identity,
                primary_name=quote(primary_names.get(unchanged.identity, "")),
            )
            names_by_message[message][unchanged.name] = None
    for message, names in names_by_message.items():
        yield SyncNotice(subjects=list(names), message=message)


def _build_update(
    identity: str, current: HostEnrollment, change: CertificateChange, sites: Sequence[ComparedSite]
) -> SyncTask:
    """Return the task for an installed certificate. The server may already have names that the host's files lack."""
    return SyncTask(
        sites=sites,
        identity=identity,
        installed=current,
        added_names=[name for name in change.added_names if name not in current.names],
        dropped_names=[name for name in change.dropped_names if name in current.names],
        unbound_names=[*change.unbound_names, *(name for name in change.added_names if name in current.names)],
        notes=[
            f"HAProxy has no rule for {site.names[0]}, but still loads {file}. If the site is retired, delete that "
            "file instead, reload HAProxy, and run this command again."
            for site in change.sites
            if site.status is SiteStatus.OTHER_FILES
            for file in site.possible_leftovers
        ],
    )


def _build_replacement(lost: ManagedCertificate, change: CertificateChange, sites: Sequence[ComparedSite]) -> SyncTask:
    """Return the order for the sites of a certificate that the server no longer gives to this host."""
    return SyncTask(
        sites=sites,
        added_names=[name for name in (*lost.names, *change.added_names) if name not in change.dropped_names],
        notes=[f"The server no longer has {lost.identity} for this host."],
    )


def _list_known_names(task: SyncTask) -> Collection[str]:
    return {*task.names, *task.dropped_names, *(name for site in task.sites for name in site.names)}


def _has_name(task: SyncTask, names: Collection[str]) -> bool:
    return not set(names).isdisjoint(_list_known_names(task))


def _limit_to_sites(task: SyncTask, names: Collection[str]) -> SyncTask:
    """Return a task without the work for the certificate's other sites."""
    if task.installed is None or task.is_unused:
        return task
    selected = {*names, *(name for site in task.sites if not set(site.names).isdisjoint(names) for name in site.names)}
    return attrs.evolve(
        task,
        added_names=[name for name in task.added_names if name in selected],
        dropped_names=[name for name in task.dropped_names if name in selected],
        unbound_names=[name for name in task.unbound_names if is_name_covered(selected, name)],
    )


def _require_known_names(comparison: SiteComparison, tasks: Sequence[SyncTask], names: Sequence[str]) -> None:
    known = {name for task in tasks for name in _list_known_names(task)}
    known.update(name for site in comparison.sites for name in site.names)
    unknown = [name for name in names if name not in known]
    if unknown and comparison.read_errors:
        raise NotFound(
            f"{', '.join(unknown)} was not found, because not all sites could be read: "
            f"{'; '.join(comparison.read_errors)}"
        )
    if unknown:
        raise NotFound(
            f"no site of nginx, Apache or HAProxy on this host has the name {', '.join(unknown)}: add the name to a "
            "site, or run the command without names"
        )

"""Selects the names that a transaction visits, so that a change to one site needs few handshakes with other sites."""

from __future__ import annotations

import os
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from pathlib import Path

from acme_manager.agent.setup.web_servers.apache_placement import find_source_file
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit, WebServerConfigChange, WebServerDriver
from acme_manager.agent.setup.web_servers.processes import find_loaded_sites
from acme_manager.agent.setup.web_servers.redirect_files import is_redirect_file
from acme_manager.agent.setup.web_servers.routing import UNKNOWN_NAME, Address, NameOutcome
from acme_manager.agent.web_config.apache import is_name_pattern
from acme_manager.agent.web_config.model import ServerSites
from acme_manager.domain.hosts.service_snippets import APACHE, NGINX

SAMPLED_NAMES_PER_ADDRESS = 3  # of the other sites; they show an effect on the whole address, as of a `listen` option


def select_outcomes_to_compare(
    server: WebServerDriver, change: WebServerConfigChange, new_files: Collection[Path]
) -> Sequence[NameOutcome]:
    """Return the outcomes that a change inside some sites can affect, and a sample of the others; if in doubt, all.

    A name that gets one of the `new_files` is affected also without an edit, because the file's content is new.
    In Apache, the pattern of an edited site may precede a site with the exact name, and a module affects all sites.
    """
    changes_default = any(outcome.name == UNKNOWN_NAME and outcome.is_changing for outcome in change.outcomes)
    if server.kind not in (NGINX, APACHE) or changes_default or change.modules:
        return change.outcomes
    sites = find_loaded_sites(server)
    edited_names = _list_edited_names(sites, change.edits) if sites else None
    if edited_names is None:
        return change.outcomes
    changing_names = [outcome.name for outcome in change.outcomes if outcome.is_changing]
    if server.kind is APACHE and any(map(is_name_pattern, [*edited_names, *changing_names])):
        return change.outcomes
    edited_addresses = _find_edited_addresses(server, change.outcomes, edited_names)
    selected = []
    sample_sizes = Counter[tuple[Address, bool]]()
    for outcome in change.outcomes:
        gets_new_file = any(certificate.path in new_files for certificate in outcome.after)
        may_reach_edit = outcome.name in edited_names or (
            not outcome.has_own_site and outcome.address in edited_addresses
        )
        group = outcome.address, outcome.has_own_site
        if gets_new_file or may_reach_edit or outcome.name == UNKNOWN_NAME or outcome.is_changing:
            selected.append(outcome)
        elif sample_sizes[group] < SAMPLED_NAMES_PER_ADDRESS:
            selected.append(outcome)
            if outcome.name[0].isalnum():  # a pattern shows no response
                sample_sizes[group] += 1
    return selected


def _find_edited_addresses(
    server: WebServerDriver, outcomes: Sequence[NameOutcome], edited_names: Collection[str]
) -> Collection[Address]:
    """Return the addresses at which an edited site may answer for names without a site; if in doubt, all."""
    edited = [outcome for outcome in outcomes if outcome.has_own_site and outcome.name in edited_names]
    are_all_located = UNKNOWN_NAME not in edited_names and {outcome.name for outcome in edited}.issuperset(edited_names)
    return {outcome.address for outcome in (edited if server.kind is NGINX and are_all_located else outcomes)}


def _list_edited_names(sites: ServerSites, edits: Sequence[ConfigFileEdit]) -> Collection[str] | None:
    """Return the names of all sites in the edited files; None if an edited file has no site, and may thus be shared."""
    names_by_file = defaultdict[str, set[str]](set)
    for block, site_names in (*sites.plain, *((site.block, site.names) for site in sites.tls)):
        names_by_file[os.path.realpath(block.path)].update(site_names or [UNKNOWN_NAME])
    edits = [edit for edit in edits if not _is_shown_by_outcomes(edit)]
    files = {os.path.realpath(edit.path) for edit in edits if not _changes_only_comments(edit)}
    if not files.issubset(names_by_file):
        return None
    return {name for file in files for name in names_by_file[file]}


def _is_shown_by_outcomes(edit: ConfigFileEdit) -> bool:
    """Return True for a redirect's file, and for the new file of an Apache site's copy: all their names change."""
    return is_redirect_file(edit.path) or (not edit.before and find_source_file(edit.after, edit.path) is not None)


def _changes_only_comments(edit: ConfigFileEdit) -> bool:
    """Return True for an edit such as that of the route's file, whose comments list the sites."""
    before = [line for line in edit.before.splitlines() if not line.startswith("#")]
    after = [line for line in edit.after.splitlines() if not line.startswith("#")]
    return before == after

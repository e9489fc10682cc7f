"""The desired state of `setup --undo NAME`: one site as it was before all commands, and no other change."""

from __future__ import annotations

import secrets
from collections.abc import Collection, Sequence
from pathlib import Path

import attrs
from msgspec.structs import replace

from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.setup.desired.model import DesiredState
from acme_manager.agent.setup.desired.sync import build_state_without_certificates
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.journal.changes import ChangeMetadata, ChangeRecord, CommandKind
from acme_manager.agent.setup.sites.originals import ChangedSite
from acme_manager.agent.setup.sites.records import read_originals
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit
from acme_manager.agent.setup.web_servers.redirect_files import is_redirect_file
from acme_manager.agent.site_changes.certificates import is_retired_by_sync
from acme_manager.agent.site_changes.exclusions import EXCLUSION_COMMENT
from acme_manager.agent.site_changes.model import ComparedSite
from acme_manager.agent.site_changes.names import select_site_names
from acme_manager.common.errors import NotFound
from acme_manager.domain.text.name_lists import format_truncated_name_list


class SiteUndo:
    """The undo of the `sites` that have one name. Raises NotFound if no command has given them a certificate."""

    def __init__(self, facts: HostFacts, name: str, sites: Sequence[ComparedSite]) -> None:
        self._facts = facts
        self._title = name
        self._certificate_files = {
            str(path)
            for site in sites
            if site.identity
            for path in get_certificate_paths(facts.common, site.identity).list_public_paths()
        }
        site_names = {site_name for site in sites for site_name in site.names}
        self.names = set(site_names)  # grows by the other sites that the same edit of a file has changed
        self._restored = list(filter(None, map(self._limit_to_site, facts.changes)))
        self._other_names = sorted(self.names - site_names)
        if not self._restored:
            raise NotFound(
                f"no command has edited the site of {self._title}, so there is nothing to undo. To keep automatic sync "
                f"from a site, add the comment `{EXCLUSION_COMMENT}` to the site"
            )

    def list_unused_identities(self, edits: Sequence[ConfigFileEdit]) -> Collection[str]:
        """Return the entries of the site's certificates that nothing reads after these edits."""
        facts = self._facts
        site_files = {Path(file) for record in self._restored for file in record.metadata.uses}
        unused = []
        for identity, entry in facts.config.certificates_by_identity.items() if facts.config else ():
            paths = get_certificate_paths(facts.common, identity).list_public_paths()
            is_candidate = is_retired_by_sync(entry) and not site_files.isdisjoint(paths)
            if is_candidate and not facts.find_readers(paths, edits).may_be_in_use:
                unused.append(identity)
        return unused

    def build_state(self, removed_identities: Collection[str], request_id: str, *, force: bool) -> DesiredState:
        """Return the state with the original site, and without some entries."""
        description = f"the undo of the site {self._title}"
        summary = ["", f"This gives the site {self._title} its original settings. Your own later edits are kept."]
        if self._other_names:
            other_names = format_truncated_name_list(self._other_names)
            summary.append(f"The same edits have changed the site of {other_names}, which is reverted too.")
        summary += (
            f"The agent stops installing {identity}. The server deletes the certificate, unless it is in use."
            for identity in removed_identities
        )
        return attrs.evolve(
            build_state_without_certificates(self._facts, removed_identities, (), request_id, ""),
            command=ChangeMetadata(
                kind=CommandKind.SYNC,
                name=self._title,
                description=description,
                request_id=request_id,
                group=secrets.token_hex(8),
            ),
            summary=summary,
            restored=self._restored,
            force=force,
            may_skip_sites=False,
        )

    def _limit_to_site(self, record: ChangeRecord) -> ChangeRecord | None:
        """Return a record that has given the site a certificate, without the files that concern only other sites."""
        if not (record.metadata.edited and record.metadata.uses):
            return None
        changed = read_originals(record).changed
        own_files = {site.result.block.path for site in changed if self._is_own(site)}
        if not own_files:
            return None
        names_in_files = {name for site in changed if site.result.block.path in own_files for name in site.result.names}
        copies = [site for site in changed if site.original is None and site.result.names & names_in_files]
        own_files.update(site.result.block.path for site in copies)  # Apache's copies may have files of their own
        own_sites = [site for site in changed if site.result.block.path in own_files]
        self.names.update(name for site in own_sites if site.is_switched for name in _list_names(site))
        other_files = {site.result.block.path for site in changed} - own_files

        def is_own_file(path: Path) -> bool:
            if is_redirect_file(path):
                return any(f"/{path.parent.name}/" in site.result.text for site in own_sites)
            return path not in other_files

        edited = [file for file in record.metadata.edited if is_own_file(Path(file))]
        newly_covered_names = record.metadata.newly_covered_names
        if newly_covered_names:  # the site had no certificate, and so the names that it has got since lose theirs too
            newly_covered_names = sorted({*newly_covered_names, *self.names})
        return replace(
            record, metadata=replace(record.metadata, edited=edited, newly_covered_names=newly_covered_names)
        )

    def _is_own(self, site: ChangedSite) -> bool:
        if site.result.is_haproxy:  # has no block for a site, so each certificate counts as a site
            return not self._certificate_files.isdisjoint(site.agent_files)
        return not self.names.isdisjoint(site.result.names)


def _list_names(site: ChangedSite) -> Sequence[str]:
    return select_site_names(sorted(site.result.names))

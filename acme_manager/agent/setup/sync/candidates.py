"""Describes the tasks of `sync` as the candidates of a host request."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property

from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.inventory.host import HostInventory, take_inventory
from acme_manager.agent.setup.inventory.model import Candidate, FileUser
from acme_manager.agent.setup.migration.proposal import build_proposed_certificate
from acme_manager.agent.setup.sync.model import SyncTask
from acme_manager.agent.setup.web_servers.detection import WEB_SERVERS
from acme_manager.domain.hosts.migration import HostProposal


class CandidateBuilder:
    """Searches the host at most once, and only if a site has a certificate that the agent does not manage."""

    def __init__(self, facts: HostFacts) -> None:
        self._places = facts.places

    def build(self, task: SyncTask) -> Candidate:
        """Return the candidate for a task, with what a new certificate takes over from the sites' old certificates."""
        users = [
            FileUser(
                service=WEB_SERVERS[site.web_server].kind.name, location=str(site.file), web_server=site.web_server
            )
            for site in task.sites
        ]
        replaced = []
        if any(site.foreign_files for site in task.sites):
            replaced = [
                candidate
                for candidate in self._inventory.candidates
                if candidate.file and candidate.web_servers and not set(candidate.names).isdisjoint(task.names)
            ]
        return Candidate(
            names=task.names,
            users=list(dict.fromkeys(users)),
            key_type="" if task.installed else next((old.key_type for old in replaced if old.key_type), task.key_type),
            file=next((old.file for old in replaced), ""),
            is_trusted=any(old.is_trusted for old in replaced),
            renewals=[renewal for old in replaced for renewal in old.renewals],
            installed_uid=task.installed.uid if task.installed else "",
            replaced_uid=task.replaced_uid,
        )

    @cached_property
    def _inventory(self) -> HostInventory:
        return take_inventory(self._places)


def build_sync_proposal(candidates: Mapping[str, Candidate]) -> HostProposal:
    """Return the proposal for some candidates, by key."""
    certificates = (build_proposed_certificate(key, candidate) for key, candidate in candidates.items())
    return HostProposal(certificates=tuple(certificates), holds_keys=True)

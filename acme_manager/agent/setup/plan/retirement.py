"""Finds the entries and files that a change of the agent's configuration gives up, and that nothing may read."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

import attrs
import yaml

from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.installation.config_sections import list_export_paths, list_identities
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit
from acme_manager.common.config.document import load_yaml_text
from acme_manager.common.errors import Conflict


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Retirement:
    """The identities of the entries after a change, and the files and folders that the agent stops updating."""

    remaining: Collection[str] | None  # None: unknown, because the configuration is invalid
    removed: Collection[str] = ()  # the host gives up its access to these
    paths: Collection[Path] = ()
    problems: Sequence[str] = ()  # why the `paths` may be incomplete
    access_obstacle: str = ""  # why the host keeps its access
    warnings: Sequence[str] = ()
    refusal: Conflict | None = None

    def with_readers(self, facts: HostFacts, edits: Sequence[ConfigFileEdit], *, force: bool) -> Retirement:
        """Return a refusal if a service may read the files after the web servers' edits; with `force`, a warning."""
        search = facts.find_readers(self.paths, edits)
        problems = [*self.problems, *search.problems]
        if search.readers:
            reason = "these services would read files that would no longer be renewed"
            advice = "Configure each service to use other files, and reload the service"
            if any(reference.user.web_server for reference in search.references):
                advice += (
                    ". To go back to certbot, give each listed site its own certificate with `certbot --nginx` or "
                    "`certbot --apache`. certbot replaces only the certificate and the key, so edit or delete any "
                    "other listed line, such as `ssl_trusted_certificate`"
                )
        elif problems:
            reason = "it is unknown whether a service reads files that would no longer be renewed"
            advice = "Fix the cause"
        else:
            return self
        details = [f"  {line}" for line in (*search.readers, *problems)]
        if force:
            return attrs.evolve(self, warnings=[f"\nWarning: {reason}:", *details])
        advice += ". Then run this command again. To continue anyway, and let the files expire, add --force"
        message = "\n".join([f"nothing was changed, because {reason}:", *details, advice])
        return attrs.evolve(self, refusal=Conflict(message))


def plan_retirement(facts: HostFacts, agent_files: Mapping[Path, str | None]) -> Retirement:
    """Return what the agent gives up once its files have these texts. None deletes a file. Raises Conflict."""
    config_file = facts.places.config
    planned_text = agent_files.get(config_file, facts.config_text)
    try:
        before = load_yaml_text(facts.config_text or "") or {}
        after = load_yaml_text(planned_text or "") or {}
        existing = list_identities(before)
        remaining = list_identities(after)
        paths = set(list_export_paths(before)) - set(list_export_paths(after))
    except (yaml.YAMLError, AttributeError, KeyError, TypeError):
        problems = [f"{config_file} is invalid: see `acme-manager-client status`"] if config_file in agent_files else []
        return Retirement(remaining=set() if planned_text is None else None, problems=problems)
    removed = existing - remaining
    obstacle = ""
    if planned_text is None and facts.config_text is not None:
        paths.update(facts.certificate_files)
    elif removed and _keeps_installing_all(facts, agent_files):
        obstacle = "with --client.pull-only, the agent installs every certificate that its token can read"
    elif removed and facts.common.certificate_dir:
        for identity in removed:
            paths.update(get_certificate_paths(facts.common, identity).list_public_paths())
    return Retirement(remaining=remaining, removed=removed, paths=paths, access_obstacle=obstacle)


def _keeps_installing_all(facts: HostFacts, agent_files: Mapping[Path, str | None]) -> bool:
    """Return True if the agent will still install the certificates that have no entry."""
    if facts.places.defaults in agent_files:
        return facts.places.will_have_pull_only_flag(agent_files[facts.places.defaults] or "")
    return facts.installs_all_certificates

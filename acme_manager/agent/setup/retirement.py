"""The step that every undo and removal shares.

Before the change, nothing may still read the files that lose their renewals. After the change, the host gives up its
access to the certificates that it no longer installs.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import attrs
import trio
import yaml

from acme_manager.agent.config.model import AgentConfig, CommonSection
from acme_manager.agent.files.export_folder import CERTIFICATE_FILE_NAMES, TRUST_FILE_NAMES
from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.operations.access_release import HostAccess, describe_remaining_access
from acme_manager.agent.setup.agent_files import AgentInstallation
from acme_manager.agent.setup.enroller import HostEnroller
from acme_manager.agent.setup.inventory.survey import HostSurvey
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit, read_text_losslessly
from acme_manager.common.config.document import load_yaml_text
from acme_manager.common.errors import AcmeManagerError, Conflict
from acme_manager.domain.hosts.service_snippets import AGENT_CERTIFICATE_FOLDER, get_entry_file_stem

_PULL_ONLY_FLAG = "client.pull-only"


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Retirement:
    """The files and folders that the agent stops updating. `problems` say why that list may be incomplete."""

    places: AgentInstallation
    paths: Collection[Path] = ()
    problems: Sequence[str] = ()
    removed: Collection[str] = ()  # the identities of the entries
    remaining: Collection[str] = ()
    access: HostAccess | None = None
    release_obstacle: str = ""  # why the host can't give up its access

    def require_no_readers(self, edits: Sequence[ConfigFileEdit], *, force: bool) -> Sequence[str]:
        """Raise Conflict if a service may read the files after the web servers' edits. `force` returns a warning."""
        search = HostSurvey(self.places).find_readers(self.paths, edits)
        problems = [*self.problems, *search.timeouts, *search.unreadable_web_servers]
        if search.readers:
            reason = "these services read files that would no longer be renewed"
            advice = "Configure each service to use other files, and reload the service"
        elif problems:
            reason = "it is unknown whether a service reads files that would no longer be renewed"
            advice = "Fix the cause"
        else:
            return []
        details = [f"  {line}" for line in (*search.readers, *problems)]
        if force:
            return [f"\nWarning: {reason}:", *details]
        advice += ". Then run this command again. To continue anyway, and let the files expire, add --force"
        raise Conflict("\n".join([f"nothing was changed, because {reason}:", *details, advice]))

    def release_access(self) -> Sequence[str]:
        """End the access to the removed entries' certificates, and return the lines to print, also for a failure."""
        if not self.removed:
            return []
        if self.access and not self.release_obstacle:
            return ["", trio.run(self.access.release, self.removed, self.remaining)]
        token_id = self.access.token_id if self.access else "TOKEN"
        return ["", describe_remaining_access(token_id, self.removed, self.release_obstacle)]


def plan_retirement(places: AgentInstallation, agent_files: Mapping[Path, str | None]) -> Retirement:
    """Return what the agent gives up once its files have these texts. None deletes a file. Raises Conflict.

    The configurations are compared without validation, because an undo must also work if they are invalid.
    """
    if places.config not in agent_files or not places.config.exists():
        return Retirement(places=places)
    planned_text = agent_files[places.config]
    try:
        before = load_yaml_text(read_text_losslessly(places.config)) or {}
        after = load_yaml_text(planned_text or "") or {}
        remaining = _list_identities(after)
        removed = _list_identities(before) - remaining
        paths = set(_list_export_paths(before)) - set(_list_export_paths(after))
    except (yaml.YAMLError, AttributeError, KeyError, TypeError):
        return Retirement(places=places, problems=[f"{places.config} is invalid: see `acme-manager-client status`"])
    common = _load_common_section(places)
    obstacle = ""
    if planned_text is not None and _keeps_installing_all(places, agent_files):
        obstacle = f"with --{_PULL_ONLY_FLAG}, the agent installs every certificate that its token can read"
    elif common.certificate_dir and planned_text is None:
        paths.update([common.certificate_dir, *common.certificate_dir.rglob("*")])
    elif common.certificate_dir:
        paths.update(path for name in removed for path in get_certificate_paths(common, name).list_public_paths())
    try:
        access = _load_access(places, common) if removed else None
    except AcmeManagerError as error:
        access = None
        obstacle = str(error)
    return Retirement(
        places=places, paths=paths, removed=removed, remaining=remaining, access=access, release_obstacle=obstacle
    )


def require_reinstallable(places: AgentInstallation, config: AgentConfig | None, identity: str) -> None:
    """Raise AcmeManagerError if the undo of a removal would restore an entry that the server gives no certificate."""
    if config is None or not identity or identity in config.certificates_by_identity:
        return
    if not trio.run(_load_access(places, config.common).can_read, identity):
        raise Conflict(
            f"the most recent change is the removal of {identity}, which can't be undone, because the server no "
            "longer gives that certificate to this host. Nothing was changed. Run a new install command for the "
            "certificate instead, or undo every setup on this host with `acme-manager-client setup --undo --all`"
        )


def _load_access(places: AgentInstallation, common: CommonSection) -> HostAccess:
    return trio.run(HostAccess.load, HostEnroller.for_enrolled_host(places).create_agent_runner(), common)


def _list_sections(parent: Mapping[str, Any], key: str) -> Sequence[Mapping[str, Any]]:
    return [section for section in parent.get(key) or () if section]


def _list_identities(document: Mapping[str, Any]) -> set[str]:
    return set(map(get_entry_file_stem, _list_sections(document, "certificate")))


def list_export_sections(document: Mapping[str, Any]) -> Sequence[Mapping[str, Any]]:
    """Return the `exports` of all entries in an unvalidated configuration."""
    return [export for entry in _list_sections(document, "certificate") for export in _list_sections(entry, "exports")]


def _list_export_paths(document: Mapping[str, Any]) -> Iterator[Path]:
    for exports, names in (
        (list_export_sections(document), CERTIFICATE_FILE_NAMES),
        (_list_sections(document, "trust_exports"), TRUST_FILE_NAMES),
    ):
        for export in exports:
            yield Path(export["folder"])
            yield from (Path(export["folder"], name) for name in names)


def _load_common_section(places: AgentInstallation) -> CommonSection:
    try:
        return places.load_config(pull_only=True).common
    except AcmeManagerError:
        return CommonSection(certificate_dir=places.path / AGENT_CERTIFICATE_FOLDER.strip("/"))


def _keeps_installing_all(places: AgentInstallation, agent_files: Mapping[Path, str | None]) -> bool:
    """Return True if the agent will still install the certificates that have no entry."""
    if places.defaults in agent_files:
        return _PULL_ONLY_FLAG in (agent_files[places.defaults] or "")
    return places.has_pull_only_flag()

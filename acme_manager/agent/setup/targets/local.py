"""Sets up a service on this host: exports the certificate into the service's folder, reloads, and verifies."""

from __future__ import annotations

import os
import pwd
import stat
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from textwrap import indent

import attrs
import trio

from acme_manager.agent.config.model import AgentConfig, CertificateExport
from acme_manager.agent.files.export_folder import (
    list_export_file_names,
    require_usable_export_folder,
)
from acme_manager.agent.files.formats import DEFAULT_JKS_PASSWORD
from acme_manager.agent.files.permissions import FileOwnership, read_file_permissions
from acme_manager.agent.phases.deployment import ServiceOutcome
from acme_manager.agent.setup.agent_service import allow_writing, plan_sandbox_drop_in
from acme_manager.agent.setup.targets.local_questions import PASSWORD_QUESTION, ask_for_export
from acme_manager.agent.setup.targets.model import TargetRequest, TargetResult
from acme_manager.agent.setup.transaction.interruption import Interruption
from acme_manager.agent.verification.probe import RELOAD_WAIT_SECONDS, TlsProbeResult
from acme_manager.common.config.document import load_yaml_text
from acme_manager.common.config.writing import write_config_file_atomically
from acme_manager.common.config.yaml_text import append_yaml_block_item, remove_yaml_list_item
from acme_manager.common.errors import Conflict, InvalidRequest
from acme_manager.domain.hosts.service_snippets import get_entry_file_stem
from acme_manager.domain.targets.model import fill_template

_START_WAIT_SECONDS = 60.0  # for a service that is configured, but starts slowly


@attrs.frozen(kw_only=True, eq=False, repr=False)
class LocalTargetPlan:
    """A new or changed export. `drop_in` is set if the sandbox of the agent's service has to allow the folder."""

    request: TargetRequest
    export: CertificateExport
    existing_folders: Sequence[Path]
    folder_exists: bool  # otherwise the service can't be configured yet
    drop_in: Path | None

    @property
    def summary(self) -> Sequence[str]:
        """The changes, and the lines that the service needs."""
        return [*self._describe_changes(), *self._describe_service_settings()]

    @property
    def own_files(self) -> Sequence[Path]:
        """The drop-in, if any. The exported files outlast an undo, because the service may need them to start."""
        return [self.drop_in] if self.drop_in else []

    def apply(self, interruption: Interruption) -> TargetResult:
        """Export the files, reload the service, and verify what the service serves."""
        export = self.export
        host = self.request.host
        if self.drop_in:
            allow_writing(self.drop_in, export.folder)
        interruption.check()
        self._save_export()
        run = trio.run(host.create_agent_runner().deploy_service, str(export.folder), self._wait_seconds)
        result = _describe_outcome(run.services[str(export.folder)])
        problems = run.problems
        lines = [f"  Its files are in {export.folder}.", *result.lines]
        if not result.is_complete:
            lines.append("Configure the service to use these files, or check the service's log.")
        elif problems:
            lines += ["\nThe agent also reported these problems on this host:", *problems]
        return attrs.evolve(result, lines=lines)

    @property
    def _wait_seconds(self) -> float:
        return _START_WAIT_SECONDS if self.folder_exists else RELOAD_WAIT_SECONDS

    def _save_export(self) -> None:
        path = self.request.host.places.config
        if self.export.format_password not in {"", DEFAULT_JKS_PASSWORD}:
            path.chmod(stat.S_IMODE(path.stat().st_mode) & ~stat.S_IRWXO)
        write_config_file_atomically(path, _render_config(self.request, self.export).encode())

    def _describe_changes(self) -> Iterator[str]:
        export = self.export
        yield f"The agent will keep these files up to date, with the owner {export.owner or 'root'}:"
        for name in list_export_file_names(export):
            yield f"  {export.folder / name}"
        if export.post_cmd_run:
            yield f"Now and after each renewal, the agent runs: {export.post_cmd_run}"
        if export.check:
            yield f"The setup then waits up to {self._wait_seconds:g} s for the certificate at: {export.check}"
        if self.drop_in:
            yield f"{self.drop_in} will let the agent's sandboxed service write the folder."
        for folder in self.existing_folders:
            if folder == export.folder:
                yield "These settings replace the folder's previous settings."
            else:
                yield f"The certificate's export to {folder} stays in place."

    def _describe_service_settings(self) -> Iterator[str]:
        values = dict(self.request.dialogue.answers)
        if self.export.format_password != DEFAULT_JKS_PASSWORD:
            values[PASSWORD_QUESTION] = "YOUR_PASSWORD"
        for step in self.request.target.steps:
            yield f"\n{step.where}:"
            yield indent(fill_template(step.text, values), "    ")


def plan_local_target(request: TargetRequest) -> LocalTargetPlan:
    """Ask the target's questions, and check the answers against this host. Raises AcmeManagerError and OSError."""
    places = request.host.places
    config = places.load_config(pull_only=True)
    entry = config.certificates_by_identity.get(request.entry.identity)
    existing = {export.folder: export for export in entry.exports} if entry else {}
    export = ask_for_export(request, existing)
    if export.post_cmd_run and places.config.exists() and not config.common.cmd_enabled:
        raise Conflict(f"the agent can't reload the service: set 'cmd_enabled: true' in 'common' of {places.config}")
    _require_free_folder(export, request, config)
    require_usable_export_folder(export)
    _require_owner_access(export, is_mounted="container" in request.dialogue.answers)
    _render_config(request, export)  # fails if the file's YAML style prevents the edit
    drop_in = plan_sandbox_drop_in(places, export.folder)
    return LocalTargetPlan(
        request=request,
        export=export,
        existing_folders=list(existing),
        folder_exists=export.folder.exists(),
        drop_in=drop_in,
    )


def _require_free_folder(export: CertificateExport, request: TargetRequest, config: AgentConfig) -> None:
    if export.folder.is_relative_to(request.host.places.get_certificate_dir()):
        raise Conflict(f"{export.folder} is in the agent's own certificate_dir: choose another -folder")
    for entry in config.certificates:
        for other in entry.exports:
            keeps_files = set(list_export_file_names(other)) <= set(list_export_file_names(export))
            if other.folder == export.folder and not (entry.identity == request.entry.identity and keeps_files):
                raise Conflict(
                    f"{export.folder} has files of the certificate '{entry.identity}', which would no longer be "
                    f"renewed: choose another -folder, or remove that export from {request.host.places.config}"
                )


def _require_owner_access(export: CertificateExport, *, is_mounted: bool) -> None:
    """Raise Conflict if the owner can't reach the files. A mount bypasses the folder's parents."""
    uid, gid = FileOwnership(owner=export.owner, group=export.group).resolve_uid_and_gid()
    if uid <= 0:
        return
    group_ids = [gid]
    with suppress(KeyError):  # a container's user
        user = pwd.getpwuid(uid)
        group_ids += os.getgrouplist(user.pw_name, user.pw_gid)
    folders = [export.folder] if is_mounted else [export.folder, *export.folder.parents]
    for folder in filter(Path.exists, folders):
        if not read_file_permissions(folder).can_user_traverse(uid, group_ids):
            raise Conflict(f"the user {export.owner} can't enter {folder}: allow that, or choose another -folder")


def _render_config(request: TargetRequest, export: CertificateExport) -> str:
    """Return the agent's configuration with this export, in place of an earlier export to the same folder."""
    places = request.host.places
    text = places.render_config_with_certificate({"install": request.entry.identity}, {})
    entries = load_yaml_text(text)["certificate"]
    entry_index = list(map(get_entry_file_stem, entries)).index(request.entry.identity)
    key_path = ("certificate", entry_index, "exports")
    values = {**attrs.asdict(export), "folder": str(export.folder), "formats": list(map(str, export.formats))}
    settings = {name: value for name, value in values.items() if value}
    earlier_exports = entries[entry_index].get("exports") or []
    if settings in earlier_exports:
        return text
    try:
        text = append_yaml_block_item(text, key_path, settings)
        for index, earlier in enumerate(earlier_exports):
            if Path(earlier["folder"]) == export.folder:
                text = remove_yaml_list_item(text, key_path, index)
    except InvalidRequest as error:
        raise Conflict(f"'{error.where}' in {places.config} {error}") from None
    return text


def _describe_outcome(outcome: ServiceOutcome) -> TargetResult:
    if outcome.error:
        return TargetResult(lines=[f"  The deployment failed: {outcome.error}"], is_complete=False)
    if not outcome.checks:
        return TargetResult(lines=["  No service was verified, because -check has no address."], is_complete=True)
    return TargetResult(
        lines=[_describe_probe(address, result) for address, result in outcome.checks.items()],
        is_complete=all(result.ok and not result.lacks_chain for result in outcome.checks.values()),
    )


def _describe_probe(address: str, result: TlsProbeResult) -> str:
    if result.ok:
        status = "served"
    elif result.unverified:
        status = "not verified"
    else:
        status = "not served"
    return f"  {address}: {status}: {result.message}" if result.message else f"  {address}: {status}"

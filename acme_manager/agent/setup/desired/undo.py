"""The desired state of `setup --undo`: the host as it was before some commands."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import takewhile
from pathlib import Path

from acme_manager.agent.config.services import list_local_services
from acme_manager.agent.setup.desired.model import DesiredState
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.installation.agent_files import AGENT_SERVICE
from acme_manager.agent.setup.installation.config_sections import list_export_sections
from acme_manager.agent.setup.installation.service_lookup import SERVICE_COMMAND
from acme_manager.agent.setup.journal.changes import ChangeRecord, CommandKind
from acme_manager.agent.setup.journal.requests import HostRequest, select_host_requests
from acme_manager.agent.setup.journal.reverting import compute_reverted_agent_files
from acme_manager.common.config.document import load_yaml_text
from acme_manager.common.errors import Conflict
from acme_manager.domain.text.name_lists import format_truncated_name_list

UNDO_ALL_COMMAND = "acme-manager-client setup --undo --all"


class Undo:
    """The undo of the most recent command, or of all commands. Raises AcmeManagerError if there can't be one."""

    def __init__(self, facts: HostFacts, *, undoes_all: bool, force: bool) -> None:
        records = facts.changes
        if not records:
            raise Conflict(f"there is nothing to undo: no setup is recorded in {facts.places.journal}")
        self._facts = facts
        group = records[0].undo_group
        self._undone = records if undoes_all else list(takewhile(lambda record: record.undo_group == group, records))
        self.remaining = records[len(self._undone) :]
        reverted_files = compute_reverted_agent_files(self._undone, facts.places.token)
        self.reverts_agent_files = reverted_files is not None
        self._agent_files: Mapping[Path, str | None] = reverted_files or {}
        self._force = force
        if not undoes_all:
            self._require_revertible(records[0])
        keeps_config = self._agent_files.get(facts.places.config, facts.config_text) is not None
        self.uninstalls_package = not self.remaining and not keeps_config and facts.was_package_installed_by_script

    @property
    def desired_state(self) -> DesiredState:
        """The state before the undone commands, with the user's later edits."""
        return DesiredState(
            summary=[
                *self._describe_changes(),
                *self._warn_about_restored_passwords(),
                *_describe_server_undo(self._facts.host_requests, self._undone),
            ],
            agent_files=self._agent_files,
            restored=self._undone,
            undone=self._undone,
            undo_description=f"the undo of {self.describe(self._undone[0]) if self.remaining else 'all setups'}",
            force=self._force,
        )

    def describe(self, record: ChangeRecord) -> str:
        """Return a phrase for the command that has made a change."""
        if record.metadata.kind is CommandKind.MIGRATION:
            return _describe_setup(self._facts.host_requests, record)
        return record.metadata.description or f"the setup for {record.metadata.name}"

    def _require_revertible(self, record: ChangeRecord) -> None:
        """Raise AcmeManagerError for a change other than an install command that can't be undone alone."""
        if not record.metadata.enrolls_host and not self.reverts_agent_files:
            raise Conflict(
                "the most recent change can't be undone, because the agent's files were edited at the same place "
                f"afterwards. Nothing was changed. Revert that edit, or use `{SERVICE_COMMAND} update SERVICE`"
            )
        identity = record.metadata.removed_identity
        config = self._facts.config
        if self._force or config is None or not identity or identity in config.certificates_by_identity:
            return
        if not self._facts.can_download(identity):
            raise Conflict(
                f"the most recent change is the removal of {identity}, which can't be undone, because the server no "
                "longer gives that certificate to this host. Nothing was changed. Run a new install command for the "
                f"certificate instead, or undo every setup on this host with `{UNDO_ALL_COMMAND}`"
            )

    def _describe_changes(self) -> Iterator[str]:
        yield ""
        for description in dict.fromkeys(map(self.describe, self._undone)):
            yield f"This undoes {description}"
        yield "Your own later edits to the files are kept."
        if not self.reverts_agent_files:
            yield (
                "Because of such edits, the agent's files can't be reverted: only the web servers' files change, and "
                f"the agent keeps all its services. Remove each service with `{SERVICE_COMMAND} remove NAME`."
            )
        for path, text in self._agent_files.items():
            yield f"{'Delete' if text is None else 'Restore'} {path}"
        if self._keeps_new_token():
            yield (
                "The agent keeps its token, because the previous token is invalid or belongs to another machine. The "
                "remaining entries keep their current certificates."
            )
        if self.uninstalls_package:
            yield f"Uninstall the package {AGENT_SERVICE}"
        modules = _list_remaining_modules(self._undone)
        if modules:
            yield f"Apache keeps the modules {', '.join(modules)}. If no site needs them, disable them with a2dismod."

    def _keeps_new_token(self) -> bool:
        """Return True if an undone command has replaced the token, and the undo does not delete the token."""
        token_file = self._facts.places.token.absolute()
        copies = (record.read_saved_copies(token_file) for record in self._undone)
        was_replaced = any(before and after and before != after for before, after in copies)
        return was_replaced and token_file not in self._agent_files

    def _warn_about_restored_passwords(self) -> Iterator[str]:
        """Yield a warning for each keystore that gets its previous password, which its service may no longer have."""
        restored_text = self._agent_files.get(self._facts.places.config)
        config = self._facts.config
        if not (restored_text and config):
            return
        exports = list_export_sections(load_yaml_text(restored_text) or {})
        passwords = {str(Path(export["folder"])): str(export.get("format_password") or "") for export in exports}
        for service in list_local_services(config):
            if service.key in passwords and passwords[service.key] != service.settings.format_password:
                yield (
                    f"Warning: the keystore of {service.name} gets its previous password, and the agent runs the "
                    "service's reload command. Put that password into the service's configuration first, or the "
                    "service can't open the keystore."
                )


def _describe_setup(requests: Mapping[str, HostRequest], record: ChangeRecord) -> str:
    """Return a phrase that tells the install command of a change from the other install commands of this host."""
    names = [
        selection.names[0]
        for request in select_host_requests(requests, [record])
        for selection in request.selections.values()
    ]
    return f"the setup of {format_truncated_name_list(names or [record.metadata.name])}"


def _describe_server_undo(requests: Mapping[str, HostRequest], undone: Sequence[ChangeRecord]) -> Iterator[str]:
    """Yield what an undo does on the server, and what the user has to do."""
    candidates = [
        request.candidates[key]
        for request in select_host_requests(requests, undone)
        for key in request.selections
        if not request.is_abandoned(key)
    ]
    if any(not candidate.installed_uid for candidate in candidates):
        yield "The server deletes each certificate that the command has ordered, unless it is in use."
    if any(candidate.installed_uid for candidate in candidates):
        yield "The server gives the changed certificates that stay installed their previous names."
    if any(request.removed_uids for request in select_host_requests(requests, undone)):
        yield "The server restores the removed certificates whose entries come back."
    for candidate in candidates:
        for user in candidate.users:
            if user.target:
                yield f"After the undo, {user.service} must use {candidate.file or 'its previous certificate'} again."


def _list_remaining_modules(records: Sequence[ChangeRecord]) -> Sequence[str]:
    """Return the Apache modules that the routes have needed. The restoration of the sites disables the others."""
    enabled = {module for record in records for module in record.metadata.modules}
    for_sites = {module for record in records if record.metadata.web_server for module in record.metadata.modules}
    return sorted(enabled - for_sites)

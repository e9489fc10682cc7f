"""Deletes certificates on the server and their files on this host, even if they are still configured."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import partial
from pathlib import Path

import attrs
import trio

from acme_manager.agent.config_file.removal import remove_config_entry
from acme_manager.agent.context import RunContext
from acme_manager.agent.files.export_folder import list_export_file_names
from acme_manager.agent.files.install import list_files_to_remove
from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.files.retained_keys import list_retained_key_files
from acme_manager.agent.operations.access_release import HostAccess, describe_remaining_access
from acme_manager.agent.operations.selection import (
    KnownCertificates,
    require_certificate_names,
    select_certificates_by_name,
)
from acme_manager.agent.run.apply.executor import PlanExecutor
from acme_manager.agent.run.apply.hooks import HookRunner
from acme_manager.agent.run.plan.deletions import format_retirement_advice
from acme_manager.agent.run.plan.model import PlannedStep, StepAction
from acme_manager.agent.run.runner import COMMAND_FAILED, INCOMPLETE, OK, AgentRunner
from acme_manager.agent.state.model import CertificateStateEntry
from acme_manager.common.errors import AcmeManagerError, InputRejected
from acme_manager.domain.certificates.certificate import Certificate

ListPossibleUses = Callable[[Collection[Path]], Sequence[str]]
"""Returns a line for each reader of some files, or for the reason why the readers are unknown. Blocks."""


class CertificateDeleter:
    """Selects the certificates of one `delete` command, and runs the hooks after their deletion."""

    def __init__(self, runner: AgentRunner, known: KnownCertificates) -> None:
        # Of a removed `install` entry, only the files are deleted.
        files_only = {identity for identity, entry in known.state_file.entries.items() if entry.from_install_entry}
        files_only -= known.config.certificates_by_identity.keys()
        on_server = {identity: listed for identity, listed in known.on_server.items() if identity not in files_only}
        # Files are removed even if the agent no longer installs any.
        config = attrs.evolve(known.config, common=attrs.evolve(known.config.common, certificate_deploy=True))
        context = RunContext(config, known.server_client, known.state_file, runner.metrics, runner.clock)
        self._runner = runner
        self._known = attrs.evolve(known, on_server=on_server)
        self._executor = PlanExecutor(context=context)

    def select(self, names: Sequence[str]) -> Sequence[CertificateDeletion]:
        """Return a deletion for each named certificate. Raises NotFound and InputRejected."""
        known = self._known
        # A certificate that the server has lost may still be installed here.
        deletable: dict[str, Certificate | CertificateStateEntry] = {**known.state_file.entries, **known.on_server}
        identities = list[str]()
        for name in require_certificate_names(names):
            if self._runner.flags.remove_entry and name in known.config.certificates_by_identity:  # may have no files
                identities.append(name)
            else:
                identities += select_certificates_by_name(deletable, (name,))
        known.refuse_installed_certificates("delete", identities)
        return [
            CertificateDeletion(self._runner, self._executor, identity, known.on_server.get(identity))
            for identity in dict.fromkeys(identities)
        ]

    async def run_hooks(self) -> int:
        """Run the hooks that the deletions have made due, unless this is a dry run. Return their exit code."""
        hooks = HookRunner(context=self._executor.context, environ=self._runner.environ)
        if not self._runner.flags.dry_run:
            await hooks.run_post_commands()
        if any(hooks.nonfatal_errors):
            return INCOMPLETE
        return COMMAND_FAILED if hooks.list_post_command_errors() else OK


class CertificateDeletion:
    """The checks and the steps that delete one certificate. `server_certificate` is None if only files are deleted."""

    def __init__(
        self, runner: AgentRunner, executor: PlanExecutor, identity: str, server_certificate: Certificate | None
    ) -> None:
        self.identity = identity
        self.server_certificate = server_certificate
        self._runner = runner
        self._executor = executor
        self._context = executor.context
        self._configured = self._context.config.certificates_by_identity.get(identity)
        common = self._context.common
        self._paths = get_certificate_paths(common, identity) if common.certificate_dir else None
        self._access: HostAccess | None = None

    async def decide_revocation(self) -> bool:
        """Return True if the deletion also revokes the certificate."""
        return self.server_certificate is not None and await self._context.deletion_revokes(self.server_certificate)

    @property
    def removes_entry(self) -> bool:
        """Whether the certificate's entry is removed from the configuration file."""
        return self._configured is not None and self._runner.flags.remove_entry

    def require_permission(self) -> None:
        """Raise InputRejected if the deletion would change the server in pull-only mode."""
        if self._runner.flags.pull_only and self.server_certificate is not None:
            raise InputRejected(
                f"{self.identity} still exists on the server, and --client.pull-only changes nothing there: delete the "
                "certificate in the web UI first"
            )

    async def explain_files_in_use(self, list_uses: ListPossibleUses) -> str:
        """Return why the files must stay; empty if nothing uses them."""
        exports = self._configured.exports if self._configured and self.removes_entry else ()
        exported = [export.folder / name for export in exports for name in list_export_file_names(export)]
        paths = [*self._list_public_paths(), *exported, *(export.folder for export in exports)]
        uses = await trio.to_thread.run_sync(list_uses, paths)
        if not uses:
            return ""
        entry = self._context.state_file.entries.get(self.identity)
        replacement = f"the files of '{entry.replaced_by}'" if entry and entry.replaced_by else "another certificate"
        return "\n".join(
            [
                f"{self.identity} was not deleted, because a service may still need its files:",
                *(f"  {use}" for use in uses),
                f"Configure any such service to use {replacement} first. Then run this command again",
            ]
        )

    async def list_files_to_remove(self) -> Sequence[Path]:
        """Return the paths that the deletion removes from this host."""
        return await trio.to_thread.run_sync(list_files_to_remove, self._paths) if self._paths else ()

    async def delete(self, *, revoke: bool) -> str:
        """Delete the certificate and its files, and return the error; empty on success."""
        self._access = await HostAccess.load(self._runner, self._context.common)
        step = PlannedStep(
            action=StepAction.REMOVE if self.server_certificate is None else StepAction.DELETE,
            identity=self.identity,
            reason="requested with the delete command",
            server_certificate=self.server_certificate,
            revoke=revoke,
        )
        return (await self._executor.apply_step(step)).problem

    async def list_retained_keys(self) -> Sequence[Path]:
        """Return the private keys that stay on this host after the deletion."""
        return await trio.to_thread.run_sync(list_retained_key_files, self._paths) if self._paths else ()

    def list_remaining_files(self) -> Sequence[Path]:
        """Return the files that the deletion has left, because this agent did not install them."""
        return [path for path in self._list_public_paths() if path.exists()]

    async def remove_entry(self, *, dry_run: bool) -> None:
        """Remove the entry from the configuration file, or only check the removal. Raises AcmeManagerError."""
        path = Path(self._runner.flags.config_path)
        await trio.to_thread.run_sync(
            partial(remove_config_entry, path, self._runner.environ, self.identity, dry_run=dry_run)
        )

    async def release_access(self) -> str:
        """After `delete`, end the access that a former `install` entry needed. Return the result, if there is any."""
        assert self._access is not None
        entry = self._access.entries.get(self.identity)
        if self._configured is not None:
            was_installed = bool(self._configured.install) and self.removes_entry
        else:
            was_installed = entry is not None and entry.from_install_entry
        if not was_installed:
            return ""
        remaining = self._context.config.certificates_by_identity.keys() - {self.identity}
        try:
            return await self._access.release({self.identity: entry.uid if entry else ""}, remaining)
        except AcmeManagerError as error:
            return describe_remaining_access(self._access.token_id, [self.identity], error)

    def describe_remaining_entry(self) -> str:
        """Return what the next run does about an entry that stays in the configuration; empty if no entry stays."""
        if self._configured is None or self.removes_entry:
            return ""
        flags = self._runner.flags
        only_installs = self._configured.install or flags.pull_only
        consequence = "reports a missing certificate" if only_installs else "requests the certificate again"
        return (
            f"{flags.config_path} still lists {self.identity}: remove the entry, or the next run {consequence}. "
            f"{format_retirement_advice(self.identity)}"
        )

    def _list_public_paths(self) -> Sequence[Path]:
        return self._paths.list_public_paths() if self._paths else ()

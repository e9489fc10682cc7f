"""Keeps the `exports` of the certificates current, and reloads their services. A failure affects no other export."""

from __future__ import annotations

from functools import partial

import attrs
import trio

from acme_manager.agent.config.model import CertificateExport, ConfiguredCertificate
from acme_manager.agent.files.export_folder import record_export_reload, write_export
from acme_manager.agent.files.install import InstallRefused, validate_key_and_chain
from acme_manager.agent.hooks.reload_advice import describe_failed_reload
from acme_manager.agent.hooks.runner import HookRunner
from acme_manager.agent.monitoring.manual_steps import build_certificate_step
from acme_manager.common.util.concurrency import run_folder_io_in_thread
from acme_manager.domain.hosts.facts import ManualStep, ManualStepCode
from acme_manager.domain.hosts.legacy_reports import FAILED_RELOAD_ERROR

_FOLDER_TIMEOUT_SECONDS = 60.0


@attrs.frozen
class ExportResults:
    """The identities whose services were `reloaded` or have `failed`. `command_errors` may quote secrets."""

    reloaded: set[str] = attrs.field(factory=set)
    failed: set[str] = attrs.field(factory=set)
    problems: list[ManualStep] = attrs.field(factory=list)
    command_errors: list[str] = attrs.field(factory=list)

    def add_problem(self, code: ManualStepCode, identity: str, reason: str) -> None:
        """Record a failure for the report to the server."""
        self.failed.add(identity)
        self.problems.append(build_certificate_step(code, identity, f"{identity}: {reason}"))


async def update_exports(hooks: HookRunner) -> ExportResults:
    """Update all exports from the installed files. Each run repeats what has failed or was interrupted."""
    results = ExportResults()
    for entry in hooks.context.config.certificates:
        for export in entry.exports:
            try:
                await _update_export(export, entry, hooks, results)
            except (InstallRefused, OSError, LookupError, ValueError) as error:
                reason = f"the files in {export.folder} can't be updated: {error}"
                results.add_problem(ManualStepCode.OTHER, entry.identity, reason)
    return results


async def _update_export(
    export: CertificateExport, entry: ConfiguredCertificate, hooks: HookRunner, results: ExportResults
) -> None:
    context = hooks.context
    parts = await trio.to_thread.run_sync(context.certificate_files(entry.identity).read_installed)
    if not parts.certificate:  # the certificate's own step reports the cause
        return
    await trio.to_thread.run_sync(validate_key_and_chain, parts.certificate, parts.chain, parts.key)
    write = partial(write_export, export, parts, entry.domain, context.clock.now())
    needs_reload = await run_folder_io_in_thread(export.folder, write, timeout=_FOLDER_TIMEOUT_SECONDS)
    if not needs_reload or (export.post_cmd_run and not context.common.cmd_enabled):
        return
    errors = await hooks.run_export_command(export.post_cmd_run, entry.identity)
    if errors:
        reason = f"{FAILED_RELOAD_ERROR}, because {describe_failed_reload(export.post_cmd_run, errors[0])}"
        results.add_problem(ManualStepCode.RELOAD_FAILED, entry.identity, reason)
        results.command_errors.extend(errors)
        return
    results.reloaded.add(entry.identity)
    record = partial(record_export_reload, export, succeeded=True)
    await run_folder_io_in_thread(export.folder, record, timeout=_FOLDER_TIMEOUT_SECONDS)

"""The result of the read-only first half of a run, which the agent applies and `status` displays."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from acme_manager.agent.config.services import list_local_services
from acme_manager.agent.config_file.load import (
    LoadedAgentConfig,
)
from acme_manager.agent.context import RunContext
from acme_manager.agent.files.backup import VaultKeyBackup
from acme_manager.agent.files.layout import find_file_name_collisions
from acme_manager.agent.hooks.reload_advice import describe_failed_trust_reload
from acme_manager.agent.run.plan.model import (
    CertificatePlanInput,
    FailedServerQuery,
    PlanInput,
    PlannedStep,
    StepAction,
)
from acme_manager.agent.state.local_deployments import is_export_key
from acme_manager.agent.verification.results import HookActivity
from acme_manager.domain.hosts.facts import ManualStepCode


class PreparedRun(msgspec.Struct, frozen=True, kw_only=True):
    """The plan of a run, the inputs of that plan, and the dependencies needed to apply it."""

    loaded: LoadedAgentConfig
    context: RunContext
    backup: VaultKeyBackup | None
    plan_input: PlanInput
    steps: Sequence[PlannedStep]

    @property
    def identities_to_verify(self) -> Sequence[str]:
        """The host's certificates, starting with the certificates that the server no longer lists.

        After a rename, the old and the new files have the same certificate, and verification credits a service to the
        first identity. That must be the old identity, because the service may still read files that aren't renewed.
        """
        server = self.plan_input.server
        listed = {} if isinstance(server, FailedServerQuery) else server
        return sorted(self.plan_input.disk, key=lambda identity: identity in listed)

    @property
    def unchanged_certificates(self) -> Mapping[str, CertificatePlanInput]:
        """The inspected certificates whose files the run leaves alone, by identity."""
        kept = (step.identity for step in self.steps if step.action is StepAction.KEEP and not step.blocked)
        subjects = map(self.plan_input.for_certificate, kept)
        return {subject.identity: subject for subject in subjects if not subject.disk.link_damage}

    @property
    def failed_commands(self) -> Mapping[str, str]:
        """Why the last `post_cmd_run` failed, by certificate identity."""
        deployments = self.context.state.deployments if self.context.common.cmd_enabled else {}
        failures = {key: deployment.error for key, deployment in deployments.items() if deployment.has_failed}
        reasons = {key: [reason] for key, reason in failures.items() if not is_export_key(key)}
        for service in list_local_services(self.context.config) if failures else ():
            if service.export and service.key in failures:
                reasons.setdefault(service.identity, []).append(f"{failures[service.key]} (service {service.name})")
        for export in self.context.config.trust_exports:
            if export.key in failures:
                reasons.setdefault(export.identity, []).append(
                    describe_failed_trust_reload(export, failures[export.key])
                )
        return {identity: "; ".join(texts) for identity, texts in reasons.items()}

    @property
    def hook_activity(self) -> HookActivity:
        """What the state file says about the services' hooks."""
        seconds_since_hook = {
            key: abs(self.context.unix_now - deployment.hook_ran_at)
            for key, deployment in self.context.state.deployments.items()
        }
        return HookActivity(failed_identities=self.failed_commands, seconds_since_hook=seconds_since_hook)

    @property
    def manual_actions(self) -> Mapping[str, tuple[ManualStepCode, str]]:
        """The code and the reason of each problem that an administrator has to resolve, by certificate identity."""
        common = self.context.common
        configured = self.context.config.certificates_by_identity
        file_clashes = {} if common.certificate_dir is None else find_file_name_collisions(common, configured)
        actions = dict[str, tuple[ManualStepCode, str]]()
        for code, reasons in (
            (ManualStepCode.OTHER, file_clashes),
            (ManualStepCode.RELOAD_FAILED, self.failed_commands),
            (ManualStepCode.STALE_MOUNT, self.plan_input.stale_mount_reasons),
        ):
            actions |= {identity: (code, reason) for identity, reason in reasons.items()}
        return actions | {step.identity: (step.reason_code, step.reason) for step in self.steps if step.blocked}

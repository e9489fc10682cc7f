"""Sets up or changes a service that checks client certificates, and has the agent install its roots and CRLs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import attrs
import trio
from cryptography import x509

from acme_manager.agent.config.model import AgentConfig, TrustExport
from acme_manager.agent.files.export_folder import TRUST_FILE_NAMES, is_reload_pending, require_usable_trust_folder
from acme_manager.agent.files.install import InstallRefused
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.installation.agent_service import (
    allow_writing,
    plan_sandbox_drop_in,
    read_unit_properties,
)
from acme_manager.agent.setup.installation.config_editor import ConfigEditor
from acme_manager.agent.setup.installation.service_lookup import SERVICE_COMMAND
from acme_manager.agent.setup.targets.dialogue import TargetDialogue, describe_setting, describe_steps
from acme_manager.agent.setup.targets.local import require_free_folder
from acme_manager.agent.setup.targets.local_questions import ask_local_question, build_default_hook
from acme_manager.agent.setup.targets.model import TargetResult
from acme_manager.agent.setup.transaction.interruption import Interruption
from acme_manager.agent.trust.trust_store import read_installed_trust
from acme_manager.common.errors import Conflict
from acme_manager.common.installation.host_commands import HostCommandFailed
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.targets.model import fill_template


@attrs.frozen(kw_only=True, eq=False, repr=False)
class TrustTargetPlan:
    """A new or changed service. `drop_in` is set if the sandbox of the agent's service has to allow the folder."""

    host: HostEnroller
    dialogue: TargetDialogue
    existing: TrustExport | None
    export: TrustExport
    drop_in: Path | None

    @property
    def key(self) -> str:
        """The service's key after the change."""
        return self.export.key

    @property
    def summary(self) -> Sequence[str]:
        """The changes, the lines that the service needs, and whom the service will admit."""
        target = self.dialogue.target
        steps = describe_steps(target.steps, self.dialogue.answers)
        return [*self._describe_changes(), *steps, f"\n{target.note}", target.limitations]

    @property
    def own_files(self) -> Sequence[Path]:
        """The drop-in, if any. The exported files outlast an undo, because the service may need them to start."""
        return [self.drop_in] if self.drop_in else []

    def apply(self, interruption: Interruption) -> TargetResult:
        """Save the settings, and have the agent write the files and reload the service."""
        if self.drop_in:
            allow_writing(self.drop_in, self.export.folder)
        interruption.check()
        self.host.places.write_config(self.render_config())
        return deploy_trust_export(self.host, self.export, force_hook=self.export != self.existing)

    def render_config(self) -> str:
        """Return the agent's configuration with the new settings. Raises Conflict."""
        editor = ConfigEditor.load(self.host.places)
        if self.existing:
            editor.update(editor.locate_trust_export(self.existing), _serialize(self.existing), _serialize(self.export))
        else:
            editor.append_item(("trust_exports",), _serialize(self.export))
        return editor.text

    def _describe_changes(self) -> Iterator[str]:
        export = self.export
        if self.existing:
            yield f"The service {self.existing.name} will have these settings (* marks a change):"
            yield describe_setting("issuer", self.existing.issuer, export.issuer)
            yield from self.dialogue.describe_answers()
            if self.existing.folder != export.folder:
                yield describe_abandoned_trust_files(self.existing)
        yield f"The agent will keep the roots and CRLs of {export.issuer} in these files, which all users can read:"
        for name in TRUST_FILE_NAMES:
            yield f"  {export.folder / name}"
        occasion = "Whenever" if export == self.existing else "Now and whenever"
        cause = "the CA certificates change" if export.rereads_crls else "the files change"
        if export.post_cmd_run:
            yield f"{occasion} {cause}, the agent runs: {export.post_cmd_run}"
        else:
            yield f"Whenever {cause}, you have to restart the service yourself."
        if export.rereads_crls:
            yield "A restart disconnects all clients. New CRLs need no restart."
        if self.drop_in:
            yield f"{self.drop_in} will let the agent's sandboxed service write the folder."


def plan_trust_target(
    host: HostEnroller, dialogue: TargetDialogue, issuer: str, existing_key: str, *, replaces_issuer: bool = False
) -> TrustTargetPlan:
    """Ask the target's questions, and check the answers against this host. Raises AcmeManagerError and OSError."""
    places = host.places
    config = places.load_config(pull_only=True)
    existing = _ask_questions(dialogue, config, existing_key)
    export = TrustExport(
        issuer=issuer,
        target=dialogue.target.id,
        service=dialogue.answers["service"],
        folder=Path(dialogue.answers["folder"]),
        post_cmd_run=dialogue.answers["reload-command"],
    )
    if places.config.exists() and config.common.certificate_dir is None:
        raise Conflict(f"the agent has no folder for CRLs: set 'certificate_dir' in 'common' of {places.config}")
    if export.post_cmd_run:
        places.require_commands_enabled()
    if existing and existing.issuer != issuer and not replaces_issuer:
        raise Conflict(
            f"the service {existing.name} has the roots of '{existing.issuer}' in {existing.key}. To switch that "
            "service to this issuer, add --replace. For another service, choose another --folder"
        )
    require_free_folder(export.folder, places, existing.key if existing else "")
    require_usable_trust_folder(export.folder)
    drop_in = plan_sandbox_drop_in(places, export.folder)
    plan = TrustTargetPlan(host=host, dialogue=dialogue, existing=existing, export=export, drop_in=drop_in)
    plan.render_config()  # fails if the file's YAML style prevents the edit
    return plan


def deploy_trust_export(host: HostEnroller, export: TrustExport, *, force_hook: bool) -> TargetResult:
    """Have the agent write a service's roots and CRLs, and run the service's hook if needed."""
    force_hook = force_hook or _is_reload_due(export)
    run = trio.run(partial(host.create_agent_runner().deploy_service, export.key, 0.0, force_hook=force_hook))
    error = run.services[export.key].error
    problems = [problem for problem in run.problems if not (error and error in problem)]
    if problems:
        problems.insert(0, "\nThe agent also reported these problems on this host:")
    if error:
        return TargetResult(lines=[f"  The deployment failed: {error}", *problems], is_complete=False)
    trust = read_installed_trust(host.places.get_certificate_dir(), export.issuer, SystemClock().now())
    roots = x509.load_pem_x509_certificates(trust.roots.encode())
    lines = [
        f"  {export.name}: installed in {export.folder}",
        *(f"  Root: {root.subject.rfc4514_string()}" for root in roots),
        "With these files, the service refuses the clients of any other root.",
        "The agent has no client certificate, and can't test the service. Configure the service to use these files,",
        "and restart the service. Then connect with a valid certificate, and with a revoked certificate.",
    ]
    if export.service in export.post_cmd_run and _is_unit_stopped(export.service):
        lines.append(
            f"Warning: {export.service} is not running. If the service has another name, the agent never reloads the "
            f"service: run `{SERVICE_COMMAND} update {export.key} --service=NAME`."
        )
    return TargetResult(lines=[*lines, *problems], is_complete=True)


def describe_abandoned_trust_files(export: TrustExport) -> str:
    """Return the notice for a folder that the agent stops updating."""
    return (
        f"The files in {export.folder} remain, but are no longer updated. A service that still uses these files "
        "misses new revocations, and refuses all clients once a CRL expires."
    )


def _ask_questions(dialogue: TargetDialogue, config: AgentConfig, existing_key: str) -> TrustExport | None:
    """Ask the questions, and return the service that has `existing_key`, or else the answered service and folder."""
    exports = config.trust_exports_by_key
    existing = exports.get(existing_key)
    for question in dialogue.target.questions:
        in_folder = exports.get(dialogue.answers.get("folder", ""))
        if existing is None and in_folder and in_folder.service == dialogue.answers["service"]:
            existing = in_folder
        if existing:
            dialogue.current.update(
                {"service": existing.service, "folder": existing.key, "reload-command": existing.post_cmd_run}
            )
        dialogue_default = _find_default(question.name, dialogue, existing)
        ask_local_question(dialogue, question, dialogue_default)
    return existing


def _find_default(question_name: str, dialogue: TargetDialogue, existing: TrustExport | None) -> str | None:
    """Return a default that depends on the existing service; None for the dialogue's default."""
    if question_name == "folder" and existing:  # the service may use the folder already
        return existing.key
    has_own_hook = existing and existing.post_cmd_run != fill_template(dialogue.target.hook, dialogue.current)
    if question_name == "reload-command" and not has_own_hook:
        return build_default_hook(dialogue)
    return None


def _is_reload_due(export: TrustExport) -> bool:
    with suppress(InstallRefused, OSError):  # the run reports the error
        return is_reload_pending(export)
    return False


def _is_unit_stopped(unit: str) -> bool:
    with suppress(HostCommandFailed):
        return read_unit_properties(unit, "ActiveState").get("ActiveState") in {"inactive", "failed"}
    return False


def _serialize(export: TrustExport) -> Mapping[str, str]:
    return {name: str(value) for name, value in attrs.asdict(export).items() if value}

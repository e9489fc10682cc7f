"""Sets up or changes a service on this host: saves its settings, and has the agent deploy the certificate."""

from __future__ import annotations

import os
import pwd
import stat
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import starmap
from pathlib import Path

import attrs
import trio

from acme_manager.agent.config.model import CertificateExport, TrustExport
from acme_manager.agent.config.services import LocalService, ServiceSettings, list_local_services
from acme_manager.agent.files.export_folder import (
    list_export_file_names,
    require_usable_export_folder,
)
from acme_manager.agent.files.formats import DEFAULT_JKS_PASSWORD
from acme_manager.agent.files.permissions import FileOwnership, read_file_permissions
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.installation.agent_service import (
    allow_writing,
    plan_sandbox_drop_in,
    read_unit_properties,
)
from acme_manager.agent.setup.installation.config_editor import ConfigEditor
from acme_manager.agent.setup.inventory.host import find_trusted_file
from acme_manager.agent.setup.inventory.old_files import fail_checks_of_old_files
from acme_manager.agent.setup.targets.dialogue import describe_setting, describe_steps
from acme_manager.agent.setup.targets.local_existing import PASSWORD_QUESTION, get_short_name
from acme_manager.agent.setup.targets.local_owners import read_key_owner, require_owner_matches_unit
from acme_manager.agent.setup.targets.local_questions import CONTAINER_ENGINES, ask_for_service
from acme_manager.agent.setup.targets.mail import (
    MAIL_TARGET_ID,
    describe_competing_services,
    find_competing_services,
    select_mail_programs,
)
from acme_manager.agent.setup.targets.model import TargetRequest, TargetResult
from acme_manager.agent.setup.transaction.interruption import Interruption
from acme_manager.agent.verification.probe import RELOAD_WAIT_SECONDS, TlsProbeResult
from acme_manager.common.errors import Conflict
from acme_manager.common.installation.host_commands import HostCommandFailed
from acme_manager.domain.targets.restart_hooks import correct_outdated_hook, read_hook_answers

START_WAIT_SECONDS = 60.0  # for a service that is configured, but starts slowly
_ANSWERED_SETTINGS = ("service", "format_password", "owner", "group", "post_cmd_run", "check")


@attrs.frozen(kw_only=True, eq=False, repr=False)
class LocalTargetPlan:
    """A new or changed service. `drop_in` is set if the sandbox of the agent's service has to allow the folder."""

    request: TargetRequest
    existing: LocalService | None
    settings: ServiceSettings
    wait_seconds: float
    drop_in: Path | None
    competitors: Mapping[str, LocalService]  # by mail program: the service that gives the program another certificate

    @property
    def key(self) -> str:
        """The service's key after the change."""
        return str(self.settings.folder) if isinstance(self.settings, CertificateExport) else self.settings.identity

    @property
    def summary(self) -> Sequence[str]:
        """The changes, and the lines that the service needs."""
        return [
            *self._describe_answers(),
            *self._describe_deployment(),
            *self.describe_service_settings(skipped_programs=self.competitors),
            *(describe_competing_services(self.competitors, self.request.enrollment) if self._has_steps else ()),
        ]

    @property
    def own_files(self) -> Sequence[Path]:
        """The drop-in, if any. The exported files outlast an undo, because the service may need them to start."""
        return [self.drop_in] if self.drop_in else []

    def apply(self, interruption: Interruption) -> TargetResult:
        """Save the settings, and have the agent write the files, reload the service and verify the service."""
        if self.drop_in:
            allow_writing(self.drop_in, Path(self.key))
        interruption.check()
        self._save_settings()
        result = deploy_and_verify(
            self.request.host, self.key, self.settings, self.wait_seconds, force_hook=self._tests_hook
        )
        if self.existing is None or self.existing.key == self.key:
            return result
        warning = (
            f"\nThe move is not verified, because a handshake can't tell which folder the service reads. The files in "
            f"{self.existing.key} are no longer renewed: point the service to {self.key}, and reload the service."
        )
        return attrs.evolve(result, lines=[*result.lines, warning])

    def render_config(self) -> str:
        """Return the agent's configuration with the new settings. Raises Conflict."""
        identity = self.request.entry.identity
        existing = self.existing
        editor = ConfigEditor.load(self.request.host.places, identity)
        if existing and existing.identity == identity:
            editor.update(editor.locate_service(existing), _serialize(existing.settings), _serialize(self.settings))
            return editor.text
        if existing:
            editor.remove_item(editor.locate_service(existing))
        editor.append_item((*editor.locate_entry(identity), "exports"), _serialize(self.settings))
        return editor.text

    @property
    def _tests_hook(self) -> bool:
        """Whether the hook runs even if no file changes. Correcting an outdated hook is no reason for a restart."""
        if self.request.is_install or self.existing is None:
            return True
        return self.settings.post_cmd_run not in {self.existing.hook, correct_outdated_hook(self.existing.hook)}

    @property
    def _has_steps(self) -> bool:
        """Whether the service's own configuration may have to change."""
        return self.request.is_install or self.request.dialogue.has_changed("folder", PASSWORD_QUESTION)

    def _save_settings(self) -> None:
        path = self.request.host.places.config
        if self.settings.format_password not in {"", DEFAULT_JKS_PASSWORD}:
            path.chmod(stat.S_IMODE(path.stat().st_mode) & ~stat.S_IRWXO)
        self.request.host.places.write_config(self.render_config())

    def _describe_answers(self) -> Iterator[str]:
        if self.existing:
            yield f"The service {self.existing.name} will have these settings (* marks a change):"
            yield describe_setting("certificate", self.existing.identity, self.request.entry.identity)
            yield from self.request.dialogue.describe_answers()
            previous = self.existing.settings
            if previous.owner and not self.settings.owner:
                yield "The existing files keep their owner. To take that user's access away, pass --owner=root."
            if self.existing.export and previous.group and not self.settings.group:
                yield f"The group {previous.group} loses its access to the key."

    def _describe_deployment(self) -> Iterator[str]:
        settings = self.settings
        if isinstance(settings, CertificateExport):
            owner = settings.owner or FileOwnership.parse(read_key_owner(settings)).owner or "root"
            yield f"The agent will keep these files up to date, with the owner {owner}:"
            for name in list_export_file_names(settings):
                yield f"  {settings.folder / name}"
        if settings.post_cmd_run:
            occasion = "Now and after each renewal" if self._tests_hook else "Whenever the files change"
            yield f"{occasion}, the agent runs: {settings.post_cmd_run}"
        if settings.check:
            yield f"This command then waits up to {self.wait_seconds:g} s for the certificate at: {settings.check}"
        if self.drop_in:
            yield f"{self.drop_in} will let the agent's sandboxed service write the folder."

    def describe_service_settings(self, *, skipped_programs: Collection[str]) -> Iterator[str]:
        """Yield the lines that the user has to add to the service's configuration."""
        dialogue = self.request.dialogue
        if PASSWORD_QUESTION in dialogue.current and dialogue.has_changed(PASSWORD_QUESTION):
            yield "Put the new password into the service's configuration first, or the service can't open the keystore."
        if not self._has_steps:
            return
        values = dict(dialogue.answers)
        if self.settings.format_password != DEFAULT_JKS_PASSWORD:
            values[PASSWORD_QUESTION] = "YOUR_PASSWORD"
        programs = set(select_mail_programs(self.settings)).difference(skipped_programs)
        steps = [step for step in self.request.target.steps if not step.program or step.program in programs]
        yield from describe_steps(steps, values)


def deploy_and_verify(
    host: HostEnroller, key: str, settings: ServiceSettings, wait_seconds: float, *, force_hook: bool
) -> TargetResult:
    """Have the agent write a configured service's files, reload the service and verify the service."""
    runner = host.create_agent_runner()
    run = trio.run(partial(runner.deploy_service, key, wait_seconds, force_hook=force_hook))
    outcome = run.services[key]
    checks = outcome.checks
    if isinstance(settings, CertificateExport):
        checks = fail_checks_of_old_files(host.places, settings.folder, checks)
    is_complete = not outcome.error and all(check.ok and not check.lacks_chain for check in checks.values())
    lines = [f"  Its files are in {key}."] if isinstance(settings, CertificateExport) else []
    if outcome.error:
        lines.append(f"  The deployment failed: {outcome.error}")
    elif settings.check:
        lines += starmap(_describe_probe, checks.items())
    else:
        lines.append("  No service was verified, because --check has no address.")
    unit = read_hook_answers("java", settings.post_cmd_run).get("service")
    if unit and _has_unit_failed(unit):
        is_complete = False
        lines.append(f"  {unit} has failed, and the hook starts no stopped service: run `sudo systemctl start {unit}`.")
    if outcome.error:
        lines.append("Fix the cause of that error. If the service is not running, configure and start the service.")
    elif not is_complete:
        lines.append("Configure the service to use these files. Reload or start the service, or check its log.")
    elif run.problems:
        lines += ["\nThe agent also reported these problems on this host:", *run.problems]
    return TargetResult(lines=lines, is_complete=is_complete)


def plan_local_target(request: TargetRequest) -> LocalTargetPlan:
    """Ask the target's questions, and check the answers against this host. Raises AcmeManagerError and OSError."""
    places = request.host.places
    config = places.load_config(pull_only=True)
    services = list_local_services(config)
    existing, settings = ask_for_service(request, services)
    if settings.post_cmd_run:
        places.require_commands_enabled()
    if existing and existing.identity != request.entry.identity and not request.replaces_certificate:
        raise Conflict(
            f"the service {existing.name} has the certificate '{existing.identity}' in {existing.key}. To switch that "
            "service to this certificate, add --replace. For another service, choose another --folder"
        )
    if existing and request.dialogue.has_changed("name"):
        name = request.dialogue.answers["name"]
        other_names = {get_short_name(other) for other in services if other != existing and not other.is_source_only}
        if name in other_names or name in config.destinations:
            raise Conflict(f"this host already has a service or destination '{name}': choose another --name")
    _require_no_switch_to_staging(request, existing)
    drop_in = None
    wait_seconds = START_WAIT_SECONDS
    if isinstance(settings, CertificateExport):
        require_free_folder(settings.folder, places, existing.key if existing else "")
        require_usable_export_folder(settings)
        if "service" in request.dialogue.answers and request.dialogue.has_changed("service", "owner"):
            require_owner_matches_unit(settings, request.dialogue.answers["service"])
        if request.dialogue.has_changed("folder", "owner"):
            controls_container = any(engine in settings.post_cmd_run for engine in CONTAINER_ENGINES)
            _require_owner_access(settings, is_mounted=controls_container or "container" in request.dialogue.answers)
        drop_in = plan_sandbox_drop_in(places, settings.folder)
        if not (existing or settings.folder.exists()):  # so the service can't be configured yet
            wait_seconds = RELOAD_WAIT_SECONDS
    others = [other for other in services if other != existing and other.identity != request.entry.identity]
    plan = LocalTargetPlan(
        request=request,
        existing=existing,
        settings=settings,
        wait_seconds=wait_seconds,
        drop_in=drop_in,
        competitors=find_competing_services(settings, others) if request.target.id == MAIL_TARGET_ID else {},
    )
    plan.render_config()  # fails if the file's YAML style prevents the edit
    return plan


def _require_no_switch_to_staging(request: TargetRequest, existing: LocalService | None) -> None:
    if not request.enrollment.staging or (existing and existing.identity == request.entry.identity):
        return
    own_files = [Path(existing.key, "fullchain.pem")] if existing else []
    trusted_file = find_trusted_file(request.host.places, request.enrollment.names, own_files)
    if trusted_file:
        raise Conflict(
            f"the certificate is from a staging CA, and would replace the trusted certificate {trusted_file}: "
            "switch the certificate to a production issuer, and run the install command again"
        )


def _has_unit_failed(unit: str) -> bool:
    with suppress(HostCommandFailed):
        return read_unit_properties(unit, "ActiveState").get("ActiveState") == "failed"
    return False


def require_free_folder(folder: Path, places: AgentInstallation, own_key: str) -> None:
    """Raise Conflict if a folder belongs to the agent, or to a service other than the service with `own_key`."""
    if folder.is_relative_to(places.get_certificate_dir()):
        raise Conflict(f"{folder} is in the agent's own certificate_dir: choose another --folder")
    config = places.load_config(pull_only=True)
    services: list[LocalService | TrustExport] = [*list_local_services(config), *config.trust_exports]
    for other in services:
        if other.key == str(folder) and other.key != own_key:
            raise Conflict(f"{folder} has the files of the service {other.name}: choose another --folder")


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
            raise Conflict(f"the user {export.owner} can't enter {folder}: allow that, or choose another --folder")


def _serialize(settings: ServiceSettings) -> Mapping[str, object]:
    """Return the settings that the answers decide, as the configuration spells them. Empty settings are left out."""
    values = {
        "folder": str(settings.folder) if isinstance(settings, CertificateExport) else "",
        "formats": list(map(str, settings.formats)),
        **{name: getattr(settings, name) for name in _ANSWERED_SETTINGS},
    }
    return {name: value for name, value in values.items() if value}


def _describe_probe(address: str, result: TlsProbeResult) -> str:
    if result.ok:
        status = "served"
    elif result.unverified:
        status = "not verified"
    else:
        status = "not served"
    return f"  {address}: {status}: {result.message}" if result.message else f"  {address}: {status}"

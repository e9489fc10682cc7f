"""Sets up the catalogue's targets for the services of a migrated certificate that are not web sites."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import count

from acme_manager.agent.config.services import list_local_services
from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.setup.apply.services import apply_target_plan
from acme_manager.agent.setup.enrollment.enrolled_entry import EntryChooser
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.installation.service_lookup import SERVICE_COMMAND
from acme_manager.agent.setup.inventory.host import take_inventory
from acme_manager.agent.setup.inventory.model import Candidate, FileUser
from acme_manager.agent.setup.journal.recording import CommandRecorder
from acme_manager.agent.setup.targets.dialogue import TargetDialogue
from acme_manager.agent.setup.targets.local import LocalTargetPlan, plan_local_target
from acme_manager.agent.setup.targets.mail import MAIL_TARGET_ID
from acme_manager.agent.setup.targets.model import TargetRequest, TargetResult
from acme_manager.agent.setup.transaction.interruption import Interruption
from acme_manager.common.cli.prompts import SettingPrompter
from acme_manager.domain.targets.catalogue import require_target

_FILES = "files"  # also for containers, whose own target would restart them before they mount the new folder
_EXPORTS_FOLDER = "etc/ssl/acme-manager"
_UNIT_FILE = re.compile(r"/(?P<name>[^/@]+)(?:@[^/]*)?\.service(?:\.d/[^/]+)?$")
_SINGLE_MAIL_SERVICE_ANSWERS = {
    "postfix": {"reload-command": "postfix reload", "check": "localhost:25/smtp"},
    "dovecot": {"reload-command": "doveadm reload", "check": "localhost:993"},
}


def set_up_services(
    host: HostEnroller,
    candidate: Candidate,
    enrollment: HostEnrollment,
    recorder: CommandRecorder,
    interruption: Interruption,
) -> TargetResult:
    """Export the certificate for each service, and return what the user still has to do. Raises AcmeManagerError."""
    lines = list[str]()
    notes = list[str]()
    is_complete = True
    for name, users in _group_users(candidate).items():
        plan = _plan_service(host, enrollment, name, users)
        with recorder.recording_files(plan.own_files):
            result = apply_target_plan(plan, host.places, interruption)
        lines += [f"{name}:", *result.lines]
        remaining = take_inventory(host.places).candidates
        shared_programs = _list_shared_mail_programs(candidate, remaining, plan)
        if name == MAIL_TARGET_ID:
            # Dovecot can serve the new certificate, and still need the old files to start.
            manual_programs = {"dovecot"} if result.is_complete else {"dovecot", *shared_programs}
            manual_users = [user for user in users if user.service in manual_programs]
        else:
            manual_users = list(users)
        steps = list(_list_point_steps(candidate, remaining, manual_users, plan))
        if not (name == MAIL_TARGET_ID and result.is_complete):
            steps += _list_hook_steps(plan)
        if steps or not result.is_complete:
            notes += plan.describe_service_settings(skipped_programs=shared_programs)
            lines += steps
            is_complete = False
    return TargetResult(lines=lines, notes=notes, is_complete=is_complete)


def _group_users(candidate: Candidate) -> Mapping[str, Sequence[FileUser]]:
    """Return the users that share an export, by the name of its folder. A certificate without users gets files."""
    groups: dict[str, list[FileUser]] = {}
    users = [user for user in candidate.users if user.target]
    services = {user.service for user in users}
    for user in users:
        unit = _get_unit_name(user)
        service = unit if unit in services else user.service  # a unit file and its process are one service
        name = MAIL_TARGET_ID if user.target == MAIL_TARGET_ID else re.sub(r"[^\w-]", "_", service)
        groups.setdefault(name, []).append(user)
    return groups or {_FILES: []}


def _get_unit_name(user: FileUser) -> str:
    """Return `app` for a user in app.service, in app@.service or in a drop-in of these; empty for other users."""
    match = _UNIT_FILE.search(user.location)
    return match["name"] if match else ""


def _plan_service(
    host: HostEnroller, enrollment: HostEnrollment, name: str, users: Sequence[FileUser]
) -> LocalTargetPlan:
    """Plan a new export, or the export of an earlier run with the settings that it has now."""
    entry = EntryChooser(host.places).choose(enrollment)
    services = list_local_services(host.places.load_config(pull_only=True))
    identities = {service.key: service.identity for service in services}
    first_folder = str(host.places.path.absolute() / _EXPORTS_FOLDER / name)
    folders = (first_folder if number == 1 else f"{first_folder}-{number}" for number in count(1))
    folder = next(folder for folder in folders if identities.get(folder, entry.identity) == entry.identity)
    answers = {"folder": folder}
    if folder not in identities and len({user.service for user in users}) == 1:
        answers |= _SINGLE_MAIL_SERVICE_ANSWERS.get(users[0].service, {})
    target = require_target(MAIL_TARGET_ID if name == MAIL_TARGET_ID else _FILES)
    dialogue = TargetDialogue(target=target, prompter=SettingPrompter(), flag_values=answers, asks_questions=False)
    return plan_local_target(
        TargetRequest(target=target, dialogue=dialogue, host=host, enrollment=enrollment, entry=entry)
    )


def _list_shared_mail_programs(
    candidate: Candidate, remaining: Sequence[Candidate], plan: LocalTargetPlan
) -> Collection[str]:
    """Return the mail programs that also serve another certificate, which the catalogue's lines would displace."""
    users = (user for other in remaining if set(other.names) != set(candidate.names) for user in other.users)
    return {*plan.competitors, *(user.service for user in users if user.target == MAIL_TARGET_ID)}


def _list_point_steps(
    candidate: Candidate, remaining: Sequence[Candidate], users: Sequence[FileUser], plan: LocalTargetPlan
) -> Iterator[str]:
    """Yield a step for each of these users that still reads the old certificate's files."""
    unswitched = [other for other in remaining if set(other.names) & set(candidate.names)]
    unswitched_users = [user for user in users if any(user in other.users for other in unswitched)]
    units = set(map(_get_unit_name, unswitched_users))
    for user in unswitched_users:
        step = f"Point {user} to fullchain.pem and privkey.pem in {plan.key}."
        if _get_unit_name(user):
            yield f"{step} Then run `systemctl daemon-reload`, and restart the service."
        elif user.location.startswith("/") or user.service not in units:  # else the unit file sets the arguments
            yield step


def _list_hook_steps(plan: LocalTargetPlan) -> Iterator[str]:
    """Yield the steps that give a service a hook, if it has none."""
    if not plan.settings.post_cmd_run:
        yield "Set the command that reloads the service after a renewal, and the user who reads the files:"
        yield f"    {SERVICE_COMMAND} update {plan.key} --reload-command='COMMAND' --owner=USER"
        yield "If nothing needs a reload, use the command `true`."

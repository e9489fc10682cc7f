"""Plans and performs the setup of a destination. The login is stored only after a delivery has succeeded."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from http.client import HTTPS_PORT
from pathlib import Path
from urllib.parse import urlsplit

import attrs
import trio
from msgspec.structs import replace

from acme_manager.agent.config.destination_checks import find_catalogue_entry
from acme_manager.agent.config.model import AgentConfig, Destination
from acme_manager.agent.context import RunContext
from acme_manager.agent.destinations.program import PROGRAMS_NEEDING_LIBRARIES, DestinationProgramFailed
from acme_manager.agent.destinations.results import DestinationStatus
from acme_manager.agent.destinations.targets import get_target
from acme_manager.agent.setup.agent_files import AgentInstallation
from acme_manager.agent.setup.enroller import HostEnroller, UnfinishedSetup
from acme_manager.agent.setup.targets.model import TargetRequest, TargetResult
from acme_manager.agent.setup.targets.remote.answers import ask_for_variables, read_extra_variables
from acme_manager.agent.setup.targets.remote.authentication import (
    SSH_PORT,
    confirm_device_certificate,
    confirm_host_key,
)
from acme_manager.agent.setup.targets.remote.draft import (
    KNOWN_HOSTS_VARIABLE,
    DestinationDraft,
    choose_destination_name,
    require_no_other_certificate,
)
from acme_manager.agent.setup.targets.remote.trial import preview_delivery, require_prerequisites
from acme_manager.agent.setup.transaction.interruption import Interruption
from acme_manager.agent.state.matching import complete_install_entries
from acme_manager.agent.state.state_file import open_state_file
from acme_manager.common.cli.prompts import is_secret_variable
from acme_manager.common.config.writing import write_config_file_atomically
from acme_manager.common.errors import Conflict, make_flag_error
from acme_manager.common.util.files import read_text_file
from acme_manager.domain.targets.destination_questions import CHECK, FINGERPRINT, NAME, VARIABLES
from acme_manager.domain.targets.model import ACMESH_HOOK_VARIABLE, fill_template
from acme_manager.domain.times import parse_prometheus_duration

_SDK_PROGRAM_FOLDER = "opt/acme-manager-sdk/bin"  # the programs' advice for a missing library creates this folder
_SYSTEM_KNOWN_HOSTS_FILES = ("root/.ssh/known_hosts", "etc/ssh/ssh_known_hosts")
_PIN_VARIABLE = "TLS_PINNED_KEY"


@attrs.frozen(kw_only=True, eq=False, repr=False)
class DestinationPlan:
    """Adds one destination to the entry `identity`, or replaces the destination of the same name."""

    host: HostEnroller
    identity: str
    draft: DestinationDraft
    summary: Sequence[str]

    @property
    def own_files(self) -> Sequence[Path]:
        """The files with the login and the host key."""
        return list(self.draft.list_files(self.host.places.destination_logins))

    def apply(self, interruption: Interruption) -> TargetResult:
        """Deliver, verify, and store the destination. Raises AcmeManagerError and OSError.

        Once the other system has the certificate, the destination is stored in any case, so that renewals follow.
        """
        places = self.host.places
        config = self.draft.add_to_config(read_text_file(places.config), self.identity, places.destination_logins)
        interruption.check()
        with self.draft.open_for_trial() as destination:
            try:
                status, program_state = trio.run(self._deliver, destination)
            except DestinationProgramFailed as error:
                raise Conflict(
                    f"the delivery to {destination.name} failed: {error}\nThe destination and its login were not saved."
                ) from None
        self.draft.write_files(places.destination_logins)
        write_config_file_atomically(places.config, config.encode())
        setup = UnfinishedSetup.load(places)  # a retry with other answers has to replace this destination
        replace(setup, answers={**setup.answers, NAME.flag: destination.name}).save(places)
        self.host.run_agent_once()  # reports the destination to the server
        result = _describe_result(status)
        return attrs.evolve(result, lines=[*result.lines, *_describe_next_step(destination, program_state)])

    async def _deliver(self, destination: Destination) -> tuple[DestinationStatus, object]:
        """Return the result of a delivery, and the state that the destination's program has saved."""
        runner = self.host.create_agent_runner()
        config = runner.load_config().config
        state_file = await open_state_file(config.common)
        async with runner.open_server_client(config.common) as server_client:
            config = complete_install_entries(config, state_file.entries, {})
            context = RunContext(config, server_client, state_file, runner.metrics, runner.clock)
            configured = config.certificates_by_identity[self.identity]
            status = await runner.create_delivery_pass(context).deliver_to_new_destination(configured, destination)
            return status, get_target(context.state, destination, configured).program_state


def plan_destination(request: TargetRequest) -> DestinationPlan:
    """Ask for the address and the login, authenticate the other system, and test the login. Raises AcmeManagerError."""
    config = request.host.places.load_config(pull_only=True)
    draft = _authenticate_system(request, _ask_for_destination(request, config))
    with draft.open_for_trial() as destination:
        preview = trio.run(preview_delivery, request, config, destination)
    summary = [preview, *_describe_plan(request, config, draft)]
    return DestinationPlan(host=request.host, identity=request.entry.identity, draft=draft, summary=summary)


def _ask_for_destination(request: TargetRequest, config: AgentConfig) -> DestinationDraft:
    target = request.target
    identity = request.entry.identity
    extra_variables = read_extra_variables(request.dialogue)
    env = {**_build_program_variables(request), **extra_variables}
    destination = Destination(name=target.id, program=target.program, env=env)
    trio.run(require_prerequisites, destination)

    variables = ask_for_variables(request.dialogue)
    for name in extra_variables.keys() & variables.keys():
        if extra_variables[name] != variables[name]:
            raise make_flag_error(f"-{VARIABLES.flag}", f"sets {name}, which the setup sets itself: remove that line")
    answers = request.dialogue.answers
    apply_within = target.apply_within if answers[CHECK.name] else ""
    destination = attrs.evolve(
        destination,
        env={**env, **variables},
        check=answers[CHECK.name],
        apply_within=parse_prometheus_duration(apply_within) if apply_within else 0.0,
    )
    suggestion = f"{target.id}-{answers.get('address', request.enrollment.names[0])}"
    name = answers[NAME.name] or choose_destination_name(config, identity, destination, suggestion)
    destination = attrs.evolve(destination, name=name)
    require_no_other_certificate(config, identity, destination)
    secret_variables = target.secret_variables.union(filter(is_secret_variable, extra_variables))
    return DestinationDraft(destination=destination, secret_variables=secret_variables, apply_within=apply_within)


def _build_program_variables(request: TargetRequest) -> Mapping[str, str]:
    """Return the variables that depend on no answer."""
    target = request.target
    sdk_folder = request.host.places.path.absolute() / _SDK_PROGRAM_FOLDER
    if target.acmesh_hook:
        return {ACMESH_HOOK_VARIABLE: target.acmesh_hook}
    if target.program in PROGRAMS_NEEDING_LIBRARIES and sdk_folder.is_dir():
        return {"PATH": f"{sdk_folder}:/usr/local/bin:/usr/bin:/bin"}
    return {}


def _authenticate_system(request: TargetRequest, draft: DestinationDraft) -> DestinationDraft:
    """Return the draft with the confirmed key of the server that gets the login."""
    dialogue = request.dialogue
    url = urlsplit(fill_template(request.target.login_url, dialogue.answers))
    host = url.hostname or ""
    if url.scheme == "ssh" and KNOWN_HOSTS_VARIABLE not in draft.destination.env:
        files = _list_known_hosts_files(request.host.places)
        return attrs.evolve(draft, known_hosts=confirm_host_key(dialogue, host, url.port or SSH_PORT, files))
    if url.scheme == "https" and _PIN_VARIABLE not in draft.destination.env:
        pin = confirm_device_certificate(dialogue, host, url.port or HTTPS_PORT)
        env = {**draft.destination.env, _PIN_VARIABLE: pin}
        return attrs.evolve(draft, destination=attrs.evolve(draft.destination, env=env))
    if dialogue.answers.get(FINGERPRINT.name):
        message = f"has no effect with an http:// URL, {KNOWN_HOSTS_VARIABLE} or {_PIN_VARIABLE}: remove the flag"
        raise make_flag_error(f"-{FINGERPRINT.flag}", message)
    return draft


def _list_known_hosts_files(places: AgentInstallation) -> Sequence[Path]:
    system_files = [places.path / file for file in _SYSTEM_KNOWN_HOSTS_FILES]
    return [*system_files, *places.destination_logins.glob(f"*.{KNOWN_HOSTS_VARIABLE}")]


def _describe_plan(request: TargetRequest, config: AgentConfig, draft: DestinationDraft) -> Sequence[str]:
    places = request.host.places
    target = request.target
    answers = request.dialogue.answers
    name = draft.destination.name
    action = "replaces" if name in config.destinations else "adds"
    lines = [f"The setup delivers the certificate and its key, and {action} the destination {name} in {places.config}."]
    if draft.list_files(places.destination_logins):
        lines.append(f"The login stays on this host, in {places.destination_logins}.")
    local_files = [answers[question.name] for question in target.questions if question.local_file]
    lines += [f"Keep {file}, because each renewal needs that file." for file in local_files if file]
    if target.limitations:
        lines.append(f"Limits of this target: {target.limitations}.")
    return [*lines, *target.warnings]


def _describe_next_step(destination: Destination, program_state: object) -> Sequence[str]:
    target = find_catalogue_entry(destination)
    if target and target.next_step and isinstance(program_state, Mapping):
        return [fill_template(target.next_step, program_state)]
    return []


def _describe_result(status: DestinationStatus) -> TargetResult:
    destination = status.destination
    if status.delivery.verified and not status.delivery.chain_problem:
        proof = f"served at {destination.check}" if destination.check else "read back"
        lines = [f"{destination.name}: delivered, and {proof}."]
        if not destination.check:
            lines.append("No service was verified, because -check has no address.")
        return TargetResult(lines=lines, is_complete=True)
    lines = [f"{destination.name}: {status.status_text}", "The destination is saved, and gets each renewal."]
    return TargetResult(lines=lines, is_complete=status.is_pending)

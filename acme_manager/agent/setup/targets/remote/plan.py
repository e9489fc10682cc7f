"""Plans and performs the setup of a destination. The login is stored only after a delivery has succeeded."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from http.client import HTTPS_PORT
from pathlib import Path
from urllib.parse import urlsplit

import attrs
import trio

from acme_manager.agent.config.destination_checks import find_catalogue_entry
from acme_manager.agent.config.model import AgentConfig, Destination, InstallEntry
from acme_manager.agent.context import RunContext
from acme_manager.agent.destinations.program import DestinationProgramFailed, file_changed_at
from acme_manager.agent.destinations.results import DestinationStatus
from acme_manager.agent.destinations.targets import get_target
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.installation.config_editor import ConfigEditor
from acme_manager.agent.setup.targets.dialogue import describe_setting
from acme_manager.agent.setup.targets.model import TargetRequest, TargetResult
from acme_manager.agent.setup.targets.remote.authentication import (
    SSH_PORT,
    confirm_device_certificate,
    confirm_host_key,
)
from acme_manager.agent.setup.targets.remote.draft import (
    KNOWN_HOSTS_VARIABLE,
    DestinationDraft,
    require_free_slot,
)
from acme_manager.agent.setup.targets.remote.existing import list_delivered_entries
from acme_manager.agent.setup.targets.remote.moves import move_target
from acme_manager.agent.setup.targets.remote.questions import ask_for_destination
from acme_manager.agent.setup.targets.remote.trial import preview_delivery
from acme_manager.agent.setup.transaction.interruption import Interruption
from acme_manager.agent.state.matching import complete_install_entries
from acme_manager.agent.state.state_file import open_state_file
from acme_manager.common.errors import Conflict, make_flag_error
from acme_manager.domain.targets.destination_questions import FINGERPRINT
from acme_manager.domain.targets.model import fill_template, list_placeholders

_SYSTEM_KNOWN_HOSTS_FILES = ("root/.ssh/known_hosts", "etc/ssh/ssh_known_hosts")
_PIN_VARIABLE = "TLS_PINNED_KEY"


@attrs.frozen(kw_only=True, eq=False, repr=False)
class DestinationPlan:
    """Adds a destination to the entry `identity`, or changes a destination of the entry `previous_identity`."""

    host: HostEnroller
    identity: str
    previous_identity: str
    draft: DestinationDraft
    obsolete_files: Collection[Path]
    delivers: bool
    summary: Sequence[str]

    @property
    def key(self) -> str:
        """The destination's name."""
        return self.draft.destination.name

    @property
    def own_files(self) -> Sequence[Path]:
        """The files with the login and the host key."""
        return [*self.draft.list_files(self.host.places.destination_logins), *self.obsolete_files]

    def apply(self, interruption: Interruption) -> TargetResult:
        """Deliver, verify, and store the destination. Raises AcmeManagerError and OSError.

        Once the other system has the certificate, the destination is stored in any case, so that renewals follow.
        """
        places = self.host.places
        editor = ConfigEditor.load(places, self.identity)
        if self.previous_identity != self.identity:
            editor.detach_destination(self.previous_identity, self.key)
        self.draft.add_to_config(editor, self.identity, places.destination_logins)
        interruption.check()
        with self.draft.open_for_trial() as destination:
            result = trio.run(self._deploy, destination)
        self.draft.write_files(places.destination_logins)
        places.write_config(editor.text)
        if self.delivers:
            trio.run(self._record_saved_config)
        for file in self.obsolete_files:
            file.unlink(missing_ok=True)
        self.host.run_agent_once()  # reports the destination to the server
        return result

    async def _record_saved_config(self) -> None:
        """Keep the agent from taking the saved settings for a change, which would repeat the delivery at once."""
        places = self.host.places
        saved_at = file_changed_at(places.config)
        state_file = await open_state_file(places.load_config(pull_only=True).common)
        with suppress(OSError):  # a second delivery is better than a destination without renewals
            await state_file.apply_change(lambda state: state.with_saved_destination(self.key, self.identity, saved_at))

    async def _deploy(self, destination: Destination) -> TargetResult:
        runner = self.host.create_agent_runner()
        config = runner.load_config().config
        if self.identity not in config.certificates_by_identity:  # --client.pull-only needs no entry
            config = attrs.evolve(config, certificates=(*config.certificates, InstallEntry(install=self.identity)))
        state_file = await open_state_file(config.common)
        async with runner.open_server_client(config.common) as server_client:
            config = complete_install_entries(config, state_file.entries, {})
            context = RunContext(config, server_client, state_file, runner.metrics, runner.clock)
            configured = config.certificates_by_identity[self.identity]
            delivery_pass = runner.create_delivery_pass(context)
            if not self.delivers:
                return _describe_result(await delivery_pass.verify_without_delivery(configured, destination))
            await state_file.apply_change(partial(move_target, self.key, self.previous_identity, self.identity))
            try:
                status = await delivery_pass.deliver_to_new_destination(configured, destination)
            except DestinationProgramFailed as error:
                failure = f"the delivery to {destination.name} failed: {error}"
            else:
                result = _describe_result(status)
                program_state = get_target(context.state, destination, configured).program_state
                return attrs.evolve(result, lines=[*result.lines, *_describe_next_step(destination, program_state)])
            await state_file.apply_change(partial(move_target, self.key, self.identity, self.previous_identity))
        subject = "The new settings" if self.draft.existing else "The destination and its login"
        raise Conflict(f"{failure}\n{subject} were not saved.")


def plan_destination(request: TargetRequest) -> DestinationPlan:
    """Ask for the address and the login, authenticate the other system, and test the login. Raises AcmeManagerError."""
    places = request.host.places
    identity = request.entry.identity
    config = places.load_config(pull_only=True)
    draft = ask_for_destination(request, config)
    previous_identity = _find_previous_identity(request, config, draft.destination.name)
    require_free_slot(config, identity, draft.destination)
    summary = list(_describe_answers(request, draft, previous_identity))
    delivers = _needs_delivery(request, draft)
    if delivers:
        state = trio.run(partial(open_state_file, config.common, read_only=True)).state
        recorded = state.targets.get(draft.destination.name, {}).get(previous_identity) if draft.existing else None
        draft = _authenticate_system(request, draft, recorded.key_pins if recorded else ())
        with draft.open_for_trial() as destination:
            summary.append(trio.run(preview_delivery, request, config, destination, recorded))
        summary += _describe_plan(request, config, draft)
    else:
        summary.append("The agent delivers again only if the check does not show the certificate.")
        summary += request.target.warnings
    return DestinationPlan(
        host=request.host,
        identity=identity,
        previous_identity=previous_identity,
        draft=draft,
        obsolete_files=draft.list_obsolete_files(config, places.destination_logins),
        delivers=delivers,
        summary=summary,
    )


def _find_previous_identity(request: TargetRequest, config: AgentConfig, name: str) -> str:
    """Return the certificate that a destination gives up, or else the requested certificate. Raises Conflict."""
    identity = request.entry.identity
    identities = [entry.identity for entry in list_delivered_entries(config, name)]
    if identity in identities:
        return identity
    if any(entry.device_key for entry in config.certificates if entry.identity in {identity, *identities}):
        raise Conflict(f"{name} can't get {identity}, because a certificate with 'device_key' belongs to one device")
    if len(identities) > 1:
        raise Conflict(
            f"the destination '{name}' gets several certificates: choose them with 'destinations' in the entries of "
            f"{request.host.places.config}"
        )
    if identities and not request.replaces_certificate:
        raise Conflict(
            f"the destination '{name}' already delivers {identities[0]}, so the certificates would overwrite each "
            "other. To switch the destination to this certificate, add --replace. Or choose another place and --name"
        )
    return identities[0] if identities else identity


def _needs_delivery(request: TargetRequest, draft: DestinationDraft) -> bool:
    """Return False if at most the check changes. A delivery may restart the other system."""
    if request.is_install or request.replaces_certificate or request.dialogue.answers.get(FINGERPRINT.name):
        return True
    return draft.existing is None or draft.existing.env != draft.destination.env


def _authenticate_system(
    request: TargetRequest, draft: DestinationDraft, delivered_pins: Sequence[str]
) -> DestinationDraft:
    """Return the draft with the confirmed key of the server that gets the login.

    Trust that the user has configured, with --variables or in a manually written destination, stays as it is.
    """
    dialogue = request.dialogue
    places = request.host.places
    url = urlsplit(fill_template(request.target.login_url, dialogue.answers))
    host = url.hostname or ""
    env = draft.destination.env
    fingerprint = dialogue.answers.get(FINGERPRINT.name)
    needs_key = bool(fingerprint) or dialogue.has_changed(*list_placeholders(request.target.login_url))
    known_hosts = env.get(KNOWN_HOSTS_VARIABLE, "")
    has_stored_host_key = Path(known_hosts).parent == places.destination_logins.absolute()
    if url.scheme == "ssh" and (has_stored_host_key or (needs_key and not known_hosts)):
        files = _list_known_hosts_files(places)
        return attrs.evolve(draft, known_hosts=confirm_host_key(dialogue, host, url.port or SSH_PORT, files))
    pin = env.get(_PIN_VARIABLE, "")
    has_stored_pin = draft.existing is not None and pin == draft.existing.env.get(_PIN_VARIABLE)
    if url.scheme == "https" and (has_stored_pin or (needs_key and not pin)):
        served_pin = confirm_device_certificate(dialogue, host, url.port or HTTPS_PORT, [pin, *delivered_pins])
        return attrs.evolve(draft, destination=attrs.evolve(draft.destination, env={**env, _PIN_VARIABLE: served_pin}))
    if fingerprint:
        message = f"has no effect with an http:// URL, {KNOWN_HOSTS_VARIABLE} or {_PIN_VARIABLE}: remove the flag"
        raise make_flag_error(f"--{FINGERPRINT.flag}", message)
    return draft


def _describe_answers(request: TargetRequest, draft: DestinationDraft, previous_identity: str) -> Iterator[str]:
    if draft.existing is None:
        return
    dialogue = request.dialogue
    yield f"The destination {draft.existing.name} will have these settings (* marks a change):"
    yield describe_setting("certificate", previous_identity, request.entry.identity)
    yield from dialogue.describe_answers()
    for name, value in draft.destination.env.items():
        old_value = draft.existing.env.get(name, "")
        if value != old_value and not dialogue.has_changed(*list_placeholders(request.target.env.get(name, ""))):
            yield describe_setting(name, old_value, value, is_secret=name in draft.secret_variables)


def _list_known_hosts_files(places: AgentInstallation) -> Sequence[Path]:
    system_files = [places.path / file for file in _SYSTEM_KNOWN_HOSTS_FILES]
    return [*system_files, *places.destination_logins.glob(f"*.{KNOWN_HOSTS_VARIABLE}")]


def _describe_plan(request: TargetRequest, config: AgentConfig, draft: DestinationDraft) -> Sequence[str]:
    places = request.host.places
    target = request.target
    answers = request.dialogue.answers
    name = draft.destination.name
    action = "changes" if name in config.destinations else "adds"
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
            lines.append("No service was verified, because --check has no address.")
        return TargetResult(lines=lines, is_complete=True)
    lines = [f"{destination.name}: {status.status_text}", "The destination is saved, and gets each renewal."]
    return TargetResult(lines=lines, is_complete=status.is_pending)

"""Turns automatic sync on and off. A change needs the journal's lock, and raises AcmeManagerError and OSError."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import msgspec

from acme_manager.agent.automatic_sync.reloads import forget_reloads
from acme_manager.agent.automatic_sync.settings import AUTOMATIC_SYNC_UNIT, AutomaticSyncSettings, get_settings_path
from acme_manager.agent.automatic_sync.state import AutomaticSyncState, get_state_path, load_state, save_state
from acme_manager.agent.host.agent_program import locate_agent_program
from acme_manager.agent.host.identity import get_reported_host_name
from acme_manager.agent.setup.automatic.older_sites import find_plain_site_names
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.installation.agent_service import read_unit_properties, start_agent_service
from acme_manager.agent.setup.left_out import list_left_out_names
from acme_manager.agent.setup.site_observation import record_site_history
from acme_manager.common.errors import AcmeManagerError, Conflict
from acme_manager.common.util.files import write_text_atomically
from acme_manager.domain.hosts.sites import SYNC_COMMAND
from acme_manager.domain.hosts.sync import SyncExamination, SyncExaminationParams

_CRON_FILE = "etc/cron.d/acme-manager-client-sync"
_CRON_SCHEDULE = "*/15 * * * *"
_NO_SYSTEMD_NOTE = (
    "This host has no systemd service, and so no relay with which it could prove a name for HTTP-01. For such a name, "
    f"forward the challenges to the server, and run `{SYNC_COMMAND} --propose NAME`."
)


def turn_on(places: AgentInstallation, settings: AutomaticSyncSettings) -> bool:
    """Store the settings, and resume the sites for which automatic sync has stopped. Return True for new settings."""
    if places.has_systemd_service:
        if read_unit_properties(AUTOMATIC_SYNC_UNIT, "LoadState").get("LoadState") != "loaded":
            raise Conflict(f"the systemd unit {AUTOMATIC_SYNC_UNIT} is missing or masked: install or unmask that unit")
    elif _get_cron_file(places).parent.is_dir():
        write_text_atomically(_get_cron_file(places), f"{_CRON_SCHEDULE} root {_format_cron_command()}\n")
        _get_cron_file(places).chmod(0o644)
    folder = places.get_certificate_dir()
    folder.mkdir(parents=True, exist_ok=True)
    path = get_settings_path(places.config)
    text = f"{msgspec.json.encode(settings).decode()}\n"
    is_new = not path.exists() or path.read_bytes() != text.encode()
    state = load_state(folder)
    older_site_names = find_plain_site_names(HostFacts(places)) if is_new else state.older_site_names
    save_state(folder, AutomaticSyncState(changes=state.changes, older_site_names=older_site_names))
    if is_new:
        write_text_atomically(path, text)
        _record_left_out_names(places)
    start_agent_service(places, restart=False)
    return is_new


def turn_off(places: AgentInstallation, folder: Path) -> bool:
    """Stop further runs, and return True if automatic sync was on. `folder` has the agent's certificates."""
    if not places.has_automatic_sync:
        return False
    get_settings_path(places.config).unlink()
    _get_cron_file(places).unlink(missing_ok=True)
    get_state_path(folder).unlink(missing_ok=True)
    forget_reloads(folder)
    _record_left_out_names(places)
    return True


def _record_left_out_names(places: AgentInstallation) -> None:
    """Tell the agent's reports which sites are left out, which depends on whether automatic sync is on."""
    facts = HostFacts(places)
    record_site_history(facts, list_left_out_names(facts))


def describe_automatic_sync(host: HostEnroller) -> Iterator[str]:
    """Yield when new sites get their certificates, and what a person still has to do for that."""
    yield f"Automatic sync is on. {_describe_trigger(host.places)}"
    with suppress(AcmeManagerError):  # the first run reports a server that does not answer
        if not host.send_sync_request("/examination", SyncExaminationParams(), SyncExamination).has_permission:
            yield (
                "This host lacks the permission to get certificates for its sites, so a person confirms each "
                f"certificate. To grant the permission, run `acme-manager host update {get_reported_host_name()} "
                "--allow-sync`."
            )


def _describe_trigger(places: AgentInstallation) -> str:
    if places.has_systemd_service:
        return "A new site or name gets its certificate after you reload the web server."
    if _get_cron_file(places).parent.is_dir():
        return f"{_NO_SYSTEMD_NOTE} cron starts a run every 15 minutes: see {_get_cron_file(places)}."
    return f"{_NO_SYSTEMD_NOTE} Add this line to root's crontab:\n{_CRON_SCHEDULE} {_format_cron_command()}"


def _get_cron_file(places: AgentInstallation) -> Path:
    return places.path / _CRON_FILE


def _format_cron_command() -> str:
    """Return the command of the cron line, which does nothing once the agent is uninstalled."""
    program = shlex.quote(str(locate_agent_program()))
    return f"[ ! -x {program} ] || {program} sync --automatic-run >/dev/null"

"""Plans the edits that give a web server's sites a certificate, and the certificate's entry for that web server."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from acme_manager.agent.config.model import AgentConfig
from acme_manager.agent.config.services import list_local_services
from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.setup.enrollment.enrolled_entry import EnrolledEntry
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.installation.config_editor import ConfigEditor
from acme_manager.agent.setup.installation.service_lookup import SERVICE_COMMAND, get_qualified_name
from acme_manager.agent.setup.sites.reload_hooks import build_reload_hook, find_reloaded_web_server, is_superseded_hook
from acme_manager.agent.setup.transaction.addresses import require_ports_available
from acme_manager.agent.setup.web_servers.change import WebServerConfigChange, WebServerDriver, WebServerRefused
from acme_manager.agent.setup.web_servers.key_types import (
    NewCertificate,
    SiteCertificate,
    format_key_algorithm_notes,
    get_key_algorithm,
)
from acme_manager.agent.setup.web_servers.narrow_plans import NarrowPlanner, create_narrow_planner
from acme_manager.agent.setup.web_servers.option_copies import add_option_copies
from acme_manager.agent.setup.web_servers.processes import require_main_file_in_use
from acme_manager.agent.setup.web_servers.readings import ConfigReadings
from acme_manager.agent.setup.web_servers.redirects import describe_missing_redirect, describe_planned_redirect
from acme_manager.agent.setup.web_servers.routing import REPLACE_ADVICE
from acme_manager.agent.site_changes.model import TlsAlias
from acme_manager.agent.verification.web_servers import WEB_SERVER_PROGRAMS
from acme_manager.agent.web_config.model import WebConfigUnreadable
from acme_manager.common.errors import AcmeManagerError, Conflict
from acme_manager.common.installation.host_commands import SYSTEMD_RUNTIME_DIR
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.hosts.service_snippets import NGINX
from acme_manager.domain.hosts.sync import HttpsResult
from acme_manager.domain.text.name_lists import format_truncated_name_list

_NO_HOOK_NOTICE = (
    "The agent will not reload {server} after a renewal: set post_cmd_run for the certificate in {config}."
)


class SwitchOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Which certificates a new certificate replaces. `NewCertificate` explains the fields."""

    replaces_exact: bool = False
    replaces_other_key_type: bool = False
    redirects_to_https: bool = False
    older_site_names: Collection[str] = ()
    https_results: Mapping[str, HttpsResult] = {}
    dropped_names: Collection[str] = ()
    skipped_names: Collection[str] = ()
    tls_aliases: Sequence[TlsAlias] = ()
    keeps_site_files: bool = False  # the entry gets the web server's file formats and reload, but no site changes


class SiteSwitch(msgspec.Struct, frozen=True, kw_only=True):
    """The changes for one certificate and one web server. Without a web server, only the agent's files change.

    `settings` are those of the agent's entry, without the `hook` and the `check`, which need the changed sites.
    `displaced_files` are the agent's files that the web server no longer serves. `notes` are shown with the change.
    With a `narrow_planner`, which the next plan reuses, the change has no outcomes for the names of other sites.
    """

    entry: EnrolledEntry
    certificate: NewCertificate
    server: WebServerDriver | None = None
    change: WebServerConfigChange = WebServerConfigChange(edits=())
    settings: Mapping[str, Any]
    hook: str = ""
    replaced_hook: str = ""
    check: str = ""
    displaced_files: Sequence[Path] = ()
    notes: Sequence[str] = ()
    narrow_planner: NarrowPlanner | None = None

    @property
    def reloads_web_server(self) -> bool:
        """Whether any site will use the certificate."""
        return self.certificate.file in self.change.served_files

    @property
    def retained_certificates(self) -> Sequence[SiteCertificate]:
        """The certificates of the other key type that stay beside the new certificate."""
        return [certificate for certificate in dict.fromkeys(self.change.previous) if certificate.is_retained]


class AgentConfigs(msgspec.Struct, frozen=True, kw_only=True):
    """The text of the agent's configuration until the web server is reconfigured, after a rollback, and afterwards."""

    initial: str
    fallback: str  # with which the user can configure the web server manually
    final: str


def plan_site_switch(
    server: WebServerDriver | None,
    enrollment: HostEnrollment,
    enrolled: EnrolledEntry,
    places: AgentInstallation,
    options: SwitchOptions,
    earlier: Sequence[SiteSwitch],
    readings: ConfigReadings | None = None,
) -> SiteSwitch:
    """Plan the changes to the web server's files as they are now. Raises AcmeManagerError if the setup can't proceed.

    The plan builds on the `earlier` plans, which are applied together with it, and on the `readings` of the files.
    """
    earlier_on_server = [plan for plan in earlier if plan.server is server]
    facts = server.kind if server else NGINX
    entry = {"install": enrolled.identity, **facts.more}
    new = NewCertificate(
        names=enrollment.names,
        paths=places.get_web_server_certificate_paths(facts, entry),
        algorithm=get_key_algorithm(enrollment.key_type),
        managed_folder=places.get_certificate_dir(),
        now=SystemClock().now(),
        installed_files=enrolled.files,
        replaces_exact=options.replaces_exact,
        replaces_other_key_type=options.replaces_other_key_type,
        redirects_to_https=options.redirects_to_https and not enrollment.staging,
        older_site_names=options.older_site_names,
        https_results=options.https_results,
        earlier=[plan.certificate for plan in earlier_on_server],
        dropped_names=options.dropped_names,
        skipped_names=options.skipped_names,
        tls_aliases=options.tls_aliases,
    )
    readings = readings or ConfigReadings()
    plan = SiteSwitch(entry=enrolled, certificate=new, server=server, settings=entry)
    if server is None:
        return plan
    if options.keeps_site_files:
        return replace(plan, hook=build_reload_hook(server))
    if readings.observe_once("is stopped", partial(is_web_server_stopped, server)):
        raise Conflict(f"{facts.name} is not running: start it, and run the install command again")
    try:
        plan = _plan_narrowly(plan, server, earlier_on_server, readings)
        change = (
            plan.change if plan.narrow_planner else _plan_web_server_change(server, new, earlier_on_server, readings)
        )
    except WebConfigUnreadable as error:  # the usual reload may not reach this web server
        note = _NO_HOOK_NOTICE.format(server=facts.name, config=places.config)
        return replace(plan, change=_leave_out_all_names(new, error), notes=[note])
    hook = build_reload_hook(server)
    agent_verifies_sites = WEB_SERVER_PROGRAMS.issuperset(server.process_names) and places.is_verification_enabled()
    displaced = enrolled.list_displaced_files(
        [certificate.path for certificate in change.previous if certificate.managed], change.served_files
    )
    notes = [
        *change.warnings,
        *format_key_algorithm_notes(change.previous, new.algorithm, change.list_files_beside(new.file)),
    ]
    if change.redirected_names:
        notes.append(describe_planned_redirect(change.redirected_names))
    if options.redirects_to_https and enrollment.staging and any(outcome.gains_site for outcome in change.outcomes):
        notes.append(describe_missing_redirect(new.names, "browsers reject the certificates of a staging CA"))
    if is_superseded_hook(enrolled.hook, server):
        notes.append(f"The certificate's reload command changes: {enrolled.hook} -> {hook}")
        plan = replace(plan, replaced_hook=enrolled.hook)
    check = "" if agent_verifies_sites else change.check
    return replace(plan, change=change, hook=hook, check=check, displaced_files=displaced, notes=notes)


def is_web_server_stopped(server: WebServerDriver) -> bool:
    """Return True if a web server is not running on a host with systemd, which then can't reload that web server."""
    return SYSTEMD_RUNTIME_DIR.is_dir() and not server.is_running


def render_agent_configs(places: AgentInstallation, plans: Sequence[SiteSwitch]) -> AgentConfigs:
    """Return the agent's configuration at each stage of applying some plans together. Raises AcmeManagerError."""
    common = {
        name: value for plan in plans for name, value in (plan.server.kind if plan.server else NGINX).common.items()
    }
    replaced_hooks = {plan.entry.identity for plan in plans if plan.replaced_hook}
    render = partial(places.render_config_with_certificates, common_settings=common)
    initial = render([plan.settings for plan in plans])
    fallback = render([_build_entry(plan, post_cmd_run=plan.hook) for plan in plans], replaced_hooks=replaced_hooks)
    final = fallback
    if any(plan.check for plan in plans):
        entries = [_build_entry(plan, post_cmd_run=plan.hook, check=plan.check) for plan in plans]
        final = render(entries, replaced_hooks=replaced_hooks)
    for plan in plans:
        if plan.displaced_files:
            final = places.remove_deployment_check(final, plan.change.check, plan.displaced_files)
        # A new file format would run the hook of the stopped web server.
        if plan.replaced_hook and find_reloaded_web_server(plan.replaced_hook) is not plan.server:
            editor = ConfigEditor(initial, list(places.load_config(pull_only=True).certificates_by_identity))
            editor.update(editor.locate_entry(plan.entry.identity), {"post_cmd_run": plan.replaced_hook}, {})
            initial = editor.text
    return AgentConfigs(initial=initial, fallback=fallback, final=final)


def _build_entry(plan: SiteSwitch, **settings: str) -> Mapping[str, Any]:
    return {**plan.settings, **{name: value for name, value in settings.items() if value}}


def describe_displaced_files(places: AgentInstallation, switches: Sequence[SiteSwitch]) -> Sequence[str]:
    """Return advice about each certificate that a web server no longer needs, but other services may."""
    return [
        _describe_displaced_file(file, switch.server.kind.name, places.load_config(pull_only=True))
        for switch in switches
        if switch.server
        for file in switch.displaced_files
    ]


def _describe_displaced_file(file: Path, server_name: str, config: AgentConfig) -> str:
    paths = (get_certificate_paths(config.common, identity) for identity in config.certificates_by_identity)
    sentences = [f"{file} is no longer served by {server_name}."]
    if any(file in entry_paths.list_public_paths() for entry_paths in paths):
        sentences.append("The agent keeps that file up to date.")
    for service in list_local_services(config):
        if service.export or file not in get_certificate_paths(config.common, service.identity).list_public_paths():
            continue
        if not service.is_source_only:
            command = f"{SERVICE_COMMAND} remove {shlex.quote(get_qualified_name(service))}"
            sentences.append(f"Unless another program reads the file, run `{command}`.")
        if service.certificate.exports or service.certificate.destinations:
            sentences.append("Keep that certificate on the server, because other services or destinations use it.")
        else:
            sentences.append("Delete that certificate on the server only if no other host uses it.")
    return " ".join(sentences)


def _plan_narrowly(
    plan: SiteSwitch, server: WebServerDriver, earlier: Sequence[SiteSwitch], readings: ConfigReadings
) -> SiteSwitch:
    """Return a plan with a narrow change, if the certificate allows that. Raises WebConfigUnreadable.

    The first plan is always a full plan, which also checks the web server.
    """
    if not earlier:
        return plan
    earlier_edits = [edit for switch in earlier for edit in switch.change.edits]
    planner = earlier[-1].narrow_planner or create_narrow_planner(server, earlier_edits, readings)
    change = planner.plan(plan.certificate, earlier_edits) if planner else None
    if change is None:
        return plan
    try:
        require_ports_available(server, change.outcomes, readings)
    except WebServerRefused:  # the full plan leaves the names out
        return plan
    return replace(plan, change=change, narrow_planner=planner)


def _plan_web_server_change(
    server: WebServerDriver, new: NewCertificate, earlier: Sequence[SiteSwitch], readings: ConfigReadings
) -> WebServerConfigChange:
    """Return the change, which may leave out all names. Raises WebConfigUnreadable and other AcmeManagerErrors."""
    if not earlier:
        server.require_safe_once(readings)
        require_main_file_in_use(server)
    earlier_edits = [edit for plan in earlier for edit in plan.change.edits]
    try:
        change = server.plan_change(new, earlier_edits, readings)
        require_ports_available(server, change.outcomes, readings)
    except WebServerRefused as error:
        return _leave_out_all_names(new, error)
    certificate = new.read_certificate(new.file)
    exact_names = {outcome.name for outcome in change.outcomes if outcome.find_overriding_file(certificate)}
    if exact_names and not change.left_out and new.file not in change.served_files:
        raise Conflict(
            "no site needs this certificate, because a certificate for the exact name takes precedence for "
            f"{format_truncated_name_list(sorted(exact_names))}. {REPLACE_ADVICE}"
        )
    return add_option_copies(server, change, new.file, earlier_edits, readings)


def _leave_out_all_names(new: NewCertificate, reason: AcmeManagerError) -> WebServerConfigChange:
    return WebServerConfigChange(edits=(), left_out=dict.fromkeys(new.names, str(reason)))

"""Makes the redirects to HTTPS cover the names of the sites' certificates, as the last step of `sync`.

While no site listens on port 443, the server can't tell whether that port leads to this host. The host's first TLS
sites therefore get their redirects in this step too. The step also ends each redirect that has formed a loop.
"""

from __future__ import annotations

import os
import shlex
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial

import attrs
from msgspec.structs import replace

from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.installation.agent_service import is_agent_service_enabled
from acme_manager.agent.setup.journal.changes import ChangeMetadata
from acme_manager.agent.setup.journal.recording import CommandRecorder
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.name_verification import check_https_port, fetch_looping_names
from acme_manager.agent.setup.plan.description import describe_edits
from acme_manager.agent.setup.sync.model import SyncNotice, SyncOptions
from acme_manager.agent.setup.transaction.apply import WebServerTransaction
from acme_manager.agent.setup.transaction.interruption import defer_interruption
from acme_manager.agent.setup.web_servers import apache, nginx
from acme_manager.agent.setup.web_servers.change import WebServerConfigChange, WebServerDriver
from acme_manager.agent.setup.web_servers.detection import get_web_server_name
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from acme_manager.agent.setup.web_servers.processes import require_main_file_in_use
from acme_manager.agent.setup.web_servers.redirect_files import is_same_redirect
from acme_manager.agent.setup.web_servers.redirects import (
    REDIRECT_EFFECT,
    MissingRedirect,
    RedirectPlanner,
    describe_added_redirect,
    describe_planned_redirect,
    describe_unconfirmed_redirect,
)
from acme_manager.agent.web_config.model import WebConfigUnreadable
from acme_manager.common.errors import AcmeManagerError
from acme_manager.domain.hosts.sites import SYNC_COMMAND
from acme_manager.domain.hosts.sync import HttpsResult
from acme_manager.domain.text.name_lists import format_truncated_name_list

_CONTEXT_READERS = {"nginx": nginx.read_redirect_context, "apache": apache.read_redirect_context}


@attrs.frozen(kw_only=True)
class RedirectStep:
    """The change that redirects some `names`, and the notices about the names that stay as they are.

    `narrowed_sites` has the first name of each site whose redirect loses the names without a certificate.
    `updated_names` keep their redirect, and get this release's rules. `looping_names` lose their redirect.
    """

    server: WebServerDriver | None = None
    change: WebServerConfigChange = attrs.field(factory=lambda: WebServerConfigChange(edits=()))
    names: Sequence[str] = ()
    narrowed_sites: Sequence[str] = ()
    updated_names: Sequence[str] = ()
    looping_names: Sequence[str] = ()
    notices: Sequence[SyncNotice] = ()

    @property
    def subjects(self) -> Sequence[str]:
        """The names that the change is about; empty if the step changes nothing."""
        return list(dict.fromkeys([*self.names, *self.narrowed_sites, *self.updated_names, *self.looping_names]))

    def describe(self) -> Iterator[str]:
        """Yield the lines for the plan."""
        yield from describe_edits(self.change.edits)
        if self.names:
            yield f"\n{describe_planned_redirect(self.names)}\n{REDIRECT_EFFECT}"
        if self.narrowed_sites:
            sites = format_truncated_name_list(self.narrowed_sites)
            yield f"\nThe redirect to HTTPS in the site of {sites} will cover only names that have a certificate."
        if self.updated_names:
            names = format_truncated_name_list(self.updated_names)
            yield f"\nThe redirect to HTTPS of {names} will use status 308 for other methods than GET and HEAD."
        if self.looping_names:
            names = format_truncated_name_list(self.looping_names)
            yield f"\nThe redirect to HTTPS of {names} will end, because visitors get a redirect loop."

    def describe_result(self) -> Iterator[str]:
        """Yield the lines for the applied change."""
        if self.names:
            yield f"\n{describe_added_redirect(self.names)}"
        if self.narrowed_sites:
            sites = format_truncated_name_list(self.narrowed_sites)
            yield f"\nThe redirect to HTTPS in the site of {sites} covers only names that have a certificate."
        if self.updated_names:
            yield f"\nThe redirect to HTTPS of {format_truncated_name_list(self.updated_names)} is updated."
        if self.looping_names:
            yield f"\nThe redirect to HTTPS of {format_truncated_name_list(self.looping_names)} has ended."


def plan_redirect_step(facts: HostFacts, host: HostEnroller, options: SyncOptions) -> RedirectStep:
    """Return the redirects that can be added, narrowed, updated or ended. Changes nothing. Raises OSError."""
    server = facts.web_servers.on_port_80
    if server is None or options.keeps_site_files or get_web_server_name(server) not in _CONTEXT_READERS:
        return RedirectStep()
    try:
        return _plan_step(server, facts, host, options)
    except WebConfigUnreadable:  # the comparison of the sites reports such a configuration
        return RedirectStep()
    except AcmeManagerError as error:
        return RedirectStep(notices=[SyncNotice(subjects=(), message=f"The redirects were not checked: {error}")])


def _plan_step(server: WebServerDriver, facts: HostFacts, host: HostEnroller, options: SyncOptions) -> RedirectStep:
    server.require_safe_programs()
    no_certificate = NewCertificate(
        names=(),
        paths=[os.devnull],
        managed_folder=facts.places.get_certificate_dir(),
        older_site_names=options.older_site_names,
    )
    context = _CONTEXT_READERS[get_web_server_name(server)](facts.web_servers.get_files(server))
    planner = RedirectPlanner(context, no_certificate)
    notices = list(_describe_names_without_port_80(planner, options))
    missing = list(planner.list_missing_redirects()) if options.redirects_to_https else []
    missing = [item for item in missing if _is_selected([*item.site.names, *item.names], options)]
    notices += (_describe_unconfirmed(planner, item) for item in missing if item.needs_person)
    missing = [item for item in missing if not item.needs_person]
    results = check_https_port(host, [name for item in missing if not item.obstacle for name in item.names])
    narrowed_sites = list[str]()
    for site in planner.list_excessive_redirects():
        names = [*site.names, *site.redirect.names]
        if _is_selected(names, options):
            planner.narrow(site)
            narrowed_sites.append(names[0])
    added_names = list[str]()
    for item in missing:
        names_by_obstacle = _group_by_obstacle(planner, item, results, options)
        ready = names_by_obstacle.pop("", [])
        if ready:
            planner.add(item.site, ready)
            added_names += ready
        notices += (_describe_obstacle(planner, item, names, obstacle) for obstacle, names in names_by_obstacle.items())
    # A loop is an outage, so the redirect ends even for a name that is held back or not selected.
    looping_names = planner.end_loops(partial(fetch_looping_names, host))
    updated_names = planner.update_rules(lambda names: _is_selected(names, options))
    if not planner.redirects:
        return RedirectStep(notices=notices)
    edits = planner.plan_own_edits()
    change = WebServerConfigChange(edits=edits, outcomes=server.predict_outcomes(edits, no_certificate))
    return RedirectStep(
        server=server,
        change=change,
        names=list(dict.fromkeys(added_names)),
        narrowed_sites=narrowed_sites,
        updated_names=updated_names,
        looping_names=looping_names,
        notices=notices,
    )


def apply_redirect_step(facts: HostFacts, step: RedirectStep, command: ChangeMetadata) -> SyncNotice | None:
    """Make and record a step's change. Return the notice about a failure. Raises Interrupted."""
    assert step.server is not None
    recorder = CommandRecorder(
        Journal(facts.places), replace(command, was_enabled=is_agent_service_enabled(facts.places))
    )
    # An update of the rules is not recorded, or else it would keep `setup --undo` from the last real change.
    recorded_edits = [edit for edit in step.change.edits if not is_same_redirect(edit.path, edit.before, edit.after)]
    with defer_interruption() as interruption:
        transaction = WebServerTransaction(
            server=step.server,
            change=step.change,
            trust=facts.trust_store,
            interruption=interruption,
            loads_earlier_edits=True,
        )
        try:
            require_main_file_in_use(step.server)
            with (
                recorder.recording(),
                recorder.recording_site_edits(get_web_server_name(step.server), recorded_edits),
            ):
                transaction.run()
        except (AcmeManagerError, OSError) as error:
            interruption.stop_if_requested(error)
            problem = "is not redirected to HTTPS" if step.subjects == step.names else "keeps its redirect unchanged"
            return SyncNotice(subjects=step.subjects, message=f"{problem}: {error}", is_failure=True)
    return None


def _is_selected(names: Collection[str], options: SyncOptions) -> bool:
    if any(name in options.held_names for name in names):
        return False
    return not options.site_names or not set(options.site_names).isdisjoint(names)


def _group_by_obstacle(
    planner: RedirectPlanner, missing: MissingRedirect, results: Mapping[str, HttpsResult], options: SyncOptions
) -> dict[str, list[str]]:
    """Return the names by what keeps them from their redirect. Only a new result for port 443 undoes a bad result."""
    redirect = missing.site.redirect
    names_by_obstacle = defaultdict[str, list[str]](list)
    for name in missing.names:
        obstacle = planner.explain_https_result(results.get(name)) or missing.obstacle
        if not obstacle and name in redirect.looped_names and not _is_requested(missing, options):
            obstacle = (
                "its redirect has formed a loop. Have the proxy send the header `X-Forwarded-Proto: https`, or forward "
                "to port 443"
            )
        if not obstacle and name in redirect.blocked_names and name not in results:
            obstacle = (
                "port 443 did not reach this host earlier, and the server could not check that port again. Let the "
                "server reach ports 80 and 443 of the name"
            )
        names_by_obstacle[obstacle].append(name)
    return names_by_obstacle


def _is_requested(missing: MissingRedirect, options: SyncOptions) -> bool:
    """Return True if a person has named the site. A proxy with a copy of the certificate looks like this host."""
    return not set(options.site_names).isdisjoint([*missing.site.names, *missing.names])


def _describe_obstacle(
    planner: RedirectPlanner, missing: MissingRedirect, names: Sequence[str], obstacle: str
) -> SyncNotice:
    site = missing.site
    has_looped = not set(names).isdisjoint(site.redirect.looped_names)
    step = f"run `{SYNC_COMMAND} {shlex.quote(names[0])}`" if has_looped else f"run `{SYNC_COMMAND}` again"
    message = f"is not redirected to HTTPS yet, because {obstacle}. Then {step}."
    return SyncNotice(subjects=names, message=message + _advise_doing_without(planner, missing))


def _describe_unconfirmed(planner: RedirectPlanner, missing: MissingRedirect) -> SyncNotice:
    message = describe_unconfirmed_redirect(missing.names) + _advise_doing_without(planner, missing)
    return SyncNotice(subjects=missing.names, message=message, needs_person=True)


def _advise_doing_without(planner: RedirectPlanner, missing: MissingRedirect) -> str:
    site = missing.site
    if not site.redirect.file or site.redirect.names:
        return ""
    line = planner.redirect_files.format_include_line(site.redirect.file)
    return f" To do without this redirect, delete the line `{line}` from {site.block.path}."


def _describe_names_without_port_80(planner: RedirectPlanner, options: SyncOptions) -> Iterator[SyncNotice]:
    for site, names in planner.list_names_without_port_80():
        if _is_selected([*site.names, *names], options):
            message = (
                "has HTTPS, but gets another site or an error on port 80, because its HTTP block lacks the name. "
                f"Add the name to the HTTP block in {site.block.path}, and run `{SYNC_COMMAND}` again."
            )
            yield SyncNotice(subjects=names, message=message)

"""Plans the install command for a web server, whose files change in a transaction."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from textwrap import indent

from msgspec.structs import replace

from acme_manager.agent.cli.setup_dialogue import describe_comparison, describe_edits
from acme_manager.agent.cli.setup_install import InstallPlan
from acme_manager.agent.cli.setup_session import (
    RETRY_COMMAND,
    SetupSession,
)
from acme_manager.agent.run.runner import AgentRunResult
from acme_manager.agent.setup.agent_service import start_agent_service
from acme_manager.agent.setup.certificate_route import CertificateRoute, plan_certificate_route
from acme_manager.agent.setup.challenges.model import RELAY_UPSTREAM
from acme_manager.agent.setup.enroller import HostEnroller
from acme_manager.agent.setup.new_host import record_left_out_names
from acme_manager.agent.setup.sites.name_results import NameResult, NameStatus, list_name_results
from acme_manager.agent.setup.sites.old_file_lines import describe_old_file_lines
from acme_manager.agent.setup.sites.switching import AgentConfigs, HostSetupPlan, plan_host_setup, render_agent_configs
from acme_manager.agent.setup.switch import switch_sites
from acme_manager.agent.setup.targets.model import TargetResult
from acme_manager.agent.setup.transaction.comparison import ComparisonResult
from acme_manager.agent.setup.transaction.interruption import Interruption
from acme_manager.agent.setup.web_servers.change import WebServerDriver
from acme_manager.agent.setup.web_servers.detection import (
    NO_WEB_SERVER,
    WEB_SERVERS,
    detect_web_servers,
    get_web_server_name,
)
from acme_manager.common.cli.prompts import SettingPrompter, parse_yes_or_no
from acme_manager.common.config.writing import write_config_file_atomically
from acme_manager.common.errors import AcmeManagerError, Conflict
from acme_manager.domain.text.name_lists import format_truncated_name_list

_OTHER_TARGETS_ADVICE = (
    "For another service, end the command with `sudo sh -s -- --target=container`, or java, mail or files"
)


def plan_web_server_install(session: SetupSession, prompter: SettingPrompter) -> InstallPlan:
    """Choose the web server, and plan the changes to its files. Raises AcmeManagerError."""
    setup = session.setup
    server = _choose_web_server(setup.web_server, prompter)
    server_name = get_web_server_name(server)
    make_plan = partial(plan_host_setup, server, setup.enrollment, session.host, replaces_exact=setup.replace)
    plan = make_plan(replaces_other_key_type=setup.replace)
    is_attended = prompter.is_interactive and not session.flags.yes
    if is_attended and plan.retained_certificates and _ask_to_replace_other_key_type(plan, prompter):
        plan = make_plan(replaces_other_key_type=True)
    configs = render_agent_configs(session.host.places, [plan])
    route = plan_certificate_route(session.host, setup.enrollment, plan.change.edits) if server else None
    return InstallPlan(
        entry=plan.entry,
        summary=[*_describe_plan(plan), *(_describe_route(route) if route else ())],
        question=_format_question(plan, server, route) if server else "",
        advice_if_declined=[f"{_OTHER_TARGETS_ADVICE}."],
        config=configs.initial,
        setup=replace(setup, web_server=server_name or NO_WEB_SERVER),
        begin=partial(_apply_plan, plan, configs, session.host),
        certificate_files=plan.certificate.paths,
        reloaded_web_server=server_name if plan.reloads_web_server else "",
        web_server_files=[edit.path for edit in plan.change.undoable_edits],
        switches_local_service=plan.reloads_web_server,
        route=route,
    )


def _choose_web_server(requested_name: str, dialogue: SettingPrompter) -> WebServerDriver | None:
    """Return the web server that will use the certificate, or None for `--web-server=none`. Raises Conflict."""
    if requested_name == NO_WEB_SERVER:
        return None
    candidates = (
        [requested_name]
        if requested_name in WEB_SERVERS and WEB_SERVERS[requested_name].is_installed
        else list(detect_web_servers())
    )
    if not candidates:
        supported = ", ".join(server.kind.name for server in WEB_SERVERS.values())
        raise Conflict(
            f"this host has none of {supported}. Install one and run "
            "the install command again. To get only the certificate files, end the install command with "
            f"`sudo sh -s -- --web-server={NO_WEB_SERVER}`. {_OTHER_TARGETS_ADVICE}"
        )

    def validate_web_server_name(text: str) -> str:
        if text not in candidates:
            raise ValueError(f"'{text}' was not found on this host; choose one of: {', '.join(candidates)}")
        return text

    question = f"Which web server should use the certificate: {', '.join(candidates)}?"
    only_candidate = candidates[0] if len(candidates) == 1 else ""
    return WEB_SERVERS[
        dialogue.ask_setting(
            "--web-server", question, validate_web_server_name, answer=requested_name or only_candidate
        )
    ]


def _ask_to_replace_other_key_type(plan: HostSetupPlan, prompter: SettingPrompter) -> bool:
    retained = plan.retained_certificates
    files = format_truncated_name_list([str(certificate.path) for certificate in retained])
    question = (
        f"The new certificate has an {plan.certificate.algorithm} key, and the site has the {retained[0].algorithm} "
        f"certificate {files}. If the site keeps both, browsers may not get the new certificate.\n"
        f"Replace the {retained[0].algorithm} certificate?"
    )
    return prompter.ask_setting("--replace", question, parse_yes_or_no, default="yes")


@contextmanager
def _apply_plan(
    plan: HostSetupPlan, configs: AgentConfigs, host: HostEnroller, interruption: Interruption
) -> Iterator[TargetResult]:
    with _change_web_server(plan, configs, host, interruption) as comparison:
        results = list_name_results(plan, comparison.confirmed)
        outcome = _run_agent(plan, host, configs.final, _list_unserved_names(results))
        lines = [str(result) for result in results]
        lines += (f"  {line}" for line in describe_old_file_lines(plan, host.places))
        if not plan.server:
            lines.insert(0, f"  These are its files: {' '.join(plan.certificate.paths)}")
        yield TargetResult(
            notes=[*describe_comparison(comparison), *_describe_remaining_work(plan, results, outcome)],
            lines=lines,
            is_complete=all(result.is_complete for result in results),
        )


@contextmanager
def _change_web_server(
    plan: HostSetupPlan, configs: AgentConfigs, host: HostEnroller, interruption: Interruption
) -> Iterator[ComparisonResult]:
    if not (plan.server and plan.reloads_web_server):
        yield ComparisonResult()
        return
    try:
        with switch_sites([plan], host.places, interruption) as comparison:
            yield comparison
    except (AcmeManagerError, OSError):
        with suppress(AcmeManagerError, OSError):  # the server should show the result, but the user needs the cause
            _run_agent(plan, host, configs.fallback, plan.certificate.names)
            start_agent_service(host.places)
        raise


def _run_agent(plan: HostSetupPlan, host: HostEnroller, config: str, left_out: Collection[str]) -> AgentRunResult:
    places = host.places
    write_config_file_atomically(places.config, config.encode())
    receiving = {outcome.name for outcome in plan.change.outcomes if outcome.gets_file(plan.certificate.file)}
    misrouted = receiving.intersection(plan.change.left_out, left_out)
    record_left_out_names(places.load_config(pull_only=True).common, plan.entry.identity, left_out, misrouted)
    return host.run_agent_once()


def _list_unserved_names(results: Iterable[NameResult]) -> Sequence[str]:
    return [result.name for result in results if result.status is NameStatus.NOT_SERVED]


def _describe_plan(plan: HostSetupPlan) -> Iterator[str]:
    if plan.server and plan.change.edits:
        yield f"\n{plan.server.kind.name} needs these changes to serve {plan.certificate.names[0]}:"
        yield from describe_edits(plan.change.edits)
    for note in plan.notes:
        yield f"\n{note}"
    reasons = [f"{result.name}: {result.reason}" for result in list_name_results(plan, confirmed={}) if result.reason]
    if reasons:
        yield "\n  - ".join(["\nFor these names, you get the files and the lines to add yourself:", *reasons])


def _describe_route(route: CertificateRoute) -> Iterator[str]:
    if route.change.edits:
        yield f"\nFor renewals, {route.server.kind.name} needs this route for HTTP-01 challenges:"
        yield from describe_edits(route.change.edits)
    if not route.obstacle:
        yield f"\nThe agent's relay will listen on {RELAY_UPSTREAM}, and fetch challenge responses from the server."
    yield from route.describe_omissions()


def _format_question(plan: HostSetupPlan, server: WebServerDriver, route: CertificateRoute | None) -> str:
    name = plan.certificate.names[0]
    if plan.reloads_web_server:
        return f"Install the certificate for {name}, apply these changes and reload {server.kind.name}?"
    if route and not route.obstacle:
        return f"Install the certificate files for {name}, and set up the validation of its renewals as described?"
    return f"Install the certificate files for {name}, and leave {server.kind.name} unchanged?"


def _describe_manual_steps(plan: HostSetupPlan) -> Iterator[str]:
    assert plan.server is not None
    kind = plan.server.kind
    yield f"\nTo configure {kind.name} yourself, edit its configuration, or the template that generates it."
    yield f"{kind.instruction}:"
    yield indent(kind.lines.format(*plan.certificate.paths), "    ")
    yield f"Then reload {kind.name}, and verify the result with `sudo acme-manager-client status`."
    yield f"If you remove the cause instead, run `{RETRY_COMMAND}`."
    yield f"If this host needs no site for these names, run `{RETRY_COMMAND} --web-server={NO_WEB_SERVER}`."


def _describe_remaining_work(
    plan: HostSetupPlan, results: Sequence[NameResult], outcome: AgentRunResult
) -> Iterator[str]:
    if outcome.problems:
        yield "\nThe agent also reported these problems on this host:"
        yield from outcome.problems
    if _list_unserved_names(results):
        yield from _describe_manual_steps(plan)

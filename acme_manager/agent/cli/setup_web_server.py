"""The questions and the results of the install command for a web server."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from textwrap import indent

from msgspec.structs import replace

from acme_manager.agent.cli.setup_dialogue import RETRY_COMMAND
from acme_manager.agent.setup.desired.install import build_state_with_sites
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.install_session import InstallSession
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.plan.planner import HostPlan, plan_host
from acme_manager.agent.setup.sites.name_results import list_name_results, list_unserved_names
from acme_manager.agent.setup.sites.old_file_lines import describe_old_file_lines
from acme_manager.agent.setup.sites.switching import SiteSwitch
from acme_manager.agent.setup.targets.model import TargetResult
from acme_manager.agent.setup.web_servers.change import WebServerDriver
from acme_manager.agent.setup.web_servers.detection import (
    NO_WEB_SERVER,
    WEB_SERVERS,
    detect_web_servers,
    get_web_server_name,
)
from acme_manager.agent.setup.web_servers.routing import NameOutcome
from acme_manager.common.cli.prompts import SettingPrompter, parse_yes_or_no
from acme_manager.common.errors import Conflict
from acme_manager.domain.text.name_lists import format_truncated_name_list

OTHER_TARGETS_ADVICE = (
    "For another service, end the command with `sudo sh -s -- --target=container`, or java, mail or files"
)


def ask_for_sites(facts: HostFacts, session: InstallSession, prompter: SettingPrompter, *, yes: bool) -> HostPlan:
    """Ask which web server gets the certificate and what it replaces, and return the plan. Raises AcmeManagerError."""
    request = session.request
    server = _choose_web_server(request.web_server, prompter)
    session.request = replace(request, web_server=get_web_server_name(server) or NO_WEB_SERVER)
    build_state = partial(build_state_with_sites, facts, request.enrollment, server, replaces_exact=request.replace)
    plan = plan_host(facts, build_state(replaces_other_key_type=request.replace and not request.keeps_other_key_type))
    switch = next((switch for switch in plan.bindings.switches if switch.retained_certificates), None)
    if switch and prompter.is_interactive and not yes and _ask_to_replace_other_key_type(switch, prompter):
        return plan_host(facts, build_state(replaces_other_key_type=True))
    return plan


def format_site_question(plan: HostPlan, switch: SiteSwitch) -> str:
    """Return the question that confirms a plan; empty if the host gets only the files."""
    if switch.server is None:
        return ""
    name = switch.certificate.names[0]
    if switch.reloads_web_server:
        return f"Install the certificate for {name}, apply these changes and reload {switch.server.kind.name}?"
    if plan.routes.addition and not plan.routes.addition.obstacle:
        return f"Install the certificate files for {name}, and set up the validation of its renewals as described?"
    return f"Install the certificate files for {name}, and leave {switch.server.kind.name} unchanged?"


def describe_sites(places: AgentInstallation, switch: SiteSwitch, confirmed: Mapping[NameOutcome, str]) -> TargetResult:
    """Return the result for each name, and the manual steps."""
    results = list_name_results(switch, confirmed)
    lines = [str(result) for result in results]
    lines += (f"  {line}" for line in describe_old_file_lines(switch, places))
    if not switch.server:
        lines.insert(0, f"  These are its files: {' '.join(switch.certificate.paths)}")
    return TargetResult(
        notes=list(_describe_manual_steps(switch)) if list_unserved_names(results) else [],
        lines=lines,
        is_complete=all(result.is_complete for result in results),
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
            f"`sudo sh -s -- --web-server={NO_WEB_SERVER}`. {OTHER_TARGETS_ADVICE}"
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


def _ask_to_replace_other_key_type(switch: SiteSwitch, prompter: SettingPrompter) -> bool:
    retained = switch.retained_certificates
    files = format_truncated_name_list([str(certificate.path) for certificate in retained])
    question = (
        f"The new certificate has an {switch.certificate.algorithm} key, and the site has the {retained[0].algorithm} "
        f"certificate {files}. If the site keeps both, browsers may not get the new certificate.\n"
        f"Replace the {retained[0].algorithm} certificate?"
    )
    return prompter.ask_setting("--replace", question, parse_yes_or_no, default="yes")


def _describe_manual_steps(switch: SiteSwitch) -> Iterator[str]:
    assert switch.server is not None
    kind = switch.server.kind
    yield f"\nTo configure {kind.name} yourself, edit its configuration, or the template that generates it."
    yield f"{kind.instruction}:"
    yield indent(kind.lines.format(*switch.certificate.paths), "    ")
    yield f"Then reload {kind.name}, and verify the result with `sudo acme-manager-client status`."
    yield f"If you remove the cause instead, run `{RETRY_COMMAND}`."
    yield f"If this host needs no site for these names, run `{RETRY_COMMAND} --web-server={NO_WEB_SERVER}`."

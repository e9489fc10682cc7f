"""The install command: enrolls this host, installs a certificate, and configures the web server.

All checks run before the enrollment token is consumed, and nothing changes until the user has confirmed the changes.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from textwrap import indent

from msgspec.structs import replace

from acme_manager.agent.cli.setup_dialogue import confirm, print_comparison, print_edit_diffs
from acme_manager.agent.cli.setup_session import (
    EXIT_NOT_SERVED,
    NO_SERVICE_NOTICE,
    RETRY_COMMAND,
    SetupSession,
    describe_renewal,
    install_certificate_files,
)
from acme_manager.agent.run import AgentRunResult
from acme_manager.agent.setup import certbot
from acme_manager.agent.setup.agent_files import (
    AgentInstallation,
    HostSetupMetadata,
    record_changes_for_undo,
)
from acme_manager.agent.setup.agent_service import is_agent_service_enabled, start_agent_service
from acme_manager.agent.setup.enroller import HostEnroller
from acme_manager.agent.setup.name_results import NameResult, NameStatus, list_name_results
from acme_manager.agent.setup.new_host import record_left_out_names
from acme_manager.agent.setup.plan import HostSetupPlan, plan_host_setup
from acme_manager.agent.setup.transaction.apply import WebServerTransaction
from acme_manager.agent.setup.transaction.comparison import ComparisonResult
from acme_manager.agent.setup.transaction.interruption import Interruption, defer_interruption
from acme_manager.agent.setup.web_servers.change import WebServerDriver
from acme_manager.agent.setup.web_servers.detection import (
    NO_WEB_SERVER,
    WEB_SERVERS,
    detect_web_servers,
    get_web_server_name,
)
from acme_manager.agent.trust.trust_store import read_trusted_roots
from acme_manager.common.cli.prompts import SettingPrompter
from acme_manager.common.config.writing import write_config_file_atomically
from acme_manager.common.errors import AcmeManagerError, Conflict
from acme_manager.domain.certificates.client_validation import TrustStore

_OTHER_TARGETS_ADVICE = (
    "For another service, end the command with `sudo sh -s -- -target=container`, or java, mail or files"
)


def set_up_web_server(session: SetupSession, dialogue: SettingPrompter) -> int:
    """Run or retry the install command, and return the exit code. Raises AcmeManagerError."""
    host = session.host
    places = host.places
    setup = session.setup
    flags = session.flags
    with session.reporting_errors():
        server = _choose_web_server(setup.web_server, dialogue)
        plan = plan_host_setup(server, setup.enrollment, host, replaces_exact=setup.replace)
        _print_plan(plan)
        if flags.dry_run:
            _print_dry_run(plan, places)
            return 0
        if server and not confirm(dialogue, _format_question(plan, server), assume_yes=flags.yes):
            print(f"Nothing was changed. You can run the same command again.\n{_OTHER_TARGETS_ADVICE}.")
            return 1
    with (
        defer_interruption() as interruption,
        record_changes_for_undo(places.undo_records, _build_setup_record(plan, places)),
    ):
        session.enroll()
        replace(setup, web_server=get_web_server_name(server) or NO_WEB_SERVER).save(places)
        try:
            install_certificate_files(host, plan.entry, plan.initial_config, plan.certificate.paths)
            with _change_web_server(plan, host, interruption) as comparison:
                results = list_name_results(plan, comparison.confirmed)
                outcome = _start_agent(plan, host, plan.final_config, _list_unserved_names(results))
        except (AcmeManagerError, OSError) as error:
            raise Conflict(f"{error}\nTo try again, run `{RETRY_COMMAND}`.") from None
    print_comparison(comparison)
    _print_summary(plan, results, outcome, places)
    if not all(result.is_complete for result in results):
        return EXIT_NOT_SERVED
    places.unfinished_setup.unlink()
    return 0


def _choose_web_server(requested_name: str, dialogue: SettingPrompter) -> WebServerDriver | None:
    """Return the web server that will use the certificate, or None for `-web-server=none`. Raises Conflict."""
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
            f"`sudo sh -s -- -web-server={NO_WEB_SERVER}`. {_OTHER_TARGETS_ADVICE}"
        )

    def validate_web_server_name(text: str) -> str:
        if text not in candidates:
            raise ValueError(f"'{text}' was not found on this host; choose one of: {', '.join(candidates)}")
        return text

    question = f"Which web server should use the certificate: {', '.join(candidates)}?"
    only_candidate = candidates[0] if len(candidates) == 1 else ""
    return WEB_SERVERS[
        dialogue.ask_setting("-web-server", question, validate_web_server_name, answer=requested_name or only_candidate)
    ]


def _build_setup_record(plan: HostSetupPlan, places: AgentInstallation) -> HostSetupMetadata:
    return HostSetupMetadata(
        name=plan.certificate.names[0],
        web_server=get_web_server_name(plan.server) if plan.reloads_web_server else "",
        own=[str(path.absolute()) for path in (places.config, places.token, places.defaults)],
        edited=[str(edit.path) for edit in plan.change.edits],
        uses=plan.certificate.paths,
        was_enabled=is_agent_service_enabled(places),
    )


@contextmanager
def _change_web_server(
    plan: HostSetupPlan, host: HostEnroller, interruption: Interruption
) -> Iterator[ComparisonResult]:
    if not (plan.server and plan.reloads_web_server):
        yield ComparisonResult()
        return
    transaction = WebServerTransaction(
        server=plan.server,
        change=plan.change,
        trust=TrustStore(read_trusted_roots(host.places.get_certificate_dir())),
        interruption=interruption,
        new_file=plan.certificate.file,
    )
    try:
        with transaction.begin() as comparison:
            yield comparison
    except (AcmeManagerError, OSError):
        with suppress(AcmeManagerError, OSError):  # the server should show the result, but the user needs the cause
            _start_agent(plan, host, plan.fallback_config, plan.certificate.names)
        raise


def _start_agent(plan: HostSetupPlan, host: HostEnroller, config: str, left_out: Collection[str]) -> AgentRunResult:
    places = host.places
    write_config_file_atomically(places.config, config.encode())
    receiving = {outcome.name for outcome in plan.change.outcomes if outcome.gets_file(plan.certificate.file)}
    misrouted = receiving.intersection(plan.change.left_out, left_out)
    record_left_out_names(places.load_config(pull_only=True).common, plan.entry.identity, left_out, misrouted)
    outcome = host.run_agent_once()
    start_agent_service(places)
    return outcome


def _list_unserved_names(results: Iterable[NameResult]) -> Sequence[str]:
    return [result.name for result in results if result.status is NameStatus.NOT_SERVED]


def _print_plan(plan: HostSetupPlan) -> None:
    if plan.server and plan.change.edits:
        print(f"\n{plan.server.kind.name} needs these changes to serve {plan.certificate.names[0]}:")
        print_edit_diffs(plan.change.edits)
    for note in plan.notes:
        print(f"\n{note}")
    reasons = [f"{result.name}: {result.reason}" for result in list_name_results(plan, confirmed=()) if result.reason]
    if reasons:
        print("\nFor these names, you get the files and the lines to add yourself:", *reasons, sep="\n  - ")
    sys.stdout.flush()  # before any output on stderr


def _format_question(plan: HostSetupPlan, server: WebServerDriver) -> str:
    name = plan.certificate.names[0]
    if plan.reloads_web_server:
        return f"Install the certificate for {name}, apply these changes and reload {server.kind.name}?"
    return f"Install the certificate files for {name}, and leave {server.kind.name} unchanged?"


def _print_dry_run(plan: HostSetupPlan, places: AgentInstallation) -> None:
    print(f"\nThe setup for {plan.certificate.names[0]} would create or update these files:")
    for path in (places.config, places.token, places.defaults, *plan.certificate.paths):
        print(f"  {path}")
    print("Nothing was changed, and no enrollment token was used.")


def _print_manual_steps(plan: HostSetupPlan) -> None:
    assert plan.server is not None
    kind = plan.server.kind
    print(f"\nTo configure {kind.name} yourself, use these lines in the name's TLS site, or in its template:")
    print(indent(plan.server.certificate_lines.format(*plan.certificate.paths), "    "))
    print(f"Then reload {kind.name}, and verify the result with `sudo acme-manager-client status`.")
    print(f"If you remove the cause instead, run `{RETRY_COMMAND}`.")
    print(f"If this host needs no site for these names, run `{RETRY_COMMAND} -web-server={NO_WEB_SERVER}`.")


def _print_summary(
    plan: HostSetupPlan, results: Sequence[NameResult], outcome: AgentRunResult, places: AgentInstallation
) -> None:
    new = plan.certificate
    if not places.has_systemd_service:
        print(f"\n{NO_SERVICE_NOTICE}")
    if outcome.problems:
        print("\nThe agent also reported these problems on this host:", *outcome.problems, sep="\n")
    if plan.reloads_web_server or not plan.server:  # otherwise, the sites may still need certbot's files
        lineages = certbot.find_superseded_certbot_lineages(
            places.path, new.names, plan.change.previous, plan.change.served_files
        )
        if lineages:
            print("", *certbot.format_stop_renewal_instructions(places.path, lineages), sep="\n")
    if _list_unserved_names(results):
        _print_manual_steps(plan)
    files = "" if plan.server else f"; these are its files: {' '.join(new.paths)}"
    renewal = describe_renewal(outcome, plan.entry.identity, places)
    print(f"\nThe certificate for {new.names[0]} is installed{renewal}{files}.", *results, sep="\n")

"""The install command: enrolls this host, installs a certificate, and configures the web server.

All checks run before the enrollment token is consumed, and nothing changes until the user has confirmed the changes.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from textwrap import indent

import attrs
from msgspec.structs import replace

from acme_manager.agent.cli.setup_dialogue import confirm, print_comparison, print_edit_diffs
from acme_manager.agent.cli.setup_flags import SetupFlags
from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.new_host import record_left_out_names
from acme_manager.agent.run import AgentRunResult
from acme_manager.agent.setup import certbot
from acme_manager.agent.setup.agent_files import (
    AGENT_SERVICE,
    AgentInstallation,
    HostSetupMetadata,
    record_changes_for_undo,
)
from acme_manager.agent.setup.enroller import HostEnroller, UnfinishedSetup
from acme_manager.agent.setup.name_results import NameResult, NameStatus, list_name_results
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
from acme_manager.agent.trust_store import read_trusted_roots
from acme_manager.common.cli.prompts import SettingPrompter
from acme_manager.common.config.writing import write_config_file_atomically
from acme_manager.common.errors import AcmeManagerError, Conflict
from acme_manager.common.installation.host_commands import HostCommandFailed, run_host_command
from acme_manager.domain.access.invitation_code import InvitationCode
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.client_validation import TrustStore
from acme_manager.domain.times import parse_go_time

_ENROLLMENT_TOKEN_VARIABLE = "ACME_MANAGER_CODE"  # noqa: S105 not a secret
_NO_SERVICE_NOTICE = (
    "The agent has no service here. For renewals, run `acme-manager-client -client.once` hourly as root."
)
_RETRY_COMMAND = "sudo acme-manager-client setup -retry"
_EXIT_NOT_SERVED = 3


def install_certificate(places: AgentInstallation, dialogue: SettingPrompter, flags: SetupFlags) -> int:
    """Run or retry the install command, and return the exit code. Raises AcmeManagerError."""
    host, setup, enrollment_token = _contact_server(places, dialogue, flags)
    try:
        server = _choose_web_server(setup.web_server, dialogue)
        plan = plan_host_setup(server, setup.enrollment, host, replaces_exact=setup.replace)
        _print_plan(plan)
        if flags.dry_run:
            _print_dry_run(plan, places)
            return 0
        if server and not confirm(dialogue, _format_question(plan, server), assume_yes=flags.yes):
            print("Nothing was changed. You can run the same command again.")
            return 1
    except AcmeManagerError as error:
        if enrollment_token and not flags.dry_run:
            with suppress(AcmeManagerError):  # report the error for the web UI; the token stays valid
                host.submit_enrollment_token(enrollment_token, True, str(error))
        raise
    with (
        defer_interruption() as interruption,
        record_changes_for_undo(places.undo_records, _build_setup_record(plan, places)),
    ):
        token = host.submit_enrollment_token(enrollment_token, True).token if enrollment_token else ""
        if token:
            places.write_server_connection_settings(setup.url, setup.pinned_key, token, os.environ)
        if flags.client_cert_file:
            places.write_client_certificate_flags(host.tls.client_cert_file, host.tls.client_key_file)
        replace(setup, web_server=get_web_server_name(server) or NO_WEB_SERVER).save(places)
        try:
            _install_files(plan, host)
            with _change_web_server(plan, host, interruption) as comparison:
                results = list_name_results(plan, comparison.confirmed)
                outcome = _start_agent(plan, host, plan.final_config, _list_unserved_names(results))
        except (AcmeManagerError, OSError) as error:
            raise Conflict(f"{error}\nTo try again, run `{_RETRY_COMMAND}`.") from None
    print_comparison(comparison)
    _print_summary(plan, results, outcome, places)
    if not all(result.is_complete for result in results):
        return _EXIT_NOT_SERVED
    places.unfinished_setup.unlink()
    return 0


def _contact_server(
    places: AgentInstallation, dialogue: SettingPrompter, flags: SetupFlags
) -> tuple[HostEnroller, UnfinishedSetup, str]:
    """Return the connection, what to set up, and the unused enrollment token, which is empty for a retry."""
    if flags.retry:
        setup = UnfinishedSetup.load(places)
        tls = _build_agent_tls_flags(attrs.evolve(flags, pinned_key=setup.pinned_key), places)
        host = HostEnroller(places=places, url=setup.url, tls=tls)
        setup = replace(
            setup,
            web_server=flags.web_server or setup.web_server,
            replace=flags.replace or setup.replace,
            enrollment=host.refresh_enrollment(setup.enrollment),
        )
        return host, setup, ""
    url = dialogue.ask_setting("-server", "URL of the ACME Manager server", str, answer=flags.server).rstrip("/")
    enrollment_token = dialogue.ask_setting(
        _ENROLLMENT_TOKEN_VARIABLE, "Enrollment token from the install command in the web UI", InvitationCode.parse
    ).text
    host = HostEnroller(places=places, url=url, tls=_build_agent_tls_flags(flags, places))
    enrollment = host.submit_enrollment_token(enrollment_token)
    setup = UnfinishedSetup(
        url=url, pinned_key=flags.pinned_key, web_server=flags.web_server, replace=flags.replace, enrollment=enrollment
    )
    return host, setup, enrollment_token


def _build_agent_tls_flags(flags: SetupFlags, places: AgentInstallation) -> AgentFlags:
    """Return the agent's TLS flags. Without a client certificate in `flags`, use the service's client certificate."""
    certificate = flags.client_cert_file
    key = flags.client_key_file
    if not (certificate or key):
        certificate, key = places.read_client_certificate_paths()
    if certificate:
        certificate = str(Path(certificate).absolute())
    if key:
        key = str(Path(key).absolute())
    return AgentFlags(tls_pinned_key=flags.pinned_key, client_cert_file=certificate, client_key_file=key)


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
            f"`sudo sh -s -- -web-server={NO_WEB_SERVER}`"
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
        was_enabled=places.has_systemd_service and _is_agent_service_enabled(),
    )


def _is_agent_service_enabled() -> bool:
    """Return True if the agent's service starts at boot."""
    with suppress(HostCommandFailed):
        run_host_command(["systemctl", "is-enabled", "--quiet", AGENT_SERVICE])
        return True
    return False


def _install_files(plan: HostSetupPlan, host: HostEnroller) -> None:
    """Have the agent install the certificate's files. Raises Conflict."""
    write_config_file_atomically(host.places.config, plan.initial_config.encode())
    is_new = not any(file.exists() for file in plan.entry.files)  # so no site can serve the certificate yet
    outcome = host.run_agent_once(plan.entry.identity if is_new else "")
    installed = _find_server_certificate(outcome, plan.entry.identity)
    if installed and installed.key != plan.entry.certificate_key:
        raise Conflict(
            f"the entry '{plan.entry.identity}' installs {installed.key} instead of {plan.entry.certificate_key}, so "
            "the web server was not changed: run a new install command"
        )
    if not all(Path(path).exists() for path in plan.certificate.paths):
        message = "the certificate could not be installed, so nothing else was changed:"
        raise Conflict("\n".join((message, *outcome.problems)))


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
    if places.has_systemd_service:
        run_host_command(["systemctl", "enable", AGENT_SERVICE])
        run_host_command(["systemctl", "restart", AGENT_SERVICE])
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
    print(f"If you remove the cause instead, run `{_RETRY_COMMAND}`.")
    print(f"If this host needs no site for these names, run `{_RETRY_COMMAND} -web-server={NO_WEB_SERVER}`.")


def _print_summary(
    plan: HostSetupPlan, results: Sequence[NameResult], outcome: AgentRunResult, places: AgentInstallation
) -> None:
    new = plan.certificate
    if not places.has_systemd_service:
        print(f"\n{_NO_SERVICE_NOTICE}")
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
    renewal = _describe_renewal(outcome, plan.entry.identity, places)
    print(f"\nThe certificate for {new.names[0]} is installed{renewal}{files}.", *results, sep="\n")


def _find_server_certificate(outcome: AgentRunResult, identity: str) -> Certificate | None:
    steps = (result.step for result in outcome.step_results)
    return next((step.server_certificate for step in steps if step.identity == identity), None)


def _describe_renewal(outcome: AgentRunResult, identity: str, places: AgentInstallation) -> str:
    """Return the part of the summary that says who renews the certificate; empty if nothing can be promised."""
    certificate = _find_server_certificate(outcome, identity)
    if certificate is None:
        return ""
    if certificate.imported:
        return f" and must be renewed manually before {parse_go_time(certificate.expires):%Y-%m-%d}"
    return " and renews automatically" if places.has_systemd_service else ""

"""`acme-manager-client setup`: enrolls this host with an enrollment token and makes it serve a certificate.

All checks run before the token is consumed, and nothing changes until the user has confirmed the changes.
"""

from __future__ import annotations

import os
import shlex
import shutil
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import attrs
import msgspec
import trio

from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.new_host import (
    WEB_SERVER_PROGRAMS,
    EnrolledEntry,
    HostEnrollment,
    choose_enrolled_entry,
    find_serving_error,
    list_running_config_files,
    submit_enrollment_token,
)
from acme_manager.agent.run import AgentRunner, AgentRunResult
from acme_manager.agent.setup import certbot
from acme_manager.agent.setup.agent_files import (
    CERT_FLAG,
    KEY_FLAG,
    AgentInstallation,
    HostSetupMetadata,
    UndoableHostSetup,
    compute_reverted_agent_files,
    compute_web_server_undo_edits,
    list_undoable_setups,
    record_changes_for_undo,
)
from acme_manager.agent.setup.web_servers import apache, caddy, haproxy, nginx
from acme_manager.agent.setup.web_servers.apache import disable_unused_apache_modules
from acme_manager.agent.setup.web_servers.change import (
    RELOAD_IF_RUNNING,
    ConfigFileEdit,
    WebServerConfigChange,
    WebServerDriver,
)
from acme_manager.agent.setup.web_servers.key_types import (
    NewCertificate,
    format_key_algorithm_notes,
    get_key_algorithm,
)
from acme_manager.agent.setup.web_servers.routing import format_outcome_notes
from acme_manager.common.cli.goflags import exit_with_usage_error, parse_flags_or_exit
from acme_manager.common.cli.installed import InstalledPackageDefaults
from acme_manager.common.cli.prompts import SettingPrompter, parse_yes_or_no, run_and_print_errors
from acme_manager.common.config.flag_types import flag
from acme_manager.common.config.writing import write_config_file_atomically
from acme_manager.common.errors import AcmeManagerError, Conflict, NotAuthenticated
from acme_manager.common.installation.host_commands import (
    SYSTEMD_RUNTIME_DIR,
    HostCommandFailed,
    find_executable,
    run_host_command,
)
from acme_manager.common.observability.metrics import create_metrics_registry
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.access.invitation_code import InvitationCode
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.hosts.service_snippets import NGINX
from acme_manager.domain.times import parse_go_time

_ENROLLMENT_TOKEN_VARIABLE = "ACME_MANAGER_CODE"  # noqa: S105 not a secret
_NO_WEB_SERVER = "none"
_LOOPBACK_HOSTS = {"127.0.0.1", "[::1]"}  # used to probe a web server that listens on all addresses
_NO_SERVICE_NOTICE = (
    "The agent has no service here. For renewals, run `acme-manager-client -client.once` hourly as root."
)
_DISPLACED_NOTICE = (
    "{file} is no longer served by {server}. The agent keeps that file up to date for other services: if nothing "
    "on this host needs the file, remove its entry from the agent's configuration. Delete that certificate on the "
    "server only if no other host uses it."
)
_UNDO_ALL_COMMAND = "acme-manager-client setup -undo -all"
AGENT_SERVICE = "acme-manager-client"
"""The name of the agent's systemd service, and of its package."""
_INSTALLED_MARKER_FILE = "installed"  # created if web/hosts/install.sh installed the package
_PACKAGE_MANAGER_FLAGS = {"apt-get": "-qy", "dnf": "-qy", "zypper": "-nq", "yum": "-qy"}


WEB_SERVERS: Mapping[str, WebServerDriver] = {
    "nginx": nginx.WEB_SERVER,
    "apache": apache.WEB_SERVER,
    "haproxy": haproxy.WEB_SERVER,
    "caddy": caddy.WEB_SERVER,
}


def detect_web_servers() -> Mapping[str, WebServerDriver]:
    """Return the web servers that run on this host or, if none is running, the installed web servers."""
    installed = {name: server for name, server in WEB_SERVERS.items() if server.is_installed}
    return {name: server for name, server in installed.items() if server.is_running} or installed


@attrs.frozen(kw_only=True, eq=False, repr=False)
class SetupFlags:
    """The flags of `setup`."""

    server: str = flag("server", "", "URL of the ACME Manager server, such as https://HOST:8989.")
    pinned_key: str = flag(
        "pinned-key", "", "The server's public key pin (sha256//…). Empty: verify the server with the system's CAs."
    )
    client_cert_file: str = flag(
        CERT_FLAG,
        "",
        "PEM file with a TLS client certificate and its chain. Only needed if the ACME Manager server requires "
        "mutual TLS. The agent also uses this certificate for all later connections.",
    )
    client_key_file: str = flag(KEY_FLAG, "", "PEM file with the private key of the TLS client certificate.")
    web_server: str = flag(
        "web-server",
        "",
        f"Web server to configure: {', '.join(WEB_SERVERS)}, or {_NO_WEB_SERVER}. Empty: detected automatically.",
    )
    replace: bool = flag(
        "replace", False, "Give a wildcard certificate also to the sites that have a certificate for their exact name."
    )
    yes: bool = flag("yes", False, "Change the web server's configuration and reload it without asking.")
    undo: bool = flag("undo", False, "Undo the changes of the most recent setup on this host.")
    undo_all: bool = flag("all", False, "With -undo: undo every setup on this host, to retire the host.")
    dry_run: bool = flag("dry-run", False, "Print what the setup or -undo would change, and change nothing.")
    reload: str = flag(
        "reload",
        "",
        "Only reload this web server, unless a user other than root can write its program or configuration. setup "
        "uses this as the reload hook on hosts without systemd.",
        common=False,
    )
    root: str = flag(
        "root", "/", "Write the agent's files below this directory instead of /, for testing.", common=False
    )


def main(words: Sequence[str]) -> int:
    """Run the command, and return its exit code."""
    flags = parse_flags_or_exit(SetupFlags, "acme-manager-client setup", words)
    if flags.reload:
        has_other_flags = attrs.asdict(flags) != attrs.asdict(SetupFlags(reload=flags.reload))
        if has_other_flags or flags.reload not in WEB_SERVERS:
            exit_with_usage_error(
                f"acme-manager-client setup: -reload takes one of {', '.join(WEB_SERVERS)}, and no other flag"
            )
        return run_and_print_errors(lambda: _reload_web_server(WEB_SERVERS[flags.reload]))
    if flags.undo_all and not flags.undo:
        exit_with_usage_error("acme-manager-client setup: -all applies only to -undo: add -undo, or remove -all")
    if flags.undo and flags.web_server:
        exit_with_usage_error(
            "acme-manager-client setup: -undo reverts the most recent setup, whichever web server it changed: remove "
            "-web-server, and add -dry-run to see the changes"
        )
    if flags.replace and (flags.undo or flags.web_server == _NO_WEB_SERVER):
        exit_with_usage_error(
            f"acme-manager-client setup: -replace has no effect with -undo or -web-server={_NO_WEB_SERVER}: remove "
            "-replace"
        )
    return run_and_print_errors(lambda: _set_up_host(flags))


def _reload_web_server(server: WebServerDriver) -> int:
    server.apply_config_change(WebServerConfigChange(edits=(), check=""))
    return 0


def _set_up_host(flags: SetupFlags) -> int:
    dialogue = SettingPrompter(variables=os.environ, is_interactive=_attach_stdin_to_terminal())
    places = AgentInstallation(Path(flags.root))
    places.require_writable()
    if flags.undo:
        return _undo_setups(places, dialogue, flags)
    url = dialogue.ask_setting("-server", "URL of the ACME Manager server", str, answer=flags.server).rstrip("/")
    enrollment_token = dialogue.ask_setting(
        _ENROLLMENT_TOKEN_VARIABLE, "Enrollment token from the install command in the web UI", InvitationCode.parse
    ).text
    host = HostEnroller(places=places, url=url, tls=_build_agent_tls_flags(flags, places))
    enrollment = host.submit_enrollment_token(enrollment_token)
    if flags.dry_run:
        plan = _plan_host_setup(_choose_web_server(flags.web_server, dialogue), enrollment, host, replace=flags.replace)
        _print_setup_dry_run(plan, enrollment.names[0], places)
        return 0
    try:
        plan = _plan_host_setup(_choose_web_server(flags.web_server, dialogue), enrollment, host, replace=flags.replace)
        if plan.change and not _confirm_setup_plan(plan, enrollment.names[0], dialogue, assume_yes=flags.yes):
            print("Nothing was changed. The enrollment token is unused, so you can run the install command again.")
            return 1
    except AcmeManagerError as error:
        with suppress(AcmeManagerError):  # report the error for the web UI; the token stays valid
            host.submit_enrollment_token(enrollment_token, True, str(error))
        raise
    with record_changes_for_undo(places.undo_records, _build_setup_record(plan, enrollment.names[0], places)):
        token = host.submit_enrollment_token(enrollment_token, True).token
        if token:
            places.write_server_connection_settings(url, flags.pinned_key, token, os.environ)
        if flags.client_cert_file:
            places.write_client_certificate_flags(host.tls.client_cert_file, host.tls.client_key_file)
        outcome = _execute_setup_plan(plan, host)
    outcome_text = (
        f"{plan.server.kind.name} now serves it" if plan.server else f"these are its files: {' '.join(plan.paths)}"
    )
    renewal_text = _describe_renewal(outcome, plan.entry.identity, places)
    print(f"\nThe certificate for {enrollment.names[0]} is installed{renewal_text}; {outcome_text}.")
    if not places.has_systemd_service:
        print(_NO_SERVICE_NOTICE)
    change = plan.change or WebServerConfigChange(edits=(), check="")
    lineages = certbot.find_superseded_certbot_lineages(
        places.path, enrollment.names, change.previous, change.served_files
    )
    if lineages:
        print("", *certbot.format_stop_renewal_instructions(places.path, lineages), sep="\n")
    if outcome.problems:
        print("\nThe agent also reported these problems on this host:", *outcome.problems, sep="\n")
    return 0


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


class HostSetupPlan(msgspec.Struct, frozen=True, kw_only=True):
    """The changes that `setup` will make on this host.

    `initial_config` is the agent's configuration until the web server is reconfigured, and `final_config` afterwards.
    `paths` are the certificate files for the web server. Without a web server, only the agent's files change. `notes`
    are shown with the change.
    """

    entry: EnrolledEntry
    server: WebServerDriver | None
    change: WebServerConfigChange | None
    paths: Sequence[str]
    initial_config: str
    final_config: str
    notes: Sequence[str] = ()
    probe_name: str = ""  # a name for which the web server will serve the certificate


def _plan_host_setup(
    server: WebServerDriver | None, enrollment: HostEnrollment, host: HostEnroller, *, replace: bool
) -> HostSetupPlan:
    """Inspect this host's files and plan the changes. Raises AcmeManagerError if a file can't be changed."""
    facts = server.kind if server else NGINX
    places = host.places
    enrolled = host.choose_entry(enrollment)
    entry = {"install": enrolled.identity, **facts.more}
    paths = places.get_web_server_certificate_paths(facts, entry)
    initial_config = places.render_config_with_certificate(entry, facts.common)
    if server is None:
        return HostSetupPlan(
            entry=enrolled,
            server=None,
            change=None,
            paths=paths,
            initial_config=initial_config,
            final_config=initial_config,
        )
    new = NewCertificate(
        names=enrollment.names,
        paths=paths,
        algorithm=get_key_algorithm(enrollment.key_type),
        managed_folder=places.get_certificate_dir(),
        now=SystemClock().now(),
        installed_files=enrolled.files,
        replaces_exact=replace,
    )
    change = server.plan_change(new, list_running_config_files(server.process_names))
    _require_server_can_serve_tls(server, change.check)
    agent_verifies_sites = WEB_SERVER_PROGRAMS.issuperset(server.process_names) and places.is_verification_enabled()
    check = {"check": change.check} if change.check and not agent_verifies_sites else {}
    final_config = places.render_config_with_certificate(
        {**entry, **check, "post_cmd_run": _build_reload_hook(server)}, facts.common
    )
    displaced = enrolled.list_displaced_files(
        (certificate.path for certificate in change.previous if certificate.managed), change.served_files
    )
    notes = [
        *format_outcome_notes(change.outcomes, new.read_certificate(new.file)),
        *format_key_algorithm_notes(change.previous, new.algorithm),
        *(_DISPLACED_NOTICE.format(file=file, server=facts.name) for file in displaced),
    ]
    final_config = places.remove_deployment_check(final_config, change.check, displaced)
    served_names = [
        outcome.name for outcome in change.outcomes if outcome.gets_file(new.file) and new.match(outcome.name)
    ]
    return HostSetupPlan(
        entry=enrolled,
        server=server,
        change=change,
        paths=paths,
        initial_config=initial_config,
        final_config=final_config,
        notes=notes,
        probe_name=min(served_names, key=lambda name: "*" in name),
    )


def _build_reload_hook(server: WebServerDriver) -> str:
    """Return the entry's `post_cmd_run`. Without systemd, each reload has to check who can write the program's files.

    A signal is no substitute: Caddy, and HAProxy without a master process, can't reload certificates on a signal.
    """
    if SYSTEMD_RUNTIME_DIR.is_dir():
        return shlex.join(server.build_reload_command())
    agent_program = Path(find_executable(AGENT_SERVICE) or sys.argv[0]).absolute()  # cron has another PATH
    return shlex.join([str(agent_program), "setup", f"-reload={_get_web_server_name(server)}"])


def _get_web_server_name(server: WebServerDriver | None) -> str:
    return next((name for name, candidate in WEB_SERVERS.items() if candidate is server), "")


def _require_server_can_serve_tls(server: WebServerDriver, check_address: str) -> None:
    """Raise Conflict if the web server is stopped, or another process uses its TLS port.

    With the port in use, the web server would accept its configuration and then fail: Apache at the reload, nginx
    later.
    """
    name = server.kind.name
    (host, _, port) = check_address.rpartition(":")
    if SYSTEMD_RUNTIME_DIR.is_dir() and not server.is_running:
        raise Conflict(f"{name} is not running: start it, and run the install command again")
    with suppress(HostCommandFailed):  # skip the check if ss is unavailable
        listeners = run_host_command(["ss", "-ltnp", f"sport = :{port}"]) if host in _LOOPBACK_HOSTS else ""
        if "LISTEN" in listeners and not any(f'"{process_name}"' in listeners for process_name in server.process_names):
            raise Conflict(
                f"{name} can't serve TLS: another process uses port {port}. Find it with `ss -ltnp`, stop it, and "
                "run the install command again"
            )


def _build_setup_record(plan: HostSetupPlan, certificate_name: str, places: AgentInstallation) -> HostSetupMetadata:
    return HostSetupMetadata(
        name=certificate_name,
        web_server=_get_web_server_name(plan.server),
        own=[str(path.absolute()) for path in (places.config, places.token, places.defaults)],
        edited=[str(edit.path) for edit in plan.change.edits] if plan.change else [],
        uses=plan.paths,
        was_enabled=places.has_systemd_service and is_agent_service_enabled(),
    )


def _print_web_server_changes(plan: HostSetupPlan, certificate_name: str) -> None:
    if plan.server and plan.change and plan.change.edits:
        print(f"\n{plan.server.kind.name} needs these changes to serve {certificate_name}:")
        print_edit_diffs(plan.change.edits)
    for note in plan.notes:
        print(f"\n{note}", flush=True)  # flush before any output on stderr


def _print_setup_dry_run(plan: HostSetupPlan, certificate_name: str, places: AgentInstallation) -> None:
    _print_web_server_changes(plan, certificate_name)
    print(f"\nThe setup for {certificate_name} would create or update these files:")
    for path in (places.config, places.token, places.defaults, *plan.paths):
        print(f"  {path}")
    print("Nothing was changed, and the enrollment token is unused.")


def _confirm_setup_plan(
    plan: HostSetupPlan, certificate_name: str, dialogue: SettingPrompter, *, assume_yes: bool
) -> bool:
    """Print the planned changes, and return True if the user confirms them."""
    assert plan.server is not None
    _print_web_server_changes(plan, certificate_name)
    question = (
        f"Install the certificate for {certificate_name}, apply these changes and reload {plan.server.kind.name}?"
    )
    default = "yes" if dialogue.is_interactive else None
    return dialogue.ask_setting("-yes", question, parse_yes_or_no, answer="yes" if assume_yes else "", default=default)


def _execute_setup_plan(plan: HostSetupPlan, host: HostEnroller) -> AgentRunResult:
    """Install the certificate and configure the web server to use it. Return the result of the agent's last run.

    Raises AcmeManagerError if either step fails.
    """
    places = host.places
    write_config_file_atomically(places.config, plan.initial_config.encode())
    outcome = host.run_agent_once()
    installed = _find_server_certificate(outcome, plan.entry.identity)
    if installed and installed.key != plan.entry.certificate_key:
        raise Conflict(
            f"the entry '{plan.entry.identity}' installs {installed.key} instead of {plan.entry.certificate_key}, so "
            "the web server was not changed: run a new install command"
        )
    if not all(Path(path).exists() for path in plan.paths):
        message = "the certificate could not be installed, so nothing else was changed:"
        raise Conflict("\n".join((message, *outcome.problems)))
    try:
        if plan.server and plan.change:
            plan.server.apply_config_change(plan.change)
        serving_error = _probe_web_server(plan)
    finally:  # even after a failure the agent must run, so that the web UI shows the cause
        write_config_file_atomically(places.config, plan.final_config.encode())
        outcome = host.run_agent_once()
        if places.has_systemd_service:
            run_host_command(["systemctl", "enable", AGENT_SERVICE])
            run_host_command(["systemctl", "restart", AGENT_SERVICE])
    if serving_error:  # a slow reload may have finished meanwhile
        serving_error = _probe_web_server(plan)
    if serving_error:
        message = f"the certificate for {plan.probe_name} is not served: {serving_error}"
        raise Conflict("\n".join((message, *outcome.problems)))
    return outcome


def _probe_web_server(plan: HostSetupPlan) -> str:
    """Wait a moment for the web server to serve the certificate. Return the error; empty if there is none."""
    if not (plan.change and plan.change.check):
        return ""
    certificate = Path(plan.paths[0]).read_text(encoding="utf-8")
    return trio.run(find_serving_error, plan.change.check, certificate, plan.probe_name, plan.change.served_files)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class HostEnroller:
    """Enrolls this host at the server, and runs the agent to install its certificates."""

    places: AgentInstallation
    url: str
    tls: AgentFlags

    def submit_enrollment_token(
        self, enrollment_token: str, consume: bool = False, error_message: str = ""
    ) -> HostEnrollment:
        """Send the enrollment token to the server, which uses it up only if `consume` is set.

        Raises Conflict if this host is enrolled at another server.
        """
        submit = partial(
            submit_enrollment_token, self.url, self.tls, enrollment_token, redeem=consume, setup_error=error_message
        )
        try:
            return trio.run(submit, self.places.read_existing_api_token(), self.places.get_certificate_dir())
        except NotAuthenticated as error:
            if not self.places.is_configured_for_server(self.url):
                raise Conflict(
                    f"this host already has an agent, and {self.url} rejects its token ({error}). If that agent is no "
                    f"longer needed, run `rm {self.places.config} {self.places.token}`, then the install command again"
                ) from None
        return trio.run(submit)  # the host was removed on the server, and enrolls again

    def choose_entry(self, enrollment: HostEnrollment) -> EnrolledEntry:
        """Return the existing or new entry for the enrolled certificate. Raises Conflict and ConfigInvalid."""
        gets_new_token = enrollment.readable_certificates is None
        if gets_new_token:
            pull_only = self.places.has_pull_only_flag() or self.places.has_request_entries()
        else:
            pull_only = self._read_agent_flags(dict(os.environ)).pull_only
        return trio.run(choose_enrolled_entry, self.places.load_config(pull_only=pull_only), enrollment)

    def run_agent_once(self) -> AgentRunResult:
        """Run the agent once with this host's configuration, and return the result."""
        environ = dict(os.environ)
        flags = self._read_agent_flags(environ)
        return trio.run(AgentRunner.from_flags(flags, environ, create_metrics_registry("client")).plan_and_apply)

    def _read_agent_flags(self, environ: dict[str, str]) -> AgentFlags:
        """Return the flags of the agent's service, and add the service's variables to `environ`."""
        places = self.places
        files = {"client.config-path": places.config, "client.token-file": places.token}
        words = InstalledPackageDefaults(files, places.defaults).add_default_flags(
            [f"-client.config-path={places.config}"], environ
        )
        return parse_flags_or_exit(AgentFlags, "acme-manager-client", words)


def _attach_stdin_to_terminal() -> bool:
    """Connect stdin to the terminal, and return False if there is none. In `curl … | sh`, stdin is the script."""
    if not sys.stdin.isatty():
        try:
            sys.stdin = Path("/dev/tty").open()  # noqa: SIM115 stays open for all questions
        except OSError:
            return False
    return True


def _choose_web_server(requested_name: str, dialogue: SettingPrompter) -> WebServerDriver | None:
    """Return the web server that will use the certificate, or None for `-web-server=none`. Raises Conflict."""
    if requested_name == _NO_WEB_SERVER:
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
            f"`sudo sh -s -- -web-server={_NO_WEB_SERVER}`"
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


def _undo_setups(places: AgentInstallation, dialogue: SettingPrompter, flags: SetupFlags) -> int:
    """Revert the most recent setup, or all setups, after the user confirms, and return the exit code.

    Raises AcmeManagerError.
    """
    setups = list_undoable_setups(places.undo_records)
    if not setups:
        raise Conflict(f"there is nothing to undo: no setup is recorded in {places.undo_records}")
    selected_setups = setups if flags.undo_all else setups[:1]
    earlier_setups = setups[len(selected_setups) :]
    agent_files = compute_reverted_agent_files(selected_setups)
    edits_by_server = _plan_web_server_undo(selected_setups)
    edits = [edit for server_edits in edits_by_server.values() for edit in server_edits]
    _require_earlier_certificates(edits, earlier_setups)
    deletes_config = agent_files is not None and agent_files.get(places.config, "") is None
    keeps_config = places.config.exists() and not deletes_config
    uninstalls = not earlier_setups and not keeps_config and (places.undo_records / _INSTALLED_MARKER_FILE).exists()
    names = ", ".join(dict.fromkeys(setup.metadata.name for setup in selected_setups))
    _print_undo_plan(names, edits, agent_files or {}, uninstalls=uninstalls)
    if flags.dry_run:
        print("Nothing was changed.")
        return 0
    default = "yes" if dialogue.is_interactive else None
    if not dialogue.ask_setting(
        "-yes", "Undo the setup?", parse_yes_or_no, answer="yes" if flags.yes else "", default=default
    ):
        print("Nothing was changed.")
        return 1
    for name, server_edits in edits_by_server.items():
        modules = [
            module
            for setup in selected_setups
            if setup.metadata.web_server == name
            for module in setup.metadata.modules
        ]
        _revert_web_server(WEB_SERVERS[name], server_edits, modules)
    _revert_agent(places, agent_files or {}, was_enabled=selected_setups[-1].metadata.was_enabled)
    for setup in selected_setups:
        setup.delete_undo_record()
    _print_undo_summary(places, earlier_setups, agent_files_restored=agent_files is not None)
    if uninstalls:
        _uninstall_agent_package(places)
    return 0


def _plan_web_server_undo(setups: Sequence[UndoableHostSetup]) -> Mapping[str, Sequence[ConfigFileEdit]]:
    """Return the edits that revert these setups, by the name of each installed web server. Raises Conflict."""
    edits_by_server = {}
    for name, server in WEB_SERVERS.items():
        server_setups = [setup for setup in setups if setup.metadata.web_server == name]
        if server_setups and server.is_installed:
            edits_by_server[name] = compute_web_server_undo_edits(server_setups)
    return edits_by_server


def _require_earlier_certificates(edits: Sequence[ConfigFileEdit], earlier_setups: Sequence[UndoableHostSetup]) -> None:
    """Raise Conflict if the edits would switch a site back to a certificate that was deleted from this host."""
    for setup in earlier_setups:
        for file in setup.metadata.uses:
            if not Path(file).exists() and any(edit.after.count(file) > edit.before.count(file) for edit in edits):
                raise Conflict(
                    f"the most recent setup can't be undone alone, because the web server would need the deleted file "
                    f"{file}. Nothing was changed. To undo every setup on this host, run `{_UNDO_ALL_COMMAND}`. "
                    f"To serve the certificate for {setup.metadata.name} again, restore it, and run its install command"
                )


def _revert_web_server(server: WebServerDriver, edits: Sequence[ConfigFileEdit], modules: Sequence[str]) -> None:
    if not (edits or server.is_running):  # files that were reverted manually still need a reload
        return
    try:
        server.apply_config_change(WebServerConfigChange(edits=edits, check=""))
    except HostCommandFailed as error:
        raise Conflict(
            f"{error}\nThe files of {server.kind.name} and of the agent are unchanged. Fix that error, or remove the "
            "agent's certificates from the sites manually. Then run this command again"
        ) from None
    disable_unused_apache_modules(modules, server.build_reload_command(RELOAD_IF_RUNNING))


def _revert_agent(places: AgentInstallation, files: Mapping[Path, str | None], *, was_enabled: bool) -> None:
    for path, text in files.items():
        if text is None:
            path.unlink(missing_ok=True)
        else:
            write_config_file_atomically(path, text.encode("utf-8", "surrogateescape"))
    if places.has_systemd_service:  # restart with the restored files, or stop if there are none
        if not places.config.exists() and not was_enabled:
            run_host_command(["systemctl", "disable", "--quiet", AGENT_SERVICE])
        run_host_command(["systemctl", "restart" if places.config.exists() else "stop", AGENT_SERVICE])


def _print_undo_plan(
    certificate_names: str, edits: Sequence[ConfigFileEdit], agent_files: Mapping[Path, str | None], *, uninstalls: bool
) -> None:
    print(f"\nThis undoes what the setup changed for {certificate_names}. Your own later edits to the files are kept.")
    print_edit_diffs(edits)
    for path, text in agent_files.items():
        if path.exists():
            print(f"{'Delete' if text is None else 'Restore'} {path}")
    if uninstalls:
        print(f"Uninstall the package {AGENT_SERVICE}")


def print_edit_diffs(edits: Sequence[ConfigFileEdit]) -> None:
    """Print the diff of each planned file edit."""
    for edit in edits:
        print(f"\n{edit.path}\n{edit.diff}", flush=True)  # flush before any output on stderr


def is_agent_service_enabled() -> bool:
    """Return True if the agent's service starts at boot."""
    with suppress(HostCommandFailed):
        run_host_command(["systemctl", "is-enabled", "--quiet", AGENT_SERVICE])
        return True
    return False


def _print_undo_summary(
    places: AgentInstallation, earlier_setups: Sequence[UndoableHostSetup], *, agent_files_restored: bool
) -> None:
    if not agent_files_restored:
        print(f"\nThe agent's files in {places.config.parent} were kept, because they changed after the setup.")
        if places.has_systemd_service and not earlier_setups:
            print(f"To stop the agent, run `systemctl disable --now {AGENT_SERVICE}`.")
    elif places.config.exists():
        print("\nThe agent continues with its previous configuration.")
    else:
        agent_status = "The agent is stopped." if places.has_systemd_service else "Stop the agent or its cron job."
        print(
            f"\n{agent_status} Its certificates and keys remain, but are no longer renewed: remove "
            f"{places.get_certificate_dir()} if nothing uses them.\nRevoke its token on the Hosts page of the web UI."
        )
    if earlier_setups:
        print(
            "Only the most recent setup was undone. This host is still set up for the certificate "
            f"{earlier_setups[0].metadata.name}. To undo that setup too, run this command again. "
            f"To undo every setup, run `{_UNDO_ALL_COMMAND}`."
        )


def _uninstall_agent_package(places: AgentInstallation) -> None:
    """Uninstall the agent with the system's package manager.

    The package manager replaces this process, because it deletes the files that this program runs from.
    """
    shutil.rmtree(places.undo_records)
    package_manager = next((name for name in _PACKAGE_MANAGER_FLAGS if find_executable(name)), None)
    if package_manager:
        sys.stdout.flush()
        arguments = [package_manager, _PACKAGE_MANAGER_FLAGS[package_manager], "remove", AGENT_SERVICE]
        os.execv(str(find_executable(package_manager)), arguments)  # noqa: S606

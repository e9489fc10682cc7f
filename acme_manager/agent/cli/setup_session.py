"""The steps of the install command that all targets share: contacting the server, enrolling, and getting the files."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import attrs
from msgspec.structs import replace

from acme_manager.agent.cli.setup_flags import SetupFlags
from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.run.runner import UNREACHABLE, AgentRunResult
from acme_manager.agent.setup.agent_files import AgentInstallation
from acme_manager.agent.setup.enroller import HostEnroller, UnfinishedSetup
from acme_manager.agent.setup.new_host import EnrolledEntry
from acme_manager.agent.setup.server_address import ServerAddressChange, plan_server_address_change
from acme_manager.common.cli.prompts import SettingPrompter
from acme_manager.common.config.writing import write_config_file_atomically
from acme_manager.common.errors import AcmeManagerError, Conflict
from acme_manager.domain.access.invitation_code import InvitationCode
from acme_manager.domain.certificates.certificate import Certificate

_ENROLLMENT_TOKEN_VARIABLE = "ACME_MANAGER_CODE"  # noqa: S105 not a secret
NO_SERVICE_NOTICE = (
    "The agent has no service here. For renewals, run `acme-manager-client --client.once` hourly as root."
)
RETRY_COMMAND = "sudo acme-manager-client setup --retry"
EXIT_NOT_SERVED = 3


@attrs.frozen(kw_only=True, eq=False, repr=False)
class SetupSession:
    """One run of the install command. A retry has no `enrollment_token`."""

    host: HostEnroller
    setup: UnfinishedSetup
    flags: SetupFlags
    enrollment_token: str = ""

    @contextmanager
    def reporting_errors(self) -> Iterator[None]:
        """Report an error of the block to the server, for the web UI. The enrollment token stays valid."""
        try:
            yield
        except AcmeManagerError as error:
            if self.enrollment_token and not self.flags.dry_run:
                with suppress(AcmeManagerError):
                    self.host.submit_enrollment_token(self.enrollment_token, True, str(error))
            raise

    def plan_address_change(self) -> ServerAddressChange | None:
        """Return the correction of the server's address. A retry corrects nothing, because its address may be older."""
        if not self.enrollment_token:
            return None
        return plan_server_address_change(self.host)

    def enroll(self) -> None:
        """Use up the enrollment token, and save the agent's connection settings. Raises AcmeManagerError."""
        host = self.host
        token = host.submit_enrollment_token(self.enrollment_token, True).token if self.enrollment_token else ""
        if token or self.flags.client_cert_file:
            host.save_connection_settings(token)
        else:
            host.save_node_urls()


def contact_server(places: AgentInstallation, dialogue: SettingPrompter, flags: SetupFlags) -> SetupSession:
    """Ask the server what to set up, without using the enrollment token. Raises AcmeManagerError."""
    if flags.retry:
        setup = UnfinishedSetup.load(places)
        tls = build_agent_tls_flags(attrs.evolve(flags, pinned_key=setup.pinned_key), places)
        host = HostEnroller(places=places, url=setup.url, tls=tls)
        setup = replace(
            setup,
            web_server=flags.web_server or setup.web_server,
            replace=flags.replace or setup.replace,
            enrollment=host.refresh_enrollment(setup.enrollment),
        )
        return SetupSession(host=host, setup=setup, flags=flags)
    url, enrollment_token = ask_for_server(dialogue, flags)
    host = HostEnroller(places=places, url=url, tls=build_agent_tls_flags(flags, places))
    enrollment = host.submit_enrollment_token(enrollment_token)
    setup = UnfinishedSetup(
        url=url, pinned_key=flags.pinned_key, web_server=flags.web_server, replace=flags.replace, enrollment=enrollment
    )
    return SetupSession(host=host, setup=setup, flags=flags, enrollment_token=enrollment_token)


def ask_for_server(dialogue: SettingPrompter, flags: SetupFlags) -> tuple[str, str]:
    """Return the server's URL and the enrollment token. Raises ConfigInvalid."""
    url = dialogue.ask_setting("--server", "URL of the ACME Manager server", str, answer=flags.server).rstrip("/")
    enrollment_token = dialogue.ask_setting(
        _ENROLLMENT_TOKEN_VARIABLE, "Enrollment token from the install command in the web UI", InvitationCode.parse
    )
    return url, enrollment_token.text


def build_agent_tls_flags(flags: SetupFlags, places: AgentInstallation) -> AgentFlags:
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


def install_certificate_files(host: HostEnroller, entries: Sequence[EnrolledEntry], config: str) -> AgentRunResult:
    """Write the agent's configuration, and have the agent install the certificates' files. Raises Conflict."""
    write_config_file_atomically(host.places.config, config.encode())
    # No site can serve a certificate that has no files yet.
    unconfigured = [entry.identity for entry in entries if not any(map(Path.exists, entry.files))]
    # The setup of an existing destination delivers next, and each delivery may restart the device.
    outcome = attrs.evolve(host, delivers=False).run_agent_once(unconfigured)
    if outcome.exit_code == UNREACHABLE:
        raise Conflict(
            f"the agent can't get its certificates from the server: {outcome.problems[-1]}\nThis command has reached "
            f"the server at {host.url}. Check the agent's URL, TLS and proxy settings in {host.places.defaults}."
        )
    return outcome


def require_installed(
    host: HostEnroller, outcome: AgentRunResult, entry: EnrolledEntry, required_files: Sequence[str]
) -> None:
    """Raise Conflict unless an agent run has installed the entry's certificate."""
    installed = find_server_certificate(outcome, entry.identity)
    if installed and installed.key != entry.certificate_key:
        raise Conflict(
            f"the entry '{entry.identity}' installs {installed.key} instead of {entry.certificate_key}, so "
            "nothing else was changed: run a new install command"
        )
    key_file = get_certificate_paths(host.places.load_config(pull_only=True).common, entry.identity).key
    if not all(Path(path).exists() for path in required_files or [str(key_file)]):
        message = "the certificate could not be installed, so nothing else was changed:"
        raise Conflict("\n".join((message, *outcome.problems)))


def find_server_certificate(outcome: AgentRunResult, identity: str) -> Certificate | None:
    """Return the certificate that an agent run has found for an entry."""
    steps = (result.step for result in outcome.step_results)
    return next((step.server_certificate for step in steps if step.identity == identity), None)

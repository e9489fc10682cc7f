"""Enrolls this host at the server, and remembers an enrollment whose setup is unfinished."""

from __future__ import annotations

import os
from functools import partial

import attrs
import msgspec
import trio
from msgspec.structs import replace

from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.run import AgentRunner, AgentRunResult
from acme_manager.agent.setup.agent_files import AgentInstallation
from acme_manager.agent.setup.new_host import (
    EnrolledEntry,
    HostEnrollment,
    choose_enrolled_entry,
    refresh_enrollment,
    submit_enrollment_token,
)
from acme_manager.common.cli.goflags import parse_flags_or_exit
from acme_manager.common.cli.installed import InstalledPackageDefaults
from acme_manager.common.config.writing import write_config_file_atomically
from acme_manager.common.errors import Conflict, NotAuthenticated
from acme_manager.common.observability.metrics import create_metrics_registry
from acme_manager.domain.targets.catalogue import DEFAULT_TARGET_ID


class UnfinishedSetup(msgspec.Struct, frozen=True, kw_only=True):
    """What `setup -retry` needs in place of the used enrollment token. Contains no secret."""

    url: str
    pinned_key: str
    web_server: str
    replace: bool
    enrollment: HostEnrollment
    target: str = DEFAULT_TARGET_ID
    answers: dict[str, str] = {}  # to the target's questions, by flag

    @classmethod
    def load(cls, places: AgentInstallation) -> UnfinishedSetup:
        """Return the most recent setup, if it is unfinished. Raises Conflict."""
        try:
            return msgspec.json.decode(places.unfinished_setup.read_bytes(), type=cls)
        except (FileNotFoundError, msgspec.DecodeError):
            raise Conflict("this host has no unfinished setup to retry: run a new install command") from None

    def save(self, places: AgentInstallation) -> None:
        """Store the setup. Raises OSError."""
        public = replace(self, enrollment=replace(self.enrollment, token="", readable_certificates=None))
        write_config_file_atomically(places.unfinished_setup, msgspec.json.encode(public))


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

    def refresh_enrollment(self, enrollment: HostEnrollment) -> HostEnrollment:
        """Return an earlier enrollment with the certificate as it is now. Raises AcmeManagerError."""
        token = self.places.read_existing_api_token()
        return trio.run(refresh_enrollment, self.url, self.tls, token, self.places.get_certificate_dir(), enrollment)

    def choose_entry(self, enrollment: HostEnrollment) -> EnrolledEntry:
        """Return the existing or new entry for the enrolled certificate. Raises Conflict and ConfigInvalid."""
        gets_new_token = enrollment.readable_certificates is None
        if gets_new_token:
            pull_only = self.places.has_pull_only_flag() or self.places.has_request_entries()
        else:
            pull_only = self._read_agent_flags(dict(os.environ)).pull_only
        return trio.run(choose_enrolled_entry, self.places.load_config(pull_only=pull_only), enrollment)

    def run_agent_once(self, unconfigured_identity: str = "") -> AgentRunResult:
        """Run the agent once with this host's configuration, without verifying `unconfigured_identity`."""
        runner = self.create_agent_runner()
        return trio.run(attrs.evolve(runner, unconfigured_identity=unconfigured_identity).plan_and_apply)

    def create_agent_runner(self) -> AgentRunner:
        """Return a runner with the flags and variables of the agent's service."""
        environ = dict(os.environ)
        flags = self._read_agent_flags(environ)
        return AgentRunner.from_flags(flags, environ, create_metrics_registry("client"))

    def _read_agent_flags(self, environ: dict[str, str]) -> AgentFlags:
        """Return the flags of the agent's service, and add the service's variables to `environ`."""
        places = self.places
        files = {"client.config-path": places.config, "client.token-file": places.token}
        words = InstalledPackageDefaults(files, places.defaults).add_default_flags(
            [f"-client.config-path={places.config}"], environ
        )
        return parse_flags_or_exit(AgentFlags, "acme-manager-client", words)

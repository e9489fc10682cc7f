"""The requests of the install command for a single certificate."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress

from msgspec.structs import replace

from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.setup.apply.model import ServerSession
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.journal.requests import InstallRequest
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.server_address import ServerAddressChange, plan_server_address_change
from acme_manager.common.errors import AcmeManagerError
from acme_manager.domain.targets.model import Target


class InstallSession(ServerSession):
    """One run of the install command. A retry has no `enrollment_token`."""

    def __init__(self, host: HostEnroller, request: InstallRequest, enrollment_token: str = "") -> None:
        super().__init__(host)
        self.request = request  # the answers are added before the enrollment
        self.is_enrolled = False
        self._enrollment_token = enrollment_token
        self._journal = Journal(host.places)

    @classmethod
    def start(cls, host: HostEnroller, enrollment_token: str) -> InstallSession:
        """Ask the server what to set up, without using up the enrollment token. Raises AcmeManagerError."""
        enrollment = host.submit_enrollment_token(enrollment_token)
        request = InstallRequest(url=host.url, pinned_key=host.tls.tls_pinned_key, enrollment=enrollment)
        return cls(host, request, enrollment_token)

    @classmethod
    def resume(cls, places: AgentInstallation, request: InstallRequest, tls: AgentFlags) -> InstallSession:
        """Continue an unfinished command with the certificate as it is now. Raises AcmeManagerError."""
        host = HostEnroller(places=places, url=request.url, tls=tls)
        return cls(host, replace(request, enrollment=host.refresh_enrollment(request.enrollment)))

    @property
    def accepts_server_keys(self) -> bool:
        """Whether this is no retry. The certificate's key may have moved to this host since the first run."""
        return bool(self._enrollment_token)

    @contextmanager
    def reporting_errors(self) -> Iterator[None]:
        """Report an error of the block to the server, for the web UI. The enrollment token stays valid."""
        try:
            yield
        except AcmeManagerError as error:
            if self._enrollment_token:
                with suppress(AcmeManagerError):
                    self.host.submit_enrollment_token(self._enrollment_token, True, str(error))
            raise

    def plan_address_change(self) -> ServerAddressChange | None:
        """Return the correction of the server's address. A retry corrects nothing, because its address may be older."""
        return plan_server_address_change(self.host) if self._enrollment_token else None

    def enroll(self) -> None:
        """Use up the enrollment token, and save the connection settings and what a retry needs."""
        host = self.host
        token = host.submit_enrollment_token(self._enrollment_token, True).token if self._enrollment_token else ""
        host.save_connection_settings(token)
        self._journal.save_install_request(self.request)
        self.is_enrolled = True

    def save_service_key(self, key: str) -> None:
        """Remember the service that the command has saved, so that a retry changes that service."""
        self.request = replace(self.request, service_key=key)
        self._journal.save_install_request(self.request)

    def finish(self) -> None:
        """Leave nothing to retry."""
        self._journal.delete_install_request()


def follow_service_change(
    places: AgentInstallation, target: Target, enrollment: HostEnrollment, old_key: str, new_key: str
) -> None:
    """Keep `setup --retry` from bringing back the answers or the certificate that `service update` has replaced."""
    journal = Journal(places)
    request = journal.find_install_request()
    if request and request.service_key == old_key:
        answers = {**request.answers, **{question.flag: "" for question in target.questions}}
        journal.save_install_request(replace(request, service_key=new_key, answers=answers, enrollment=enrollment))

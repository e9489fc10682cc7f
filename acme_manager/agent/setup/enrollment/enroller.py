"""Enrolls this host at the server, and remembers an enrollment whose setup is unfinished."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, TypeVar

import attrs
import trio

from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.flags import DEFAULT_URL, AgentFlags
from acme_manager.agent.server.client import HostEnrollment, ServerClient, open_server_client
from acme_manager.agent.server.connection import PreferredServerSelector
from acme_manager.agent.server.credentials import (
    RenewedTokenStore,
    add_saved_node_urls,
    build_enrollment_connection_settings,
    save_node_urls,
)
from acme_manager.agent.server.errors import ServerRejectedRequest
from acme_manager.agent.setup.enrollment import installed
from acme_manager.agent.setup.enrollment.requests import (
    fetch_readable_certificates,
    refresh_enrollment,
    submit_enrollment_token,
)
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.installation.agent_service import read_agent_flags
from acme_manager.agent.verification.web_servers import RUNNING_CONFIGS
from acme_manager.common.errors import Conflict, NotAuthenticated
from acme_manager.common.portable.server_url import API_PATH
from acme_manager.domain.certificates.certificate import Certificate

if TYPE_CHECKING:
    from acme_manager.agent.run.runner import AgentRunner, AgentRunResult

_Response = TypeVar("_Response")


@attrs.define(eq=False)
class ClusterNodes:
    """What a command has learned about the server's nodes. The agent's saved list may have further nodes."""

    announced_urls: tuple[str, ...] | None = None  # with the API's path; None until the server announces its nodes
    selector: PreferredServerSelector = attrs.field(factory=PreferredServerSelector)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class HostEnroller:
    """Enrolls this host at the server, and runs the agent to install its certificates."""

    places: AgentInstallation
    url: str
    tls: AgentFlags
    delivers: bool = True  # False: `run_agent_once` leaves the destinations alone
    changed_identities: Collection[str] | None = None  # for `run_agent_once`; see `LocalServiceProber`
    earlier_run: AgentRunResult | None = None  # moments ago, whose inspections `run_agent_once` reuses
    nodes: ClusterNodes = attrs.field(factory=ClusterNodes)

    @classmethod
    def for_enrolled_host(cls, places: AgentInstallation) -> HostEnroller:
        """Return the enroller for the server that this host's agent uses."""
        environ = dict(os.environ)
        flags = read_agent_flags(places, environ)
        urls = environ.get("ACME_MANAGER_URL", DEFAULT_URL) if flags.manager_url == DEFAULT_URL else flags.manager_url
        return cls(places=places, url=urls.partition(",")[0].rstrip("/").removesuffix(API_PATH), tls=flags)

    def list_server_urls(self) -> tuple[str, ...]:
        """Return the API's URL in the command, followed by those of the other nodes. Raises ConfigInvalid."""
        api_url = self.url + API_PATH
        if self.tls.tls_skip_verify:
            return (api_url,)
        return add_saved_node_urls(self.places.get_certificate_dir(), (api_url, *(self.nodes.announced_urls or ())))

    @asynccontextmanager
    async def open_server_client(self, token: str = "") -> AsyncIterator[ServerClient]:
        """Open a client for all nodes that needs no configuration. Raises NotAuthenticated if the token is refused."""
        tokens = RenewedTokenStore().list_tokens(self.places.get_certificate_dir(), token) if token else ()
        settings = build_enrollment_connection_settings(self.list_server_urls(), self.tls, tokens, os.environ)
        async with open_server_client(settings, CommonSection(), self.nodes.selector) as server_client:
            try:
                yield server_client
            except ServerRejectedRequest as error:
                if error.status != HTTPStatus.UNAUTHORIZED:
                    raise
                raise NotAuthenticated(str(error)) from error
            finally:
                if server_client.node_urls is not None:
                    self.nodes.announced_urls = server_client.node_urls

    def send(self, request: Callable[[ServerClient], Awaitable[_Response]], token: str = "") -> _Response:
        """Call `request` with a client from `open_server_client`. Raises AcmeManagerError."""

        async def send_request() -> _Response:
            async with self.open_server_client(token) as server_client:
                return await request(server_client)

        return trio.run(send_request)

    def send_sync_request(self, path: str, params: object, response_type: type[_Response]) -> _Response:
        """Send one of the messages of `sync` with the host's API token. Raises AcmeManagerError."""
        return self.send(
            lambda server_client: server_client.send_sync_request(path, params, response_type),
            self.places.read_existing_api_token(),
        )

    async def fetch_installed_enrollments(self) -> Mapping[str, HostEnrollment]:
        """Return, by identity, what an install command would grant for each of this host's certificates.

        Raises AcmeManagerError.
        """
        return await installed.fetch_installed_enrollments(self.places, self.nodes.selector)

    def submit_enrollment_token(
        self, enrollment_token: str, consume: bool = False, error_message: str = ""
    ) -> HostEnrollment:
        """Send the enrollment token to the server, which uses it up only if `consume` is set.

        Raises Conflict if this host is enrolled at another server.
        """
        submit = partial(submit_enrollment_token, code=enrollment_token, redeem=consume, setup_error=error_message)
        return self.send_with_api_token(submit)

    def send_with_api_token(self, request: Callable[[ServerClient], Awaitable[_Response]]) -> _Response:
        """Send a request with the host's API token, or without a token if the host was removed.

        Raises Conflict if this host is enrolled at another server.
        """
        try:
            return self.send(request, self.places.read_existing_api_token())
        except NotAuthenticated as error:
            if not self.places.is_configured_for_server(self.url):
                raise Conflict(
                    f"this host already has an agent, and {self.url} rejects its token ({error}). If that agent is no "
                    f"longer needed, run `rm {self.places.config} {self.places.token}`, then the install command again"
                ) from None
        return self.send(request)  # the host was removed on the server, and enrolls again

    def refresh_enrollment(self, enrollment: HostEnrollment) -> HostEnrollment:
        """Return an earlier enrollment with the certificate as it is now. Raises AcmeManagerError."""
        return refresh_enrollment(enrollment, self.list_readable_certificates())

    def list_readable_certificates(self) -> Sequence[Certificate]:
        """Return the certificates that this host's API token can read. Raises AcmeManagerError."""
        return self.send(fetch_readable_certificates, self.places.read_existing_api_token())

    def save_connection_settings(self, new_token: str) -> None:
        """Have the agent connect as this command does. Without `new_token`, the agent keeps its token and server."""
        if new_token:
            self.places.write_server_connection_settings(self.url, self.tls.tls_pinned_key, new_token, os.environ)
        self.save_node_urls()
        client_files = (self.tls.client_cert_file, self.tls.client_key_file)
        if self.tls.client_cert_file and client_files != self.places.read_client_certificate_paths():
            self.places.write_client_certificate_flags(*client_files)

    def save_node_urls(self) -> None:
        """Give the agent the announced nodes, which its first run needs if the node at its URL is down."""
        address = self.places.read_server_address()
        if address and address.url + API_PATH in self.list_server_urls():
            save_node_urls(self.places.get_certificate_dir(), address.url + API_PATH, self.nodes.announced_urls)

    def run_agent_once(self, unconfigured: Collection[str] = ()) -> AgentRunResult:
        """Run the agent once with this host's configuration, without verifying the `unconfigured` identities."""
        runner = attrs.evolve(
            self.create_agent_runner(), unconfigured=unconfigured, delivers=self.delivers, sends_next_csrs=False
        )
        if self.earlier_run:
            runner = attrs.evolve(runner, unchanged=self.earlier_run.unchanged)
        runner.verifier.prober.changed_identities = self.changed_identities
        runner.verifier.prober.web_configs = RUNNING_CONFIGS
        return trio.run(runner.plan_and_apply)

    def create_agent_runner(self) -> AgentRunner:
        """Return a runner with the flags and variables of the agent's service."""
        from acme_manager.agent.run.runner import AgentRunner  # noqa: PLC0415 only a change runs the agent
        from acme_manager.common.observability.metrics import create_metrics_registry  # noqa: PLC0415

        environ = dict(os.environ)
        flags = read_agent_flags(self.places, environ)
        runner = AgentRunner.from_flags(flags, environ, create_metrics_registry("client"))
        return attrs.evolve(runner, server_selector=self.nodes.selector)

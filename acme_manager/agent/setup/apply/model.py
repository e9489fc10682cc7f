"""What applying a plan needs besides the plan, and what it returns."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager

import attrs

from acme_manager.agent.setup.desired.model import Binding
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.inventory.model import ClientCertificate
from acme_manager.agent.setup.journal.changes import RecordedBinding
from acme_manager.agent.setup.journal.requests import HostRequest
from acme_manager.agent.setup.plan.bindings import BindingPlan
from acme_manager.agent.setup.plan.routes import RouteAddition
from acme_manager.agent.setup.targets.model import TargetResult
from acme_manager.agent.setup.web_servers.routing import NameOutcome
from acme_manager.domain.certificates.certificate import Certificate

Output = Callable[[Iterable[str]], None]
"""Shows lines to the user at once, so that a later error doesn't lose them."""

Unlock = Callable[[], AbstractContextManager[None]]
"""Lets other commands change the host during a block. What the command knows about the host is outdated afterwards."""


class ServerSession:
    """The requests that a command sends while it applies its plan. Methods raise AcmeManagerError and OSError."""

    def __init__(self, host: HostEnroller, removal: HostRequest | None = None) -> None:
        self.host = host
        self.removal = removal  # has the server delete the certificates of the removed entries

    @property
    def accepts_server_keys(self) -> bool:
        """Whether running the command is root's consent to keys from the server for the command's certificates."""
        return False

    def enroll(self) -> None:
        """Get access to the plan's certificates, unless the host has that access."""

    def save_service_key(self, key: str) -> None:
        """Remember the service that the command has saved, so that a retry changes that service."""


@attrs.define(kw_only=True, eq=False, repr=False)
class CertificateProgress:
    """What has become of one of a command's certificates so far."""

    record: RecordedBinding
    failure: str = ""
    is_in_use: bool = True  # False: the certificate has failed, and nothing reads its files


@attrs.define(kw_only=True, eq=False, repr=False)
class BindingResult(CertificateProgress):
    """What has become of one binding so far."""

    plan: BindingPlan
    certificate: Certificate | None = None  # as the server has it
    confirmed: Mapping[NameOutcome, str] | None = None  # as in `ComparisonResult`; None: the sites are not switched
    services: TargetResult | None = None  # of the other users of a migrated certificate

    @property
    def binding(self) -> Binding:
        """The planned binding."""
        return self.plan.binding

    @property
    def is_complete(self) -> bool:
        """Whether the binding has neither failed nor left a service to the user."""
        return not self.failure and (self.services is None or self.services.is_complete)


@attrs.define(kw_only=True, eq=False, repr=False)
class Confirmation:
    """What the server has answered to the pending removals and undos."""

    failures: list[str] = attrs.field(factory=list)  # one sentence for each change that stays pending
    deleted_uids: set[str] = attrs.field(factory=set)


@attrs.define(kw_only=True, eq=False, repr=False)
class HostResult:
    """The result of applying a plan."""

    bindings: Sequence[BindingResult] = ()
    service: TargetResult | None = None
    route: RouteAddition | None = None
    agent_problems: Sequence[str] = ()  # from the agent's last run
    port_80_competitors: Sequence[ClientCertificate] = ()  # for which the relay has given up port 80
    are_restored_services_verified: bool = True  # those whose change an undo has reverted
    confirmation: Confirmation = attrs.field(factory=Confirmation)

    @property
    def failure(self) -> str:
        """Why the first failed binding has failed; empty if none has."""
        return next((result.failure for result in self.bindings if result.failure), "")

"""A host with nginx that runs the install commands of single certificates. The server and all commands are fakes."""

from __future__ import annotations

from pathlib import Path

from acme_manager.agent.cli import setup_web_server
from acme_manager.agent.cli.service_flags import ServiceRemoveFlags
from acme_manager.agent.cli.service_remove import remove_service
from acme_manager.agent.operations.access_release import HostAccess
from acme_manager.agent.run.apply.executor import PlannedStepResult
from acme_manager.agent.run.plan.model import CertificatePlanInput
from acme_manager.agent.run.runner import AgentRunResult
from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.web_servers import nginx
from acme_manager.agent.setup.web_servers.key_types import get_key_algorithm
from acme_manager.domain.access.token import encode_bearer_token
from acme_manager.domain.certificates.certificate import Certificate
from tests.support.self_signed import write_certificate
from tests.unit.agent.cli.migrating_host import MigratingHost


class InstallingHost(MigratingHost):
    """Also runs the install commands of single certificates."""

    def __init__(self, root, monkeypatch, capsys):
        super().__init__(root, monkeypatch, capsys)
        self._monkeypatch = monkeypatch
        self.released = set()
        monkeypatch.setattr(setup_web_server, "detect_web_servers", lambda: {"nginx": nginx.WEB_SERVER})
        monkeypatch.setattr(HostEnroller, "refresh_enrollment", lambda _, enrollment: enrollment)
        monkeypatch.setattr(HostAccess, "release", self._release)

    def install(self, domain, *flags, name="", needs_route=True, key_type="ec256", confirms=True):
        name = name or domain
        entry = {"issuer": "le", "domain": domain, "name": name}
        token = "" if self.places.token.exists() else encode_bearer_token("id", "secret")
        enrollment = HostEnrollment("web", [domain], entry, token, key_type, needs_route=needs_route)
        stem = self.places.get_certificate_dir() / name
        write_certificate(Path(f"{stem}.fullchain.pem"), get_key_algorithm(key_type), [domain])
        Path(f"{stem}.key").touch()
        step = CertificatePlanInput(identity=name, server_certificate=Certificate(owner="web", name=name))
        outcome = AgentRunResult(step_results=[PlannedStepResult(step=step.make_keep_step("up to date"))])
        self._monkeypatch.setattr(HostEnroller, "submit_enrollment_token", lambda *_: enrollment)
        self._monkeypatch.setattr(HostEnroller, "run_agent_once", lambda *_: outcome)
        return self.setup("--server=https://acme.test", *(["--yes"] if confirms else []), *flags)

    def undo(self):
        assert self.setup("--undo", "--yes", "--force") == 0, self.output

    def remove(self, name):
        assert remove_service(self.places, name, ServiceRemoveFlags(yes=True, force=True)) == 0

    async def _release(self, identities, _remaining):
        self.released.update(identities)
        return ""

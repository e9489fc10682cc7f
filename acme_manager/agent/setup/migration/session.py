"""The requests of a migration, from its proposal to its orders, and its desired state."""

from __future__ import annotations

import secrets
from collections.abc import Sequence

import attrs
from msgspec.structs import replace

from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.setup.apply.model import Output
from acme_manager.agent.setup.apply.runner import HostCommand
from acme_manager.agent.setup.desired.model import DesiredState
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.host_request_client import HostRequestClient
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.installation.agent_service import start_agent_service
from acme_manager.agent.setup.installation.config_editor import ConfigEditor
from acme_manager.agent.setup.inventory.host import take_inventory
from acme_manager.agent.setup.inventory.model import Candidate, SkipReason
from acme_manager.agent.setup.journal.changes import ChangeMetadata, CommandKind
from acme_manager.agent.setup.journal.requests import HostRequest
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.migration.proposal import (
    accept_given_names,
    build_proposal,
    choose_candidates,
    describe_unproposed_certificates,
)
from acme_manager.agent.setup.migration.stranded_entries import add_stranded_entries
from acme_manager.agent.setup.obtain.model import RequestSession, WantedCertificate
from acme_manager.agent.setup.plan.planner import HostPlan, plan_host
from acme_manager.agent.setup.transaction.interruption import defer_interruption
from acme_manager.common.errors import Conflict
from acme_manager.domain.access.invitation_code import InvitationCode
from acme_manager.domain.hosts.migration import HostProposal, MigrationStatus, SelectedCertificate

_SUBJECT_WITHOUT_CERTIFICATE = "future sites"  # of the change in the journal


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Draft:
    """A proposal that is not submitted yet, its `candidates` by key, and the server's answer to the draft."""

    proposal: HostProposal
    candidates: dict[str, Candidate]
    status: MigrationStatus
    may_use_port_80: bool

    @property
    def has_consequences(self) -> bool:
        """Whether the migration may take port 80 or stop a renewal."""
        return self.may_use_port_80 or any(certificate.stops for certificate in self.proposal.certificates)


class MigrationSession(RequestSession):
    """One run of a migration. Methods raise AcmeManagerError and OSError."""

    def __init__(self, places: AgentInstallation, request: HostRequest, tls: AgentFlags) -> None:
        if tls.client_cert_file or tls.client_key_file:
            request = replace(request, client_cert_file=tls.client_cert_file, client_key_file=tls.client_key_file)
        super().__init__(HostRequestClient.create(places, request))

    @classmethod
    def start(cls, places: AgentInstallation, url: str, enrollment_token: str, tls: AgentFlags) -> MigrationSession:
        """Return the session of an install command, which continues the migration of an earlier run."""
        migration_id = InvitationCode.parse(enrollment_token).host_id
        new = HostRequest(id=migration_id, secret=secrets.token_urlsafe(32), url=url)
        request = Journal(places).index_host_requests().get(migration_id, new)
        return cls(places, replace(request, url=url, pinned_key=tls.tls_pinned_key), tls)

    def find_status(self, *, is_retry: bool) -> MigrationStatus | None:
        """Return the state of the submitted proposal; None if the host has yet to submit one."""
        is_submitted = self.request.id in Journal(self.host.places).index_host_requests()
        status = self.client.find_status() if is_submitted else None
        if status is None and (is_retry or self.request.selections):
            raise Conflict("the server has no proposal from this host, or it has expired: run a new install command")
        return status

    def prepare_draft(self, enrollment_token: str) -> Draft:
        """Take the host's inventory, and have the server examine the proposal."""
        places = self.host.places
        request = self.request
        preview = self.client.preview(enrollment_token)
        inventory = add_stranded_entries(take_inventory(places), HostFacts(places), preview.held_uids)
        request.candidates = choose_candidates(inventory, preview.given_names)
        web_servers = HostFacts(places).web_servers
        may_get_sites = bool(web_servers.installed) and not inventory.problems
        if not (request.candidates or may_get_sites):
            # The Ansible module `host_migration` recognizes these words.
            message = "this host has no site or certificate to migrate: add a site, and run the same command again"
            raise Conflict("\n".join([message, *describe_unproposed_certificates(inventory), *inventory.problems]))
        request.may_use_port_80 = bool(request.candidates) and web_servers.on_port_80 is None
        proposed = request.candidates
        if preview.given_names:
            proposed = {key: accept_given_names(proposed[key]) for key in self._list_expected_keys(preview)}
        proposal = build_proposal(proposed, inventory, uses_port_80=request.may_use_port_80)
        status = self.client.preview(enrollment_token, proposal)
        for key, key_type in status.key_types.items():  # the proposal announces a key of the type that is ordered
            request.candidates[key] = replace(request.candidates[key], key_type=key_type)
        request.undecided_names = self._list_unselected_plain_names(status)
        certificates = (
            attrs.evolve(certificate, key_type=request.candidates[certificate.key].key_type)
            for certificate in proposal.certificates
        )
        proposal = attrs.evolve(proposal, certificates=tuple(certificates))
        return Draft(proposal=proposal, candidates=proposed, status=status, may_use_port_80=request.may_use_port_80)

    def submit(self, enrollment_token: str, draft: Draft) -> MigrationStatus:
        """Submit the proposal, which uses up the enrollment token."""
        self.save()
        return self.client.propose(enrollment_token, draft.proposal)

    def catch_up(self, status: MigrationStatus) -> MigrationStatus:
        """Take over what another run has done while this run has waited, and return the current status."""
        stored = Journal(self.host.places).index_host_requests().get(self.request.id)
        if stored is None and status.certificates:
            raise Conflict("another command has undone this setup: to start again, run a new install command")
        if not (stored and stored.selections):
            return status
        self.request.selections = stored.selections
        self.request.results = stored.results
        return self.find_status(is_retry=True) or status

    def forget(self) -> None:
        """Forget a migration in which nothing was selected."""
        Journal(self.host.places).delete_host_request(self.request.id)

    def expect_default_selection(self, status: MigrationStatus) -> MigrationStatus:
        """Return the status as if the default selection were confirmed and used HTTP-01, unless it is decided."""
        expected = tuple(
            SelectedCertificate(key=key, names=tuple(self.request.candidates[key].names), needs_route=True)
            for key in self._list_expected_keys(status)
        )
        return replace(status, certificates=status.certificates or expected)

    def list_wanted(self, status: MigrationStatus) -> Sequence[WantedCertificate]:
        """Take over a status, and return each selected certificate that is not migrated yet."""
        request = self.request
        request.update(status)
        selected = [request.candidates[key] for key in request.selections]
        dropped_names = {name for candidate in selected for name in (*candidate.names, *candidate.former_names)}
        dropped_names -= {name for selection in request.selections.values() for name in selection.names}
        return [
            WantedCertificate(
                key=key,
                candidate=request.candidates[key],
                expected=self._expect_enrollment(selection),
                route_names=selection.route_names,
                dropped_names=dropped_names,
            )
            for key, selection in request.selections.items()
            if not request.is_migrated(key)
        ]

    def plan_preview(self, facts: HostFacts, wanted: Sequence[WantedCertificate]) -> HostPlan:
        """Return the plan for the expected certificates."""
        name = wanted[0].expected.title if wanted else ""
        desired = DesiredState(
            command=ChangeMetadata(kind=CommandKind.MIGRATION, name=name, request_id=self.request.id),
            bindings=[certificate.bind(certificate.expected) for certificate in wanted],
            replaced_certificates=[renewal for certificate in wanted for renewal in certificate.candidate.renewals],
        )
        return plan_host(facts, desired)

    def fetch_access(self) -> None:
        """Get the API token, and have the agent connect as this command does."""
        self.host.save_connection_settings(self.client.fetch_token())

    def enroll_without_certificate(self, status: MigrationStatus, output: Output) -> Sequence[str]:
        """Get the API token, and start the agent, as one change that can be undone. Return the agent's problems."""
        places = self.host.places
        self.request.update(status)
        facts = HostFacts(places, self.host.tls)
        desired = DesiredState(
            command=ChangeMetadata(
                kind=CommandKind.MIGRATION, name=_SUBJECT_WITHOUT_CERTIFICATE, request_id=self.request.id
            ),
            agent_files={places.config: ConfigEditor.load(places).text},
        )
        plan = plan_host(facts, desired)
        command = HostCommand(facts, plan, output)
        with command.running():
            with defer_interruption():
                self.fetch_access()
            result = command.apply(facts, plan, None)
            start_agent_service(places)
        self.request.has_only_enrolled = True
        self.save()
        return result.agent_problems

    def _list_expected_keys(self, status: MigrationStatus) -> Sequence[str]:
        """Return the candidates for the names that were given in advance, or else the default selection."""
        candidates = self.request.candidates.items()
        if not status.given_names:
            return [key for key, _ in candidates if key not in status.unselected_reasons]
        return [key for key, candidate in candidates if any(map(set(candidate.names).issuperset, status.given_names))]

    def _list_unselected_plain_names(self, status: MigrationStatus) -> tuple[str, ...]:
        """Return the names of the plain HTTP sites that get no certificate unless a person selects them."""
        expected_keys = self._list_expected_keys(status)
        unselected = (candidate for key, candidate in self.request.candidates.items() if key not in expected_keys)
        return tuple(
            name for candidate in unselected if candidate.reason is SkipReason.NO_TLS for name in candidate.names
        )

    def _expect_enrollment(self, selection: SelectedCertificate) -> HostEnrollment:
        request = self.request
        placeholder = {
            "issuer": request.issuer,
            "domain": selection.names[0],
            "name": f"new-certificate-{selection.key}",
        }
        return HostEnrollment(
            owner=request.owner,
            names=selection.names,
            entry=selection.entry or placeholder,
            token="",
            key_type=selection.key_type or request.candidates[selection.key].key_type,
            uid=selection.uid,
            needs_route=selection.needs_route,
        )

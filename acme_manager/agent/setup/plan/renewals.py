"""Decides which renewals of other ACME clients stop, and which resume.

A renewal stops on request, if it has a dropped name, or if it competes for port 80. A renewal that a command has
stopped resumes with that command's undo, or when a service reads the old files again. The undo of a migration resumes
no renewal whose sites were removed in the meantime, and lets certbot renew without the names of removed sites.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

import attrs

from acme_manager.agent.setup.challenges.relay_service import RelaySocket
from acme_manager.agent.setup.desired.model import DesiredState
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.inventory.model import CERTBOT, ClientCertificate
from acme_manager.agent.setup.inventory.renewals import NameRemoval
from acme_manager.agent.setup.journal.changes import ChangeRecord, list_bindings
from acme_manager.agent.setup.old_clients import RenewalStop, StopPlan
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit
from acme_manager.domain.certificates.wildcards import is_name_covered


@attrs.frozen(kw_only=True, eq=False, repr=False)
class RenewalsPlan:
    """The changes to the renewals of other clients."""

    stops: StopPlan
    manual_steps: Sequence[str] = ()  # for the old certificates that the restored sites get back
    resumed_files: Sequence[str] = ()  # certbot's renewal files
    name_removals: Sequence[NameRemoval] = ()  # that need no manual step
    unused: Sequence[ClientCertificate] = ()  # whose renewals an undo leaves off
    reclaimed: Sequence[ClientCertificate] = ()  # that the entries of an undone removal replace again

    @property
    def is_empty(self) -> bool:
        """Whether no renewal stops, resumes or changes."""
        return not (self.stops.automatic_stops or self.resumed_files or self.name_removals)

    def list_port_80_competitors(self, facts: HostFacts) -> Sequence[ClientCertificate]:
        """Return the certificates whose renewal needs port 80 after this plan."""
        stopped_files = {stop.certificate.file for stop in self.stops.automatic_stops}
        return [
            certificate
            for certificate in facts.client_certificates
            if certificate.needs_port_80
            and certificate.file not in stopped_files
            and (certificate.is_renewed or certificate.renewal_file in self.resumed_files)
        ]


def plan_renewals(
    facts: HostFacts, desired: DesiredState, remaining: Sequence[ChangeRecord], edits: Sequence[ConfigFileEdit]
) -> RenewalsPlan:
    """Plan the renewals. The `remaining` changes stay in the journal, and the `edits` restore sites."""
    competing = [certificate for certificate in desired.renewals_to_stop_for_port_80 if certificate.needs_port_80]
    if competing and not (facts.web_servers.on_port_80 or RelaySocket.PUBLIC in facts.relay_sockets):
        competing = []
    stopped_files = {file for record in remaining for file in record.metadata.stopped_renewal_files}
    needed_files = sorted({file for record in desired.restored for file in record.metadata.renewal_files})
    resumed_files = {*filter(facts.is_renewal_stopped, needed_files), *_list_read_files(facts, desired, stopped_files)}
    recorded_files = {file for record in remaining for file in record.metadata.renewal_files}
    unused = _list_unused_certificates(facts, resumed_files - recorded_files, edits)
    resumed_files -= {certificate.renewal_file for certificate in unused}
    returning = {record.metadata.removed_identity for record in desired.undone} - {""}
    names = [name for binding in list_bindings(remaining) if binding.identity in returning for name in binding.names]
    replaced = facts.find_replaced_certificates(names) if names and stopped_files else ()
    running_files = {*needed_files, *resumed_files} - {certificate.renewal_file for certificate in unused}
    name_removals = list(_iter_name_removals(facts, running_files)) if desired.restored else []
    removed_name_steps = [removal.describe() for removal in name_removals if not removal.is_automatic]
    return RenewalsPlan(
        stops=_plan_stops(facts, [*desired.renewals_to_stop, *competing], desired.dropped_names),
        manual_steps=[*facts.list_manual_resumptions(needed_files), *removed_name_steps],
        resumed_files=sorted(resumed_files),
        name_removals=[removal for removal in name_removals if removal.is_automatic],
        unused=unused,
        reclaimed=[certificate for certificate in replaced if certificate.renewal_file in stopped_files],
    )


def _plan_stops(facts: HostFacts, requested: Sequence[ClientCertificate], dropped_names: Collection[str]) -> StopPlan:
    """Plan the requested stops, and the stops of the renewals that will fail once the dropped names leave DNS."""
    if not dropped_names:
        return facts.examine_stops(requested)

    def keep_needed_hooks(stop: RenewalStop) -> RenewalStop:
        if stop.certificate in requested or not stop.certificate.hooks:
            return stop
        names = [name for name in _list_replaced_names(facts, stop.certificate) if name not in dropped_names]
        return attrs.evolve(stop, names_needing_hooks=names)

    plan = facts.examine_stops([*requested, *facts.find_replaced_certificates(dropped_names)])
    return attrs.evolve(plan, stops=[keep_needed_hooks(stop) for stop in plan.stops])


def _list_unused_certificates(
    facts: HostFacts, renewal_files: Collection[str], edits: Sequence[ConfigFileEdit]
) -> Sequence[ClientCertificate]:
    """Return the certificates whose names the agent has all given up, and that nothing reads after the edits."""
    if not renewal_files or facts.config is None:
        return []
    return [
        certificate
        for certificate in facts.client_certificates
        if certificate.renewal_file in renewal_files
        and certificate.names  # unknown if the certificate can't be read
        and not _list_replaced_names(facts, certificate)
        and not facts.find_readers(certificate, edits).may_be_in_use
    ]


def _iter_name_removals(facts: HostFacts, renewal_files: Collection[str]) -> Iterator[NameRemoval]:
    """Yield the names that a renewal depends on, although neither a site nor the agent still has them.

    Without any name that the agent has taken over, nothing shows that the host has given up the other names.
    """
    if not renewal_files or facts.config is None:
        return
    for certificate in facts.client_certificates:
        if certificate.client != CERTBOT or certificate.renewal_file not in renewal_files:
            continue
        replaced_names = _list_replaced_names(facts, certificate)
        removed_names = [
            name
            for name in certificate.names
            if name not in replaced_names and not any(is_name_covered([name], site) for site in facts.site_names)
        ]
        if replaced_names and removed_names and not certificate.drops_failing_names:
            yield NameRemoval(certificate, removed_names)


def _list_replaced_names(facts: HostFacts, certificate: ClientCertificate) -> Sequence[str]:
    """Return the names of another client's certificate for which the agent has a certificate."""
    return [name for name in certificate.names if is_name_covered(facts.valid_names, name)]


def _list_read_files(facts: HostFacts, desired: DesiredState, stopped_files: Collection[str]) -> Sequence[str]:
    """Return the stopped renewals whose files a service reads, unless this command replaces their certificate.

    An incomplete search, as after a typo in a site, resumes nothing, because no later command would stop the renewal.
    """
    still_stopped = set(filter(facts.is_renewal_stopped, stopped_files))
    if not still_stopped or facts.config is None:
        return []
    new_names = [name for binding in desired.bindings for name in binding.enrollment.names]
    return [
        certificate.renewal_file
        for certificate in facts.client_certificates
        if certificate.renewal_file in still_stopped
        and not any(is_name_covered(new_names, name) for name in certificate.names)
        and facts.find_readers(certificate).references
    ]

"""Decides to which of a certificate's services a discovered port belongs. Does no I/O.

A wrong guess would restart a healthy service. So an ambiguous port counts for the certificate, but for no service.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from shlex import quote

from msgspec.structs import replace

from acme_manager.agent.config.services import LocalService
from acme_manager.agent.host.listeners import TcpListener
from acme_manager.agent.verification.observations import ServedCertificateObservation
from acme_manager.agent.verification.old_clients import OldClientLeaf
from acme_manager.agent.verification.sites import SiteMatch
from acme_manager.agent.verification.web_servers import WEB_SERVER_PROGRAMS
from acme_manager.domain.dane import parse_check_ports
from acme_manager.domain.hosts.sites import SYNC_COMMAND


def assign_listeners(
    services: Sequence[LocalService], listeners: Collection[TcpListener], other_endpoints: Collection[str]
) -> Mapping[str, Collection[TcpListener]]:
    """Return the listeners by service key. `services` has a certificate's entry, followed by its exports.

    An export has the listeners with its name. The entry also has those that no export can account for, except at the
    `other_endpoints`, where the service of a removed export may still run.
    """
    entry, *exports = services
    assigned = {service.key: _select_by_name(service, listeners) for service in services}
    remaining = {listener for listener in listeners if listener.endpoint not in other_endpoints}
    for export in exports:
        if not (export.checks or assigned[export.key]):
            remaining.clear()
        programs = {(listener.service, listener.program) for listener in _select_by_port(export, listeners)}
        remaining = {
            listener
            for listener in remaining - assigned[export.key]
            # A container's own ports differ from the published ports in `check`.
            if (listener.service, listener.program) not in programs and not listener.service.container
        }
    assigned[entry.key] |= remaining | _select_by_port(entry, listeners)
    return assigned


def add_export_folders(
    services: Sequence[LocalService], observations: Sequence[ServedCertificateObservation]
) -> Sequence[ServedCertificateObservation]:
    """Return the observations with the folder of the export that each port belongs to, for the advice."""
    listeners = {observation.listener for observation in observations}
    owners = {
        listener: service
        for service in services
        for listener in _select_by_name(service, listeners) | _select_by_port(service, listeners)
    }
    owners_by_program = dict[object, LocalService]()  # for a program's other ports, such as 143 beside 993
    for listener, service in owners.items():
        owners_by_program.setdefault((listener.service, listener.program), service)

    def add_folder(observation: ServedCertificateObservation) -> ServedCertificateObservation:
        listener = observation.listener
        owner = owners.get(listener) or owners_by_program.get((listener.service, listener.program))
        if owner is None or owner.export is None:
            return observation
        return replace(observation, folder=str(owner.export.folder), has_export_hook=bool(owner.hook))

    return list(map(add_folder, observations))


def add_advice_facts(
    services: Sequence[LocalService],
    observations: Sequence[ServedCertificateObservation],
    old_leaves: Sequence[OldClientLeaf],
) -> Sequence[ServedCertificateObservation]:
    """Return the observations with the other ACME client of a wrong certificate, and the `sync` that is the fix."""
    is_installed_entry = bool(services) and bool(services[0].certificate.install)

    def add_facts(observation: ServedCertificateObservation) -> ServedCertificateObservation:
        if observation.is_current and not observation.other_file:
            return observation
        listener = observation.listener
        is_local_web_server = listener.program in WEB_SERVER_PROGRAMS and not listener.service.container
        # `sync` changes no site that has only other names.
        is_switchable = is_local_web_server and observation.site_match is not SiteMatch.OTHER_SITE
        origins = [
            old for old in old_leaves if observation.other_file and old.leaf.fingerprint == observation.leaf.fingerprint
        ]
        command = SYNC_COMMAND
        if observation.other_file and not origins:  # a site with a purchased certificate has to be named
            command += f" {quote(observation.name)}"
        return replace(
            observation,
            stopped_client=next((old.client for old in origins if old.is_renewed is False), ""),
            sync_command=command if is_installed_entry and is_switchable and not observation.has_export_hook else "",
        )

    return list(map(add_facts, observations))


def _select_by_name(service: LocalService, listeners: Collection[TcpListener]) -> set[TcpListener]:
    name = service.name.removesuffix(f"@{service.identity}").removesuffix(".service")
    return {
        listener
        for listener in listeners
        if not listener.service.container and name in {listener.service.unit, listener.program}
    }


def _select_by_port(service: LocalService, listeners: Collection[TcpListener]) -> set[TcpListener]:
    ports = parse_check_ports(service.settings.check)
    return {listener for listener in listeners if listener.network is None and listener.port in ports}

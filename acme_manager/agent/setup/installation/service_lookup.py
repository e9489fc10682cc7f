"""Finds the services and destinations that the `service` commands work on."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping
from pathlib import Path

from acme_manager.agent.config.model import AgentConfig, Destination, TrustExport
from acme_manager.agent.config.services import LocalService, list_local_services
from acme_manager.common.errors import NotFound

SERVICE_COMMAND = "sudo acme-manager-client service"
ServiceOrDestination = LocalService | TrustExport | Destination


def index_services(config: AgentConfig) -> Mapping[str, ServiceOrDestination]:
    """Return the services and destinations by name. If both have a name, the destination is `NAME@destination`."""
    by_name: dict[str, ServiceOrDestination] = {
        service.name: service for service in list_local_services(config) if not service.is_source_only
    }
    for export in config.trust_exports:
        by_name[export.key if export.name in by_name else export.name] = export
    for name, destination in config.destinations.items():
        by_name[f"{name}@destination" if name in by_name else name] = destination
    return by_name


def find_service(config: AgentConfig, name: str, *, includes_unlisted: bool = False) -> ServiceOrDestination:
    """Return the service or destination with this name, or else the service with this key. Raises NotFound.

    `includes_unlisted` also finds an entry that so far only supplies its exports and destinations.
    """
    by_name = index_services(config)
    by_key = {
        service.key: service
        for service in list_local_services(config)
        if includes_unlisted or not service.is_source_only
    }
    by_qualified_name = {get_qualified_name(service): service for service in by_key.values() if not service.export}
    service = by_name.get(name) or by_qualified_name.get(name) or by_key.get(name.rstrip("/"))
    service = service or config.trust_exports_by_key.get(name.rstrip("/"))
    if service is None:
        advice = f"choose one of {', '.join(by_name)}" if by_name else "run an install command first"
        raise NotFound(f"this host has no service or destination '{name}': {advice}")
    return service


def get_qualified_name(service: LocalService) -> str:
    """Return `NAME@CERTIFICATE` for an entry's service, which stays valid when another service gets the same name."""
    suffix = f"@{service.identity}"
    return service.name if service.name == service.key else service.name.removesuffix(suffix) + suffix


def get_service_key(service: ServiceOrDestination) -> str:
    """Return what identifies a service or a destination, whatever else this host has."""
    return service.name if isinstance(service, Destination) else service.key


def describe_next_verification(key: str) -> str:
    """Return the advice for a service or destination that has failed its verification."""
    command = f"{SERVICE_COMMAND} update {shlex.quote(key)} --yes"
    return f"To verify again, run `{command}`. To correct an answer, add its flag."


def describe_unused_certificates(before: AgentConfig, after: AgentConfig) -> Iterator[str]:
    """Yield advice for each certificate that has lost its last export or destination, and has no service of its own."""
    sources = {service.identity for service in list_local_services(before) if service.is_source_only}
    for service in list_local_services(after):
        if service.key in sources and not service.is_source_only:
            yield (
                f"The certificate {service.identity} stays installed. Unless a program reads its files in "
                f"{after.common.certificate_dir}, run `{SERVICE_COMMAND} remove {shlex.quote(service.name)}`."
            )


def describe_abandoned_files(location: Path) -> str:
    """Return the notice for the files of a removed service."""
    return f"The files in {location} remain, but are no longer renewed. Make sure that no service uses them."


def describe_abandoned_destination(name: str) -> str:
    """Return the notice for a removed destination."""
    return (
        f"The destination {name} keeps its certificate, but gets no renewals. The server lists the destination "
        f"until you run `acme-manager host remove {name}`, or click 'Remove…' on the Hosts page."
    )

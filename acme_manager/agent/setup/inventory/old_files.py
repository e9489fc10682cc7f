"""Finds a service that serves the right certificate from the wrong file, as after the import of that file."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from acme_manager.agent.host.certificate_chains import read_chain
from acme_manager.agent.host.listeners import find_tcp_listeners
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.inventory.references import PathReference, get_service_name
from acme_manager.agent.setup.inventory.survey import HostSurvey
from acme_manager.agent.setup.web_servers.host_files import list_matching_paths
from acme_manager.agent.verification.probe import TlsProbeResult
from acme_manager.common.tls_probe.target import parse_probe_target


def fail_checks_of_old_files(
    places: AgentInstallation, export_folder: Path, checks: Mapping[str, TlsProbeResult]
) -> Mapping[str, TlsProbeResult]:
    """Return the results by address, with a failure for each service that would miss the next version."""
    if not any(check.ok for check in checks.values()):
        return checks
    finder = _OldFileFinder(places, export_folder)
    results = dict(checks)
    for address, check in checks.items():
        old = finder.find_old_file(parse_probe_target(address).port, check.serial) if check.ok else None
        if old:
            message = f"{old.user} still reads the same certificate from {old.path}, which the agent does not update"
            results[address] = TlsProbeResult(ok=False, message=message)
    return results


class _OldFileFinder:
    """Tells from a service's settings what a handshake can't: whether the service reads an export's folder."""

    def __init__(self, places: AgentInstallation, export_folder: Path) -> None:
        survey = HostSurvey(places)
        self._export_references = survey.find_readers([export_folder]).references
        self._unmanaged_references = survey.list_unmanaged_references()
        self._listeners = find_tcp_listeners()
        files = filter(Path.is_file, list_matching_paths(export_folder, "*"))
        self._exported_at = min((file.stat().st_mtime for file in files), default=0.0)

    def find_old_file(self, port: int, serial: str) -> PathReference | None:
        """Return the unmanaged file from which the service at a local port has the certificate with this serial."""
        listeners = [listener for listener in self._listeners if listener.port == port]
        services = {name for listener in listeners for name in (get_service_name(listener), listener.program)}

        def is_of_service(reference: PathReference) -> bool:
            return reference.user.service.partition(".")[0] in services

        if any(map(is_of_service, self._export_references)):
            return None
        references = filter(is_of_service, self._unmanaged_references)
        return next((reference for reference in references if self._is_old_file(reference.real_path, serial)), None)

    def _is_old_file(self, file: Path, serial: str) -> bool:
        chain = read_chain(file)
        if not chain or f"{chain[0].serial_number:x}" != serial:
            return False
        return file.stat().st_ctime < self._exported_at  # the reload command may maintain a copy

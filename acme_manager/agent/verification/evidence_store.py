"""Stores what verification has learned, for the next process: a restarted agent, a run from cron, or `status`.

Each host has its own file, because hosts can share a `certificate_dir`.
A renamed host starts with the file of its previous name. That file stays, because a clone with the same identifier may
still use it. So a host that returns to an earlier name continues with what it knew under that name.

Everything here blocks: call it in a thread.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import structlog
from msgspec.structs import replace

from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.file_upgrade.evidence import upgrade_evidence
from acme_manager.agent.files.folders import lock_folder, write_text_durably
from acme_manager.agent.files.layout import EVIDENCE_FILE_PREFIX, get_certificate_paths
from acme_manager.agent.host.identity import get_reported_host_name, read_machine_id
from acme_manager.agent.verification.evidence import NO_EVIDENCE, CertificateEvidence, EvidenceByIdentity
from acme_manager.agent.verification.web_servers import WEB_SERVER_PROGRAMS
from acme_manager.domain.hosts.machine_id import is_same_machine

_log = structlog.get_logger(__name__)


class _EvidenceFile(msgspec.Struct, frozen=True, kw_only=True):
    """The content of the file. A later version may add fields, but needs a new file name for any other change."""

    version: int = 1
    machine_id: str = ""
    certificates: dict[str, CertificateEvidence]


class _EvidenceDocument(msgspec.Struct, frozen=True, kw_only=True):
    """The file as any release has written it."""

    machine_id: str = ""
    certificates: dict[str, dict[str, Any]]


class EvidenceStore:
    """Reads and updates the file. Changes that can't be written stay in effect in this process."""

    def __init__(self) -> None:
        self._unwritten: EvidenceByIdentity = {}
        self._is_damaged = False
        self._is_host_outdated = False  # the evidence is stored under another host name or machine identifier

    def load(self, common: CommonSection) -> dict[str, CertificateEvidence]:
        """Return the evidence by identity. A damaged file is logged and treated as empty. Raises OSError."""
        if common.certificate_dir is None:
            return {}
        path = _build_path(common.certificate_dir)
        stored = {}
        try:
            content = _read_file(path)
            stored = content.certificates
            self._is_host_outdated = not is_same_machine(content.machine_id, read_machine_id())
        except (FileNotFoundError, NotADirectoryError):
            stored = _read_evidence_of_previous_name(common.certificate_dir)
            self._is_host_outdated = bool(stored)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            if not self._is_damaged:
                _log.warning(
                    "the stored verification results are damaged, so the agent searches for this host's services "
                    "again. No action is needed unless this repeats",
                    path=str(path),
                    err=str(error),
                )
            self._is_damaged = True
        return {**stored, **self._unwritten}

    def save(self, common: CommonSection, changes: EvidenceByIdentity) -> None:
        """Store the changed evidence, and drop the evidence of removed certificates. Raises OSError."""
        self._unwritten = {**self._unwritten, **changes}
        if common.certificate_dir is None or not (self._unwritten or self._is_damaged or self._is_host_outdated):
            return
        with lock_folder(common.certificate_dir):  # other agents of this host may have other certificates here
            certificates = {
                identity: evidence
                for identity, evidence in self.load(common).items()
                if evidence != NO_EVIDENCE and _has_files(common, identity)
            }
            file = _EvidenceFile(machine_id=read_machine_id(), certificates=certificates)
            content = msgspec.json.encode(file, order="deterministic")
            write_text_durably(_build_path(common.certificate_dir), content.decode())
        self._unwritten = {}
        self._is_damaged = False
        self._is_host_outdated = False


def forget_web_sites(common: CommonSection, identity: str) -> None:
    """Keep verification from missing a certificate's sites, which were removed on purpose. Raises OSError."""
    store = EvidenceStore()
    known = store.load(common).get(identity, NO_EVIDENCE)
    ports = {endpoint: port for endpoint, port in known.ports.items() if port.program not in WEB_SERVER_PROGRAMS}
    updated = replace(known, ports=ports, left_out_names=frozenset(), misrouted_names=frozenset())
    if updated != known:
        store.save(common, {identity: updated})


def _read_file(path: Path) -> _EvidenceFile:
    document = msgspec.json.decode(path.read_bytes(), type=_EvidenceDocument)
    for evidence in document.certificates.values():
        upgrade_evidence(evidence)
    certificates = msgspec.convert(document.certificates, dict[str, CertificateEvidence])
    return _EvidenceFile(machine_id=document.machine_id, certificates=certificates)


def _read_evidence_of_previous_name(folder: Path) -> dict[str, CertificateEvidence]:
    """Return the evidence that this machine has stored last, under any host name."""
    machine_id = read_machine_id()
    if not machine_id:
        return {}
    evidence_by_time = {}
    for path in folder.glob(f"{EVIDENCE_FILE_PREFIX}*.json"):
        with suppress(OSError, msgspec.DecodeError, UnicodeDecodeError):  # another host's file must not stop this host
            content = _read_file(path)
            if is_same_machine(content.machine_id, machine_id):
                evidence_by_time[path.stat().st_mtime_ns] = content.certificates
    return evidence_by_time[max(evidence_by_time)] if evidence_by_time else {}


def _build_path(folder: Path) -> Path:
    return folder / f"{EVIDENCE_FILE_PREFIX}{get_reported_host_name()}.json"


def _has_files(common: CommonSection, identity: str) -> bool:
    paths = get_certificate_paths(common, identity)
    return paths.certificate.exists() or paths.versions.exists()

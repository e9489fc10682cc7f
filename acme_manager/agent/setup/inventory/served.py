"""Finds the local ports that serve another ACME client's certificates, wherever their programs name the files."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path

import attrs
import trio

from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.host.certificate_chains import read_chain
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.inventory.model import ClientCertificate
from acme_manager.agent.setup.inventory.references import has_running_processes
from acme_manager.agent.verification.installed import InstalledCertificateIndex
from acme_manager.agent.verification.services import LocalServiceProber
from acme_manager.common.tls_probe.leaf import LeafCertificate


@attrs.frozen
class ServingPorts:
    """The ports that serve each certificate file, and the ports without an answer. A port is like `993 (dovecot)`."""

    by_file: Mapping[str, Sequence[str]]
    unanswered: Sequence[str]


def read_installed_leaves(places: AgentInstallation) -> Mapping[str, LeafCertificate]:
    """Return the installed certificates of the agent's entries, by identity. Raises ConfigInvalid."""
    config = places.load_config(pull_only=True)
    if config.common.certificate_dir is None:
        return {}
    identities = config.certificates_by_identity
    return _read_leaves(
        {identity: get_certificate_paths(config.common, identity).certificate for identity in identities}
    )


def find_serving_ports(places: AgentInstallation, certificates: Sequence[ClientCertificate]) -> ServingPorts:
    """Try a handshake on each local port. A port that still has an earlier version of a certificate counts too."""
    if not has_running_processes(places.path):
        return ServingPorts({}, ())
    old_leaves = _read_leaves({certificate.file: Path(certificate.file) for certificate in certificates})
    index = InstalledCertificateIndex(read_installed_leaves(places), old_leaves)
    by_file = defaultdict[str, set[str]](set)
    unanswered = set[str]()
    for probes in trio.run(LocalServiceProber().probe_all_ports, index):
        port = f"{probes.listener.port} ({probes.listener})"
        for leaves in probes.leaves_by_name.values():
            for leaf in leaves:
                for file in _find_origins(leaf, old_leaves, index):
                    by_file[file].add(port)
        if any(response.timed_out or not response.repeats for response in probes.find_missing_answers().values()):
            unanswered.add(port)
    return ServingPorts({file: sorted(ports) for file, ports in by_file.items()}, sorted(unanswered))


def _find_origins(
    served: LeafCertificate, old_leaves: Mapping[str, LeafCertificate], index: InstalledCertificateIndex
) -> Sequence[str]:
    """Return the files that have a served certificate, or else the files that may have had it before a renewal."""
    files = [file for file, leaf in old_leaves.items() if leaf.fingerprint == served.fingerprint]
    if files or index.is_installed(served) or served.self_signed:
        return files
    return [
        file for file, leaf in old_leaves.items() if leaf.names == served.names and leaf.not_before > served.not_before
    ]


def _read_leaves(files: Mapping[str, Path]) -> Mapping[str, LeafCertificate]:
    return {key: LeafCertificate.from_certificate(leaf) for key, file in files.items() for leaf in read_chain(file)[:1]}

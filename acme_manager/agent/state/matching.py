"""Matches the server's certificates with this host's identities, which name the entries and the files.

A request's identity is the certificate's ID without the owner. A certificate that the host only installs keeps the
identity under which it was first installed, whatever the server calls the certificate later.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping

import attrs
import structlog

from acme_manager.agent.config.model import AgentConfig, ConfiguredCertificate, InstallEntry, ListedCertificate
from acme_manager.agent.files.layout import find_file_name_collisions
from acme_manager.agent.state.model import CertificateStateEntry, EntriesByIdentity
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.names import is_spiffe_id, normalize_name
from acme_manager.domain.certificates.version import is_same_version
from acme_manager.domain.clock_skew import is_recorded_in_future

_log = structlog.get_logger(__name__)
_UNSAFE_PATH_PART = re.compile(r"[/\\\0]|\.\.|\A\.?\Z")  # a name that would lead a path out of its folder


def match_server_certificates(
    config: AgentConfig, record: EntriesByIdentity, certificates: Iterable[Certificate]
) -> Mapping[str, Certificate]:
    """Return the server's certificates by their identities on this host. A certificate can have several."""
    listed = _index_by_server_identity(certificates)
    by_uid = {certificate.ref.uid: certificate for certificate in listed.values()}
    local_identities = dict.fromkeys([*config.certificates_by_identity, *record])
    installed: dict[str, Certificate] = {}
    for identity in filter(config.only_installs, local_identities):
        entry = record.get(identity)
        match = by_uid.get(entry.uid) if entry else None
        match = match or _find_without_uid(config, identity, entry, listed)
        if match:
            installed[identity] = match
    installed_uids = {certificate.ref.uid for certificate in installed.values()}
    # During a rename, the server lists a certificate under both IDs.
    remaining_keys = {certificate.key for uid, certificate in by_uid.items() if uid not in installed_uids}
    matched = {
        identity: certificate
        for identity, certificate in listed.items()
        if identity in local_identities or certificate.key in remaining_keys
    }
    matched |= installed
    if config.installs_all:
        clashes = [*find_file_name_collisions(config.common, sorted(matched)).values()]
        clashes += [
            f"'{certificate_identity(certificate)}' keeps the files of its earlier name, which '{identity}' now has"
            for identity, certificate in installed.items()
            if identity in listed and listed[identity].ref.uid not in installed_uids
        ]
        for clash in dict.fromkeys(clashes):
            _log.warning(
                "two certificates have the same file name, so only one of them gets this file: rename one of "
                "the certificates shown in the reason field",
                reason=clash,
            )
    return matched


def _find_without_uid(
    config: AgentConfig, identity: str, entry: CertificateStateEntry | None, listed: Mapping[str, Certificate]
) -> Certificate | None:
    """Find a certificate to install by the ID in its grant, its last or first ID, its version, or the entry's value."""
    for certificate in listed.values():
        if isinstance(certificate, ListedCertificate) and certificate.granted_as == identity:
            return certificate
    if entry and certificate_identity(entry) in listed:  # a replacement has its predecessor's last ID
        return listed[certificate_identity(entry)]
    if identity in listed:
        return listed[identity]
    candidates = []
    if entry and entry.fingerprint:  # the Go server and older folders have no UIDs, but a rename keeps the version
        candidates = [certificate for certificate in listed.values() if is_same_version(entry.fingerprint, certificate)]
    if not candidates and isinstance(config.certificates_by_identity.get(identity), InstallEntry):
        owner, _, name = identity.partition("/")
        if name in listed and listed[name].owner == owner:
            return listed[name]
        candidates = [certificate for certificate in listed.values() if _is_referenced_by(certificate, identity)]
    return candidates[0] if len(candidates) == 1 else None


def _is_referenced_by(certificate: Certificate, reference: str) -> bool:
    """Return whether a reference is the current or granted ID: with the owner, as `issuer/domain`, or as `domain`."""
    wanted_issuer, _, wanted_domain = reference.rpartition("/")
    granted_as = certificate.granted_as if isinstance(certificate, ListedCertificate) else ""
    for identity in (certificate_identity(certificate), granted_as):
        if reference == f"{certificate.owner}/{identity}":
            return True
        issuer, _, domain = identity.rpartition("/")
        if issuer and wanted_issuer in {"", issuer} and normalize_name(domain) == normalize_name(wanted_domain):
            return True
    return False


def _index_by_server_identity(certificates: Iterable[Certificate]) -> Mapping[str, Certificate]:
    by_identity = {}
    for certificate in certificates:
        if has_unsafe_file_name(certificate):
            _log.warning(
                "certificate from the server ignored, because its name would create files outside certificate_dir. "
                "To install it, recreate it on the server with a name that is a plain file name",
                name=certificate.id.key,
            )
        else:
            by_identity[certificate_identity(certificate)] = certificate
    return by_identity


def complete_install_entries(
    config: AgentConfig, record: EntriesByIdentity, server: Mapping[str, Certificate]
) -> AgentConfig:
    """Return the configuration with the issuer and names of each `install` entry, from the server or the record."""
    entries: list[ConfiguredCertificate] = []
    for entry in config.certificates:
        source = server.get(entry.identity) or record.get(entry.identity)
        if source and isinstance(entry, InstallEntry):
            entries.append(
                attrs.evolve(entry, issuer=source.issuer, domain=source.domain, name=source.name, san=source.san)
            )
        else:
            entries.append(entry)
    return attrs.evolve(config, certificates=tuple(entries))


def find_read_only_identities(config: AgentConfig, server: Mapping[str, Certificate]) -> Collection[str]:
    """Return all identities of the server's certificates that this host installs, and therefore must not change."""
    uids = {certificate.ref.uid for identity, certificate in server.items() if config.only_installs(identity)}
    return {identity for identity, certificate in server.items() if certificate.ref.uid in uids}


def list_followed_names(
    config: AgentConfig, record: EntriesByIdentity, server: Mapping[str, Certificate]
) -> Collection[str] | None:
    """Return the names of the certificates whose changes start a run; None if any certificate may matter."""
    if config.installs_all or any(entry.install and entry.identity not in server for entry in config.certificates):
        return None
    identities = {*config.certificates_by_identity, *record}
    return identities | {server[identity].key.partition("/")[2] for identity in identities & server.keys()}


def has_unsafe_file_name(certificate: Certificate) -> bool:
    """Return True if a certificate from the server could create files outside `certificate_dir`."""
    parts = [certificate.name or "-", certificate.issuer]
    if not (certificate.name and is_spiffe_id(certificate.domain)):  # those files are named after `name`
        parts.append(certificate.domain)
    return any(map(_UNSAFE_PATH_PART.search, parts))


def certificate_identity(certificate: Certificate | CertificateStateEntry) -> str:
    """Return the identity that a configuration entry for this certificate has, in the server's domain spelling."""
    return certificate.name or f"{certificate.issuer}/{normalize_name(certificate.domain)}"


def has_server_version_regressed(
    server_certificate: Certificate, entry: CertificateStateEntry | None, unix_now: float
) -> bool:
    """Return whether the server now has an older version of a device's certificate than the state file records.

    The certificate is only on the device, so only the server's issue times can be compared. A recorded time after
    `unix_now` comes from a clock that was ahead, and is ignored.
    """
    if entry is None or is_recorded_in_future(entry.issued_at / 1000, unix_now):
        return False
    return 0 < server_certificate.issued_at < entry.issued_at

"""Decides what the answers of a port mean for the installed certificates. Does no I/O.

A name that a service is configured for must get a certificate that clients accept. For any other name, only versions
of an installed certificate count, because the service may have nothing to do with that name.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.agent.host.listeners import TcpListener
from acme_manager.agent.verification.installed import InstalledCertificateIndex
from acme_manager.agent.verification.sites import PortSites, SiteMatch
from acme_manager.agent.web_config.haproxy import may_be_leftover_file
from acme_manager.common.tls_probe.judge import CertificateJudge
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.domain.certificates.verdict import REJECTION_CODES, Verdict
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.hosts.verification import (
    ServedNameStatus,
    classify_served_certificate,
    find_closest_managed_certificate,
    is_key_type_pair,
    shares_name,
)

_FOLDER_SETTING = "certificate_dir"


class ServedCertificateObservation(msgspec.Struct, frozen=True, kw_only=True):
    """The certificate that a service serves for a name of the installed certificate `identity`."""

    identity: str
    listener: TcpListener
    name: str
    leaf: LeafCertificate
    status: ServedNameStatus
    verdict: Verdict
    is_current: bool = False  # `leaf` is the installed certificate, even if that has expired
    hides_installed: bool = False  # the service also has the installed certificate, but clients prefer `leaf`
    site_match: SiteMatch = SiteMatch.LISTED
    protocol: str = ""  # for STARTTLS
    shadowing: str = ""  # why another site answers for the name, and the fix
    folder: str = _FOLDER_SETTING  # with the files that the service should use
    has_export_hook: bool = False  # `folder` is an export that has its own reload command
    other_file: str = ""  # a configured file that still contains `leaf`, so that a reload alone can't help
    may_be_leftover: bool = False  # `other_file` is in a folder of HAProxy, which has no rule for the file's names
    stopped_client: str = ""  # the ACME client that has obtained `other_file`, and no longer renews the file
    sync_command: str = ""  # that corrects the site; empty if `sync` can't

    @property
    def needs_reload(self) -> bool:
        """Whether the service still serves a predecessor of the installed certificate."""
        return not self.is_current and self.status is not ServedNameStatus.FOREIGN

    @property
    def is_rejected(self) -> bool:
        """Whether clients reject the certificate for another reason than its expiry."""
        return self.status is ServedNameStatus.FOREIGN and self.verdict.is_rejected

    @property
    def rejection(self) -> str:
        """Why clients reject the certificate; empty if they accept it."""
        return self.verdict.describe(REJECTION_CODES)


@attrs.frozen
class PortAnswers:
    """The certificates that a port has sent for each name: first to an ordinary client, then for other key types."""

    listener: TcpListener
    leaves_by_name: Mapping[str, Sequence[LeafCertificate]]
    required_names: Collection[str]  # the service is configured for these names
    installed: InstalledCertificateIndex
    judge: CertificateJudge
    sites: PortSites
    protocol: str = ""  # for STARTTLS

    def evaluate(self) -> Iterator[ServedCertificateObservation]:
        """Yield the observations that concern installed certificates."""
        defaults: dict[LeafCertificate, None] = {}
        for name, leaves in self.leaves_by_name.items():
            if is_name_covered(leaves[0].names, name):
                yield from self._evaluate_name(name, leaves)
                continue
            defaults[leaves[0]] = None
            if name in self.required_names and not self._is_missing_from(leaves[0], name):
                for identity in self.installed.find_responsible_certificates(name, self.listener.endpoint):
                    yield self._observe(identity, name, leaves[0], ServedNameStatus.FOREIGN)
        served_by_name = {
            leaf for name, leaves in self.leaves_by_name.items() for leaf in leaves if is_name_covered(leaf.names, name)
        }
        for leaf in defaults:  # a default certificate counts for its names that got no answer of their own
            for name in sorted(() if leaf in served_by_name else leaf.names):
                if name not in self.leaves_by_name:
                    yield from self._evaluate_name(name, [leaf])

    def _is_missing_from(self, served: LeafCertificate, name: str) -> bool:
        """Return True if a name gets its own installed certificate, from which the server has left the name out."""
        return any(
            self.installed.is_name_missing(identity, name) for identity in self.installed.find_identities(served)
        )

    def _evaluate_name(self, name: str, leaves: Sequence[LeafCertificate]) -> Iterator[ServedCertificateObservation]:
        preferred = leaves[0]
        hidden = [
            leaf for leaf in leaves[1:] if self.installed.is_installed(leaf) and self._hides(preferred, leaf, name)
        ]
        for leaf in leaves:
            for identity in self.installed.find_identities(leaf):
                status = classify_served_certificate(name, leaf, leaf, self.installed.now)
                yield self._observe(identity, name, leaf, status, is_current=True)
                if leaf in hidden:
                    yield self._observe(identity, name, preferred, ServedNameStatus.FOREIGN, hides_installed=True)
            if not self.installed.is_installed(leaf) and is_name_covered(leaf.names, name):
                yield from self._evaluate_other_certificate(name, leaf, hidden)

    def _hides(self, preferred: LeafCertificate, leaf: LeafCertificate, name: str) -> bool:
        """Return True unless the preferred certificate is the site's own, or the managed other half of a pair."""
        if is_key_type_pair(preferred, leaf, name):
            covering = (self.installed.leaves[identity] for identity in self.installed.find_certificates_covering(name))
            return not any(
                other.key_type == preferred.key_type and is_key_type_pair(other, leaf, name) for other in covering
            )
        return name in leaf.names

    def _evaluate_other_certificate(
        self, name: str, leaf: LeafCertificate, hidden: Collection[LeafCertificate]
    ) -> Iterator[ServedCertificateObservation]:
        installed = self.installed
        candidates = {identity: installed.leaves[identity] for identity in installed.find_certificates_covering(name)}
        if not candidates:
            return
        identity = find_closest_managed_certificate(leaf, candidates)
        status = classify_served_certificate(name, leaf, candidates[identity], installed.now)
        known_port = installed.known_ports[self.listener.endpoint].get(identity)
        was_installed = known_port is not None and leaf.serial in known_port.serials
        has_same_name = shares_name(leaf, candidates[identity])
        is_required = name in self.required_names
        if status is ServedNameStatus.EXPIRED:
            if was_installed or has_same_name or is_required or name in leaf.names:
                yield self._observe(identity, name, leaf, status)
        elif any(identity in installed.find_identities(other) for other in hidden):
            return  # a reload can't help, and the caller reports the hidden certificate
        elif was_installed or (has_same_name and status is ServedNameStatus.OUTDATED):
            yield self._observe(identity, name, leaf, ServedNameStatus.OUTDATED)
        elif is_required and (has_same_name or self.judge.judge(leaf, name).is_rejected):
            yield self._observe(identity, name, leaf, ServedNameStatus.FOREIGN)

    def _observe(
        self,
        identity: str,
        name: str,
        leaf: LeafCertificate,
        status: ServedNameStatus,
        *,
        is_current: bool = False,
        hides_installed: bool = False,
    ) -> ServedCertificateObservation:
        verdict = self.judge.judge(leaf, name, self.installed.leaves[identity])
        is_other_for_name = is_name_covered(leaf.names, name) and not self.installed.is_installed(leaf)
        other_file = self._find_other_file(leaf) if is_other_for_name or (is_current and verdict.chain_fault) else ""
        return ServedCertificateObservation(
            identity=identity,
            listener=self.listener,
            name=name,
            leaf=replace(leaf, chain_fault=verdict.chain_fault),
            status=status,
            verdict=verdict,
            protocol=self.protocol,
            site_match=self.sites.match_site(name),
            shadowing=self.sites.explain_shadowing(name, leaf) if status is ServedNameStatus.FOREIGN else "",
            folder=str(self.installed.folder or _FOLDER_SETTING),
            other_file=other_file,
            may_be_leftover=self._may_be_leftover(other_file, leaf),
            is_current=is_current,
            hides_installed=hides_installed,
        )

    def _find_other_file(self, served: LeafCertificate) -> str:
        """Return a file outside `certificate_dir` that a service's configuration names, and that has a certificate."""
        files = self.installed.unmanaged
        config = self.sites.config
        if config is not None and self.sites.has_tls:
            folder = self.installed.folder
            paths = (path for site in self.sites.sites for path in site.certificate_files if path in config.leaves)
            files = {str(path): config.leaves[path] for path in paths if folder not in path.parents}
        return next((file for file, leaf in files.items() if leaf.fingerprint == served.fingerprint), "")

    def _may_be_leftover(self, file: str, leaf: LeafCertificate) -> bool:
        return bool(file) and any(may_be_leftover_file(site, Path(file), leaf.names) for site in self.sites.sites)

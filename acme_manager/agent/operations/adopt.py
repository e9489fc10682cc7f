"""Imports certificates from other ACME clients (`--import`), so that no order is needed while they are valid.

All synchronous functions in this module may block: call them in a thread.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from functools import partial
from itertools import chain, count
from pathlib import Path
from shlex import quote

import attrs
import msgspec
import trio
from msgspec.structs import replace

from acme_manager.agent.config.model import (
    DEFAULT_KEY_TYPE,
    AgentConfig,
    CommonSection,
    ConfiguredCertificate,
    get_certificate_names,
)
from acme_manager.agent.discovery.importable import (
    CertificateFileScan,
    ImportableCertificate,
    ImportRefused,
    scan_for_certificates,
)
from acme_manager.agent.files.certificate_files import CertificateFiles
from acme_manager.agent.files.formats import detect_key_type
from acme_manager.agent.files.install import InstallRefused
from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.run.plan.model import FailedServerQuery
from acme_manager.agent.run.runner import AgentRunner
from acme_manager.agent.state.model import CertificateStateEntry, ImportRecord
from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.chain import PemBundle
from acme_manager.domain.certificates.keys import KeyType, hash_pem_text
from acme_manager.domain.certificates.version import is_same_version
from acme_manager.domain.hosts.service_snippets import format_config_entry_as_yaml
from acme_manager.domain.renewal.plan import parse_renewal_window, pick_renewal_time
from acme_manager.domain.text.name_lists import format_truncated_name_list

ISSUER_PLACEHOLDER = "CHANGE-ME"
_KEY_TYPES = {member.lower() for member in KeyType}


class ImportResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of importing one configured certificate: its state file entry, or the reason for skipping it."""

    identity: str
    source: Path
    entry: CertificateStateEntry | None = None
    reason: str = ""
    replaced_key_type: str = ""  # the imported key's type, if the next order would change that type unasked
    dry_run: bool = False

    def __str__(self) -> str:
        result = "imported" if self.entry else "not imported"
        if self.dry_run:
            result = "would be imported" if self.entry else "would not be imported"
        details = f": {self.reason}" if self.reason else ""
        if self.replaced_key_type:
            advice = f"unless you set 'key_type: {self.replaced_key_type}' on the certificate in the configuration"
            details += f"; the next certificate will get a new {DEFAULT_KEY_TYPE} key, {advice}"
        return f"{self.identity} {result} from {self.source}{details}"


def import_certificates(
    config: AgentConfig,
    scan: CertificateFileScan,
    now: datetime,
    *,
    server_certificates: Mapping[str, Certificate],
    issuers: Sequence[str] = (),
    dry_run: bool = False,
) -> list[ImportResult]:
    """Install the scanned certificates that are configured, unless the server has a different one of that name.

    Certificates that are due for renewal are skipped: the next run orders them. If the server's `issuers` are known,
    certificates with any other issuer are skipped too: otherwise the mistake would go unnoticed until renewal.
    """
    results = []
    for identity, configured in config.certificates_by_identity.items():
        names = get_certificate_names(configured)
        importable = scan.by_names_and_key_type.get((names, configured.key_type.lower())) or scan.by_names.get(names)
        if importable is None or configured.install:
            continue
        imported_key_type = detect_key_type(importable.key)
        result = ImportResult(
            identity=identity,
            source=importable.source,
            dry_run=dry_run,
            replaced_key_type=imported_key_type
            if not configured.key_type and imported_key_type in _KEY_TYPES - {DEFAULT_KEY_TYPE}
            else "",
        )
        try:
            server_certificate = server_certificates.get(identity)
            installed_pem = importable.certificate + importable.chain if configured.bundle else importable.certificate
            if server_certificate and not is_same_version(hash_pem_text(installed_pem), server_certificate):
                raise InstallRefused(
                    "the server already has a different certificate with this name, which the agent uses instead. To "
                    "import this certificate as well, give it a different 'name' in the agent's configuration"
                )
            if issuers and not server_certificate and configured.issuer not in issuers:
                raise InstallRefused(
                    f"the server has no issuer '{configured.issuer}' for this token: set 'issuer' to one of "
                    f"{format_truncated_name_list(issuers)}"
                )
            entry = _install_imported_certificate(config.common, configured, importable, now, dry_run=dry_run)
            results.append(replace(result, entry=attrs.evolve(entry, imported=None) if server_certificate else entry))
        except (InstallRefused, InvalidRequest) as error:
            results.append(replace(result, reason=str(error)))
    return results


def suggest_config_entries(config: AgentConfig, scan: CertificateFileScan) -> str:
    """Return client-config.yml entries for the scanned certificates that are not configured; empty if none.

    The entries are valid whichever issuers the user fills in, even if all get the same issuer.
    """
    common = attrs.evolve(config.common, certificate_dir=config.common.certificate_dir or Path())

    def installed_paths(name: str, domain: str) -> set[Path]:
        return set(get_certificate_paths(common, name or f"{ISSUER_PLACEHOLDER}/{domain}").list_public_paths())

    used_paths = {
        file
        for configured in config.certificates
        for file in installed_paths(configured.install or configured.name, configured.domain)
    }
    configured_name_sets = {get_certificate_names(configured) for configured in config.certificates}
    snippets = []
    for importable in sorted(scan.by_names.values(), key=lambda candidate: candidate.domain):
        if importable.names in configured_name_sets:
            continue
        candidate_names = chain([""], (f"{importable.domain.removeprefix('*.')}-{number}" for number in count(2)))
        name = next(
            candidate for candidate in candidate_names if not used_paths & installed_paths(candidate, importable.domain)
        )
        used_paths |= installed_paths(name, importable.domain)
        # The certificate file takes the place of a file with the chain, such as certbot's fullchain.pem.
        entry: dict[str, str | bool] = {"domain": importable.domain, "issuer": ISSUER_PLACEHOLDER, "bundle": True}
        if name:
            entry["name"] = name
        imported_key_type = detect_key_type(importable.key)
        if imported_key_type in _KEY_TYPES:
            entry["key_type"] = imported_key_type
        alternative_names = sorted(importable.names - {importable.domain})
        if alternative_names:
            entry["san"] = ",".join(alternative_names)
        comment = (
            f"  # {importable.source}: issued by {importable.authority}, valid until {importable.not_after:%Y-%m-%d}\n"
        )
        snippets.append(comment + format_config_entry_as_yaml(entry))
    return "".join(snippets)


def _install_imported_certificate(
    common: CommonSection,
    configured: ConfiguredCertificate,
    importable: ImportableCertificate,
    now: datetime,
    *,
    dry_run: bool,
) -> CertificateStateEntry:
    """Install an importable certificate, unless this is a dry run, and return its state file entry.

    Raises InstallRefused, and InvalidRequest for an invalid renewal window.
    """
    if common.certificate_dir is None or not common.certificate_deploy:
        raise InstallRefused(
            "installing files is disabled: in the 'common' section of the agent's configuration, set "
            "'certificate_deploy: true' and 'certificate_dir: DIRECTORY'"
        )
    window = parse_renewal_window(configured.renewal_days or common.cert_days_renewal)
    order_from = pick_renewal_time(importable.not_before, importable.not_after, window, configured.identity).at
    if order_from <= now:
        raise InstallRefused(
            f"the certificate has been due for renewal since {order_from:%Y-%m-%d}, so it is not imported. No action "
            "is needed: the agent's next run orders a new certificate"
        )
    certificate_files = CertificateFiles(common=common, identity=configured.identity, configured=configured)
    certificate = importable.certificate + importable.chain if configured.bundle else importable.certificate
    installed = certificate_files.read_installed().certificate
    if installed and not installed.startswith(importable.certificate):
        raise InstallRefused(
            "a different certificate is already installed. To replace it, run this command and then repeat the import: "
            f"rm {quote(str(certificate_files.paths.certificate))}"
        )
    parts = PemBundle(certificate=certificate, chain=importable.chain, key=importable.key)
    files = () if dry_run else certificate_files.install(parts, now, bundle=configured.bundle)
    imported = ImportRecord(
        source=str(importable.source),
        names=tuple(sorted(importable.names)),
        not_after=importable.not_after.timestamp(),
        order_from=order_from.timestamp(),
    )
    return CertificateStateEntry(
        issuer=configured.issuer,
        domain=configured.domain,
        name=configured.name,
        fingerprint=hash_pem_text(certificate),
        files=files,
        installed_at=now.timestamp(),
        imported=imported,
    )


class FolderImport(msgspec.Struct, frozen=True, kw_only=True):
    """What an import has found in a folder, and what became of the certificates."""

    scan: CertificateFileScan
    results: Sequence[ImportResult]  # of the configured certificates
    suggested_entries: str  # for the other certificates
    issuers: Sequence[str]  # that this host's token may use


async def import_from_folder(runner: AgentRunner, folder: Path, password: str) -> FolderImport | FailedServerQuery:
    """Scan a folder and install the configured certificates. Raises ImportRefused and ConfigInvalid.

    While no server responds, nothing is installed, because the server may already have the same certificates.
    """
    async with runner.prepare_run(read_only=runner.flags.dry_run) as prepared:
        context = prepared.context
        server = prepared.plan_input.server
        if isinstance(server, FailedServerQuery):
            return server
        for identity in context.config.certificates_by_identity:
            refusal = context.config.refused.get_certificate_reason(identity)
            if refusal:
                raise ImportRefused(f"nothing was imported, and {identity} is {refusal}")
        scan = await trio.to_thread.run_sync(scan_for_certificates, folder, password)
        issuers = await context.server_client.list_issuers()
        import_all = partial(
            import_certificates,
            context.config,
            scan,
            runner.clock.now(),
            server_certificates=server,
            issuers=issuers,
            dry_run=runner.flags.dry_run,
        )
        results = await trio.to_thread.run_sync(import_all)
        for result in results:
            if result.entry is not None and not result.dry_run:
                await context.state_file.set_entry(result.identity, result.entry)
        suggested_entries = suggest_config_entries(context.config, scan)
        return FolderImport(scan=scan, results=results, suggested_entries=suggested_entries, issuers=issuers)

"""Imports certificates from other ACME clients (`--import`), so that no order is needed while they are valid.

Certbot, lego, acme.sh and Traefik each have their own file layout, which may change. So all files below a folder
are read and matched by content: a leaf with its key by the public key, and with its chain by signatures.

All synchronous functions in this module may block: call them in a thread.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import datetime
from functools import partial
from itertools import chain, count
from pathlib import Path
from shlex import quote

import attrs
import msgspec
import trio
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import replace

from acme_manager.agent.config.model import (
    DEFAULT_KEY_TYPE,
    AgentConfig,
    CommonSection,
    ConfiguredCertificate,
    get_certificate_names,
)
from acme_manager.agent.files.certificate_files import CertificateFiles
from acme_manager.agent.files.formats import detect_key_type, parse_rsa_or_ecdsa_key
from acme_manager.agent.files.install import InstallRefused
from acme_manager.agent.files.layout import VERSIONS_FOLDER_NAME, get_certificate_paths
from acme_manager.agent.flags import PASSWORD_HINT
from acme_manager.agent.run.plan.model import FailedServerQuery
from acme_manager.agent.run.runner import INVALID, OK, UNREACHABLE, AgentRunner
from acme_manager.agent.state.model import CertificateStateEntry, ImportRecord
from acme_manager.common.errors import AcmeManagerError, InvalidRequest
from acme_manager.common.portable.pki_blocks import MAX_FILE_BYTES
from acme_manager.common.util.pki_files import PkiFile
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.chain import PemBundle
from acme_manager.domain.certificates.client_validation import is_issued_by
from acme_manager.domain.certificates.keys import KeyType, encode_public_key_info, hash_pem_text, parse_leaf_certificate
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.domain.certificates.version import is_same_version
from acme_manager.domain.hosts.service_snippets import format_config_entry_as_yaml
from acme_manager.domain.renewal.plan import parse_renewal_window, pick_renewal_time
from acme_manager.domain.text.name_lists import format_truncated_name_list

_MAX_FILES = 20_000
_MAX_CHAIN_LENGTH = 8


class ImportRefused(AcmeManagerError):
    """The path given to `--import` can't be searched."""


@attrs.frozen(kw_only=True)
class ImportableCertificate:
    """A certificate on disk whose private key was found, too. Certificate, chain and key are PEM."""

    names: frozenset[str]
    domain: str  # one of the names, not a wildcard if possible
    certificate: str
    chain: str
    key: str = attrs.field(repr=False)
    not_before: datetime
    not_after: datetime
    authority: str  # the issuer, as named in the certificate
    source: Path


def scan_for_certificates(folder: Path, password: str = "") -> CertificateFileScan:
    """Scan a folder recursively, or a single file, for certificates and their keys. Raises ImportRefused."""
    if not (folder.is_dir() or folder.is_file()):
        raise ImportRefused(
            f"there is no file or directory {folder}: give --import the directory where certbot, lego or acme.sh keeps "
            "its files, or a PKCS#12 or PEM file with a certificate and its key"
        )
    scan = CertificateFileScan(password)
    files = list_files_recursively(folder, {VERSIONS_FOLDER_NAME}, scan.errors) if folder.is_dir() else [folder]
    for index, file in enumerate(files):
        if index == _MAX_FILES:
            raise ImportRefused(
                f"{folder} has more than {_MAX_FILES} files: give --import a directory that contains only certificates"
            )
        scan.collect_from_file(file)
    scan.match_keys_and_chains()
    return scan


class CertificateFileScan:
    """Collects certificates and keys from files, and matches each certificate with its key and chain.

    `by_names` has the newest certificate for each set of names. `errors` describes the files that could not be read.
    """

    def __init__(self, password: str = "") -> None:
        self.by_names: dict[frozenset[str], ImportableCertificate] = {}
        # A service may have several key types.
        self.by_names_and_key_type: dict[tuple[frozenset[str], str], ImportableCertificate] = {}
        self.errors: list[str] = []
        self.needs_password = False
        self._password = password
        self._keys_by_public_key: dict[bytes, str] = {}
        self._source_by_certificate: dict[x509.Certificate, Path] = {}

    def collect_from_file(self, path: Path) -> None:
        """Collect the certificates and private keys in a file. Files of other kinds are skipped."""
        try:
            if path.stat().st_size > MAX_FILE_BYTES:
                return
            file = PkiFile.read(path, password=self._password)
        except OSError as error:
            self.errors.append(f"{path}: {error.strerror}")
            return
        for certificate in file.certificates:
            self._source_by_certificate.setdefault(certificate, path)
        for private_key in file.private_keys:
            with self._recording_parse_error(path):
                self._keys_by_public_key[encode_public_key_info(parse_rsa_or_ecdsa_key(private_key.pem))] = (
                    private_key.pem
                )
        self.errors += [f"{path}: the file {problem}" for problem in file.problems]
        self.needs_password |= file.needs_password

    @contextmanager
    def _recording_parse_error(self, file: Path) -> Iterator[None]:
        """Record an invalid key or certificate and continue: the rest of the file may be all that is needed."""
        try:
            yield
        except (ValueError, InvalidRequest) as error:
            self.errors.append(f"{file}: {error}")

    def match_keys_and_chains(self) -> None:
        """Find the key and the chain of each certificate."""
        oldest_first = sorted(self._source_by_certificate.items(), key=lambda item: item[0].not_valid_before_utc)
        for leaf, source in oldest_first:
            key = self._keys_by_public_key.get(encode_public_key_info(leaf))
            if key:
                with self._recording_parse_error(source):
                    importable = self._build_importable_certificate(leaf, key, source)
                    self.by_names[importable.names] = importable
                    self.by_names_and_key_type[importable.names, detect_key_type(key)] = importable

    def _build_importable_certificate(self, leaf: x509.Certificate, key: str, source: Path) -> ImportableCertificate:
        pem = _encode_as_pem(leaf)
        details = parse_leaf_certificate(pem)
        names = [identifier.value for identifier in details.names]
        if not names:  # without SANs, the common name is the certificate's name
            common_names = leaf.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)[:1]
            names = [parse_identifier("".join(str(attribute.value) for attribute in common_names)).value]
        organisation = leaf.issuer.get_attributes_for_oid(x509.NameOID.ORGANIZATION_NAME)
        return ImportableCertificate(
            names=frozenset(names),
            domain=next((name for name in names if not name.startswith("*")), "".join(names[:1])),
            certificate=pem,
            chain="".join(map(_encode_as_pem, self._walk_chain(leaf))),
            key=key,
            not_before=details.not_before,
            not_after=details.not_after,
            authority=str(organisation[0].value) if organisation else leaf.issuer.rfc4514_string(),
            source=source,
        )

    def _walk_chain(self, leaf: x509.Certificate) -> Iterator[x509.Certificate]:
        """Yield the certificates between a leaf and its root."""
        current = leaf
        for _ in range(_MAX_CHAIN_LENGTH):
            issuer = next(
                (candidate for candidate in self._source_by_certificate if is_issued_by(current, candidate)), None
            )
            if issuer is None or issuer.subject == issuer.issuer:
                return
            yield issuer
            current = issuer


def list_files_recursively(folder: Path, excluded_folders: Collection[str], errors: list[str]) -> Sequence[Path]:
    """Return all files below a folder. Unreadable folders are added to `errors`.

    Symbolic links come first, because certbot's links point to the files in use.
    """
    files = []
    for directory, subfolders, file_names in os.walk(
        folder, onerror=lambda error: errors.append(f"{error.filename}: {error.strerror}")
    ):
        subfolders[:] = [subfolder for subfolder in subfolders if subfolder not in excluded_folders]
        files += [Path(directory, name) for name in file_names if Path(directory, name).is_file()]
    return sorted(files, key=lambda path: (not path.is_symlink(), path))


def _encode_as_pem(certificate: x509.Certificate) -> str:
    return certificate.public_bytes(Encoding.PEM).decode()


_ISSUER_PLACEHOLDER = "CHANGE-ME"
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
        return set(get_certificate_paths(common, name or f"{_ISSUER_PLACEHOLDER}/{domain}").list_public_paths())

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
        entry: dict[str, str | bool] = {"domain": importable.domain, "issuer": _ISSUER_PLACEHOLDER, "bundle": True}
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


async def run_import_command(runner: AgentRunner, folder: Path) -> tuple[int, str]:
    """Scan a folder and install the configured certificates. Return the exit code and the text to print.

    Raises ImportRefused and ConfigInvalid. While no server responds, nothing is installed, because the server may
    already have the same certificates.
    """
    if runner.flags.pull_only:
        return INVALID, (
            "--import can't be used with --client.pull-only, because the agent would never renew the imported "
            "certificates. Request the certificates on the server instead"
        )
    password = runner.flags.read_password()
    async with runner.prepare_run(read_only=runner.flags.dry_run) as view:
        server = view.plan_input.server
        if isinstance(server, FailedServerQuery):
            return UNREACHABLE, (
                f"nothing was imported, because the server's certificates could not be fetched: {server.reason}"
            )
        scan = await trio.to_thread.run_sync(scan_for_certificates, folder, password)
        lines = [f"skipped, can't be read: {error}" for error in scan.errors]
        issuers = await view.context.server_client.list_issuers()
        import_all = partial(
            import_certificates,
            view.context.config,
            scan,
            runner.clock.now(),
            server_certificates=server,
            issuers=issuers,
            dry_run=runner.flags.dry_run,
        )
        for result in await trio.to_thread.run_sync(import_all):
            if result.entry is not None and not result.dry_run:
                await view.context.state_file.set_entry(result.identity, result.entry)
            lines.append(str(result))
        suggested_entries = suggest_config_entries(view.context.config, scan)
        if suggested_entries:
            choices = format_truncated_name_list(issuers) or "see the server's Issuers page"
            lines += [
                "These certificates are not configured yet. Add the entries below to the 'certificate' list in "
                f"{runner.flags.config_path}, replace {_ISSUER_PLACEHOLDER} with an issuer ({choices}), and run "
                "--import again:",
                suggested_entries,
            ]
        elif not scan.by_names:
            lines.append(f"no certificate with its private key was found in {folder}")
        if scan.needs_password and not password:
            lines.append(PASSWORD_HINT)
    return OK if scan.by_names else INVALID, "\n".join(lines)

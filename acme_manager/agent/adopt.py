"""Imports certificates from other ACME clients (`-import`), so that no order is needed while they are valid.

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
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import replace

from acme_manager.agent.config.model import ClientConfig, CommonSection, WantedCertificate, names_of
from acme_manager.agent.diff import DEFAULT_KEY_TYPE
from acme_manager.agent.files.certificate_files import CertificateFiles
from acme_manager.agent.files.formats import key_type, read_key
from acme_manager.agent.files.install import InstallRefused
from acme_manager.agent.files.layout import VERSIONS, paths_of
from acme_manager.agent.flags import PASSWORD_HINT
from acme_manager.agent.planning import Unknown
from acme_manager.agent.run import INVALID, OK, UNREACHABLE, Runner
from acme_manager.agent.state.model import Imported, KnownCertificate
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.chain import Parts
from acme_manager.domain.keys import KeyType, describe, fingerprint, spki
from acme_manager.domain.names import parse_identifier
from acme_manager.domain.renewal_plan import draw, parse_window
from acme_manager.domain.request import listed
from acme_manager.domain.service_snippets import entry_lines
from acme_manager.errors import AcmeManagerError, InvalidRequest
from acme_manager.util.pki_files import MAX_FILE_BYTES, PkiFile

_MOST_FILES = 20_000
_LONGEST_CHAIN = 8


class ImportRefused(AcmeManagerError):
    """The path given to `-import` can't be searched."""


@attrs.frozen(kw_only=True)
class FoundCertificate:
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


def find(folder: Path, password: str = "") -> Search:
    """Scan a folder recursively, or a single file, for certificates and their keys. Raises ImportRefused."""
    if not (folder.is_dir() or folder.is_file()):
        raise ImportRefused(
            f"there is no file or directory {folder}: give -import the directory where certbot, lego or acme.sh keeps "
            "its files, or a PKCS#12 or PEM file with a certificate and its key"
        )
    scan = Search(password)
    files = files_below(folder, {VERSIONS}, scan.troubles) if folder.is_dir() else [folder]
    for index, file in enumerate(files):
        if index == _MOST_FILES:
            raise ImportRefused(
                f"{folder} has more than {_MOST_FILES} files: give -import a directory that contains only certificates"
            )
        scan.read(file)
    scan.match()
    return scan


class Search:
    """Collects certificates and keys from files, and matches each certificate with its key and chain.

    `by_names` has the newest certificate for each set of names. `errors` describes the files that could not be read.
    """

    def __init__(self, password: str = "") -> None:
        self.found: dict[frozenset[str], FoundCertificate] = {}
        self.by_type: dict[tuple[frozenset[str], str], FoundCertificate] = {}  # a service may have several key types
        self.troubles: list[str] = []
        self.needs_password = False
        self._password = password
        self._keys: dict[bytes, str] = {}
        self._certificates: dict[x509.Certificate, Path] = {}

    def read(self, path: Path) -> None:
        """Collect the certificates and private keys in a file. Files of other kinds are skipped."""
        try:
            if path.stat().st_size > MAX_FILE_BYTES:
                return
            file = PkiFile.read(path, password=self._password)
        except OSError as error:
            self.troubles.append(f"{path}: {error.strerror}")
            return
        for certificate in file.certificates:
            self._certificates.setdefault(certificate, path)
        for private_key in file.private_keys:
            with self._odd_one(path):
                self._keys[spki(read_key(private_key.pem))] = private_key.pem
        self.troubles += [f"{path}: the file {problem}" for problem in file.problems]
        self.needs_password |= file.needs_password

    @contextmanager
    def _odd_one(self, file: Path) -> Iterator[None]:
        """Record an invalid key or certificate and continue: the rest of the file may be all that is needed."""
        try:
            yield
        except (ValueError, InvalidRequest) as error:
            self.troubles.append(f"{file}: {error}")

    def match(self) -> None:
        """Find the key and the chain of each certificate."""
        oldest_first = sorted(self._certificates.items(), key=lambda item: item[0].not_valid_before_utc)
        for leaf, source in oldest_first:
            key = self._keys.get(spki(leaf))
            if key:
                with self._odd_one(source):
                    importable = self._whole(leaf, key, source)
                    self.found[importable.names] = importable
                    self.by_type[importable.names, key_type(key)] = importable

    def _whole(self, leaf: x509.Certificate, key: str, source: Path) -> FoundCertificate:
        pem = _pem(leaf)
        details = describe(pem)
        names = [identifier.value for identifier in details.names]
        if not names:  # without SANs, the common name is the certificate's name
            common_names = leaf.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)[:1]
            names = [parse_identifier("".join(str(attribute.value) for attribute in common_names)).value]
        organisation = leaf.issuer.get_attributes_for_oid(x509.NameOID.ORGANIZATION_NAME)
        return FoundCertificate(
            names=frozenset(names),
            domain=next((name for name in names if not name.startswith("*")), "".join(names[:1])),
            certificate=pem,
            chain="".join(map(_pem, self._chain(leaf))),
            key=key,
            not_before=details.not_before,
            not_after=details.not_after,
            authority=str(organisation[0].value) if organisation else leaf.issuer.rfc4514_string(),
            source=source,
        )

    def _chain(self, leaf: x509.Certificate) -> Iterator[x509.Certificate]:
        """Yield the certificates between a leaf and its root."""
        current = leaf
        for _ in range(_LONGEST_CHAIN):
            issuer = next((candidate for candidate in self._certificates if _issued(current, candidate)), None)
            if issuer is None or issuer.subject == issuer.issuer:
                return
            yield issuer
            current = issuer


def files_below(folder: Path, apart: Collection[str], troubles: list[str]) -> Sequence[Path]:
    """Return all files below a folder. Unreadable folders are added to `errors`.

    Symbolic links come first, because certbot's links point to the files in use.
    """
    files = []
    for directory, subfolders, file_names in os.walk(
        folder, onerror=lambda error: troubles.append(f"{error.filename}: {error.strerror}")
    ):
        subfolders[:] = [subfolder for subfolder in subfolders if subfolder not in apart]
        files += [Path(directory, name) for name in file_names if Path(directory, name).is_file()]
    return sorted(files, key=lambda path: (not path.is_symlink(), path))


def _issued(one: x509.Certificate, by: x509.Certificate) -> bool:
    try:
        one.verify_directly_issued_by(by)
    except (ValueError, TypeError, InvalidSignature):
        return False
    return True


def _pem(certificate: x509.Certificate) -> str:
    return certificate.public_bytes(Encoding.PEM).decode()


_ISSUER = "CHANGE-ME"
_KEY_TYPES = {member.lower() for member in KeyType}


class Adopted(msgspec.Struct, frozen=True, kw_only=True):
    """The result of importing one configured certificate: its state file entry, or the reason for skipping it."""

    identity: str
    source: Path
    entry: KnownCertificate | None = None
    why: str = ""
    other_key: str = ""  # the imported key's type, if the next order would change that type unasked

    def __str__(self) -> str:
        result = "imported" if self.entry else "not imported"
        details = f": {self.why}" if self.why else ""
        if self.other_key:
            advice = f"unless you set 'key_type: {self.other_key}' on the certificate in the configuration"
            details += f"; the next certificate will get a new {DEFAULT_KEY_TYPE} key, {advice}"
        return f"{self.identity} {result} from {self.source}{details}"


def adopt(
    config: ClientConfig,
    finding: Search,
    now: datetime,
    *,
    taken: Mapping[str, Certificate],
    issuers: Sequence[str] = (),
) -> list[Adopted]:
    """Install the scanned certificates that are configured, unless the server has a different one of that name.

    Certificates that are due for renewal are skipped: the next run orders them. If the server's `issuers` are known,
    certificates with any other issuer are skipped too: otherwise the mistake would go unnoticed until renewal.
    """
    results = []
    for identity, configured in config.wanted.items():
        names = names_of(configured)
        importable = finding.by_type.get((names, configured.key_type.lower())) or finding.found.get(names)
        if importable is None:
            continue
        imported_key_type = key_type(importable.key)
        result = Adopted(
            identity=identity,
            source=importable.source,
            other_key=imported_key_type
            if not configured.key_type and imported_key_type in _KEY_TYPES - {DEFAULT_KEY_TYPE}
            else "",
        )
        try:
            server_certificate = taken.get(identity)
            installed_pem = importable.certificate + importable.chain if configured.bundle else importable.certificate
            if server_certificate and server_certificate.fingerprint != fingerprint(installed_pem):
                raise InstallRefused(
                    "the server already has a different certificate with this name, which the agent uses instead. To "
                    "import this certificate as well, give it a different 'name' in the agent's configuration"
                )
            if issuers and not server_certificate and configured.issuer not in issuers:
                raise InstallRefused(
                    f"the server has no issuer '{configured.issuer}' for this token: set 'issuer' to one of "
                    f"{listed(issuers)}"
                )
            entry = _take(config.common, configured, importable, now)
            results.append(replace(result, entry=attrs.evolve(entry, imported=None) if server_certificate else entry))
        except (InstallRefused, InvalidRequest) as error:
            results.append(replace(result, why=str(error)))
    return results


def suggestion(config: ClientConfig, finding: Search) -> str:
    """Return client-config.yml entries for the scanned certificates that are not configured; empty if none.

    The entries are valid whichever issuers the user fills in, even if all get the same issuer.
    """
    common = attrs.evolve(config.common, certificate_dir=config.common.certificate_dir or Path())

    def installed_paths(name: str, domain: str) -> set[Path]:
        return set(paths_of(common, name or f"{_ISSUER}/{domain}").every())

    used_paths = {
        file for configured in config.certificates for file in installed_paths(configured.name, configured.domain)
    }
    configured_name_sets = {names_of(configured) for configured in config.certificates}
    snippets = []
    for importable in sorted(finding.found.values(), key=lambda candidate: candidate.domain):
        if importable.names in configured_name_sets:
            continue
        candidate_names = chain([""], (f"{importable.domain.removeprefix('*.')}-{number}" for number in count(2)))
        name = next(
            candidate for candidate in candidate_names if not used_paths & installed_paths(candidate, importable.domain)
        )
        used_paths |= installed_paths(name, importable.domain)
        entry = {"domain": importable.domain, "issuer": _ISSUER}
        if name:
            entry["name"] = name
        imported_key_type = key_type(importable.key)
        if imported_key_type in _KEY_TYPES:
            entry["key_type"] = imported_key_type
        alternative_names = sorted(importable.names - {importable.domain})
        if alternative_names:
            entry["san"] = ",".join(alternative_names)
        comment = (
            f"  # {importable.source}: issued by {importable.authority}, valid until {importable.not_after:%Y-%m-%d}\n"
        )
        snippets.append(comment + entry_lines(entry))
    return "".join(snippets)


def _take(common: CommonSection, wanted: WantedCertificate, found: FoundCertificate, now: datetime) -> KnownCertificate:
    """Install an importable certificate, and return its state file entry.

    Raises InstallRefused, and InvalidRequest for an invalid renewal window.
    """
    if common.certificate_dir is None or not common.certificate_deploy:
        raise InstallRefused(
            "installing files is disabled: in the 'common' section of the agent's configuration, set "
            "'certificate_deploy: true' and 'certificate_dir: DIRECTORY'"
        )
    window = parse_window(wanted.renewal_days or common.cert_days_renewal)
    order_from = draw(found.not_before, found.not_after, window, wanted.identity).at
    if order_from <= now:
        raise InstallRefused(
            f"the certificate has been due for renewal since {order_from:%Y-%m-%d}, so it is not imported. No action "
            "is needed: the agent's next run orders a new certificate"
        )
    certificate_files = CertificateFiles(common=common, identity=wanted.identity, wanted=wanted)
    certificate = found.certificate + found.chain if wanted.bundle else found.certificate
    installed = certificate_files.installed().certificate
    if installed and not installed.startswith(found.certificate):
        raise InstallRefused(
            "a different certificate is already installed. To replace it, run this command and then repeat the import: "
            f"rm {quote(str(certificate_files.paths.certificate))}"
        )
    parts = Parts(certificate=certificate, chain=found.chain, key=found.key)
    files = certificate_files.install(parts, now, bundle=wanted.bundle)
    imported = Imported(
        source=str(found.source),
        names=tuple(sorted(found.names)),
        not_after=found.not_after.timestamp(),
        order_from=order_from.timestamp(),
    )
    return KnownCertificate(
        issuer=wanted.issuer,
        domain=wanted.domain,
        name=wanted.name,
        fingerprint=fingerprint(certificate),
        files=files,
        installed_at=now.timestamp(),
        imported=imported,
    )


async def import_from(runner: Runner, folder: Path) -> tuple[int, str]:
    """Scan a folder and install the configured certificates. Return the exit code and the text to print.

    Raises ImportRefused and ConfigInvalid. While no server responds, nothing is installed, because the server may
    already have the same certificates.
    """
    if runner.flags.pull_only:
        return INVALID, (
            "-import can't be used with -client.pull-only, because a pull-only agent would never renew the imported "
            "certificates. Request the certificates on the server instead"
        )
    password = runner.flags.read_password()
    async with runner.view() as view:
        server = view.situation.server
        if isinstance(server, Unknown):
            return UNREACHABLE, (
                f"nothing was imported, because the server's certificates could not be fetched: {server.why}"
            )
        scan = await trio.to_thread.run_sync(find, folder, password)
        lines = [f"skipped, can't be read: {error}" for error in scan.troubles]
        issuers = await view.tools.manager.issuers()
        import_all = partial(adopt, view.tools.config, scan, runner.clock.now(), taken=server, issuers=issuers)
        for result in await trio.to_thread.run_sync(import_all):
            if result.entry is not None:
                await view.tools.state_file.note(result.identity, result.entry)
            lines.append(str(result))
        suggested_entries = suggestion(view.tools.config, scan)
        if suggested_entries:
            choices = listed(issuers) or "see the server's Issuers page"
            lines += [
                f"These certificates are not configured yet. Add the entries below to the 'certificate' list in "
                f"{runner.flags.config_path}, replace {_ISSUER} with an issuer ({choices}), and run -import again:",
                suggested_entries,
            ]
        elif not scan.found:
            lines.append(f"no certificate with its private key was found in {folder}")
        if scan.needs_password and not password:
            lines.append(PASSWORD_HINT)
    return OK if scan.found else INVALID, "\n".join(lines)

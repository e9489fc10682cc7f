"""Take over certificates from other programs: no new order while they are valid (`-import`).

Certbot, lego, acme.sh and Traefik each have their own file layout, which may change. So all files below a folder
are read, and matched by their content: a leaf with its key by the public key, with its chain by signatures.

Everything here blocks: call it in a thread.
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
    """The folder can't be searched."""


@attrs.frozen(kw_only=True)
class FoundCertificate:
    """A certificate whose key was found, too. All text is PEM."""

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
    """Search a folder and everything below it, or a single file. Raises ImportRefused."""
    if not (folder.is_dir() or folder.is_file()):
        raise ImportRefused(
            f"there is no file or directory {folder}: give -import the directory where certbot, lego or acme.sh keeps "
            "its files, or a PKCS#12 or PEM file with a certificate and its key"
        )
    search = Search(password)
    files = files_below(folder, {VERSIONS}, search.troubles) if folder.is_dir() else [folder]
    for number, file in enumerate(files):
        if number == _MOST_FILES:
            raise ImportRefused(
                f"{folder} has more than {_MOST_FILES} files: give -import a directory that contains only certificates"
            )
        search.read(file)
    search.match()
    return search


class Search:
    """Collects certificates and keys from files, and matches them.

    `found` has the newest certificate for each set of names. `troubles` say what could not be read.
    """

    def __init__(self, password: str = "") -> None:
        self.found: dict[frozenset[str], FoundCertificate] = {}
        self.by_type: dict[tuple[frozenset[str], str], FoundCertificate] = {}  # a service may have one of each
        self.troubles: list[str] = []
        self.needs_password = False
        self._password = password
        self._keys: dict[bytes, str] = {}  # by public key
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
        for entry in file.private_keys:
            with self._odd_one(path):
                self._keys[spki(read_key(entry.pem))] = entry.pem
        self.troubles += [f"{path}: the file {problem}" for problem in file.problems]
        self.needs_password |= file.needs_password

    @contextmanager
    def _odd_one(self, file: Path) -> Iterator[None]:
        """Note what is wrong with one of the things in a file: the others may be all that is needed."""
        try:
            yield
        except (ValueError, InvalidRequest) as error:
            self.troubles.append(f"{file}: {error}")

    def match(self) -> None:
        """Find the key and the chain of each certificate."""
        for leaf, source in sorted(self._certificates.items(), key=lambda one: one[0].not_valid_before_utc):
            if key := self._keys.get(spki(leaf)):
                with self._odd_one(source):
                    one = self._whole(leaf, key, source)
                    self.found[one.names] = self.by_type[one.names, key_type(key)] = one

    def _whole(self, leaf: x509.Certificate, key: str, source: Path) -> FoundCertificate:
        pem = _pem(leaf)
        facts = describe(pem)
        names = [one.value for one in facts.names]
        if not names:  # then its common name says what it is for
            common = leaf.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)[:1]
            names = [parse_identifier("".join(str(one.value) for one in common)).value]
        organisation = leaf.issuer.get_attributes_for_oid(x509.NameOID.ORGANIZATION_NAME)
        return FoundCertificate(
            names=frozenset(names),
            domain=next((one for one in names if not one.startswith("*")), "".join(names[:1])),
            certificate=pem,
            chain="".join(map(_pem, self._chain(leaf))),
            key=key,
            not_before=facts.not_before,
            not_after=facts.not_after,
            authority=str(organisation[0].value) if organisation else leaf.issuer.rfc4514_string(),
            source=source,
        )

    def _chain(self, leaf: x509.Certificate) -> Iterator[x509.Certificate]:
        """Yield the certificates between a leaf and its root."""
        one = leaf
        for _ in range(_LONGEST_CHAIN):
            issuer = next((other for other in self._certificates if _issued(one, other)), None)
            if issuer is None or issuer.subject == issuer.issuer:
                return
            yield issuer
            one = issuer


def files_below(folder: Path, apart: Collection[str], troubles: list[str]) -> Sequence[Path]:
    """Return all files, links first: certbot's point to the files in use. `troubles` gets what can't be looked into."""
    files = []
    for place, folders, names in os.walk(folder, onerror=lambda it: troubles.append(f"{it.filename}: {it.strerror}")):
        folders[:] = [one for one in folders if one not in apart]
        files += [Path(place, name) for name in names if Path(place, name).is_file()]
    return sorted(files, key=lambda one: (not one.is_symlink(), one))


def _issued(one: x509.Certificate, by: x509.Certificate) -> bool:
    try:
        one.verify_directly_issued_by(by)
    except (ValueError, TypeError, InvalidSignature):
        return False
    return True


def _pem(certificate: x509.Certificate) -> str:
    return certificate.public_bytes(Encoding.PEM).decode()


_ISSUER = "CHANGE-ME"
_KEY_TYPES = {one.lower() for one in KeyType}


class Adopted(msgspec.Struct, frozen=True, kw_only=True):
    """The result for a configured certificate that was found: its entry for the record, or why it was not imported."""

    identity: str
    source: Path
    entry: KnownCertificate | None = None
    why: str = ""
    other_key: str = ""  # its key's type, if the next certificate will have another one that nobody has asked for

    def __str__(self) -> str:
        result = "imported" if self.entry else "not imported"
        why = f": {self.why}" if self.why else ""
        if self.other_key:
            asked = f"unless you set 'key_type: {self.other_key}' on the certificate in the configuration"
            why += f"; the next certificate will get a new {DEFAULT_KEY_TYPE} key, {asked}"
        return f"{self.identity} {result} from {self.source}{why}"


def adopt(
    config: ClientConfig,
    finding: Search,
    now: datetime,
    *,
    taken: Mapping[str, Certificate],
    issuers: Sequence[str] = (),
) -> list[Adopted]:
    """Install what was found for configured certificates, except for those of which the server has others (`taken`).

    Certificates that are due for renewal are left out: the next run orders them. So are those whose issuer the server
    lacks, if its `issuers` are known: otherwise nobody would notice until they are due.
    """
    adopted = []
    for identity, wanted in config.wanted.items():
        names = names_of(wanted)
        found = finding.by_type.get((names, wanted.key_type.lower())) or finding.found.get(names)
        if found is None:
            continue
        kind = key_type(found.key)
        one = Adopted(
            identity=identity,
            source=found.source,
            other_key=kind if not wanted.key_type and kind in _KEY_TYPES - {DEFAULT_KEY_TYPE} else "",
        )
        try:
            there = taken.get(identity)
            if there and there.fingerprint != fingerprint(found.certificate + found.chain * wanted.bundle):
                raise InstallRefused(
                    "the server already has a different certificate with this name, which the agent uses instead. To "
                    "import this certificate as well, give it a different 'name' in the agent's configuration"
                )
            if issuers and not there and wanted.issuer not in issuers:
                raise InstallRefused(
                    f"the server has no issuer '{wanted.issuer}' for this token: set 'issuer' to one of "
                    f"{listed(issuers)}"
                )
            entry = _take(config.common, wanted, found, now)
            adopted.append(replace(one, entry=attrs.evolve(entry, imported=None) if there else entry))
        except (InstallRefused, InvalidRequest) as error:
            adopted.append(replace(one, why=str(error)))
    return adopted


def suggestion(config: ClientConfig, finding: Search) -> str:
    """Return entries for client-config.yml for what was found but is not configured; empty if there is nothing.

    They are valid whatever issuer people fill in, also if that is the same for all.
    """
    common = attrs.evolve(config.common, certificate_dir=config.common.certificate_dir or Path())

    def files_of(name: str, domain: str) -> set[Path]:
        return set(paths_of(common, name or f"{_ISSUER}/{domain}").every())

    taken = {file for one in config.certificates for file in files_of(one.name, one.domain)}
    known, texts = {names_of(one) for one in config.certificates}, []
    for found in sorted(finding.found.values(), key=lambda one: one.domain):
        if found.names in known:
            continue
        names = chain([""], (f"{found.domain.removeprefix('*.')}-{number}" for number in count(2)))
        name = next(one for one in names if not taken & files_of(one, found.domain))
        taken |= files_of(name, found.domain)
        entry = {"domain": found.domain, "issuer": _ISSUER, **({"name": name} if name else {})}
        kind = key_type(found.key)
        if kind in _KEY_TYPES:
            entry["key_type"] = kind
        others = sorted(found.names - {found.domain})
        if others:
            entry["san"] = ",".join(others)
        told = f"  # {found.source}: issued by {found.authority}, valid until {found.not_after:%Y-%m-%d}\n"
        texts.append(told + entry_lines(entry))
    return "".join(texts)


def _take(common: CommonSection, wanted: WantedCertificate, found: FoundCertificate, now: datetime) -> KnownCertificate:
    """Install a certificate that was found. Raises InstallRefused, and InvalidRequest for a wrong renewal window."""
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
    versions = CertificateFiles(common=common, identity=wanted.identity, wanted=wanted)
    certificate = found.certificate + found.chain if wanted.bundle else found.certificate
    installed = versions.installed().certificate
    if installed and not installed.startswith(found.certificate):
        raise InstallRefused(
            "a different certificate is already installed. To replace it, run this command and then repeat the import: "
            f"rm {quote(str(versions.paths.certificate))}"
        )
    parts = Parts(certificate=certificate, chain=found.chain, key=found.key)
    files = versions.install(parts, now, bundle=wanted.bundle)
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
    """Search a folder and install what is configured; return an exit code and the text to print.

    Raises ImportRefused, ConfigInvalid. Without a server nothing is installed: it may already have the same
    certificates.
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
        finding = await trio.to_thread.run_sync(find, folder, password)
        lines = [f"skipped, can't be read: {trouble}" for trouble in finding.troubles]
        issuers = await view.tools.manager.issuers()
        work = partial(adopt, view.tools.config, finding, runner.clock.now(), taken=server, issuers=issuers)
        for one in await trio.to_thread.run_sync(work):
            if one.entry is not None:
                await view.tools.state_file.note(one.identity, one.entry)
            lines.append(str(one))
        further = suggestion(view.tools.config, finding)
        if further:
            choices = listed(issuers) or "see the server's Issuers page"
            lines += [
                f"These certificates are not configured yet. Add the entries below to the 'certificate' list in "
                f"{runner.flags.config_path}, replace {_ISSUER} with an issuer ({choices}), and run -import again:",
                further,
            ]
        elif not finding.found:
            lines.append(f"no certificate with its private key was found in {folder}")
        if finding.needs_password and not password:
            lines.append(PASSWORD_HINT)
    return OK if finding.found else INVALID, "\n".join(lines)

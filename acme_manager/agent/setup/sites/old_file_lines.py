"""Names the lines of a web server's configuration that still read the files of a replaced certificate.

Setup switches only what its transaction can verify. These lines are the rest, such as nginx's `stream` servers.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import attrs
from cryptography.hazmat.primitives.asymmetric.types import PublicKeyTypes

from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.host.certificate_chains import read_chain
from acme_manager.agent.host.service_config import read_small_file_or_empty
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.inventory.file_sets import is_below_any
from acme_manager.agent.setup.inventory.sites import read_web_server_sites
from acme_manager.agent.setup.inventory.survey import list_managed_folders
from acme_manager.agent.setup.sites.switching import SiteSwitch
from acme_manager.agent.setup.web_servers.detection import WEB_SERVERS, get_web_server_name
from acme_manager.agent.setup.web_servers.host_files import is_chain_of, read_settings_text
from acme_manager.common.errors import AcmeManagerError
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.common.util.pki_files import PkiFile
from acme_manager.domain.certificates.keys import UNREADABLE_X509
from acme_manager.domain.certificates.wildcards import is_name_covered

_TRAILING_COMMENT = re.compile(r"(?<=[\s;])#.*")
_CERTIFICATE_PATH = re.compile(r"(?<![\w.@+*/$}-])[\w.@+*/-]{1,1000}\.(?:pem|crt|cer|cert|key)(?![\w./-])")
_HAPROXY_BASE_FOLDER = re.compile(r"^\s*(?:crt|key|ca)-base\s+(\S+)", re.MULTILINE)
_CHAIN_CAUTION = "If clients, backends or other certificates need the old chain, use a copy of that file instead."


@attrs.frozen
class _FileLine:
    """A line that names a certificate, chain or key file. `word` is the file's path as the line spells it."""

    place: str
    word: str
    file: Path


class OldFileLines:
    """The lines of this host's web servers at one moment. Raises ConfigInvalid for the agent's configuration."""

    def __init__(self, places: AgentInstallation) -> None:
        self._places = places
        self._list_lines = functools.cache(self._read_lines)
        self._read_chain = functools.cache(read_chain)
        self._read_public_keys = functools.cache(_read_public_keys)

    def describe(
        self, web_server: str, old_files: Iterable[Path], *, identity: str, names: Collection[str]
    ) -> Sequence[str]:
        """Return what to write in each line that uses the certificates in `old_files`, their keys or their chains.

        `web_server` is a key of WEB_SERVERS. `identity` is the agent's entry, which has taken over `names`.
        """
        old_files = [file for file in old_files if self._is_superseded(file, names)]
        if not old_files:
            return []
        kind = WEB_SERVERS[web_server].kind
        try:
            lines = self._list_lines(web_server)
        except AcmeManagerError as error:
            return [f"{kind.name} may still use the old files, because its configuration can't be read: {error}"]
        new_paths = self._places.get_web_server_certificate_paths(kind, {"install": identity})
        new_chain = self._find_chain_file(identity) or new_paths[0]
        places_by_advice: dict[str, list[str]] = {}
        for line in lines:
            replacement = self._describe_replacement(line.file, old_files, new_paths, new_chain)
            if replacement:
                places_by_advice.setdefault(f"replace {line.word} with {replacement}", []).append(line.place)
        if not places_by_advice:
            return []
        return [
            f"{kind.name} still uses the old certificate's files. Change these lines, and reload {kind.name}:",
            *(f"  {', '.join(places)}: {advice}" for advice, places in places_by_advice.items()),
        ]

    def _find_chain_file(self, identity: str) -> str:
        """Return the agent's file with only the chain; empty if the agent writes no such file for the entry."""
        common = self._places.load_config(pull_only=True).common
        file = get_certificate_paths(common, identity).chain if common.certificate_dir else None
        return str(file) if file and file.exists() else ""

    def _is_superseded(self, file: Path, names: Collection[str]) -> bool:
        """Return True if a file has a certificate that no other name needs."""
        chain = self._read_chain(file)
        old_names = LeafCertificate.from_certificate(chain[0]).names if chain else ()
        return bool(old_names) and all(is_name_covered(names, name) for name in old_names)

    def _describe_replacement(
        self, file: Path, old_files: Collection[Path], new_paths: Sequence[str], new_chain: str
    ) -> str:
        """Return what takes the place of a file; empty if the file is no part of the old certificates."""
        new_certificate = new_paths[0]
        new_key = new_paths[-1]
        old_leaves = [self._read_chain(old_file)[0] for old_file in old_files]
        chain = self._read_chain(file)
        if chain and chain[0] in old_leaves:
            if new_key != new_certificate and self._read_public_keys(file):
                return f"{new_certificate} for the certificate, and {new_key} for the key"
            return new_certificate
        if chain:
            return ""
        if any(is_chain_of(file, old_file) for old_file in old_files):
            return f"{new_chain}. {_CHAIN_CAUTION}"
        with suppress(*UNREADABLE_X509):
            if any(leaf.public_key() in self._read_public_keys(file) for leaf in old_leaves):
                return new_key
        return ""

    def _read_lines(self, web_server: str) -> Sequence[_FileLine]:
        """Return the lines that name unmanaged files. Raises AcmeManagerError."""
        sites = read_web_server_sites(web_server, WEB_SERVERS[web_server])
        main_file = Path(sites.user.location)
        folders = [*map(Path, _HAPROXY_BASE_FOLDER.findall(read_settings_text(main_file))), main_file.parent]
        managed_folders = list_managed_folders(self._places)
        return [
            line
            for config_file in sorted(sites.loaded_files)
            for line in _find_file_lines(Path(config_file), folders)
            if not is_below_any(line.file.resolve(), managed_folders)
        ]


def describe_old_file_lines(plan: SiteSwitch, places: AgentInstallation) -> Sequence[str]:
    """Return the instructions for the certificates that an applied plan has replaced. Raises ConfigInvalid."""
    replaced_files = [certificate.path for certificate in plan.change.previous if not certificate.is_retained]
    return OldFileLines(places).describe(
        get_web_server_name(plan.server), replaced_files, identity=plan.entry.identity, names=plan.certificate.names
    )


def _find_file_lines(config_file: Path, folders: Iterable[Path]) -> Iterator[_FileLine]:
    """Yield the lines that name existing files. A relative path starts at one of `folders`."""
    for number, text in enumerate(read_settings_text(config_file).split("\n"), 1):
        for word in dict.fromkeys(_CERTIFICATE_PATH.findall(_TRAILING_COMMENT.sub("", text))):
            file = next((folder / word for folder in folders if read_small_file_or_empty(folder / word)), None)
            if file:
                yield _FileLine(f"{config_file}:{number}", word, file)


def _read_public_keys(file: Path) -> Sequence[PublicKeyTypes]:
    """Return the public keys of the private keys in a file."""
    with suppress(*UNREADABLE_X509):
        entries = PkiFile(read_small_file_or_empty(file), decrypt=False).private_keys
        return [entry.key.public_key() for entry in entries]
    return []

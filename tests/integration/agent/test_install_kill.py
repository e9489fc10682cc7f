"""After kill -9 at any system call of an installation, the public paths point to one complete, usable version."""

from __future__ import annotations

import multiprocessing
import os
import shutil
import ssl
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from functools import cache, partial
from pathlib import Path

import attrs
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.agent.config.model import CertificateFileFormat, CommonSection
from acme_manager.agent.files.install import (
    FileToInstall,
    install_certificate_files,
    resolve_path_to_read,
    roll_back_to_previous_version,
)
from acme_manager.agent.files.layout import VERSIONS_FOLDER_NAME, CertificatePaths, get_certificate_paths
from acme_manager.agent.files.permissions import FileOwnership
from acme_manager.domain.certificates.keys import KeyType, PrivateKey, generate_private_key, key_to_pem
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.support.traced_process import tracee
from tests.unit.agent.conftest import no_services

__all__ = ["no_services"]  # a search for services makes many system calls

NAME = "www.example.test"
NGINX = """
pid {folder}/nginx.pid;
error_log stderr;
events {{}}
http {{
    access_log off;
    client_body_temp_path {folder}/body; proxy_temp_path {folder}/proxy; fastcgi_temp_path {folder}/fastcgi;
    uwsgi_temp_path {folder}/uwsgi; scgi_temp_path {folder}/scgi;
    server {{ listen unix:{folder}/nginx.sock ssl; ssl_certificate {certificate}; ssl_certificate_key {key}; }}
}}
"""
INSTALLATIONS = [20, pytest.param(50, marks=pytest.mark.long)]  # while a server reloads
NGINX_EVERY = 8  # every nth kill is also checked with nginx
KILL_EVERY = 2  # the result of every nth kill is installed over, unless there is time for all

Files = Mapping[str, bytes]
"""The content of a version by the end of the names."""


def made(number: int, key: PrivateKey, *, chain: bool = True, combined: bool = False) -> Files:
    """Return a version whose number appears in all of its files."""
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, NAME)])
    now = datetime(2026, 11, 24, tzinfo=UTC)
    certificate = x509.CertificateBuilder(name, name, key.public_key(), number, now, now + timedelta(days=90))
    pem = certificate.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM)
    files = {"crt": pem, "key": key_to_pem(key).encode() + b"# %d\n" % number}
    if chain:
        files["ca.crt"] = b"# %d\n" % number + pem
    if combined:
        files["combined.pem"] = files["key"] + pem
    return files


@cache
def version(number: int, *, chain: bool = True, combined: bool = False) -> Files:
    """A version with a key of its own."""
    return made(number, generate_private_key(KeyType.EC256), chain=chain, combined=combined)


@attrs.frozen
class Place:
    """A folder of certificates."""

    folder: Path
    plain: bool = False

    @property
    def paths(self) -> CertificatePaths:
        return get_certificate_paths(
            CommonSection(certificate_dir=self.folder, certificate_plain_files=self.plain), f"ca/{NAME}"
        )

    @property
    def combined(self) -> Path:
        return self.paths.formats[CertificateFileFormat.COMBINED]

    def public(self, end: str) -> Path:
        return self.paths.key.with_name(f"{NAME}.{end}")

    def install(self, files: Files) -> None:
        new = [
            FileToInstall(public_path=self.public(end), content=content, mode=0o600) for end, content in files.items()
        ]
        install_certificate_files(self.paths, new, FileOwnership(), folder_mode=0o700)

    def write_plain(self, files: Files) -> None:
        """Write plain files as the Go agent does."""
        for end, content in files.items():
            self.public(end).parent.mkdir(parents=True, exist_ok=True)
            self.public(end).write_bytes(content)

    def public_files(self) -> Files:
        """Return the content of the public paths.

        While plain files are being written, return the agent's view of them.
        """
        files = {
            public.name.removeprefix(f"{NAME}."): resolve_path_to_read(self.paths, public)
            for public in self.paths.list_public_paths()
        }
        return {end: file.read_bytes() for end, file in files.items() if file.exists()}

    def everything(self) -> Mapping[str, object]:
        """Return a snapshot of everything that an installation may change."""
        snapshot, folders = {}, [str(self.folder)]
        for folder in folders:
            for entry in os.scandir(folder):
                stat = entry.stat(follow_symlinks=False)
                snapshot[entry.path] = (
                    stat.st_mode,
                    stat.st_size,
                    str(Path(entry).readlink()) if entry.is_symlink() else "",
                )
                if entry.is_dir(follow_symlinks=False):
                    folders.append(entry.path)
        return snapshot

    def check_load(self) -> None:
        """Load the pair as a TLS server in Python does at its start, and the combined file where there is one."""
        load(self.paths.certificate, self.paths.key)
        if self.combined.exists():
            load(self.combined)

    def check_nginx(self, folder: Path) -> None:
        config = folder / "nginx.conf"
        config.write_text(NGINX.format(folder=folder, certificate=self.paths.certificate, key=self.paths.key))
        argv = ["nginx", "-t", "-p", str(folder), "-c", str(config), "-e", "stderr"]
        tried = subprocess.run(argv, check=False, capture_output=True, text=True, timeout=30)
        assert tried.returncode == 0, tried.stderr

    def check_tidy(self) -> None:
        """Assert that only the links, the current version and the previous version remain."""
        names = {public.name for public in self.paths.list_public_paths()}
        assert {path.name for path in self.paths.key.parent.iterdir()} <= names
        left = {path.name for path in self.paths.versions.iterdir()} - {"current", "copied", "key-origins.json"}
        left -= {path.name for path in self.paths.versions.glob("replaced-*.key")}
        assert len(left) <= 2
        assert all(name.isdecimal() for name in left)
        assert {path.name for path in self.folder.iterdir()} == {"ca", VERSIONS_FOLDER_NAME}


def load(certificate: Path, key: Path | None = None) -> None:
    ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(certificate, key)


def nothing(_place: Place) -> None:
    pass


def plain_files(place: Place) -> None:
    place.write_plain(version(1))


def links(place: Place) -> None:
    place.install(version(1))


def links_and_a_plain_file(place: Place) -> None:
    links(place)
    place.paths.key.unlink()
    place.write_plain({"key": version(1)["key"]})


def links_before(place: Place) -> None:
    links(Place(place.folder))


def given_up(place: Place) -> None:
    links(place)
    place.install(version(3, combined=True))
    assert roll_back_to_previous_version(place.paths)


def two_versions(place: Place) -> None:
    place.install(version(2))
    place.install(version(3, chain=False, combined=True))


@attrs.frozen
class Case:
    """The initial files, and the version installed over them. None means a rollback to version 2."""

    before: Callable[[Place], None]
    new: Files | None
    plain: bool = False

    @property
    def result(self) -> Files:
        return version(2) if self.new is None else self.new

    def begin(self, folder: Path) -> Place:
        folder.mkdir()
        place = Place(folder, plain=self.plain)
        self.before(place)
        return place

    def work(self, place: Place) -> None:
        if self.new is None:
            assert roll_back_to_previous_version(place.paths)
        else:
            place.install(self.new)

    def check(self, place: Place, old: Files) -> None:
        """Assert that the old or the new version is complete and can be served."""
        visible = place.public_files()
        assert visible in (old, self.result)
        if visible and not self.plain:
            place.check_load()


@pytest.mark.parametrize(
    "case",
    [
        Case(nothing, version(2)),
        Case(plain_files, version(2)),
        Case(links, version(2)),
        Case(links_and_a_plain_file, version(2)),
        Case(links, version(2, combined=True)),
        Case(links, version(2, chain=False)),
        Case(given_up, version(2)),
        Case(two_versions, None),
        Case(links_before, version(2, chain=False, combined=True), plain=True),
        Case(two_versions, None, plain=True),
    ],
)
def test_every_name_shows_one_version_wherever_an_installation_is_killed(
    tmp_path: Path, case: Case, pytestconfig: pytest.Config
) -> None:
    old, left = left_by_kills(case, tmp_path)
    for at, place in enumerate(left if pytestconfig.getoption("--long") else left[-1::-KILL_EVERY]):
        case.check(place, old)
        if at % NGINX_EVERY == 0 and place.public_files() and not case.plain:
            place.check_nginx(tmp_path)
        place.install(version(4))
        assert place.public_files() == version(4)
        assert place.paths.key.is_symlink() is not case.plain
        place.check_tidy()


def left_by_kills(case: Case, folder: Path) -> tuple[Files, list[Place]]:
    """Return the initial state, and a copy of the folder after each system call that changed it.

    All kills between two changes leave the same state, so no real kill is needed.
    """
    place = case.begin(folder / "watched")
    old, last, left = place.public_files(), None, list[Place]()
    with tracee(partial(case.work, place)) as process:
        while process.step():
            now = place.everything()
            if now != last:
                case.check(place, old)
                left.append(Place(folder / f"killed-{len(left)}", plain=place.plain))
                shutil.copytree(place.folder, left[-1].folder, symlinks=True)
            last = now
    assert process.status == 0
    assert place.public_files() == case.result
    assert len(left) > 3
    return old, left


def install_all(place: Place, versions: Sequence[Files]) -> None:
    for next_version in versions:
        place.install(next_version)


@contextmanager
def installing(place: Place, versions: Sequence[Files]) -> Iterator[Callable[[], bool]]:
    """Install versions in a separate process, and yield a check for whether it is still running."""
    process = multiprocessing.get_context("fork").Process(target=install_all, args=(place, versions))
    process.start()
    try:
        yield process.is_alive
        process.join(WAIT_TIMEOUT_SECONDS)
        assert process.exitcode == 0
    finally:
        process.kill()
        process.join()


@pytest.mark.parametrize("count", INSTALLATIONS)
def test_a_server_that_reloads_meanwhile_never_fails_while_the_key_is_kept(tmp_path: Path, count: int) -> None:
    key, place, loads = generate_private_key(KeyType.EC256), Place(tmp_path), 0
    versions = [made(number, key, combined=True) for number in range(1, count + 1)]
    place.write_plain(versions[0])
    while loads <= len(versions):  # a busy machine may have had no time for them
        with installing(place, versions) as goes_on:
            while goes_on():
                load(place.paths.certificate, place.paths.key)
                loads += 1


@pytest.mark.parametrize("count", INSTALLATIONS)
def test_one_file_is_never_half_of_a_pair_when_each_version_has_a_key_of_its_own(tmp_path: Path, count: int) -> None:
    """Two files can't be opened at one instant: now and then a load of both has a switch in between, and fails.

    One file that is read once has no such instant. (OpenSSL's own loading of a combined file opens it twice.)
    """
    place, loads, straddled = Place(tmp_path), 0, 0
    versions = [made(number, generate_private_key(KeyType.EC256), combined=True) for number in range(1, count + 1)]
    whole = {candidate["combined.pem"] for candidate in versions}
    place.install(versions[0])
    while loads <= len(versions):
        with installing(place, versions) as goes_on:
            while goes_on():
                assert place.combined.read_bytes() in whole
                loads += 1
                try:
                    load(place.paths.certificate, place.paths.key)
                except (ssl.SSLError, FileNotFoundError):  # the second: two installations since the link was read
                    straddled += 1
    place.check_load()
    print(f"{straddled} of {loads} loads of two files had a switch in between")  # noqa: T201 pytest -s shows it

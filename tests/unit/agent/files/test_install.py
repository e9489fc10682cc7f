"""Atomic installation of a certificate version over existing files."""

from __future__ import annotations

import errno
import os
import shutil
import ssl
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from acme_manager.agent.config.model import CertificateFileFormat, CommonSection
from acme_manager.agent.files.folders import lock_folder
from acme_manager.agent.files.install import (
    InstallRefused,
    _get_temporary_path,
    install_certificate_files,
    lock_certificate_folder,
    remove_certificate_files,
    replace_symlink_atomically,
    roll_back_to_previous_version,
    validate_key_and_chain,
)
from acme_manager.agent.files.layout import CertificatePaths, get_certificate_paths
from acme_manager.agent.files.permissions import FileOwnership
from acme_manager.domain.certificates.keys import KeyType, generate_private_key, key_to_pem
from tests.unit.agent.files.helpers import files, install_files, sign_certificate


def paths(folder: Path, identity: str = "ca/example.com", *, plain: bool = False) -> CertificatePaths:
    return get_certificate_paths(CommonSection(certificate_dir=folder, certificate_plain_files=plain), identity)


def test_public_paths_point_to_the_newest_version_with_its_modes(tmp_path: Path) -> None:
    at = paths(tmp_path)
    for text in ("one", "two", "three"):
        install_files(at, text)
        assert at.certificate.read_text() == f"{text} .crt"
        assert at.key.read_text() == f"{text} .key"
    assert at.key.stat().st_mode & 0o777 == 0o640
    assert at.certificate.is_symlink()
    assert sorted(path.name for path in at.versions.iterdir()) == ["2", "3", "current"]


def test_old_version_referenced_by_a_service_config_is_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("acme_manager.agent.host.service_config._CONFIG_ROOT", tmp_path / "etc")
    at, settings = paths(tmp_path), tmp_path / "etc/nginx.conf"
    install_files(at, "one")
    key = at.key.resolve()
    settings.parent.mkdir()
    settings.write_text(f"ssl_certificate_key {key};\n")
    for text in ("two", "three", "four"):
        install_files(at, text)
    assert key.exists()
    settings.write_text(f"ssl_certificate_key {at.key};\n")
    install_files(at, "five")
    assert not key.exists()


def test_install_changes_no_public_path_while_another_certificate_is_activated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("acme_manager.agent.files.folders._LOCK_TIMEOUT_SECONDS", 0)
    shop = paths(tmp_path, "shop")
    other = paths(tmp_path, "shop.ca")
    assert shop.chain == other.certificate
    shop.chain.write_text("unmanaged")
    temporary_link = _get_temporary_path(other.certificate)
    with lock_folder(tmp_path):
        temporary_link.symlink_to(other.current / other.certificate.name)
        with pytest.raises(InstallRefused, match="locked"):
            install_files(shop, "one")
    assert temporary_link.is_symlink()
    assert not shop.chain.is_symlink()


def test_rollback_restores_all_files_of_the_previous_version(tmp_path: Path) -> None:
    at = paths(tmp_path)
    install_files(at, "one")
    assert not roll_back_to_previous_version(at)
    install_files(at, "two")
    assert roll_back_to_previous_version(at)
    assert (at.certificate.read_text(), at.key.read_text()) == ("one .crt", "one .key")
    install_files(at, "three")
    assert at.key.read_text() == "three .key"
    assert roll_back_to_previous_version(at)
    assert at.key.read_text() == "one .key"  # not the version that was given up


def test_existing_plain_files_become_a_rollback_version(tmp_path: Path) -> None:
    at = paths(tmp_path)
    at.certificate.parent.mkdir()
    at.certificate.write_text("by the Go original")
    at.key.write_text("its key")
    at.key.chmod(0o600)
    install_files(at, "new")
    assert at.key.read_text() == "new .key"
    assert roll_back_to_previous_version(at)
    assert (at.certificate.read_text(), at.key.read_text()) == ("by the Go original", "its key")
    assert at.key.stat().st_mode & 0o777 == 0o600


def test_file_that_replaced_a_link_is_overwritten_and_kept_for_rollback(tmp_path: Path) -> None:
    at = paths(tmp_path)
    install_files(at, "one")
    at.certificate.unlink()
    at.certificate.write_text("by hand")
    install_files(at, "two")
    assert at.certificate.read_text() == "two .crt"
    assert roll_back_to_previous_version(at)
    assert (at.certificate.read_text(), at.key.read_text()) == ("by hand", "one .key")


@pytest.mark.exhaustive
@pytest.mark.parametrize("plain", [False, True], ids=["links", "plain files"])
@pytest.mark.parametrize("inner_only", [False, True], ids=["all links followed", "only links to folders followed"])
def test_a_copy_without_its_links_is_renewed_like_the_original(
    tmp_path: Path, *, plain: bool, inner_only: bool
) -> None:
    original, folder = paths(tmp_path / "old", plain=plain), tmp_path / "new"
    install_files(original, "one")
    install_files(original, "two")
    shutil.copytree(tmp_path / "old", folder, symlinks=inner_only)
    at = paths(folder, plain=plain)
    for marker in (at.current, at.copied):
        if marker.is_symlink():
            marker.unlink()
            shutil.copytree(at.versions / "2", marker)
    assert at.current.is_dir()
    assert not at.current.is_symlink()
    install_files(at, "three")
    assert (at.certificate.read_text(), at.key.read_text()) == ("three .crt", "three .key")
    assert at.certificate.is_symlink() is not plain
    assert roll_back_to_previous_version(at)
    assert (at.certificate.read_text(), at.key.read_text()) == ("two .crt", "two .key")


def test_obsolete_file_name_is_removed(tmp_path: Path) -> None:
    at = paths(tmp_path)
    install_files(at, "one")
    install_files(at, "two", chain=False)
    assert not at.chain.is_symlink()
    assert not at.chain.exists()


def test_a_certificate_named_like_an_issuer_has_versions_of_its_own(tmp_path: Path) -> None:
    named, other = paths(tmp_path, "ca"), paths(tmp_path, "ca/example.com")
    install_files(named, "named")
    install_files(other, "other")
    install_files(named, "newer")
    assert (named.key.read_text(), other.key.read_text()) == ("newer .key", "other .key")
    remove_certificate_files(named)
    assert other.key.read_text() == "other .key"


def test_only_links_created_by_the_agent_are_removed(tmp_path: Path) -> None:
    at = paths(tmp_path)
    install_files(at, "one")
    at.key.unlink()
    at.key.write_text("by hand")
    assert remove_certificate_files(at) == [at.certificate, at.chain]
    assert at.key.read_text() == "by hand"
    assert not at.versions.exists()


def test_unwritable_version_changes_nothing_and_reports_the_reason(tmp_path: Path) -> None:
    at = paths(tmp_path)
    install_files(at, "one")
    with pytest.raises(InstallRefused, match="no-such-user"):
        install_certificate_files(at, files(at, "two"), FileOwnership(owner="no-such-user"), folder_mode=0o700)
    assert at.certificate.read_text() == "one .crt"
    install_files(at, "three")
    assert at.certificate.read_text() == "three .crt"


def test_unusable_file_name_leaves_the_installed_files_unchanged(tmp_path: Path) -> None:
    at = paths(tmp_path)
    install_files(at, "one", chain=False)
    at.chain.mkdir()
    with pytest.raises(InstallRefused, match="directory"):
        install_files(at, "two")
    assert (at.certificate.read_text(), at.key.read_text()) == ("one .crt", "one .key")
    at.chain.rmdir()
    install_files(at, "three")
    assert at.chain.read_text() == "three .crt"


def test_error_for_a_mounted_file_names_the_setting_to_use(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(link: Path, _target: str) -> None:
        raise OSError(errno.EBUSY, os.strerror(errno.EBUSY), str(link))

    monkeypatch.setattr("acme_manager.agent.files.install.replace_symlink_atomically", refuse)
    with pytest.raises(InstallRefused, match=r"busy .*certificate_plain_files: true"):
        install_files(paths(tmp_path), "one")


def test_folders_get_the_configured_mode(tmp_path: Path) -> None:
    at = paths(tmp_path / "certificates")
    before = os.umask(0o077)
    try:
        install_certificate_files(at, files(at, "one"), FileOwnership(), folder_mode=0o755)
    finally:
        os.umask(before)
    folders = [at.certificate.parent.parent, at.certificate.parent, at.current.resolve()]
    assert {folder.stat().st_mode & 0o777 for folder in folders} == {0o755}


def test_files_stay_readable_for_services_that_do_not_run_as_root(tmp_path: Path) -> None:
    at = paths(tmp_path)
    with lock_certificate_folder(at, folder_mode=0o700):
        pass
    install_files(at, "one")
    below = [at.store, at.versions.parent, at.versions]
    assert {path.stat().st_mode & 0o777 for path in below} == {0o711}
    for path in below:
        path.chmod(0o700)  # as an earlier version of the agent left them
    install_files(at, "two")
    assert {path.stat().st_mode & 0o777 for path in below} == {0o711}


def test_storing_the_key_first_creates_the_folder_with_the_configured_mode(tmp_path: Path) -> None:
    at = paths(tmp_path / "certificates")
    with lock_certificate_folder(at, folder_mode=0o750):
        pass
    assert at.store.parent.stat().st_mode & 0o777 == 0o750


def test_leftovers_of_an_interrupted_installation_are_removed(tmp_path: Path) -> None:
    at = paths(tmp_path)
    install_files(at, "one")
    (at.versions / ".new-2").mkdir()
    (at.versions / ".new-2" / "example.com.key").write_text("half")
    install_files(at, "two")
    assert not (at.versions / ".new-2").exists()


def test_chain_with_a_ca_key_on_an_unsupported_curve_is_refused() -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    p256_oid = bytes.fromhex("2a8648ce3d030107")
    sm2_oid = bytes.fromhex("2a811ccf5501822d")
    ca = ssl.PEM_cert_to_DER_cert(sign_certificate("ca", key, "ca", key)).replace(p256_oid, sm2_oid)
    with pytest.raises(InstallRefused, match="not signed by"):
        validate_key_and_chain(sign_certificate("leaf", key, "ca", key), ssl.DER_cert_to_PEM_cert(ca), key_to_pem(key))


def test_key_certificate_and_chain_must_belong_together() -> None:
    leaf_key, ca_key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    leaf, ca = sign_certificate("leaf", leaf_key, "ca", ca_key), sign_certificate("ca", ca_key, "ca", ca_key)
    key = key_to_pem(leaf_key)
    validate_key_and_chain(leaf, ca, key)
    validate_key_and_chain(leaf + ca, "", key)
    validate_key_and_chain(leaf + ca, ca, key)
    # CAs send such chains while they change their certificates.
    validate_key_and_chain(leaf, ca + sign_certificate("another ca", leaf_key, "root", ca_key), key)
    with pytest.raises(InstallRefused, match="does not match the key"):
        validate_key_and_chain(leaf, ca, key_to_pem(generate_private_key(KeyType.EC256)))
    with pytest.raises(InstallRefused, match="not signed by"):
        validate_key_and_chain(leaf, sign_certificate("ca", leaf_key, "ca", leaf_key), key)
    with pytest.raises(InstallRefused, match="can't be read"):
        validate_key_and_chain(leaf, ca, "no key")


@pytest.mark.exhaustive
@pytest.mark.parametrize("plain", [False, True])
def test_concurrent_installations_are_serialized(tmp_path: Path, plain: bool) -> None:
    at = get_certificate_paths(CommonSection(certificate_dir=tmp_path, certificate_plain_files=plain), "ca/example.com")
    with ThreadPoolExecutor(4) as agents:
        list(agents.map(partial(install_files, at), "abcdefgh"))
    assert at.certificate.read_text()[0] == at.key.read_text()[0] == at.chain.read_text()[0]
    assert len([path for path in at.versions.iterdir() if path.name.isdecimal()]) == 2


@pytest.mark.parametrize("plain", [False, True])
def test_manually_created_formats_are_kept(tmp_path: Path, plain: bool) -> None:
    at = get_certificate_paths(CommonSection(certificate_dir=tmp_path, certificate_plain_files=plain), "ca/example.com")
    by_hand = [at.formats[CertificateFileFormat.PKCS12], at.formats[CertificateFileFormat.COMBINED]]
    at.certificate.parent.mkdir()
    at.certificate.write_text("by the Go original")
    for path in by_hand:
        path.write_text("by a script")
    install_files(at, "one")
    if plain:
        replace_symlink_atomically(at.copied, 0)  # as if it had been interrupted
    install_files(at, "two")
    assert at.certificate.read_text() == "two .crt"
    assert {path.read_text() for path in by_hand} == {"by a script"}
    remove_certificate_files(at)
    assert {path.read_text() for path in by_hand} == {"by a script"}

"""Discovery of certificates referenced by service configuration files."""

from __future__ import annotations

import os
import time
from pathlib import Path
from threading import Event

import pytest
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.agent.host import service_config
from acme_manager.agent.host.service_config import UnmanagedCertificateScanner
from acme_manager.agent.setup.inventory.certbot import set_autorenew
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.unit.domain.discovery.samples import make_certificate, pem


def test_only_unmanaged_certificates_are_found_in_service_configs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    etc, ours = tmp_path / "etc", tmp_path / "ours"
    for folder in (etc, ours):
        folder.mkdir()
    for path in (etc / "www.pem", etc / "old.crt", ours / "shop.pem"):
        path.write_text(pem(make_certificate(path.stem, path.stem)))
    (etc / "chain.pem").write_text(pem(make_certificate("E7", by="Root", ca=True)))
    (etc / "site.conf").write_text(
        f"# ssl_certificate {etc}/old.crt;\nssl_certificate {etc}/www.pem; ssl_trusted_certificate {etc}/none.pem;\n"
        f"ssl_trusted_certificate {etc}/chain.pem;\n"
        f"ssl_certificate {ours}/shop.pem;\n"
    )
    (etc / "blob").write_text("/aB+9" * 200_000)  # a long line, as of minified JSON, holds nothing up
    monkeypatch.setattr("acme_manager.agent.host.service_config._CONFIG_ROOT", etc)
    began = time.process_time()
    assert [*UnmanagedCertificateScanner().scan_config_files(ours)] == [str(etc / "www.pem")]
    assert time.process_time() - began < 5


def test_stopped_certbot_renewal_is_no_use_of_its_certificate(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(service_config, "_CONFIG_ROOT", tmp_path)
    (tmp_path / "cert.pem").write_text(pem(make_certificate("www", "www")))
    renewal = tmp_path / "letsencrypt/renewal/www.conf"
    renewal.parent.mkdir(parents=True)
    renewal.write_text(f"cert = {tmp_path}/cert.pem\n[renewalparams]\n")
    os.utime(renewal.parent, (0, 0))
    scanner = UnmanagedCertificateScanner()
    assert scanner.scan_config_files(None)
    set_autorenew(renewal, enabled=False)
    assert not scanner.scan_config_files(None)


def test_hanging_config_counts_as_a_reference_and_blocks_one_search(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A link may point to an unavailable network drive."""
    drive, reads, key = Event(), list[Path](), tmp_path / "www.key"
    key.touch()
    (tmp_path / "link").touch()
    monkeypatch.setattr(service_config, "_CONFIG_ROOT", tmp_path)
    monkeypatch.setattr(service_config, "_SEARCH_TIMEOUT_SECONDS", 0.01)
    with monkeypatch.context() as away:
        away.setattr(
            service_config,
            "read_small_file_or_empty",
            lambda path: bytes(reads.append(path) or drive.wait(WAIT_TIMEOUT_SECONDS)),
        )
        for _ in range(3):
            assert service_config.find_config_file_referencing([key]) == service_config.SEARCH_TIMED_OUT
        assert len(reads) == 1
        drive.set()
        service_config._HUNG_SEARCHES[0].join(WAIT_TIMEOUT_SECONDS)
    monkeypatch.setattr(service_config, "_SEARCH_TIMEOUT_SECONDS", WAIT_TIMEOUT_SECONDS)
    assert service_config.find_config_file_referencing([key]) == ""


@pytest.mark.parametrize(
    ("old", "new"),
    [("2a8648ce3d030107", "2a8648ce3d030102"), ("551d0f", "551d11")],
    ids=["a curve that nobody else has", "two extensions of a kind"],
)
def test_an_odd_certificate_hides_no_other(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, old: str, new: str) -> None:
    octets = make_certificate("odd", "odd", signs=True).public_bytes(Encoding.DER)
    (tmp_path / "odd.cer").write_bytes(octets.replace(bytes.fromhex(old), bytes.fromhex(new)))
    (tmp_path / "www.pem").write_text(pem(make_certificate("www", "www")))
    (tmp_path / "site.conf").write_text(f"{tmp_path}/odd.cer {tmp_path}/www.pem")
    monkeypatch.setattr("acme_manager.agent.host.service_config._CONFIG_ROOT", tmp_path)
    assert len(UnmanagedCertificateScanner().scan_config_files(None)) == 2


def test_certificate_that_was_renewed_in_place_is_read_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service_config, "_CONFIG_ROOT", tmp_path)
    (tmp_path / "site.conf").write_text(f"{tmp_path}/www.pem")
    scanner = UnmanagedCertificateScanner()
    for name in ("old", "renewed-with-a-longer-name"):
        (tmp_path / "www.pem").write_text(pem(make_certificate(name, name)))
        assert [leaf.names for leaf in scanner.scan_config_files(None).values()] == [{name}]

"""`acme-manager-client report`: reporting the certificates in files, folders and nmap scans."""

from __future__ import annotations

import errno
import os
from datetime import timedelta

import attrs
import pytest
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption
from cryptography.hazmat.primitives.serialization.pkcs12 import serialize_key_and_certificates

from acme_manager.agent.cli.subcommands import AgentSubcommands
from acme_manager.agent.discovery.importable import scan_for_certificates
from acme_manager.agent.run.runner import INCOMPLETE, OK
from acme_manager.common.errors import NotFound
from tests.unit.agent.discovery.harness import report, reported_certificates
from tests.unit.agent.harness import Host, host
from tests.unit.domain.discovery.samples import BEGIN, CHAIN, KEY, LEAF, make_certificate, pem, scan

__all__ = ["host"]


async def test_folder_reports_each_certificate_once_with_the_file_in_use(host: Host) -> None:
    live, archive = host.folder / "letsencrypt/live", host.folder / "letsencrypt/archive"
    for folder in (live, archive):
        folder.mkdir(parents=True)
    (archive / "cert1.pem").write_text(pem(LEAF))
    (archive / "cert0.pem").write_text(pem(make_certificate("www.example.com", "www.example.com", by="E7", serial=76)))
    (live / "README").write_text("no certificate")
    (live / "cert.pem").symlink_to(archive / "cert1.pem")
    (live / "fullchain.pem").write_text(CHAIN)
    assert await report(host, str(host.folder / "letsencrypt")) == OK
    assert reported_certificates(host) == [("", str(live / "cert.pem"))]


async def test_unreadable_file_is_named_and_the_others_are_reported(
    host: Host, capsys: pytest.CaptureFixture[str]
) -> None:
    scan_file, odd, over = (host.folder / name for name in ("scan.xml", "odd", "over"))
    scan_file.write_text(scan(pem(make_certificate("printer.example.com"))))
    odd.write_text("nonsense")
    over.write_text(pem(make_certificate("old.example.com", ends=BEGIN + timedelta(days=1))))
    host.clock.at = BEGIN + timedelta(days=2)
    assert await report(host, str(odd), str(over), str(scan_file)) == INCOMPLETE
    assert reported_certificates(host) == [("10.0.0.4:443", "")]
    problems = capsys.readouterr().err
    assert f"{odd}: the file contains no certificate in PEM, DER, PKCS#7 or PKCS#12 format" in problems
    assert f"{over}: the file contains only certificates that have expired" in problems
    over.write_text(over.read_text() + pem(make_certificate("new.example.com")))
    await report(host, str(over))
    assert f"{over}: expired certificates were skipped: 1" in capsys.readouterr().err
    with pytest.raises(NotFound, match="specify files"):
        await report(host)


async def test_unreadable_folder_is_not_treated_as_empty(
    host: Host, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (host.folder / "live").mkdir()
    (host.folder / "cert.pem").write_text(pem(LEAF))
    scandir = os.scandir

    def scan_as_nobody(folder: str) -> object:
        if "live" in str(folder):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), folder)
        return scandir(folder)

    monkeypatch.setattr(os, "scandir", scan_as_nobody)
    assert await report(host, str(host.folder)) == OK
    assert await report(host, str(host.folder / "live")) == INCOMPLETE
    assert capsys.readouterr().err == 2 * f"{host.folder}/live: Permission denied\n"
    assert scan_for_certificates(host.folder).errors == [f"{host.folder}/live: Permission denied"]


async def test_protected_keystore_in_a_folder_is_named_and_read_with_its_password(
    host: Host, capsys: pytest.CaptureFixture[str]
) -> None:
    keystore = host.folder / "export/site.pfx"
    keystore.parent.mkdir()
    keystore.write_bytes(serialize_key_and_certificates(b"site", KEY, LEAF, None, BestAvailableEncryption(b"secret")))
    assert await report(host, str(keystore.parent)) == INCOMPLETE
    errors = capsys.readouterr().err
    assert f"{keystore}: the file is a PKCS#12 keystore that is protected by a password" in errors
    assert "--password-file" in errors
    (host.folder / "password").write_text("secret\n")
    flags = attrs.evolve(host.runner().flags, password_file=str(host.folder / "password"))
    assert await AgentSubcommands(runner=attrs.evolve(host.runner(), flags=flags)).run("report", [str(keystore)]) == OK
    assert reported_certificates(host) == [("", str(keystore))]

"""The `ssh` destination overwrites only certificates and TLS keys. A local shell stands in for the remote host."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
import trustme

from acme_manager.common.plugin_runner import locate_shipped_plugin

pytestmark = pytest.mark.exhaustive

LEAF = trustme.CA().issue_cert("nas.example.test")
CERTIFICATE = LEAF.cert_chain_pems[0].bytes().decode()
KEY = LEAF.private_key_pem.bytes().decode()


def block(label: str) -> str:
    return f"-----BEGIN {label}-----\nAAAA\n-----END {label}-----\n"


def deploy(folder: Path, ssh_script: str = "exec /bin/sh -s", **paths: Path) -> str:
    """Deploy to these paths, and return the error; empty on success."""
    (folder / "ssh").write_text(f"#!/bin/sh\n{ssh_script}\n")
    (folder / "ssh").chmod(0o755)
    result = subprocess.run(
        [sys.executable, "-S", locate_shipped_plugin("destinations/ssh"), "deploy"],
        input=json.dumps({"key": block("PRIVATE KEY"), "fullchain": block("CERTIFICATE")}),
        env={"PATH": f"{folder}:/usr/bin:/bin", "SSH_HOST": "nas.test", **paths},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    return json.loads(result.stdout).get("error", "")


def run_openssl(*arguments: str, stdin: bytes) -> bytes:
    return subprocess.run(["openssl", *arguments], input=stdin, capture_output=True, timeout=60, check=True).stdout


FOREIGN = {
    "OpenVPN configuration": f"client\nremote vpn.test\n<ca>\n{CERTIFICATE}</ca>\n",
    "last line without a line break": f"{CERTIFICATE}verb 3",
    "indented configuration": f"{CERTIFICATE}  verb 3\n",
    "YAML": "tls: |\n" + "".join(f"  {line}\n" for line in KEY.splitlines()),
    "PGP key": block("PGP PRIVATE KEY BLOCK"),
    "DH parameters": CERTIFICATE + block("DH PARAMETERS"),
    "CRL": block("X509 CRL") + CERTIFICATE,
    "OpenSSH key": block("OPENSSH PRIVATE KEY"),
    "unterminated block": "-----BEGIN CERTIFICATE-----\nAAAA\nremote vpn.test\n",
    "only comments": "# notes\n",
    "trust store": block("CERTIFICATE") * 11,
}


@pytest.mark.parametrize("kind", FOREIGN)
def test_file_with_other_content_stops_the_whole_delivery(tmp_path: Path, kind: str) -> None:
    (tmp_path / "file").write_text(FOREIGN[kind])
    assert "was not overwritten" in deploy(tmp_path, KEY_PATH=tmp_path / "key", FULLCHAIN_PATH=tmp_path / "file")
    assert (tmp_path / "file").read_text() == FOREIGN[kind]
    assert not (tmp_path / "key").exists()


def test_output_of_real_tools_is_overwritten(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_text(KEY + CERTIFICATE)
    archive = run_openssl("pkcs12", "-export", "-in", str(file), "-name", "nas", "-passout", "pass:", stdin=b"")
    (tmp_path / "file.new").write_text("staged by someone else")
    for content in (
        run_openssl("pkcs12", "-nodes", "-passin", "pass:", stdin=archive),
        run_openssl("x509", "-text", stdin=CERTIFICATE.encode()) + run_openssl("pkey", "-text", stdin=KEY.encode()),
        run_openssl("ecparam", "-name", "prime256v1", "-genkey", stdin=b""),
        f"\ufeff# nas\n \n{KEY}\n{CERTIFICATE}".replace("\n", "\r\n").encode(),
        CERTIFICATE[:100].encode(),  # an interrupted write
        b"\n",
    ):
        file.write_bytes(content)
        assert deploy(tmp_path, KEY_PATH=file, FULLCHAIN_PATH=file) == "", content
        assert file.read_text() == block("PRIVATE KEY") + block("CERTIFICATE")
    assert (tmp_path / "file.new").read_text() == "staged by someone else"


def test_keys_that_the_delivery_does_not_replace_are_kept(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_text(KEY + CERTIFICATE)
    assert "set KEY_PATH" in deploy(tmp_path, FULLCHAIN_PATH=file)
    (tmp_path / "file.pub").write_text("ecdsa-sha2-nistp256 AAAA\n")
    assert "is an SSH key" in deploy(tmp_path, KEY_PATH=file)
    assert file.read_text() == KEY + CERTIFICATE
    assert "is not a regular file" in deploy(tmp_path, KEY_PATH=tmp_path)


@pytest.mark.parametrize("banner", ["", "WARNING: REMOTE HOST IDENTIFICATION HAS CHANGED!"])
def test_unknown_or_changed_host_key_is_reported_with_the_fix(tmp_path, banner):
    ssh_script = f"echo '{banner}' >&2; echo 'Host key verification failed.' >&2; exit 255"
    error = deploy(tmp_path, ssh_script, FULLCHAIN_PATH=tmp_path / "nas.pem")
    assert error.startswith("the SSH host key")
    assert "service update NAME --fingerprint=" in error

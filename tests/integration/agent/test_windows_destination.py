"""The program `windows` and the RDP probe, with OpenSSH, PowerShell and xrdp on Linux. Nothing here runs on Windows."""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path
from shutil import which

import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding, pkcs12

from acme_manager.agent.verification.probe import verify_served_certificate
from acme_manager.common.tls_probe.target import parse_probe_target
from tests.integration.agent.destination_programs import build_program_input, expect_failure, make_program
from tests.support.program import LOOPBACK, PATH, Program, free_port, new_folder
from tests.support.servers.sshd import sshd

pytestmark = pytest.mark.exhaustive

PASSWORD = 'it\'s "$ecret" & 100% ü'
TRIPLE_DES_OID = bytes.fromhex("2a864886f70d010c0103")


def read_fullchain(pfx_file: Path) -> str:
    key, leaf, chain = pkcs12.load_key_and_certificates(pfx_file.read_bytes(), PASSWORD.encode())
    assert key.public_key() == leaf.public_key()
    return "".join(certificate.public_bytes(Encoding.PEM).decode() for certificate in (leaf, *chain))


async def test_central_certificate_store_gets_a_file_per_name_without_a_shell(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("acme_manager.domain.certificates.chain._PBKDF2_ROUNDS", 1000)  # PowerShell gets the default
    store = new_folder(tmp_path, "IIS's [central] store")
    async with sshd(tmp_path) as login:
        identity = tmp_path / login["SSH_IDENTITY"]
        login_key = identity.read_text()
        identity.write_text(login_key.strip(), encoding="utf-8-sig", newline="\r\n")  # as a Windows editor saves it
        authorized_keys = tmp_path / (login["SSH_IDENTITY"] + ".pub")
        authorized_keys.write_text(f'command="internal-sftp" {authorized_keys.read_text()}')
        env = {**login, "PFX_PATH": f"{store}\\{{name}}.pfx", "PKCS12_PASSWORD": PASSWORD}
        program = make_program("windows", env)
        assert await program.find_setup_error() == ""
        assert not await program.supports_action("verify")  # only a handshake counts
        await program.run_action("preview", **build_program_input("example.test"))
        assert list(store.iterdir()) == []
        for legacy in ("0", "1"):
            payload = build_program_input("example.test", "*.example.test")
            await make_program("windows", {**env, "PKCS12_LEGACY": legacy}).deliver_certificate(payload)
            delivered = {file.name: read_fullchain(file) for file in store.iterdir()}
            assert delivered == dict.fromkeys(["example.test.pfx", "_.example.test.pfx"], payload["fullchain"])
            assert (TRIPLE_DES_OID in (store / "example.test.pfx").read_bytes()) == (legacy == "1")
        await program.deliver_certificate(build_program_input("xn--strae-oqa.test"))
        assert read_fullchain(store / "straße.test.pfx") == read_fullchain(store / "xn--strae-oqa.test.pfx")
        (store / "folder.pfx").mkdir()
        (tmp_path / "empty").touch(0o600)
        for variable, value, message in (
            ("PFX_PATH", r"C:\missing\www.pfx", "can't be written.*/C:/missing/www.pfx"),
            ("PFX_PATH", f"{store}/folder.pfx", "can't be written"),
            ("PFX_PATH", r"\\files\certificates\www.pfx", "can't be a network share"),
            ("PFX_PATH", f"{store}/web.config", "must be the absolute path of a .pfx"),
            ("PKCS12_PASSWORD", "", "PKCS12_PASSWORD is not set"),
            ("PKCS12_LEGACY", "3des", "PKCS12_LEGACY must be"),
            ("SSH_IDENTITY", f"{tmp_path}/missing", "Permission denied"),
            ("SSH_IDENTITY", f"{tmp_path}/empty", "the SSH key is empty or damaged"),
            ("SSH_KNOWN_HOSTS", "/dev/null", "not in known_hosts"),
            ("COMMAND", "Get-Date", "PowerShell did not start"),
        ):
            await expect_failure(make_program("windows", {**env, variable: value}), payload, message, "credentials")
        assert list(store.glob("*-new")) == []
    await expect_failure(program, payload, "Connection refused", "unavailable")


@pytest.mark.skipif(not which("pwsh", path=PATH), reason="needs pwsh, from conda-forge's package powershell")
async def test_command_gets_the_file_and_its_errors_fail_the_delivery(tmp_path: Path) -> None:
    payload = build_program_input("www.example.test")
    result = tmp_path / "result"
    command = f"""
        $certificate = Get-PfxCertificate -LiteralPath $PfxPath -Password $PfxPassword
        Set-Content '{result}' "$($certificate.Thumbprint) $Thumbprint"
    """
    async with sshd(tmp_path) as login:
        env = {**login, "PFX_PATH": f"{tmp_path}/it's here.pfx", "PKCS12_PASSWORD": PASSWORD}
        env["POWERSHELL"] = f"env POWERSHELL_TELEMETRY_OPTOUT=1 {which('pwsh', path=PATH)}"
        program = make_program("windows", {**env, "COMMAND": command})
        assert "and run COMMAND" in (await program.run_action("preview", **payload))["would"]
        assert not result.exists()
        await program.deliver_certificate(payload)
        thumbprint = x509.load_pem_x509_certificate(payload["certificate"].encode()).fingerprint(hashes.SHA1())
        assert result.read_text().split() == [thumbprint.hex().upper()] * 2
        for failing_command, message in (
            ("Get-Item /missing", "Cannot find path"),  # not a terminating error by default
            ("sh -c 'exit 3'", "exit code.* 3"),
            ("exit 255", "exit code 255"),
        ):
            program = make_program("windows", {**env, "COMMAND": f"{failing_command}; Remove-Item '{result}'"})
            await expect_failure(program, payload, f"COMMAND failed.*{message}", "")
        assert result.exists()


@pytest.mark.parametrize("security_layer", ["negotiate", "rdp"])
async def test_rdp_probe_sees_the_certificate_of_xrdp(tmp_path: Path, security_layer: str) -> None:
    payload = build_program_input("desktop.example.test")
    (tmp_path / "key.pem").write_text(payload["key"])
    (tmp_path / "fullchain.pem").write_text(payload["fullchain"])
    port = free_port()
    (tmp_path / "xrdp.ini").write_text(
        f"[Globals]\nport=tcp://{LOOPBACK}:{port}\nfork=false\nsecurity_layer={security_layer}\ncrypt_level=high\n"
        f"certificate={tmp_path}/fullchain.pem\nkey_file={tmp_path}/key.pem\nssl_protocols=TLSv1.2, TLSv1.3\n"
        f"[Logging]\nLogFile={tmp_path}/xrdp.log\nEnableSyslog=false\n"
    )
    xrdp = Program(argv=("xrdp", "--nodaemon", "--config", str(tmp_path / "xrdp.ini")), folder=tmp_path)

    async def accepts_connections() -> None:
        await (await trio.open_tcp_stream(LOOPBACK, port)).aclose()

    xrdp.start()
    try:
        await xrdp.ready(accepts_connections)
        result = await verify_served_certificate(
            parse_probe_target(f"{LOOPBACK}:{port}/rdp"),
            payload["fullchain"],
            name=payload["domain"],
            retry_timeout=0,
            now=datetime.now(UTC),  # noqa: TID251
        )
    finally:
        xrdp.kill()
    assert result.ok == (security_layer == "negotiate"), result.message
    assert result.ok or "security layer" in result.message

from __future__ import annotations

import io
from datetime import UTC, datetime, timedelta
from pathlib import Path

import httpx
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID
from trio.testing import MockClock

from acme_manager.common.ports.issuance import IssuanceStep
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.server.dev.folder import DevDataFolder, DevModeFailed, PersistedDevState
from acme_manager.server.dev.run import (
    DevApiClient,
    IssuanceProgressPrinter,
    RunningOpenBao,
    format_certificate_summary,
    format_welcome_banner,
)
from scripts.support.markdown_pages import blocks
from tests.support.manual import steps

OURS = CertificateId("dev", "dev", "demo.example.test")
OTHER = CertificateId("dev", "dev", "other.example.test")


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def render_banner(*, persistent: bool) -> str:
    acme = {"kid": "KID", "hmac_key": "HMAC", "directory": "https://localhost:3/acme/directory"}
    state = PersistedDevState(bearer="TOKEN==", api_key="KEY")
    return format_welcome_banner(
        "http://127.0.0.1:1",
        state,
        RunningOpenBao("http://127.0.0.1:2", 2),
        acme,
        DevDataFolder(Path("/data"), is_persistent=persistent),
        pin="",
    )


def issue_two_steps(out: io.StringIO) -> str:
    with IssuanceProgressPrinter("demo.example.test", out) as progress:
        progress.report_step(OURS, IssuanceStep.ORDERED)
        progress.report_step(OTHER, IssuanceStep.ORDERED)
        progress.report_step(OURS, IssuanceStep.ISSUED)
    return out.getvalue()


def test_each_step_has_its_own_line_without_a_terminal() -> None:
    lines = issue_two_steps(io.StringIO()).splitlines()
    assert [line.split(" ")[:2] for line in lines] == [
        ["demo.example.test:", "ordered"],
        ["demo.example.test:", "issued"],
    ]


def test_on_a_terminal_one_line_grows() -> None:
    text = issue_two_steps(Terminal())
    assert text.count("\n") == 1
    assert text.endswith("\n")
    last = text.rpartition("\r\x1b[K")[2]
    assert "ordered" in last
    assert " > issued" in last


def test_the_growing_line_never_wraps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "30")
    for line in issue_two_steps(Terminal()).rstrip("\n").split("\r\x1b[K"):
        assert len(line) < 30
    assert "> issued, " in line


def test_progress_without_steps_leaves_no_empty_line() -> None:
    out = Terminal()
    with IssuanceProgressPrinter("demo.example.test", out):
        pass
    assert not out.getvalue()


def test_banner_states_whether_data_persists() -> None:
    assert "deleted at the end" in render_banner(persistent=False)
    assert "kept for the next run" in render_banner(persistent=True)


def test_banner_teaches_the_commands_of_the_quick_start() -> None:
    consoles = [block for block in blocks("docs/getting-started/quickstart.md") if block.language == "console"]
    commands = [step.command.strip() for block in consoles for step in steps(block)]
    documented = [command for command in commands if "acme-manager " in command]
    values = {"$API_KEY": "KEY", "$TOKEN": "TOKEN==", "$URL": "http://127.0.0.1:1", "hello.": "www."}
    for placeholder, value in values.items():
        documented = [command.replace(placeholder, value) for command in documented]
    banner = render_banner(persistent=True)
    assert [line.strip() for line in banner.splitlines() if "acme-manager " in line] == documented
    assert "http://127.0.0.1:1/ui/manual/getting-started/quickstart.html" in banner


def test_a_certificate_is_described_by_names_issuer_and_expiry() -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    begin = datetime(2026, 1, 2, 3, 4, tzinfo=UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(x509.Name([]))
        .issuer_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "A root")]))
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(begin)
        .not_valid_after(begin + timedelta(days=30))
        .add_extension(x509.SubjectAlternativeName([x509.DNSName("a.test"), x509.DNSName("*.a.test")]), critical=False)
        .sign(key, hashes.SHA256())
    )
    text = format_certificate_summary(certificate.public_bytes(serialization.Encoding.PEM).decode())
    assert "a.test, *.a.test" in text
    assert "A root" in text
    assert "2026-02-01 03:04 UTC" in text


@pytest.mark.exhaustive
@pytest.mark.parametrize(("leaderless", "led"), [(3, True), (10_000, False)])
async def test_the_first_token_waits_for_a_leader_but_not_forever(
    leaderless: int, led: bool, autojump_clock: MockClock
) -> None:
    answers = iter([httpx.Response(503, text="there is currently no leader")] * leaderless)
    server = httpx.MockTransport(lambda _request: next(answers, httpx.Response(201, json={"token": "new"})))
    async with DevApiClient(base_url="http://127.0.0.1:1", transport=server) as api:
        if led:
            assert await api.reuse_or_create_token("key", "") == "new"
        else:
            with pytest.raises(DevModeFailed, match="no leader"):
                await api.reuse_or_create_token("key", "")

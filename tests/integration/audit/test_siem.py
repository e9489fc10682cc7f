"""Forwards the audit log to a SIEM with the manual's rsyslog configuration."""

from __future__ import annotations

import socket
import subprocess
import sys
from pathlib import Path

import trio

from scripts.support.markdown_pages import blocks
from tests.support.program import LOOPBACK, WAIT_TIMEOUT_SECONDS, Program

BASE = """
global(workDirectory="{folder}")
module(load="imuxsock" SysSock.Use="off")
input(type="imuxsock" Socket="{folder}/log.sock")
"""
LOGS = """
import structlog
from acme_manager.common.observability import logs
from acme_manager.domain.audit.entries import AuditRecord
from acme_manager.domain.audit.entries import audit_entry_to_json

logs.configure_logging("info", "json")
log = structlog.get_logger()
log.info("certificate issued", detail="of no interest")
log.info("audit", **audit_entry_to_json(AuditRecord(
    at=1795500000000, actor="token 5f0c", action="certificate.update", object="web/le/a.example",
    status=200, detail="labels: +a=1\\n suser=root \\\\", source="192.0.2.7", request_id="req_8c1d",
    purpose="Anna, laptop", forwarded_for="203.0.113.5 src=1",
)))
log.info("audit", **audit_entry_to_json(AuditRecord(at=1795500000000, actor="system", action="token.expire")))
"""


def written() -> list[str]:
    """Return log lines as a server writes them."""
    return subprocess.run([sys.executable, "-c", LOGS], check=True, capture_output=True, text=True).stdout.splitlines()


async def test_audit_entry_arrives_as_one_cef_event_with_escaped_fields(tmp_path: Path) -> None:
    lines = written()
    (block,) = (block for block in blocks("docs/operations/audit-log.md") if block.language == "rsyslog")
    listeners = await trio.open_tcp_listeners(0, host=LOOPBACK)
    port = listeners[0].socket.getsockname()[1]
    to_us = block.text.replace("siem.example.com", LOOPBACK).replace('port="514"', f'port="{port}"')
    (tmp_path / "rsyslog.conf").write_text(BASE.format(folder=tmp_path) + to_us)
    argv = ("rsyslogd", "-n", "-f", str(tmp_path / "rsyslog.conf"), "-i", str(tmp_path / "pid"))
    program = Program(argv=argv, folder=tmp_path)
    program.start()
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as journal, trio.fail_after(WAIT_TIMEOUT_SECONDS):

            async def connect() -> None:
                journal.connect(str(tmp_path / "log.sock"))

            await program.ready(connect)
            for line in lines:
                journal.send(f"<30>Dec 22 12:00:00 acme-manager-server[7]: {line}".encode())
            async with await listeners[0].accept() as stream:
                received = b""
                while received.count(b"\n") < 2:
                    received += await stream.receive_some()
    finally:
        program.kill()
        await listeners[0].aclose()
    first, second = (event.partition("CEF:0|ACME Manager|server|1|")[2] for event in received.decode().splitlines())
    assert first == (
        "certificate.update|certificate.update|3|suser=token 5f0c src=192.0.2.7 outcome=200 reason= "
        r"externalId=req_8c1d cs1Label=object cs1=web/le/a.example cs2Label=purpose cs2=Anna, laptop "
        r"cs3Label=forwardedFor cs3=203.0.113.5 src\=1 msg=labels: +a\=1  suser\=root \\"
    )
    assert second == (
        "token.expire|token.expire|3|suser=system src= outcome= reason= externalId= cs1Label=object cs1= "
        "cs2Label=purpose cs2= cs3Label=forwardedFor cs3= msg="
    )

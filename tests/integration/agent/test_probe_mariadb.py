"""Probes of a real MariaDB without TLS don't count towards `max_connect_errors`."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from acme_manager.common.tls_probe.handshake import fetch_served_certificate
from acme_manager.common.tls_probe.starttls import ProbeInconclusive, TlsUnavailable
from acme_manager.common.tls_probe.target import ProbeTarget
from tests.support.namespace_hosts import why_no_hosts
from tests.support.program import Program, find_program, free_port

ADDRESS = "127.0.0.2"  # MariaDB doesn't count the errors of 127.0.0.1


@pytest.mark.skipif(bool(why_no_hosts()), reason="only root can create namespaces")
async def test_probes_do_not_get_the_host_blocked(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    find_program("mariadbd")
    settings = ("--no-defaults", f"--datadir={tmp_path}/data", "--user=root", "--innodb-log-file-size=4M")
    await trio.run_process(["mariadb-install-db", *settings], capture_stdout=True, capture_stderr=True)
    (tmp_path / "init.sql").write_text("CREATE USER app@'%';\n")
    check = ProbeTarget(host="127.0.0.1", port=free_port(), protocol="mysql")
    options = (f"--port={check.port}", f"--socket={tmp_path}/s", f"--init-file={tmp_path}/init.sql", "--skip-ssl")
    argv = ("mariadbd", *settings, *options, "--bind-address=127.0.0.1", "--max-connect-errors=3")
    # Only the errors of an address with a host name count.
    (tmp_path / "hosts").write_text(f"127.0.0.1 localhost\n{ADDRESS} app.example.test\n")
    with_hosts = ("unshare", "--mount", "sh", "-ec", 'mount --bind "$0" /etc/hosts; exec "$@"', f"{tmp_path}/hosts")
    mariadb = Program(argv=(*with_hosts, *argv), folder=tmp_path)

    async def connect(_check: ProbeTarget = check) -> trio.SocketStream:
        return await trio.open_tcp_stream(check.host, check.port, local_address=ADDRESS)

    async def listens() -> None:
        await (await trio.open_tcp_stream(check.host, check.port)).aclose()

    monkeypatch.setattr("acme_manager.common.tls_probe.handshake.open_tcp_connection", connect)
    mariadb.start()
    try:
        await mariadb.ready(listens)
        for _ in range(10):
            with pytest.raises(TlsUnavailable, match="does not support TLS"):
                await fetch_served_certificate(check, "db.example.test")
        for _ in range(10):  # the control: connections that end before a login do count
            async with await connect() as connection:
                await connection.receive_some()
        with pytest.raises(ProbeInconclusive, match="is blocked"):
            await fetch_served_certificate(check, "db.example.test")
    finally:
        mariadb.kill()

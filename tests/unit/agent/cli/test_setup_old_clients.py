"""`setup --stop-old-client`, after a migration."""

from __future__ import annotations

import shutil
import socket
import ssl
import threading
from contextlib import contextmanager, suppress
from datetime import UTC, datetime

import pytest

from acme_manager.agent.cli.service_flags import ServiceRemoveFlags
from acme_manager.agent.cli.service_remove import remove_service
from acme_manager.agent.host.listeners import LocalServiceId, TcpListener
from acme_manager.agent.setup.inventory import served
from acme_manager.agent.verification import services
from tests.support.tls import authority
from tests.unit.agent.certbot_files import write
from tests.unit.agent.cli.migrating_host import DEAD_NAME, MigratingHost

STOP = "--stop-old-client"


@pytest.fixture
def empty_host(tmp_path, monkeypatch, capsys):
    return MigratingHost(tmp_path / "root", monkeypatch, capsys)


@pytest.fixture
def host(empty_host):
    """A host whose sites a.test and b.test are migrated. certbot also has a certificate for other.test."""
    host = empty_host
    host.add_site("a.test", DEAD_NAME, file=host.add_lineage("a.test", DEAD_NAME))
    host.add_site("b.test", file=host.add_lineage("b.test", authenticator="nginx\nrenew_hook = /bin/push secret"))
    host.add_lineage("other.test")
    assert host.migrate() == 0, host.output
    return host


@contextmanager
def serve_by_sni(certificate, *, uses_starttls):
    """Yield a loopback listener that has the certificate for b.test, and another certificate by default."""
    context, selected = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority().issue_cert("default.test").configure_cert(context)
    certificate.configure_cert(selected)

    def select_certificate(connection, name, _context):
        if name == "b.test":
            connection.context = selected

    def answer(connection):
        connection.settimeout(30)
        if uses_starttls:
            for response in (b"220 ESMTP\r\n", b"250-mail\r\n250 STARTTLS\r\n"):
                connection.sendall(response)
                connection.recv(1000)
            connection.sendall(b"220 ready\r\n")
        context.wrap_socket(connection, server_side=True).close()

    def serve():
        with suppress(OSError):  # the listener is shut down
            while True:
                with listener.accept()[0] as connection, suppress(OSError):
                    answer(connection)

    context.sni_callback = select_certificate
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield TcpListener(LocalServiceId(session=1), "chat", *listener.getsockname(), frozenset())
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            thread.join(30)


@pytest.mark.exhaustive
def test_replaced_certificates_stop_after_a_confirmation_and_resume_with_an_undo(host):
    files = host.read_files()
    assert (host.setup(STOP, "--dry-run"), host.read_files()) == (0, files)
    assert "/bin/push ... (renew hook in" in host.output
    assert "secret" not in host.output
    assert f"the agent has no certificate for {DEAD_NAME}" in host.output
    assert (host.setup(STOP), "add --yes" in host.output, host.read_files()) == (1, True, files)
    assert (host.setup(STOP, "--yes"), host.list_stopped_renewals()) == (0, {"a.test", "b.test"})
    assert (host.setup(STOP), "Nothing to stop" in host.output) == (0, True)
    assert (host.setup("--undo", "--yes"), host.read_files()) == (0, files)
    assert "This undoes the stop of certbot's renewals of a.test, b.test" in host.output


@pytest.mark.exhaustive
def test_removal_and_undo_of_the_migration_resume_the_renewals(host):
    assert host.setup(STOP, "--yes") == 0
    assert remove_service(host.places, "le/b.test", ServiceRemoveFlags(yes=True)) == 0
    assert host.list_stopped_renewals() == {"a.test"}
    assert (host.setup("--undo", "--all", "--yes"), host.list_stopped_renewals()) == (0, set())


@pytest.mark.exhaustive
def test_removal_resumes_a_renewal_whose_files_another_service_reads_again(host):
    shutil.rmtree(host.places.journal)  # only the stop is recorded
    assert host.setup(STOP, "--yes") == 0
    write(host.root, {"etc/app.conf": f"cert {host.root}/etc/letsencrypt/live/b.test/fullchain.pem\n"})
    assert remove_service(host.places, "le/b.test", ServiceRemoveFlags(yes=True, force=True)) == 0
    assert host.list_stopped_renewals() == {"a.test"}


@pytest.mark.exhaustive
def test_undo_resumes_a_renewal_that_the_migration_of_release_0_5_0_has_stopped(host):
    renewal_file = host.root / "etc/letsencrypt/renewal/a.test.conf"
    renewal_file.write_text(f"{renewal_file.read_text()}autorenew = False\n")
    assert (host.setup("--undo", "--yes"), host.list_stopped_renewals()) == (0, set())


@pytest.mark.exhaustive
def test_restored_site_keeps_its_renewal_and_holds_back_no_other(host):
    old_file = host.root / "etc/letsencrypt/live/b.test/fullchain.pem"
    host.sites.write_text("")
    host.add_site("b.test", file=old_file)
    assert (host.setup(STOP, "--yes"), host.list_stopped_renewals()) == (3, {"a.test"})
    assert f"{host.sites}:5: nginx reads {old_file}." in host.output


@pytest.mark.exhaustive
@pytest.mark.parametrize(("uses_starttls", "is_renewed_since"), [(False, False), (True, True)])
def test_port_that_serves_an_old_certificate_keeps_its_renewal(host, monkeypatch, uses_starttls, is_renewed_since):
    certificate = authority().issue_cert("b.test")
    certificate.cert_chain_pems[0].write_to_path(host.root / "etc/letsencrypt/live/b.test/fullchain.pem")
    if is_renewed_since:
        host.add_lineage("b.test", not_before=datetime(2026, 1, 1, tzinfo=UTC))
    with serve_by_sni(certificate, uses_starttls=uses_starttls) as listener:
        monkeypatch.setattr(services, "find_tcp_listeners", lambda: [listener])
        monkeypatch.setattr(served, "has_running_processes", lambda _: True)
        assert (host.setup(STOP, "--yes"), host.list_stopped_renewals()) == (3, {"a.test"})
    assert f"Port {listener.port} (chat) serves the certificate." in host.output


@pytest.mark.exhaustive
def test_acme_sh_gets_an_instruction(empty_host):
    host = empty_host
    folder = host.root / "root/.acme.sh/a.test"
    write(folder, {"a.test.conf": "Le_Domain='a.test'\n", "fullchain.cer": host.add_lineage("a.test").read_text()})
    shutil.rmtree(host.root / "etc/letsencrypt")
    host.add_site("a.test", file=folder / "fullchain.cer")
    assert host.migrate() == 0
    assert (host.setup(STOP), "--remove -d a.test" in host.output) == (3, True)
    (folder / "a.test.conf").rename(folder / "a.test.conf.removed")
    assert host.setup(STOP) == 0


def test_host_without_certificates_of_the_agent_stops_nothing(empty_host):
    empty_host.add_lineage("a.test")
    assert (empty_host.setup(STOP, "--yes"), empty_host.list_stopped_renewals()) == (0, set())


@pytest.mark.parametrize("flag", ["--undo", "--force", "--migrate", "--copy-tls-options"])
def test_other_flags_are_refused(empty_host, flag):
    assert empty_host.setup(STOP, flag) == 2


@pytest.mark.exhaustive
def test_job_that_forces_renewals_is_named_instead_of_a_stop(host):
    write(host.root, {"etc/cron.d/tls": "@weekly root certbot renew --force-renewal --cert-name b.test\n"})
    assert (host.setup(STOP, "--yes"), host.list_stopped_renewals()) == (3, {"a.test"})
    assert "Remove that option from the cron job in" in host.output

"""`setup --undo --all` after sites were added and removed, and after the server's records have expired."""

from __future__ import annotations

import pytest
from configobj import ConfigObj
from msgspec.structs import replace

from acme_manager.agent.server.client import ServerClient
from acme_manager.agent.server.errors import ServerRejectedRequest, ServerUnavailable
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.inventory.model import CERTBOT, ClientCertificate
from acme_manager.agent.setup.inventory.renewals import NameRemoval
from acme_manager.domain.hosts.sync import ExaminedRemoval, SyncExamination
from tests.unit.agent.cli.syncing_host import SyncingHost

pytestmark = pytest.mark.exhaustive

UNDO_ALL = ("--undo", "--all", "--yes")


@pytest.fixture(name="host")
def fixture_host(tmp_path, monkeypatch, capsys):
    return SyncingHost(tmp_path / "root", monkeypatch, capsys, "a.test", "blog.test")


class ForgetfulServer:
    """Has no record of the host's requests, and deletes all certificates except that of a.test."""

    def __init__(self, host, monkeypatch):
        self.deleted_uids = []
        self.error = None
        self._status = host.server.status
        host.requests.clear()
        monkeypatch.setattr(ServerClient, "send_sync_request", self._answer)

    async def _answer(self, path, params, _response_type):
        if path == "/examination":
            removals = {uid: ExaminedRemoval(certificate_key=f"web/le/{uid[4:]}") for uid in params.removed_uids}
            if "uid-a.test" in removals:
                removals["uid-a.test"] = replace(removals["uid-a.test"], keep_reason="of DNS-01", is_abandoned=True)
            return SyncExamination(owner="web", issuer="le", removals=removals)
        if self.error:
            raise self.error
        self.deleted_uids += params.removed_uids
        return replace(self._status, deleted_uids=params.removed_uids)


@pytest.fixture(name="server")
def fixture_server(host, monkeypatch):
    host.add_site("b.test")
    host.sync()
    return ForgetfulServer(host, monkeypatch)


def test_undo_refuses_a_tls_site_that_has_got_its_first_certificate_from_sync(host):
    host.add_site("jobs.test", file=host.root / "etc/letsencrypt/live/a.test/fullchain.pem")
    host.sync()
    files = host.read_files()
    assert (host.setup(*UNDO_ALL), host.read_files()) == (1, files)
    assert "jobs.test would get" in host.output.partition("Clients will reject")[2]


@pytest.mark.parametrize("is_stopped", [True, False])
@pytest.mark.parametrize("has_site", [True, False])
def test_undo_lets_certbot_renew_without_the_removed_names(host, monkeypatch, is_stopped, has_site):
    if is_stopped:
        assert host.setup("--stop-old-client", "--yes") == 0
    if not has_site:
        host.sites.write_text(host.sites.read_text().replace("a.test blog.test;", "a.test;"))
    monkeypatch.setattr(HostFacts, "valid_names", {"a.test"})
    renewal_file = host.root / "etc/letsencrypt/renewal/a.test.conf"
    renewal_file.write_text(renewal_file.read_text() + "[[webroot_map]]\na.test = /var/www\n")
    text = renewal_file.read_text()
    assert host.setup(*UNDO_ALL, "--dry-run") == 0
    assert ("certificate a.test still has blog.test," in host.output) == (not has_site)
    assert renewal_file.read_text() == text

    assert host.setup(*UNDO_ALL) == 0, host.output
    assert "certbot renew" not in host.output
    parameters = ConfigObj(str(renewal_file))["renewalparams"]
    assert parameters.get("allow_subset_of_names") == (None if has_site else "True")
    assert "autorenew" not in parameters


@pytest.mark.parametrize("is_wildcard_removed", [False, True])
def test_undo_never_makes_certbot_drop_a_wildcard_that_is_in_use(is_wildcard_removed):
    names = ["*.a.test", "a.test", "blog.test"]
    certificate = ClientCertificate(client=CERTBOT, name="a", home="/etc/letsencrypt", file="", paths=(), names=names)
    removal = NameRemoval(certificate, ["*.a.test" if is_wildcard_removed else "blog.test"])
    assert removal.is_automatic is is_wildcard_removed
    assert removal.describe().endswith("certbot certonly --cert-name a -d '*.a.test,a.test'") != is_wildcard_removed


def test_late_undo_deletes_what_sync_may_delete_and_explains_the_rest(host, server):
    assert (host.setup(*UNDO_ALL), server.deleted_uids) == (0, ["uid-b.test"]), host.output
    assert "The server has deleted web/le/b.test" in host.output
    assert "The server keeps web/le/a.test, because of DNS-01." in host.output
    assert "`acme-manager certificate delete web/le/a.test`" in host.output
    assert "Warning" not in host.output


def test_late_undo_stays_pending_while_the_server_is_down(host, server):
    server.error = ServerUnavailable("no answer")
    assert host.setup(*UNDO_ALL) == 3
    server.error = None
    assert (host.setup("--retry"), server.deleted_uids) == (0, ["uid-b.test"]), host.output


def test_late_undo_prints_the_reason_of_a_refusal(host, server):
    server.error = ServerRejectedRequest("a clone may use the token", 409)
    assert host.setup(*UNDO_ALL) == 0
    assert "the certificates for b.test as they are: a clone may use the token." in host.output

"""An included file with a certificate is edited if all its users move, and is otherwise left as it is."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest
import trustme

from acme_manager.agent.setup.sites.originals import SavedFiles, derive_originals
from acme_manager.agent.setup.sites.restore import SiteFacts, plan_site_restoration
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from tests.integration.agent.web_server import WebServer
from tests.support.self_signed import write_certificate

pytestmark = pytest.mark.exhaustive

NAMES = ["a.test", "*.a.test"]
CA = trustme.CA()


class SnippetHost:
    """A web server whose sites include `old.snippet`."""

    def __init__(self, server: WebServer) -> None:
        self.server = server
        self.old = server.folder / "old.pem"
        self.new = server.folder / "new.pem"
        self.snippet = server.folder / "old.snippet"

    def configure(self, *sites: str, old_names: Sequence[str] = NAMES) -> None:
        CA.issue_cert(*old_names).private_key_and_cert_chain_pem.write_to_path(self.old)
        self.server.configure_sites([(names.split(), [self.old]) for names in sites], snippets=True)

    def read(self) -> Mapping[Path, str]:
        return {path: path.read_text() for path in (self.server.config, self.snippet)}

    def install(self, names: Sequence[str] = NAMES) -> None:
        CA.issue_cert(*names).private_key_and_cert_chain_pem.write_to_path(self.new)
        assert self.server.apply(NewCertificate(names=names, paths=[str(self.new)] * 2)).edits


@pytest.fixture(params=["nginx", "apache2"])
def host(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SnippetHost:
    return SnippetHost(WebServer(request.param, tmp_path, monkeypatch))


async def test_snippet_is_edited_and_works_without_the_old_files(host: SnippetHost) -> None:
    host.configure("a.test", "shop.a.test")
    sites = host.server.config.read_text()
    host.install()
    assert host.server.config.read_text() == sites
    host.old.unlink()
    async with host.server.running():
        assert host.server.fetch_certificate("shop.a.test")


@pytest.mark.parametrize("later_line", ["", "# a later edit\n"])
def test_undo_restores_the_snippet_and_keeps_later_edits(host: SnippetHost, later_line: str) -> None:
    host.configure("a.test", "shop.a.test")
    before = host.snippet.read_text()
    host.install()
    files = [str(host.new)]
    saved = SavedFiles(before={host.snippet: before}, after={host.snippet: host.snippet.read_text()}, agent_files=files)
    host.snippet.write_text(later_line + host.snippet.read_text())
    name = host.server.kind.removesuffix("2")
    facts = SiteFacts(web_server=name, texts=host.read(), retired_files=files)
    restoration = plan_site_restoration(facts, [derive_originals(name, saved)])
    assert not restoration.refusals
    assert [(edit.path, edit.after) for edit in restoration.edits] == [(host.snippet, later_line + before)]


@pytest.mark.parametrize("case", ["other user", "future user", "generated", "placeholder", "outside the sites"])
def test_snippet_stays_if_anything_else_may_need_it(host: SnippetHost, case: str) -> None:
    names = NAMES
    host.configure("a.test", "shop.a.test")
    if case == "other user":
        host.configure("a.test", "b.test")
    elif case == "future user":
        names = ["a.test", "shop.a.test"]
    elif case == "generated":
        host.snippet.write_text(f"# Ansible managed\n{host.snippet.read_text()}")
    elif case == "placeholder":
        write_certificate(host.old, "ECDSA", NAMES)
    elif host.server.kind == "nginx":
        streams = host.server.folder / "streams.conf"
        streams.write_text(f"server {{ listen 993 ssl; include {host.snippet}; }}\n")
        host.server.config.write_text(f"{host.server.config.read_text()}stream {{ include {streams}; }}\n")
    else:
        host.server.config.write_text(f"{host.server.config.read_text()}Include {host.snippet}\n")
    snippet = host.snippet.read_text()
    host.install(names)
    assert host.snippet.read_text() == snippet
    assert str(host.new) in host.server.config.read_text()


@pytest.mark.parametrize("host", ["nginx"], indirect=True)
@pytest.mark.parametrize("verifies_clients", [False, True])
def test_stapling_chain_in_a_snippet_stays_if_any_user_verifies_clients(
    host: SnippetHost, verifies_clients: bool
) -> None:
    host.configure("a.test", "shop.a.test")
    chain = host.server.folder / "chain.pem"
    CA.cert_pem.write_to_path(chain)
    host.snippet.write_text(f"{host.snippet.read_text()}ssl_trusted_certificate {chain};\n")
    if verifies_clients:
        config = host.server.config
        config.write_text(config.read_text().replace("shop.a.test;", "shop.a.test; ssl_verify_client on;"))
    host.install()
    assert str(host.old) not in host.snippet.read_text()
    assert (str(chain) in host.snippet.read_text()) is verifies_clients

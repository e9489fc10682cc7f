"""A file with Windows line ends gets the same edits as any other file, with its own line ends."""

from __future__ import annotations

from pathlib import Path

import pytest

from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from tests.integration.agent.web_server import KINDS, WebServer
from tests.unit.agent.setup.web_server_changes import pem

pytestmark = pytest.mark.exhaustive

PLAIN_SITES = {
    "nginx": "http {\n  server {\n    listen 80;\n    server_name a.test;\n  }\n}\n",
    "apache2": "<VirtualHost *:80>\n  ServerName a.test\n</VirtualHost>\n",
    "haproxy": "frontend web\n  bind *:80\n  mode http\n",
    "caddy": "http://a.test {\n\tfile_server\n}\n",
}


@pytest.mark.parametrize("layout", ["plain", "two certificates", "snippet"])
@pytest.mark.parametrize("kind", KINDS)
def test_added_lines_have_the_files_line_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, layout: str
) -> None:
    server = WebServer(kind, tmp_path, monkeypatch)
    old_files = [pem(tmp_path, name)[0] for name in ("a.test", "b.test")]
    if layout == "plain":
        server.configure_sites([])
        server.config.write_text((server.config.read_text() if kind == "apache2" else "") + PLAIN_SITES[kind])
    elif layout == "snippet":
        server.configure_sites([(["a.test"], old_files[:1]), (["b.test"], old_files[:1])], snippets=True)
    else:
        server.configure_sites([(["a.test", "b.test"], old_files)])
    names = ["a.test", "b.test"] if layout == "two certificates" else ["a.test"]
    new = NewCertificate(names=names, paths=[str(tmp_path / "new.pem"), str(tmp_path / "new.key")])
    expected = {edit.path: edit.after for edit in server.module.WEB_SERVER.plan_change(new).edits}
    assert expected
    for file in (server.config, *tmp_path.glob("*.snippet")):
        file.write_bytes(file.read_bytes().replace(b"\n", b"\r\n"))
    edited = {edit.path: edit.after for edit in server.module.WEB_SERVER.plan_change(new).edits}
    assert edited == {path: text.replace("\n", "\r\n") for path, text in expected.items()}

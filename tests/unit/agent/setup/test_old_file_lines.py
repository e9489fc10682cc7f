"""The web server's other lines with a replaced certificate's files: which are switched, and which are named."""

from __future__ import annotations

from pathlib import Path

import pytest

from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.inventory import sites
from acme_manager.agent.setup.sites.old_file_lines import OldFileLines
from acme_manager.agent.setup.web_servers import apache, haproxy, nginx
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from tests.support.tls import authority
from tests.unit.agent.certbot_files import write
from tests.unit.agent.setup.nginx_site import use_nginx_site

NEW = NewCertificate(names=["a.test"], paths=["/new.pem", "/new.key"])
SITE = "server { listen 443 ssl; server_name a.test; ssl_certificate @/a/fullchain.pem; LINES }\n"
AGENT_FILES = "/var/lib/acme-manager-client/certificates/le/a.test"


@pytest.fixture(autouse=True)
def old_files(tmp_path, monkeypatch):
    chain = authority().cert_pem.bytes().decode()
    for name in ("a", "b"):
        issued = authority().issue_cert(f"{name}.test")
        fullchain = issued.cert_chain_pems[0].bytes().decode() + chain
        key = issued.private_key_pem.bytes().decode()
        files = {"fullchain": fullchain, "chain": chain, "privkey": key, "combined": fullchain + key}
        write(tmp_path / name, {f"{kind}.pem": text for kind, text in files.items()})
    use_nginx_site(monkeypatch, tmp_path / "sites")
    monkeypatch.setattr(sites, "list_running_config_files", lambda _: [])


def configure(folder: Path, files: dict[str, str]) -> None:
    """Write files in whose texts `@` stands for the folder."""
    write(folder, {name: text.replace("@", str(folder)) for name, text in files.items()})


def describe(folder: Path, web_server: str, names=("a.test",)) -> list[str]:
    finder = OldFileLines(AgentInstallation(folder))
    lines = finder.describe(web_server, [folder / "a/fullchain.pem"], identity="le/a.test", names=names)
    return [line.replace(str(folder), "").replace(AGENT_FILES, "NEW").strip() for line in lines[1:]]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("http_lines", "lines", "is_switched"),
    [
        ("", "ssl_trusted_certificate @/a/chain.pem;", True),
        ("", "ssl_trusted_certificate a/fullchain.pem;", True),
        ("ssl_verify_client on;", "ssl_trusted_certificate @/a/chain.pem; ssl_verify_client off;", True),
        ("ssl_verify_client on;", "ssl_trusted_certificate @/a/chain.pem;", False),
        ("", "ssl_trusted_certificate @/a/chain.pem; ssl_verify_client optional;", False),
        ("", "ssl_trusted_certificate @/b/chain.pem;", False),
        ("", "include shared;", False),
    ],
)
def test_nginx_site_gets_the_new_chain_only_for_stapling(tmp_path, http_lines, lines, is_switched):
    site = http_lines + SITE.replace("LINES", lines)
    configure(tmp_path, {"sites": site, "shared": "ssl_trusted_certificate @/a/chain.pem;"})
    (edit,) = nginx.WEB_SERVER.plan_change(NEW).edits
    assert ("ssl_trusted_certificate /new.pem;" in edit.after) == is_switched
    assert (lines.replace("@", str(tmp_path)) in edit.after) != is_switched


def test_lines_of_nginx_are_named_with_their_replacement(tmp_path):
    configuration = """\
http {
  ssl_certificate @/a/fullchain.pem;  # formerly @/a/combined.pem
  ssl_certificate_key "@/a/privkey.pem";
  ssl_trusted_certificate @/a/chain.pem;
  # ssl_certificate @/a/fullchain.pem;
  proxy_ssl_certificate a/combined.pem;
  server { ssl_certificate b/fullchain.pem; ssl_certificate_key b/privkey.pem; ssl_trusted_certificate b/chain.pem; }
}
stream { include streams; }
"""
    configure(tmp_path, {"nginx.conf": configuration, "streams": "server { ssl_certificate @/a/fullchain.pem; }"})
    assert describe(tmp_path, "nginx") == [
        "/nginx.conf:2, /streams:1: replace /a/fullchain.pem with NEW.fullchain.pem",
        "/nginx.conf:3: replace /a/privkey.pem with NEW.key",
        "/nginx.conf:4: replace /a/chain.pem with NEW.fullchain.pem. If clients, backends or other certificates need "
        "the old chain, use a copy of that file instead.",
        "/nginx.conf:6: replace a/combined.pem with NEW.fullchain.pem for the certificate, and NEW.key for the key",
    ]
    assert describe(tmp_path, "nginx", names=["other.test"]) == [], "a.test still needs the old certificate"


def test_lines_of_haproxy_and_its_lists_are_named(tmp_path, monkeypatch):
    monkeypatch.setattr(haproxy, "CONFIG", tmp_path / "haproxy.cfg")
    configuration = """\
global
  crt-base @/a
frontend web
  bind :8443 ssl crt-list @/list
backend app
  server app 127.0.0.1:1 ssl crt combined.pem
"""
    configure(tmp_path, {"haproxy.cfg": configuration, "list": "@/b/combined.pem\n@/a/combined.pem other.test\n"})
    assert describe(tmp_path, "haproxy") == [
        "/haproxy.cfg:6: replace combined.pem with NEW.combined.pem",
        "/list:2: replace /a/combined.pem with NEW.combined.pem",
    ]


def test_virtual_host_does_not_inherit_the_global_chain_of_apache(tmp_path, monkeypatch):
    monkeypatch.setattr(apache, "_RED_HAT_SERVER_ROOT", tmp_path)
    monkeypatch.setattr(apache, "list_modules_to_enable", lambda _: [])
    configuration = """\
SSLCertificateChainFile @/a/chain.pem
<VirtualHost *:443>
  ServerName a.test
  SSLEngine on
  SSLCertificateFile @/a/fullchain.pem
</VirtualHost>
"""
    configure(tmp_path, {"httpd.conf": configuration})
    (edit,) = apache.WEB_SERVER.plan_change(NEW).edits
    assert "\n  SSLCertificateChainFile /new.pem\n" in edit.after
    edit.path.write_text(edit.after)
    (line,) = describe(tmp_path, "apache")
    assert line.startswith("/httpd.conf:1: replace /a/chain.pem")

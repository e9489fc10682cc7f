"""The comparison of sites with certificates, on the files of nginx, Apache and HAProxy."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest
from cryptography import x509

from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.journal.changes import ChangeMetadata, ChangeRecord, CommandKind
from acme_manager.agent.setup.site_observation import compare_host_sites, record_site_history
from acme_manager.agent.setup.web_servers import apache, haproxy
from acme_manager.agent.setup.web_servers.change import WebServerDriver
from acme_manager.agent.setup.web_servers.detection import WEB_SERVERS
from acme_manager.agent.site_changes import certificates
from acme_manager.agent.site_changes.history import get_history_path, load_history
from acme_manager.agent.site_changes.model import SiteComparison
from tests.support.self_signed import write_certificate
from tests.unit.agent.certbot_files import CA, certbot, leaf, write
from tests.unit.agent.setup.nginx_site import use_nginx_site
from tests.unit.agent.site_changes.summary import summarize_changes, summarize_sites

SITE_FILES = {"nginx": "etc/nginx/sites", "apache": "etc/apache2/apache2.conf", "haproxy": "etc/haproxy.cfg"}


class Host:
    """A host with an agent. In the sites' texts, ROOT stands for its root folder, and OURS for the agent's folder."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.places = AgentInstallation(root)
        self.folder = self.places.get_certificate_dir()
        self.web_servers = list[str]()
        write(root, {str(self.places.config): f"common:\n  certificate_dir: {self.folder}\ncertificate:\n"})

    def install(self, identity: str, *names: str, settings: str = "") -> None:
        """Write an entry, and its files as links to a version."""
        with self.places.config.open("a") as config:
            config.write(f"  - install: {identity}\n    {settings}\n")
        version = f".acme-manager/{identity}.d/1/fullchain.pem"
        write(self.folder, {version: leaf(names=names) + CA})
        (self.folder / f"{identity}.crt").symlink_to(version)

    def configure(self, web_server: str, text: str) -> None:
        self.web_servers = [web_server]
        write(
            self.root, {SITE_FILES[web_server]: text.replace("ROOT", str(self.root)).replace("OURS", str(self.folder))}
        )

    def observe(self) -> HostFacts:
        facts = HostFacts(self.places)
        facts.web_servers.installed = {name: WEB_SERVERS[name] for name in self.web_servers}
        return facts

    def compare(self) -> SiteComparison:
        return compare_host_sites(self.observe(), left_out_names=())

    def record(self, left_out_names: Sequence[str] = ()) -> None:
        record_site_history(self.observe(), left_out_names)


@pytest.fixture(name="host")
def fixture_host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    write(tmp_path, dict.fromkeys(SITE_FILES.values(), ""))
    use_nginx_site(monkeypatch, tmp_path / SITE_FILES["nginx"])
    monkeypatch.setattr(apache, "_get_config_folder", lambda: tmp_path / "etc/apache2")
    monkeypatch.setattr(haproxy, "CONFIG", tmp_path / SITE_FILES["haproxy"])
    monkeypatch.setattr(WebServerDriver, "require_safe_programs", lambda _: None)
    monkeypatch.setattr(certificates, "read_trusted_roots", lambda _: [x509.load_pem_x509_certificate(CA.encode())])
    host = Host(tmp_path)
    host.install("a", "a.test", "www.a.test", settings="post_cmd_run: systemctl reload nginx")
    return host


def server(names: str, file: str) -> str:
    return f"server {{ listen 443 ssl; server_name {names}; ssl_certificate {file}; }}\n"


def test_nginx_sites_are_classified_by_their_files(host: Host) -> None:
    certbot(host.root / "etc/letsencrypt")
    write(
        host.root, {"bought.crt": leaf(names=("bought.test",), days=199), "copy.crt": leaf(names=("lego.test",)) + CA}
    )
    write_certificate(host.root / "own.pem", "RSA", ["own.test"])
    write_certificate(host.root / "ssl-cert-snakeoil.pem", "RSA", ["box"])
    (host.folder / "sites/a.test").mkdir(parents=True)
    (host.folder / "sites/a.test/fullchain.pem").symlink_to("../../a.crt")
    host.configure(
        "nginx",
        "server { listen 80 default_server; server_name _; }"
        "server { listen 8080; server_name backend.test; }"
        "server { server_name .plain.test; }"
        + server("a.test www.a.test", "OURS/sites/a.test/fullchain.pem")
        + "server { if ($host = a.test) { return 301 https://$host$request_uri; } listen 80; server_name a.test; }"
        + server("template.test", "OURS/sites/template.test/fullchain.pem")
        + server("example.com", "ROOT/etc/letsencrypt/live/example.com/fullchain.pem")
        + server("lego.test", "ROOT/copy.crt")
        + server("snakeoil.test", "ROOT/ssl-cert-snakeoil.pem")
        + server("bought.test", "ROOT/bought.crt")
        + server("own.test", "ROOT/own.pem")
        + server("variable.test", "OURS/$ssl_server_name.crt"),
    )
    assert summarize_sites(host.compare()) == [
        "plain.test *.plain.test: new",
        "a.test www.a.test: current a",
        "template.test: new",
        "example.com: new",
        "lego.test: new",
        "snakeoil.test: new",
        "bought.test: own_certificate",
        "own.test: own_certificate",
        "variable.test: own_certificate",
    ]


def test_apache_sites(host: Host) -> None:
    host.configure(
        "apache",
        "MDomain md.test\n<VirtualHost *:443>\nServerName md.test\nSSLEngine on\n</VirtualHost>\n"
        "<VirtualHost *:80>\nServerName a.test\nRedirect / https://a.test/\n</VirtualHost>\n"
        "<IfModule mod_ssl.c>\n<VirtualHost *:443>\nServerName a.test\nServerAlias www.a.test shop.test\n"
        "SSLEngine on\nSSLCertificateFile OURS/a.crt\n</VirtualHost>\n</IfModule>\n"
        "<VirtualHost *:80>\nServerAlias www.n.test\nServerName n.test\n</VirtualHost>\n",
    )
    comparison = host.compare()
    assert summarize_sites(comparison)[0] == "md.test: own_certificate"
    assert summarize_changes(comparison) == ["new +n.test +www.n.test", "a +shop.test"]


def test_haproxy_keeps_the_names_of_a_loaded_certificate(host: Host) -> None:
    host.install("b", "b.test")
    rules = "  use_backend x if { hdr(host) -i a.test n.test www.b.test }\n"
    host.configure("haproxy", f"frontend web\n  bind :443 ssl crt OURS/a.crt crt OURS/b.crt\n{rules}")
    host.record()
    assert summarize_changes(host.compare()) == ["new +n.test", "b +www.b.test"]
    host.configure("haproxy", "frontend web\n  bind :443 ssl crt OURS/a.crt\n")
    assert summarize_changes(host.compare()) == ["b unused"]


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ("post_cmd_run: /usr/bin/acme-manager-client setup -reload=nginx", ["b unused"]),
        ("post_cmd_run: systemctl reload postfix", []),
        ("exports: [{folder: /srv/wiki/tls}]", []),
    ],
)
def test_certificate_with_another_use_stays(host: Host, settings: str, expected: list[str]) -> None:
    host.install("b", "b.test", settings=settings)
    host.configure("nginx", server("b.test", "OURS/b.crt"))
    host.record()
    host.configure("nginx", "")
    assert summarize_changes(host.compare()) == expected


def test_name_is_dropped_only_with_a_history_and_a_complete_reading(host: Host) -> None:
    host.configure("nginx", server("a.test www.a.test", "OURS/a.crt"))
    host.record(["left.test"])
    file = get_history_path(host.folder)
    written = file.stat()
    host.configure("nginx", server("a.test", "OURS/a.crt"))
    host.record(["left.test"])
    assert file.stat().st_ino == written.st_ino
    assert load_history(host.folder).left_out_names == {"left.test"}
    assert summarize_changes(host.compare()) == ["a -www.a.test"]

    host.configure("nginx", "server {")
    comparison = host.compare()
    assert not comparison.changes
    assert "can't be parsed" in str(comparison.read_errors)

    host.configure("apache", "")  # nginx was uninstalled
    assert not host.compare().changes

    host.configure("nginx", server("a.test", "OURS/a.crt"))
    file.write_text("{")
    assert not host.compare().changes


def test_journal_shows_a_site_that_was_removed_before_the_host_had_a_history(host: Host) -> None:
    site = host.root / SITE_FILES["nginx"]
    metadata = ChangeMetadata(
        kind=CommandKind.INSTALL, name="a", web_server="nginx", edited=[str(site)], uses=[f"{host.folder}/a.crt"]
    )
    record = ChangeRecord(folder=host.root / "record", metadata=metadata)
    copy = str(site.relative_to("/"))
    files = {"before": "/etc/letsencrypt/live/a.test/fullchain.pem", "after": metadata.uses[0]}
    write(record.folder, {f"{stage}/{copy}": server("a.test www.a.test", file) for stage, file in files.items()})
    host.configure("nginx", "")
    facts = host.observe()
    facts.changes = [record]
    assert summarize_changes(compare_host_sites(facts, left_out_names=())) == ["a unused"]
    get_history_path(host.folder).write_text("{")
    assert not compare_host_sites(facts, left_out_names=()).changes
    get_history_path(host.folder).unlink()
    record_site_history(facts, ())
    assert summarize_changes(host.compare()) == ["a unused"]


def test_linked_site_counts_as_removed_although_it_has_never_named_its_links(host: Host) -> None:
    host.configure("nginx", "server { listen 80; server_name a.test www.a.test; }")
    (host.folder / "sites/a.test").mkdir(parents=True)
    (host.folder / "sites/a.test/fullchain.pem").symlink_to("../../a.crt")
    host.record()
    host.configure("nginx", "")
    assert summarize_changes(host.compare()) == ["a unused"]

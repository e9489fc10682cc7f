"""Records the hosts that the importable release of the agent leaves. tests/data/README.md has the command."""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from acme_manager.agent.automatic_sync import reloads
from acme_manager.agent.host.listeners import LocalServiceId, TcpListener
from acme_manager.agent.setup.automatic import runner as automatic_runner
from acme_manager.agent.setup.web_servers.change import WebServerDriver
from acme_manager.agent.verification.web_servers import WebServerConfig
from acme_manager.agent.web_config.apache import read_apache_sites
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.nginx import read_nginx_sites
from tests.support.fork_server import hide_machine_from_agent
from tests.support.private_network import enter_private_network
from tests.unit.agent.released_hosts.host import POSTFIX_FILE, Host
from tests.unit.agent.released_hosts.node_server import open_node_server
from tests.unit.agent.released_hosts.recording import hide_root, read_files, save_hosts
from tests.unit.agent.released_hosts.server import ISSUER, OWNER, URL, FakeServer

CERTBOT_NAMES = ("shop.test", "blog.test")
PLAIN_NAME = "new.test"
ADDED_NAME = "added.test"
WAITING_NAME = "waiting.test"  # is missing from DNS
AUTOMATIC_NAMES = (ADDED_NAME, WAITING_NAME)
NGINX_PLAIN_SITE = """\
server {{
    listen 80;
    server_name {name};
    root /var/www/{name};
}}
"""
NGINX_CERTBOT_SITE = """\
server {{
    server_name {name};
    root /var/www/{name};

    listen 443 ssl; # managed by Certbot
    ssl_certificate {certbot}/live/{name}/fullchain.pem; # managed by Certbot
    ssl_certificate_key {certbot}/live/{name}/privkey.pem; # managed by Certbot
    include {certbot}/options-ssl-nginx.conf; # managed by Certbot
}}
server {{
    if ($host = {name}) {{
        return 301 https://$host$request_uri;
    }} # managed by Certbot

    listen 80;
    server_name {name};
    return 404; # managed by Certbot
}}
"""
APACHE_PLAIN_SITE = """\
<VirtualHost *:80>
    ServerName {name}
    DocumentRoot /var/www/{name}
</VirtualHost>
"""
APACHE_CERTBOT_SITE = """\
<VirtualHost *:80>
    ServerName {name}
RewriteEngine on
RewriteCond %{{SERVER_NAME}} ={name}
RewriteRule ^ https://%{{SERVER_NAME}}%{{REQUEST_URI}} [END,NE,R=permanent]
</VirtualHost>
<IfModule mod_ssl.c>
<VirtualHost *:443>
    ServerName {name}
    DocumentRoot /var/www/{name}
SSLCertificateFile {certbot}/live/{name}/fullchain.pem
SSLCertificateKeyFile {certbot}/live/{name}/privkey.pem
Include {certbot}/options-ssl-apache.conf
</VirtualHost>
</IfModule>
"""
APACHE_MAIN_FILE = """\
ServerRoot {folder}
IncludeOptional mods-enabled/*.load
Listen 80
<IfModule ssl_module>
    Listen 443
</IfModule>
IncludeOptional sites-enabled/*.conf
"""
RENEWAL_FILE = """\
version = 2.1.0
archive_dir = {certbot}/archive/{name}
cert = {certbot}/live/{name}/cert.pem
privkey = {certbot}/live/{name}/privkey.pem
chain = {certbot}/live/{name}/chain.pem
fullchain = {certbot}/live/{name}/fullchain.pem

[renewalparams]
authenticator = {plugin}
server = https://acme-v02.api.letsencrypt.org/directory
key_type = ecdsa
"""

AddService = Callable[[Path, FakeServer], None]


def write(file: Path, text: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)


def link(file: Path, target: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.symlink_to(target)


def add_certbot(root: Path, server: FakeServer, plugin: str, names: Sequence[str] = CERTBOT_NAMES) -> None:
    certbot = root / "etc/letsencrypt"
    write(root / "etc/cron.d/certbot", "0 */12 * * * root certbot -q renew\n")
    for name in names:
        certificate, key = server.issue(name)
        chain = server.state["ca"]
        for stem, text in {
            "cert": certificate,
            "privkey": key,
            "chain": chain,
            "fullchain": certificate + chain,
        }.items():
            write(certbot / f"archive/{name}/{stem}1.pem", text)
            link(certbot / f"live/{name}/{stem}.pem", f"../../archive/{name}/{stem}1.pem")
        write(certbot / f"renewal/{name}.conf", RENEWAL_FILE.format(certbot=certbot, name=name, plugin=plugin))


def add_sites(folder: Path, certbot_site: str, plain_site: str) -> None:
    for name, site in {**dict.fromkeys(CERTBOT_NAMES, certbot_site), PLAIN_NAME: plain_site}.items():
        write(folder / f"sites-available/{name}.conf", site.format(name=name, certbot=folder.with_name("letsencrypt")))
        link(folder / f"sites-enabled/{name}.conf", f"../sites-available/{name}.conf")


def add_nginx(root: Path, server: FakeServer) -> None:
    folder = root / "etc/nginx"
    write(folder / "nginx.conf", f"events {{}}\nhttp {{\n    include {folder}/sites-enabled/*;\n}}\n")
    write(root / "etc/letsencrypt/options-ssl-nginx.conf", "ssl_protocols TLSv1.2 TLSv1.3;\n")
    add_certbot(root, server, "nginx")
    add_sites(folder, NGINX_CERTBOT_SITE, NGINX_PLAIN_SITE)


def add_apache(root: Path, server: FakeServer) -> None:
    folder = root / "etc/apache2"
    write(folder / "apache2.conf", APACHE_MAIN_FILE.format(folder=folder))
    for module in ("ssl", "rewrite"):
        write(folder / f"mods-enabled/{module}.load", f"LoadModule {module}_module /dev/null\n")
    write(root / "etc/letsencrypt/options-ssl-apache.conf", "SSLEngine on\nSSLProtocol all -SSLv3 -TLSv1 -TLSv1.1\n")
    add_certbot(root, server, "apache")
    add_sites(folder, APACHE_CERTBOT_SITE, APACHE_PLAIN_SITE)


def add_postfix(root: Path, server: FakeServer) -> None:
    add_certbot(root, server, "standalone", ["mail.test"])
    live = root / "etc/letsencrypt/live/mail.test"
    write(root / POSTFIX_FILE, f"smtpd_tls_chain_files = {live}/privkey.pem {live}/fullchain.pem\n")


class Recorder:
    """Collects the recordings by name."""

    def __init__(self) -> None:
        self.hosts: dict[str, Any] = {}
        self._original_files: object = None

    @contextmanager
    def open_host(self, add_service: AddService | None = None) -> Iterator[Host]:
        """Yield a host with systemd and the agent's package, before its first setup."""
        with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as monkeypatch:
            root = Path(folder)
            server = FakeServer.create()
            write(root / "roots.pem", server.state["ca"])
            write(root / "usr/lib/systemd/system/acme-manager-client.service", "")
            for name in ("run/systemd/system", "run/enabled"):
                (root / name).mkdir(parents=True)
            if add_service:
                add_service(root, server)
            self._original_files = read_files(root)
            yield Host(root, server, monkeypatch)

    def record(self, name: str, host: Host) -> None:
        """Record the host as it is now, unless the name has a recording. Mid-command, a kill would leave the same."""
        recording = {"original": self._original_files, "files": read_files(host.root), "server": host.server.state}
        self.hosts.setdefault(name, hide_root(recording, host.root))


def install_files(host: Host, folder_name: str, exit_code: int = 0) -> None:
    hook = f"--reload-command='reload-app {folder_name}'"
    host.install("app.test", f"--target=files --folder={host.root}/srv/{folder_name} {hook}", exit_code)


def record_install_commands(recorder: Recorder) -> None:
    for name, add_service in (("nginx", add_nginx), ("apache", add_apache)):
        with recorder.open_host(add_service) as host:
            host.install("shop.test")
            host.install(PLAIN_NAME)
            recorder.record(name, host)
    with recorder.open_host() as host:
        install_files(host, "app")
        install_files(host, "db")
        recorder.record("files", host)
    with recorder.open_host() as host, pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setenv("FAILING_COMMAND", "reload-app app")
        install_files(host, "app", exit_code=3)
        recorder.record("unfinished-files", host)
    with recorder.open_host(add_nginx) as host, pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setenv("FAILING_COMMAND", "systemctl try-reload-or-restart nginx")
        host.install("shop.test", exit_code=1)
        recorder.record("unfinished-nginx", host)


def record_service_commands(recorder: Recorder) -> None:
    with recorder.open_host() as host:
        install_files(host, "app")
        install_files(host, "db")
        host.run("service update app --reload-command='reload-app changed' --yes")
        recorder.record("changed-service", host)
        host.run("service remove db --yes")
        recorder.record("removed-service", host)


def record_migrations(recorder: Recorder) -> None:
    migrate = f"setup --server={URL} --migrate --yes"
    with recorder.open_host(add_postfix) as host:
        host.run(migrate, exit_code=3)
        recorder.record("unfinished-mail", host)
        folder = host.root / "etc/ssl/acme-manager/mail"
        write(host.root / POSTFIX_FILE, f"smtpd_tls_chain_files = {folder}/privkey.pem {folder}/fullchain.pem\n")
        host.run("setup --retry")
        recorder.record("migrated-mail", host)
    with recorder.open_host(add_apache) as host:
        host.run(migrate)
        recorder.record("migrated-apache", host)
    with recorder.open_host(add_nginx) as host, pytest.MonkeyPatch.context() as monkeypatch:
        kill_points = {"orders": "killed-at-orders", "metadata": "killed-at-download", "results": "killed-at-results"}
        test_and_reload = WebServerDriver.test_and_reload

        def record_request(path: str) -> None:
            if Path(path).name in kill_points:
                recorder.record(kill_points[Path(path).name], host)

        def record_reload(*arguments: Any) -> None:
            recorder.record("killed-at-switch" if host.server.granted_names else "killed-at-routes", host)
            test_and_reload(*arguments)

        host.on_request = record_request
        monkeypatch.setattr(WebServerDriver, "test_and_reload", record_reload)
        host.run(migrate)
        recorder.record("migrated-nginx", host)
        host.run("service remove le/blog.test --yes")
        recorder.record("returned-to-certbot", host)


def simulate_running_web_server(main_file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let automatic sync observe a web server that has always just been reloaded, so that it stores the reloads."""
    program = main_file.stem
    start_ticks = count(1000)

    def list_listeners() -> list[TcpListener]:
        processes = frozenset({(100, next(start_ticks))})
        return [TcpListener(LocalServiceId(unit=f"{program}.service"), program, "127.0.0.1", 80, processes)]

    def read_configs(listeners: Sequence[TcpListener]) -> dict[TcpListener, WebServerConfig]:
        files = ConfigFiles()
        if program == "nginx":
            sites = read_nginx_sites(files, main_file)
        else:
            sites = read_apache_sites(files, main_file, server_root=main_file.parent)
        return dict.fromkeys(listeners, WebServerConfig(files=files, sites=sites.tls, server_sites=sites))

    monkeypatch.setattr(reloads, "find_tcp_listeners", list_listeners)
    monkeypatch.setattr(reloads, "find_main_process", lambda _listener: None)
    monkeypatch.setattr(reloads, "measure_seconds_since_reload", lambda _listener: 0.0)
    monkeypatch.setattr(automatic_runner, "RUNNING_CONFIGS", SimpleNamespace(read_configs=read_configs))


def record_automatic_sync(recorder: Recorder, name: str, add_service: AddService, main_file: str, site: str) -> None:
    """Record a migration with host keys, a renewal, and a run of automatic sync for two new sites."""
    sites_folder = Path(main_file).with_name("sites-available")

    def add_service_with_disabled_sites(root: Path, server: FakeServer) -> None:
        add_service(root, server)
        for site_name in AUTOMATIC_NAMES:
            write(root / sites_folder / f"{site_name}.conf", site.format(name=site_name))

    with (
        recorder.open_host(add_service_with_disabled_sites) as host,
        pytest.MonkeyPatch.context() as monkeypatch,
        open_node_server(monkeypatch) as server,
    ):
        host.server = server
        simulate_running_web_server(host.root / main_file, monkeypatch)
        names = [*CERTBOT_NAMES, PLAIN_NAME]
        server.add_to_dns(*names, ADDED_NAME)
        migration = server.send("POST", "/migrations", owner=OWNER, issuer=ISSUER, names=names, automatic_sync=True)
        monkeypatch.setenv("ACME_MANAGER_CODE", migration["enrollment_token"])
        host.run(f"setup --server={URL} --migrate --automatic-sync --yes")
        host.run_agent()
        server.renew("shop.test")
        host.run_agent()
        for site_name in AUTOMATIC_NAMES:
            file_name = f"{site_name}.conf"
            link(host.root / sites_folder.with_name("sites-enabled") / file_name, f"../sites-available/{file_name}")
        host.run("sync --automatic-run")
        host.run_agent()
        recorder.record(name, host)


def main(release: str) -> None:
    enter_private_network()
    hide_machine_from_agent()
    recorder = Recorder()
    record_install_commands(recorder)
    record_service_commands(recorder)
    record_migrations(recorder)
    record_automatic_sync(recorder, "automatic-nginx", add_nginx, "etc/nginx/nginx.conf", NGINX_PLAIN_SITE)
    record_automatic_sync(recorder, "automatic-apache", add_apache, "etc/apache2/apache2.conf", APACHE_PLAIN_SITE)
    save_hosts(release, recorder.hosts)


if __name__ == "__main__":
    main(sys.argv[1])

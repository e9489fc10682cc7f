"""A real nginx or Apache with plain sites, one of which gets TLS and the redirect to HTTPS."""

from __future__ import annotations

import re
from unittest.mock import Mock, patch

import attrs
import httpx
import trio

from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.sites.records import read_originals, read_site_facts
from acme_manager.agent.setup.sites.restore import plan_site_restoration
from acme_manager.agent.setup.sync import redirects as sync_redirects
from acme_manager.agent.setup.sync.model import SyncOptions
from acme_manager.agent.setup.web_server_facts import WebServerFacts
from acme_manager.agent.setup.web_servers.detection import get_web_server_name
from acme_manager.domain.hosts.sync import RedirectLoops
from tests.integration.agent.routed_host import APACHE_MODULES, Host
from tests.support.loopback_address import ADDRESS
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.support.self_signed import write_certificate
from tests.unit.agent.setup.recorded_changes import apply_recorded_edits

NEW = "new.example.test"
NGINX = """user root;
pid FOLDER/pid;
events {}
http {
access_log off;
client_body_temp_path FOLDER/client_body;
proxy_temp_path FOLDER/proxy;
fastcgi_temp_path FOLDER/fastcgi;
uwsgi_temp_path FOLDER/uwsgi;
scgi_temp_path FOLDER/scgi;
server { listen 127.0.0.1:PORT; }
server { listen ADDRESS:80; server_name default.example.test; root FOLDER; }
server {
    listen ADDRESS:80;
    server_name new.example.test;
    root FOLDER;
    location /private { auth_basic private; auth_basic_user_file /dev/null; }
}
}
"""
APACHE = """ServerName a
PidFile FOLDER/pid
ErrorLog /dev/stderr
Listen 127.0.0.1:PORT
Listen ADDRESS:80
<VirtualHost ADDRESS:80>
    ServerName default.example.test
    DocumentRoot FOLDER
</VirtualHost>
<VirtualHost ADDRESS:80>
    ServerName new.example.test
    DocumentRoot FOLDER
    RewriteRule ^ /disabled [R]
    <Location /private>
        AuthType Basic
        AuthName private
        Require valid-user
    </Location>
</VirtualHost>
Listen ADDRESS:443
"""
CONFIGS = {"nginx": NGINX, "apache2": APACHE_MODULES + APACHE}


class RedirectingHost(Host):
    def __init__(self, kind, folder, monkeypatch, old="", new=""):
        super().__init__(kind, folder, monkeypatch, CONFIGS[kind].replace(old, new))
        self.file = folder / "agent/new.pem"
        self.places = AgentInstallation(folder)
        (folder / "page").write_text("content")

    def plan(self, *names, redirects=True, https=None):
        write_certificate(self.file, "ECDSA", names)
        new = attrs.evolve(
            self.server.describe(self.file, "ECDSA", names),
            redirects_to_https=redirects,
            https_results=dict.fromkeys(names if https else (), https),
        )
        return self.driver.plan_change(new)

    def apply(self, change):
        apply_recorded_edits(self.places, get_web_server_name(self.driver), change.edits, [str(self.file)])

    def edit(self, old, new):
        text = self.server.config.read_text()
        assert old in text
        self.server.config.write_text(text.replace(old, new))

    def add_name(self, site_name, name):
        if self.server.kind == "nginx":
            self.edit(f"server_name {site_name}", f"server_name {site_name} {name}")
        else:
            self.edit(f"ServerName {site_name}\n", f"ServerName {site_name}\nServerAlias {name}\n")

    def plan_later_step(self, https=None, looping=(), **options):
        """Plan the last step of `sync`. `https` is the server's result for port 443 of each name."""
        places = Mock(get_certificate_dir=lambda: self.file.parent)
        facts = Mock(
            places=places, web_servers=Mock(on_port_80=self.driver, get_files=WebServerFacts(places).get_files)
        )
        enroller = Mock(send_sync_request=Mock(return_value=RedirectLoops(names=looping)))
        with patch.object(
            sync_redirects, "check_https_port", lambda _, names: dict.fromkeys(names if https else (), https)
        ):
            return sync_redirects.plan_redirect_step(facts, enroller, SyncOptions(**options))

    def plan_undo(self, count=None):
        """Plan the undo of the `count` most recent changes, by default of all."""
        commands = [read_originals(record) for record in Journal(self.places).list_changes()[:count]]
        restoration = plan_site_restoration(read_site_facts(get_web_server_name(self.driver), commands, ()), commands)
        assert not restoration.refusals
        return WebServerFacts(self.places).predict_restoration(self.driver, restoration.edits)


async def send_request(target, *, method="GET", host=NEW):
    """Send a request line to port 80 as it is. Return the status, and the target of any redirect."""
    header = f"Host: {host}\r\n" if host else ""
    response = b""
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        async with await trio.open_tcp_stream(ADDRESS, 80) as stream:
            await stream.send_all(f"{method} {target} HTTP/1.0\r\n{header}\r\n".encode())
            async for data in stream:
                response += data
    location = re.search(r"(?m)^Location: (\S+)", response.decode())
    return int(response.split()[1]), location[1] if location else ""


async def get_location(name, path="/page", **headers):
    """Return the target of the redirect on port 80, or else the status."""
    transport = httpx.AsyncHTTPTransport(retries=5)
    async with httpx.AsyncClient(transport=transport, trust_env=False, timeout=WAIT_TIMEOUT_SECONDS) as client:
        response = await client.get(f"http://{ADDRESS}{path}", headers={"Host": name, **headers})
    return response.headers["Location"] if response.status_code == 301 else response.status_code

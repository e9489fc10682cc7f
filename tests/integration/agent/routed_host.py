"""A real web server on ports 80 and 443, with a relay and another ACME client behind it."""

from __future__ import annotations

from contextlib import asynccontextmanager, suppress
from http import HTTPStatus

import httpx
import pytest
import trio

from acme_manager.agent.relay.activation import RELAY_ADDRESS
from acme_manager.agent.relay.listener import RelayListener
from acme_manager.agent.relay.upstream import RelayResponse
from acme_manager.agent.setup.challenges import apache, routes
from acme_manager.agent.setup.transaction.edited_files import write_or_remove_file
from acme_manager.common.errors import ChallengeNotFound
from acme_manager.common.net.http01 import ACME_CHALLENGE_PATH
from tests.integration.agent.web_server import NAME, WebServer
from tests.support.loopback_address import ADDRESS, reserve_address
from tests.support.namespace_hosts import why_no_hosts
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.support.self_signed import write_certificate

ALIAS = "alias.example.test"  # shares the sites of NAME
STANDALONE = "standalone.example.test"  # has a site that passes challenges to a client's own listener
REWRITING = "rewriting.example.test"  # the same, with a rewrite rule
PLAIN = "plain.example.test"  # has a site on port 80, with a webroot
UNLISTED = "mail.example.test"  # has only the default site
ROUTED = [NAME, PLAIN, UNLISTED, STANDALONE, REWRITING]
TOKEN = "t" * 43
CHALLENGE = ACME_CHALLENGE_PATH + TOKEN
OTHER_CHALLENGE = ACME_CHALLENGE_PATH + "w" * 43
NGINX = r"""user root;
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
proxy_intercept_errors on;
server { listen ADDRESS:80 default_server; server_name _; location / { return 403; } }
server {
    if ($host = shop.example.test) {
        return 301 https://$host$request_uri;
    } # managed by Certbot
    listen ADDRESS:80;
    server_name shop.example.test alias.example.test;
    return 404; # managed by Certbot
}
server { # the shop
    listen ADDRESS:443 ssl;
    server_name shop.example.test alias.example.test;
    ssl_certificate FOLDER/old.pem;
    ssl_certificate_key FOLDER/old.pem;
    auth_basic shop;
    auth_basic_user_file /dev/null;
    error_page 404 /missing;
    location ~ /\. { deny all; }
    location ^~ /.well-known/acme-challenge/ { auth_basic off; root FOLDER; }
}
server {
    listen ADDRESS:80;
    server_name plain.example.test;
    root FOLDER;
}
server {
    listen ADDRESS:80;
    server_name standalone.example.test;
    location / { proxy_pass http://ADDRESS:8888; }
}
server {
    listen ADDRESS:80;
    server_name rewriting.example.test;
    rewrite ^ /x$uri;
    location /x/ { proxy_pass http://ADDRESS:8888/; }
}
}
"""
APACHE = r"""ServerName a
PidFile FOLDER/pid
ErrorLog /dev/stderr
Listen 127.0.0.1:PORT
Listen ADDRESS:80
Listen ADDRESS:443
<VirtualHost ADDRESS:80>
    ServerName localhost
    Redirect / https://localhost/
</VirtualHost>
<VirtualHost ADDRESS:80>
    ServerName shop.example.test
    ServerAlias alias.example.test
    RewriteEngine on
    RewriteCond %{SERVER_NAME} =shop.example.test
    RewriteRule ^ https://%{SERVER_NAME}%{REQUEST_URI} [END,NE,R=permanent]
    ProxyPass / http://127.0.0.1:1/
    <Proxy *>
        Order allow,deny
        Deny from all
    </Proxy>
    <Proxy http://127.0.0.1:1/*>
        Allow from all
    </Proxy>
</VirtualHost>
<VirtualHost ADDRESS:443>
    ServerName shop.example.test
    ServerAlias alias.example.test
    SSLEngine on
    SSLCertificateFile FOLDER/old.pem
    ProxyErrorOverride on
    Alias /.well-known/ FOLDER/.well-known/
    <Location />
        AuthType Basic
        AuthName shop
        Require valid-user
    </Location>
    <LocationMatch "/\.">
        Require all denied
    </LocationMatch>
    <LocationMatch "/w+$">
        Require all granted
    </LocationMatch>
</VirtualHost>
<VirtualHost ADDRESS:80>
    ServerName plain.example.test
    DocumentRoot FOLDER
</VirtualHost>
<VirtualHost ADDRESS:80>
    ServerName standalone.example.test
    ProxyPass /.well-known/acme-challenge/ http://ADDRESS:8888/.well-known/acme-challenge/
</VirtualHost>
<VirtualHost ADDRESS:80>
    ServerName rewriting.example.test
    RewriteEngine on
    RewriteRule ^/\.well-known/.* http://ADDRESS:8888$0 [P]
</VirtualHost>
"""
APACHE_MODULES = "".join(
    f"LoadModule {name}_module /usr/lib/apache2/modules/mod_{name}.so\n"
    for name in (
        *("mpm_prefork", "authz_core", "authz_user", "authn_core", "auth_basic", "access_compat"),
        *("alias", "ssl", "rewrite", "proxy", "proxy_http"),
    )
)
HAPROXY = """defaults
    mode http
    timeout client 30s
    timeout server 30s
    timeout connect 30s
    default-server send-proxy
frontend plain
    bind ADDRESS:80,127.0.0.1:PORT
    tcp-request connection accept
.if defined(UNSET)
    http-request deny
.endif
    http-request redirect scheme https if { hdr(host) plain.example.test }
    redirect scheme https if { hdr(host) shop.example.test }
    use_backend certbot if { path_beg /.well-known/acme-challenge/ }
backend certbot
    server client ADDRESS:8888 no-send-proxy
listen secure
    bind ADDRESS:443 ssl crt FOLDER/old.pem
    http-request deny if { path_end tt }
    http-request auth unless { path_end ww }
    default_backend certbot
"""
CONFIGS = {
    "nginx": NGINX,
    "apache2": APACHE_MODULES + APACHE,
    "haproxy": HAPROXY,
}


class Host:
    """A web server on ports 80 and 443."""

    def __init__(self, kind, folder, monkeypatch, config=""):
        self.server = WebServer(kind, folder, monkeypatch)
        self.driver = self.server.module.WEB_SERVER
        self.folder = folder
        self.original = self.write_config(config or CONFIGS[kind])
        write_certificate(folder / "old.pem", "ECDSA", [NAME, ALIAS])
        (folder / ACME_CHALLENGE_PATH[1:]).mkdir(parents=True)
        (folder / OTHER_CHALLENGE[1:]).write_text("other client")
        monkeypatch.setattr(routes, "require_main_file_in_use", lambda _: None)  # other tests run web servers too
        monkeypatch.setattr(apache, "_ROUTE_FOLDER", folder / "acme-manager")
        monkeypatch.setattr(apache, "ROUTE_LINES", [f"IncludeOptional {folder}/acme-manager/challenge-route*.conf"])

    def write_config(self, template):
        for placeholder, value in {"ADDRESS": ADDRESS, "PORT": self.server.port, "FOLDER": self.folder}.items():
            template = template.replace(placeholder, str(value))
        self.server.config.write_text(template)
        return template

    def change_routes(self, **arguments):
        change = routes.plan_routes(self.driver, **arguments)
        assert not change.left_out
        write_edits(change.edits)
        assert not routes.plan_routes(self.driver, **arguments).edits, "a second run changes nothing"
        return change

    @asynccontextmanager
    async def running(self):
        async def fetch(token):
            if token == TOKEN:
                return RelayResponse(HTTPStatus.OK, b"relayed")
            return RelayResponse(HTTPStatus.NOT_FOUND, str(ChallengeNotFound(token)).encode())

        async def answer_as_certbot(stream):
            """Compare the whole request target, as certbot's listener does."""
            with suppress(trio.BrokenResourceError):
                is_known = f" {OTHER_CHALLENGE} ".encode() in await stream.receive_some()
                await stream.send_all(
                    b"HTTP/1.0 200 OK\r\n\r\nother client" if is_known else b"HTTP/1.0 404 No\r\n\r\n"
                )

        if reason := why_no_hosts():  # the ports need root
            pytest.skip(reason)
        async with reserve_address(), self.server.running(), trio.open_nursery() as nursery:
            host, port = RELAY_ADDRESS
            nursery.start_soon(RelayListener(fetch).serve_until_idle, await trio.open_tcp_listeners(port, host=host))
            certbot_listeners = await trio.open_tcp_listeners(8888, host=ADDRESS)
            await nursery.start(trio.serve_listeners, answer_as_certbot, certbot_listeners)
            yield
            nursery.cancel_scope.cancel()


def write_edits(edits):
    for edit in edits:
        write_or_remove_file(edit, edit.after)


async def get(scheme, host, path, max_requests=5):
    """Return the status and the body, after following redirects within the site as a CA does."""
    url = httpx.URL(f"{scheme}://{host}{path}")
    transport = httpx.AsyncHTTPTransport(verify=False, retries=5)  # a web server opens its ports one by one
    async with httpx.AsyncClient(transport=transport, trust_env=False, timeout=WAIT_TIMEOUT_SECONDS) as client:
        for _ in range(max_requests):
            options = {"headers": {"Host": host}, "extensions": {"sni_hostname": url.host}}
            response = await client.get(url.copy_with(host=ADDRESS), **options)
            target = url.join(response.headers.get("Location", ""))
            if not response.is_redirect:
                return response.status_code, response.text
            if target.host != url.host:
                return response.status_code, f"{target.host}{target.path}"
            url = target
    pytest.fail(f"{url} is redirected too often")

"""A name that a local site requests over plain HTTP gets no redirect to HTTPS."""

from __future__ import annotations

import pytest

from acme_manager.agent.setup.web_servers import apache, change, nginx
from acme_manager.agent.setup.web_servers.key_types import NewCertificate

pytestmark = pytest.mark.exhaustive

NGINX = """http {
upstream local { server 127.0.0.1; }
upstream app { server 127.0.0.1:3000; }
server { server_name front.test; RULES }
server { server_name api.test; }
}
"""
APACHE = """Listen 80
Listen 443
<VirtualHost *:80>
ServerName front.test
RULES
</VirtualHost>
<VirtualHost *:80>
ServerName api.test
</VirtualHost>
"""
API_HEADER = "proxy_set_header Host api.test;"


@pytest.mark.parametrize(
    ("module", "rules", "proxied_name"),
    [
        (nginx, f"location /a {{ {API_HEADER} proxy_pass http://127.0.0.1/; }}", "api.test"),
        (nginx, f"{API_HEADER} location /a {{ proxy_pass http://local; }}", "api.test"),
        (nginx, "location /a { proxy_pass http://API.test:80$request_uri; }", "api.test"),
        (nginx, "location /a { include params; proxy_pass http://localhost/b; }", "front.test"),
        (nginx, "location /a { include params; proxy_pass http://192.0.2.7; }", ""),
        (nginx, f"{API_HEADER} location /a {{ proxy_set_header A b; proxy_pass http://127.0.0.1; }}", ""),
        (nginx, f"{API_HEADER} location /a {{ proxy_pass http://app; }}", ""),
        (nginx, f"{API_HEADER} location /a {{ proxy_pass http://unix:/run/app.sock; }}", ""),
        (nginx, "location /a { proxy_pass https://api.test; }", ""),
        (apache, "ProxyPass /a http://api.test/", "api.test"),
        (apache, "RewriteRule ^/a(.*) http://api.test$1 [P,L]", "api.test"),
        (apache, "ProxyPreserveHost On\nProxyPass /a http://127.0.0.1/b", "front.test"),
        (apache, "ProxyPreserveHost On\nProxyPass /a http://192.0.2.7/", ""),
        (apache, "ProxyPass /a http://api.test:8080/", ""),
    ],
)
def test_only_the_target_of_a_local_proxy_gets_no_redirect(module, rules, proxied_name, tmp_path, monkeypatch):
    (tmp_path / "params").write_text("proxy_set_header Host $http_host;")
    (tmp_path / "nginx.conf").write_text(NGINX.replace("RULES", rules))
    (tmp_path / "apache2.conf").write_text(APACHE.replace("RULES", rules))
    monkeypatch.setattr(nginx, "_locate_configuration", lambda: (tmp_path, tmp_path / "nginx.conf"))
    monkeypatch.setattr(apache, "_RED_HAT_SERVER_ROOT", tmp_path)
    monkeypatch.setattr(apache, "list_modules_to_enable", lambda _modules: [])
    monkeypatch.setattr(change.WebServerDriver, "require_safe_to_run", lambda *_: None)
    names = ["front.test", "api.test"]
    new = NewCertificate(names=names, paths=[str(tmp_path / "new.pem")] * 2, redirects_to_https=True)
    planned = module.WEB_SERVER.plan_change(new)
    assert new.file in planned.served_files
    assert set(planned.redirected_names) == set(names) - {proxied_name}
    assert any(f"proxies to {proxied_name}" in warning for warning in planned.warnings) == bool(proxied_name)

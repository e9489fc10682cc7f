"""A site is internal if its rules deny the start page to all public addresses."""

import pytest

from acme_manager.agent.web_config.access_rules import is_internal_site
from acme_manager.agent.web_config.apache import read_apache_sites
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.nginx import read_nginx_sites

PRIVATE = "allow 10.0.0.0/8; allow fd00::/8; allow unix:; deny all;"
DEBIAN_DEFAULTS = "<Directory />;Require all denied;</Directory>;<Directory /var/www/>;Require all granted;</Directory>"


def judge(sites):
    ((block, _),) = sites.plain
    return is_internal_site(block, sites.inherited_rules)


@pytest.mark.parametrize(
    ("http", "server", "is_internal"),
    [
        ("", PRIVATE, True),
        ("", f"location / {{ {PRIVATE} }}", True),
        (PRIVATE, "", True),
        (PRIVATE, "deny 8.8.8.8;", False),
        ("", f"{PRIVATE} location / {{ allow all; }}", False),
        ("", f"location /admin {{ {PRIVATE} }}", False),
        ("", f"allow 8.8.8.0/24; {PRIVATE}", False),
        ("", f"allow 0.0.0.0/0; {PRIVATE}", False),
        ("", f"satisfy any; auth_basic on; {PRIVATE}", False),
    ],
)
def test_nginx_rules(tmp_path, http, server, is_internal):
    (tmp_path / "config").write_text(f"http {{ {http} server {{ {server} }} }}")
    assert judge(read_nginx_sites(ConfigFiles(), tmp_path / "config")) == is_internal


@pytest.mark.parametrize(
    ("lines", "is_internal"),
    [
        ("", False),
        ("DocumentRoot /srv/site", False),
        ("<Directory /var/www/site/>;Require ip 10 192.168.0.0/255.255.0.0;Require local;</Directory>", True),
        ("<Directory /var/www/site>;Require ip 10 8.8;</Directory>", False),
        ("<Directory /var/www/site/admin>;Require local;</Directory>", False),
        ("<Location />;Require all granted;</Location>;<Directory /var/www/site>;Require local;</Directory>", False),
        ("<Location />;<RequireAll>;Require valid-user;Require ip 10.0.0.0/8;</RequireAll>;</Location>", True),
        ("<Location />;<RequireAny>;Require valid-user;Require ip 10.0.0.0/8;</RequireAny>;</Location>", False),
        ("<Location />;Order deny,allow;Deny from all;Allow from 10.1.;</Location>", True),
        ("<Location />;Order allow,deny;Allow from all;</Location>", False),
        ("ProxyPass / http://localhost:3000/;<Proxy *>;Require local;</Proxy>", True),
    ],
)
def test_apache_rules(tmp_path, lines, is_internal):
    text = f"{DEBIAN_DEFAULTS};<VirtualHost *:80>;DocumentRoot /var/www/site;{lines};</VirtualHost>;"
    (tmp_path / "config").write_text(text.replace(";", "\n"))
    assert judge(read_apache_sites(ConfigFiles(), tmp_path / "config", server_root=tmp_path)) == is_internal

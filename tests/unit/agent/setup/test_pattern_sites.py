"""A site on port 80 whose name matches the pattern of a TLS site: the comparison and the planner agree."""

from __future__ import annotations

from pathlib import Path

import pytest

from acme_manager.agent.setup.web_servers import apache, nginx
from acme_manager.agent.setup.web_servers.change import WebServerRefused
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.site_roles import list_content_sources
from tests.unit.agent.setup.compared_host import KINDS, ROOT, Host
from tests.unit.agent.site_changes.summary import summarize_changes

pytestmark = pytest.mark.exhaustive

NAMES = ["a.test", "*.a.test"]
WILDCARD = " ".join(NAMES)
SHOP = "shop.a.test"
SHOP_ROOT = {"nginx": "root /shop;", "apache": "DocumentRoot /shop"}


def create_host(kind: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    host = Host(kind, folder, monkeypatch)
    host.names = NAMES
    return host


def find_https_content(kind: str, name: str) -> frozenset[str]:
    module = nginx if kind == "nginx" else apache
    sites = [site for site in module.read_editable_sites(ConfigFiles()) if site.tls_addresses]
    return list_content_sources(module.index_sites(sites)(name).block)


@KINDS
@pytest.mark.parametrize("is_default", [False, True])
def test_site_that_overrides_a_wildcard_gets_tls(kind: str, is_default: bool, tmp_path: Path, monkeypatch) -> None:
    host = create_host(kind, tmp_path, monkeypatch)
    other = "" if is_default else host.write()
    host.file.write_text(other + host.plain(WILDCARD, ROOT[kind]))
    host.sync(NAMES)
    before = other + host.plain(SHOP, SHOP_ROOT[kind]) + host.file.read_text().removeprefix(other)
    host.file.write_text(before)
    assert summarize_changes(host.compare()) == [f"A ={SHOP}"]

    change = host.sync(NAMES)

    assert not change.left_out
    assert find_https_content(kind, SHOP) == {"/shop"}
    assert find_https_content(kind, "any.a.test") == find_https_content(kind, "a.test") == {"/a"}
    assert {outcome.name for outcome in change.outcomes if outcome.gains_site} == {SHOP}
    assert any("default site" in warning for warning in change.warnings) == (is_default and kind == "apache")
    assert not host.compare().changes
    assert not host.sync(NAMES).edits


def test_apache_keeps_a_default_site_that_serves_an_unlisted_name(tmp_path: Path, monkeypatch) -> None:
    host = create_host("apache", tmp_path, monkeypatch)
    root = ROOT["apache"]
    host.file.write_text(host.tls(WILDCARD, root) + host.plain(SHOP, SHOP_ROOT["apache"]) + host.plain(WILDCARD, root))
    with pytest.raises(WebServerRefused, match="would replace the default site"):
        host.sync([*NAMES, "unlisted.test"])


FRONT_ENDS = {
    "nginx proxy": ("nginx", "location / { proxy_pass http://127.0.0.1; }", "root /a;"),
    "nginx proxy through a cache": ("nginx", "location / { proxy_pass http://127.0.0.1:6081; }", "root /a;"),
    "nginx redirect": ("nginx", "root /a;", "return 301 https://$host$request_uri;"),
    "nginx dead end": ("nginx", "root /a;", "return 444;"),
    "nginx without port 80": ("nginx", "root /a;", ""),
    "Apache proxy": ("apache", "ProxyPass / http://127.0.0.1/", "DocumentRoot /a"),
    "Apache proxy rule": ("apache", "RewriteRule ^(.*) http://127.0.0.1:80$1 [P]", "DocumentRoot /a"),
    "Apache redirect": ("apache", "DocumentRoot /a", "Redirect / https://a.test/"),
}


@pytest.mark.parametrize(("kind", "tls_line", "plain_line"), FRONT_ENDS.values(), ids=FRONT_ENDS)
def test_front_end_keeps_the_name(kind: str, tls_line: str, plain_line: str, tmp_path: Path, monkeypatch) -> None:
    host = create_host(kind, tmp_path, monkeypatch)
    plain = host.plain(WILDCARD, plain_line) if plain_line else ""
    host.write(host.plain(SHOP, SHOP_ROOT[kind]), plain, host.tls(WILDCARD, tls_line))
    assert not host.compare().changes
    assert not host.sync(NAMES).edits


@KINDS
def test_only_nginx_lets_a_later_site_override_a_wildcard(kind: str, tmp_path: Path, monkeypatch) -> None:
    host = create_host(kind, tmp_path, monkeypatch)
    host.write(host.plain(WILDCARD, ROOT[kind]), host.tls(WILDCARD, ROOT[kind]), host.plain(SHOP, SHOP_ROOT[kind]))
    assert bool(host.compare().changes) == (kind == "nginx")
    assert bool(host.sync(NAMES).edits) == (kind == "nginx")


@pytest.mark.parametrize("pattern", ["*.a.test", r"~^(?<user>.+)\.a\.test$"])
def test_pattern_with_one_backend_on_both_ports_is_no_front_end(pattern: str, tmp_path: Path, monkeypatch) -> None:
    host = create_host("nginx", tmp_path, monkeypatch)
    proxy = "location / { proxy_pass http://application; }"
    host.write(host.tls(f"a.test {pattern}", "listen 80;", proxy), host.plain(SHOP, SHOP_ROOT["nginx"]))
    assert summarize_changes(host.compare()) == [f"A ={SHOP}"]
    host.sync(NAMES)
    assert find_https_content("nginx", SHOP) == {"/shop"}

"""The sites that the readers find in configurations, and the input that the readers refuse."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
import trustme

from acme_manager.agent.web_config.apache import read_apache_sites
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.haproxy import read_haproxy_sites
from acme_manager.agent.web_config.model import SiteAddress, WebConfigUnreadable
from acme_manager.agent.web_config.nginx import read_nginx_sites

MAIN = Path("/main")


def write_files(root: Path, **texts: str) -> ConfigFiles:
    for name, text in texts.items():
        (root / name).write_text(text)
    return ConfigFiles(root)


def summarize(sites):
    return [(set(site.names), *site.addresses) for site in sites]


def test_nginx_site_has_the_options_of_its_socket(tmp_path: Path) -> None:
    main = """stream { server { listen 993 ssl; } }
    http {
        server { listen 443 ssl proxy_protocol; server_name rejected.test; ssl_reject_handshake on; }
        server { listen *:443; listen 8443 quic; listen [::1]:444 ssl; include name*; }
        server { listen 80; server_name plain.test; }
    }"""
    files = write_files(tmp_path, main=main, names="server_name .A.test # old.test\n _;")
    assert summarize(read_nginx_sites(files, MAIN).tls) == [
        ({"a.test", "*.a.test"}, SiteAddress("0.0.0.0", 443, proxy_protocol=True), SiteAddress("::1", 444))
    ]


def test_apache_conditions_variables_and_macros_are_applied(tmp_path: Path) -> None:
    main = """LoadModule ssl_module mod_ssl.so
    IncludeOptional missing
    <Macro Site $name>
      <VirtualHost _default_:${PORT}>
        ServerName https://$name.test:443
        SSLEngine On
      </VirtualHost>
    </Macro>
    <IfModule mod_ssl.c>
      Use Site shop
    </IfModule>
    <IfDefine !LIVE>
      Use Site staging
    </IfDefine>"""
    files = write_files(tmp_path, main=main)
    sites = read_apache_sites(files, MAIN, server_root=MAIN.parent, defines=["LIVE"], environ={"PORT": "444"}).tls
    assert summarize(sites) == [({"shop.test"}, SiteAddress("*", 444))]


def test_haproxy_names_come_from_rules_maps_and_filters(tmp_path: Path) -> None:
    main = """frontend web
      bind ":::${PORT-443}",unix@/run/web ssl crt-list list
      use_backend a if { hdr(host) -i A.test:443 } { path /b.test } # { hdr(host) old.test }
      use_backend %[req.hdr(host),lower,map(/hosts,none)]
      acl api hdr_beg(host) api.
    backend a
      server a backend.test:443 ssl sni ssl_fc_sni"""
    files = write_files(tmp_path, main=main, list="a.pem [alpn h2] *.b.test !no.b.test", hosts="c.test a")
    assert summarize(read_haproxy_sites(files, [MAIN])) == [
        ({"a.test", "*.b.test", "c.test", "~api."}, SiteAddress("::", 443))
    ]


def test_links_stay_in_a_container_and_new_files_are_noticed(tmp_path: Path) -> None:
    files = write_files(tmp_path, main="http { include enabled/*; }", site="server { listen 443 ssl; }")
    (tmp_path / "enabled").mkdir()
    (tmp_path / "enabled/link").symlink_to("/../site")
    os.mkfifo(tmp_path / "enabled/pipe")
    os.utime(tmp_path / "enabled", (0, 0))
    assert len(read_nginx_sites(files, MAIN).tls) == 1
    assert not files.have_changed()
    (tmp_path / "enabled/new").touch()
    assert files.have_changed()


@pytest.mark.parametrize(
    ("text", "problem"),
    [("include main;", "nested too deeply"), ("include gone;", "/gone can't be read"), ("\nsecret", "at line 2")],
)
def test_error_names_the_file_without_quoting_it(tmp_path: Path, text: str, problem: str) -> None:
    with pytest.raises(WebConfigUnreadable, match=problem) as raised:
        read_nginx_sites(write_files(tmp_path, main=text), MAIN)
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize(
    ("address", "line", "names"),
    [
        ("_default_", "", {"main.test"}),
        ("*", "ServerAlias a.test", {"main.test", "a.test"}),
        ("*", "ServerName a.test", {"a.test"}),
        ("192.0.2.1", "", set()),
    ],
)
def test_apache_site_inherits_the_global_name(tmp_path: Path, address: str, line: str, names: set[str]) -> None:
    main = f"<VirtualHost {address}:443>\nSSLEngine on\n{line}\n</VirtualHost>\nServerName Main.test:80"
    (site,) = read_apache_sites(write_files(tmp_path, main=main), MAIN, server_root=MAIN.parent).tls
    assert site.names == names


@pytest.mark.parametrize(
    ("lines", "site_count"),
    [
        ("frontend web\ndisabled", 0),
        ("defaults\ndisabled\nlisten web", 0),
        ("defaults\ndisabled\nfrontend web\nenabled", 1),
        ("defaults\ndisabled\ndefaults\nfrontend web", 1),
        ("defaults off\ndisabled\ndefaults\nfrontend web from off", 0),
    ],
)
def test_disabled_haproxy_frontend_has_no_sites(tmp_path: Path, lines: str, site_count: int) -> None:
    files = write_files(tmp_path, main=f"{lines}\nbind :443 ssl crt a.pem")
    assert len(read_haproxy_sites(files, [MAIN])) == site_count


@pytest.mark.parametrize(
    ("first", "second", "names"),
    [
        ("a", "b", {"www.b.test", "uncovered.test"}),
        ("a", "wrong", {"www.a.test", "www.b.test", "uncovered.test"}),
        ("a crt b", "b", {"www.a.test", "www.b.test", "uncovered.test"}),
    ],
)
def test_only_a_haproxy_bind_with_its_own_names_need_not_serve_all_names(
    tmp_path: Path, first: str, second: str, names: set[str]
) -> None:
    main = f"""frontend web
      bind 192.0.2.1:443 ssl crt {first}
      bind 192.0.2.2:443 ssl crt {second}
      acl known hdr(host) www.a.test www.b.test uncovered.test"""
    for name in ("a", "b", "wrong"):
        trustme.CA().issue_cert(f"*.{name}.test").private_key_and_cert_chain_pem.write_to_path(tmp_path / name)
    sites = read_haproxy_sites(write_files(tmp_path, main=main), [MAIN])
    assert "www.a.test" in sites[0].names
    assert sites[1].names == names


@pytest.mark.parametrize(
    ("rule", "names"),
    [
        ("hdr_beg(host) -i shop.", {"~shop.", "shop.a.test"}),
        ("hdr(host) -m dom shop", {"~shop", "shop.a.test"}),
        ("hdr_sub(host) shop", {"~shop", "shop.a.test", "myshop.a.test"}),
        ("hdr_beg(host) blog.", {"~blog."}),
    ],
)
def test_partial_haproxy_rule_selects_names_of_the_certificates(tmp_path: Path, rule: str, names: set[str]) -> None:
    certificate = trustme.CA().issue_cert("shop.a.test", "myshop.a.test", "*.shop.a.test")
    certificate.private_key_and_cert_chain_pem.write_to_path(tmp_path / "a")
    files = write_files(tmp_path, main=f"frontend web\nbind :443 ssl crt a\nacl known {rule}")
    (site,) = read_haproxy_sites(files, [MAIN])
    assert site.names == names


@pytest.mark.parametrize(
    ("expression", "names"),
    [
        ("hdr(host)", {"shop.test"}),
        ("req.hdr(Host),field(1,:),lower", {"shop.test"}),
        ("hdr(host),regsub(^www.,)", set()),
        ("hdr(origin)", set()),
    ],
)
def test_haproxy_rule_may_compare_a_variable_with_the_host(tmp_path: Path, expression: str, names: set[str]) -> None:
    main = f"""frontend web
      bind :443 ssl crt a.pem
      acl shop var(txn.name) -m str -i shop.test
      http-request set-var(txn.name) {expression}"""
    (site,) = read_haproxy_sites(write_files(tmp_path, main=main), [MAIN])
    assert site.names == names


@pytest.mark.parametrize(
    ("addresses", "has_tls"), [("*:443", True), ("*:80 _default_:443", True), ("*:80", False), ("192.0.2.1:443", False)]
)
def test_apache_site_has_the_tls_of_its_address(tmp_path: Path, addresses: str, has_tls: bool) -> None:
    main = f"""<VirtualHost *:80>
    </VirtualHost>
    <VirtualHost *:80 *:443>
      SSLEngine on
    </VirtualHost>
    <VirtualHost {addresses}>
      ServerName shop.test
    </VirtualHost>"""
    _, *sites = read_apache_sites(write_files(tmp_path, main=main), MAIN, server_root=MAIN.parent).tls
    assert summarize(sites) == ([({"shop.test"}, SiteAddress("*", 443))] if has_tls else [])


def test_file_that_all_sites_include_is_read_once_and_its_comments_count_once(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("acme_manager.agent.web_config.files._MAX_TOTAL_BYTES", 10_000)
    opened = []
    open_file = os.open
    main = "http {" + "server { include shared; }" * 100 + "}"
    files = write_files(tmp_path, main=main, shared="# a site\n" * 100 + "listen 443 ssl;")
    with monkeypatch.context() as patch:
        patch.setattr(os, "open", lambda file, flags: opened.append(file.name) or open_file(file, flags))
        assert len(read_nginx_sites(files, MAIN).tls) == 100
    assert opened == ["main", "shared"]

    with pytest.raises(WebConfigUnreadable, match="larger than"):
        read_nginx_sites(write_files(tmp_path, shared="listen 443 ssl;" * 100), MAIN)


def test_pattern_that_all_sites_include_lists_its_folder_once(tmp_path, monkeypatch) -> None:
    listed = []
    list_folder = os.listdir
    files = write_files(tmp_path, main="http {" + "server { include shar*; }" * 10 + "}", shared="listen 443 ssl;")
    with monkeypatch.context() as patch:
        patch.setattr(os, "listdir", lambda folder: listed.append(folder) or list_folder(folder))
        assert len(read_nginx_sites(files, MAIN).tls) == 10
    assert listed == [tmp_path]

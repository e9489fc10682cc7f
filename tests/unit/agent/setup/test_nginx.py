"""Configuration changes that make nginx serve a certificate, validated by nginx itself."""

from __future__ import annotations

import re
import socket
from pathlib import Path
from unittest.mock import Mock

import pytest

from acme_manager.agent.setup.web_servers import ipv6_clients, nginx
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from acme_manager.agent.setup.web_servers.routing import format_outcome_notes
from acme_manager.agent.web_config.model import WebConfigUnreadable
from tests.support.self_signed import write_certificate
from tests.unit.agent.setup.nginx_site import use_nginx_site

PATHS = ["/certs/new.pem", "/certs/new.key"]
DEBIAN = """\
# Default server
server {
\tlisten 80 default_server;
\tlisten [::]:80 default_server;
\t# listen 443 ssl default_server;
\troot /var/www/html;
\tserver_name _;
\tlocation / {
\t\ttry_files $uri $uri/ =404;
\t}
}
"""


@pytest.fixture(name="change")
def fixture_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Returns the changed text of nginx's only file, and where it serves TLS."""

    def change(text: str, *names: str) -> tuple[str, str]:
        site = tmp_path / "site"
        site.write_text(text)
        use_nginx_site(monkeypatch, site)
        planned = nginx.WEB_SERVER.plan_change(NewCertificate(names=names, paths=PATHS))
        return "".join(edit.after for edit in planned.edits), planned.check

    return change


def test_the_default_site_gets_tls_where_it_listens_and_stays_otherwise_as_it_is(change) -> None:
    after, check = change(DEBIAN, "www.example.com")
    added = (
        "\tlisten 443 ssl;\n\tlisten [::]:443 ssl;\n"
        "\tssl_certificate /certs/new.pem;\n\tssl_certificate_key /certs/new.key;\n"
    )
    assert after == DEBIAN.replace("[::]:80 default_server;\n", f"[::]:80 default_server;\n{added}", 1)
    assert check == "127.0.0.1:443"


@pytest.mark.parametrize("route", ["", "    include challenge-route*.conf;\n"])
@pytest.mark.parametrize("listen", ["", " listen 80;"])
def test_block_on_one_line_gets_one_line_for_each_directive(change, route: str, listen: str) -> None:
    after, _ = change(f"  server {{{route}{listen} server_name a.test; location / {{ root /a; }} }}\n", "a.test")
    tls = ["listen 80;", "listen 443 ssl;", "ssl_certificate /certs/new.pem;", "ssl_certificate_key /certs/new.key;"]
    lines = [*tls, "server_name a.test;"] if listen else ["server_name a.test;", *tls]
    body = "".join(f"      {line}\n" for line in (route.strip(), *lines, "location / { root /a; }") if line)
    assert after == f"  server {{\n{body}  }}\n"


def test_a_block_with_tls_gets_the_new_files_and_its_redirect_none(change) -> None:
    text = """\
upstream a { server 10.0.0.1; }
  server { listen 80 default_server; server_name _; }
  server { listen 80; server_name "example.com" www.example.com; return 301 https://$host$request_uri; }
  server { server_name www.example.com; listen 127.0.0.5:8443 ssl; # managed by Certbot; {
    ssl_certificate /etc/letsencrypt/live/a/fullchain.pem; ssl_certificate_key "/etc/letsencrypt/live/a/privkey.pem";
    ssl_certificate /rsa.pem; ssl_certificate_key /rsa.key; if ($a ~ "^}{") { return 403; } }
"""
    after, check = change(text, "example.com", "www.example.com")
    assert "letsencrypt" not in after
    assert "rsa" not in after
    assert after.count("ssl_certificate /certs/new.pem; ssl_certificate_key /certs/new.key;") == 1
    assert after.splitlines()[:4] == text.splitlines()[:4]
    assert check == "127.0.0.5:8443"


def test_changes_are_idempotent_and_nothing_is_guessed(change) -> None:
    after, _ = change(DEBIAN, "www.example.com")
    assert change(after, "www.example.com")[0] == ""
    two = "server { listen 80; server_name a.test; } server { listen 80; server_name b.test; }"
    assert change(two, "example.com") == ("", "")
    assert "ssl" in change(two, "b.test")[0].partition("b.test")[0].rpartition("server {")[2]


def test_site_behind_a_load_balancer_keeps_its_listener_and_is_not_checked_locally(change) -> None:
    after, check = change("server { listen 80 proxy_protocol; server_name a.test; }", "a.test")
    assert "listen 443 proxy_protocol ssl;" in after
    assert check == ""


def test_the_right_site_is_found_behind_lua_and_a_file_that_is_not_understood_is_refused(change) -> None:
    lua = "content_by_lua_block { -- it's }\n local a = [[ } ]] if a then ngx.say('}') end }"
    text = f"server {{ listen 80 default_server; location / {{ {lua} }} }}\nserver {{ listen 80; server_name A.Test; }}"
    after, _ = change(text, "a.test")
    assert "ssl" not in after.splitlines()[0] + after.splitlines()[1]
    assert "ssl" in after
    with pytest.raises(WebConfigUnreadable, match="can't be parsed at"):
        change("server { listen 80 default_server; perl 'sub { '; }\nserver { server_name a.test; ", "a.test")


def test_second_certificate_does_not_displace_the_first(change, monkeypatch: pytest.MonkeyPatch) -> None:
    first, _ = change(DEBIAN, "www.example.com")
    monkeypatch.setattr("tests.unit.agent.setup.test_nginx.PATHS", ["/certs/shop.pem", "/certs/shop.key"])
    both, check = change(first, "shop.example.com")
    assert both.startswith(first.rstrip())
    twin = both.removeprefix(first.rstrip())
    assert "\tlisten 443 ssl;\n\tlisten [::]:443 ssl;\n" in twin
    assert "\tserver_name shop.example.com;\n" in twin
    assert twin.count("try_files") == 1
    assert "default_server;" not in twin.replace("# listen 443 ssl default_server;", "")
    assert "new.pem" not in twin
    assert check == "127.0.0.1:443"
    assert change(both, "shop.example.com")[0] == ""
    shared = "server { listen 443 ssl; server_name a.test b.test; ssl_certificate a; ssl_certificate_key b; }"
    assert change(shared * 2, "a.test") == ("", "")  # for IPv4 and IPv6


def test_plan_lists_a_prefix_site_that_keeps_its_certificate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    site = tmp_path / "site"
    tls = "listen 443 ssl; ssl_certificate /old.pem; ssl_certificate_key /old.key;"
    site.write_text("".join(f"server {{ server_name {name}; {tls} }}\n" for name in ("www.a.test", "mail.*")))
    use_nginx_site(monkeypatch, site)
    new = NewCertificate(names=["*.a.test"], paths=PATHS)
    notes = format_outcome_notes(nginx.WEB_SERVER.plan_change(new).outcomes, new.read_certificate(new.file))
    assert notes[-1].endswith("covers them:\n  mail.a.test on port 443: /old.pem")


A_PLAIN = "listen 80; server_name a.test;"
B_PLAIN = "listen 80; server_name b.test;"
TO_HTTPS = "location / { return 301 https://$host$request_uri; }"
# The sites, the positions of the sites that get a certificate for a.test and b.test, and the names that are left out.
LAYOUTS = {
    "nameless TLS site": (["listen 80 default_server;", "TLS(a)"], [1], []),
    "placeholder beside a plain site": (["listen 80 default_server;", A_PLAIN], [1], []),
    "placeholder beside a TLS site": (["listen 80 default_server;", "TLS(a) server_name a.test;"], [1], []),
    "redirect beside a placeholder": ([A_PLAIN + TO_HTTPS, "TLS(other)"], [1], []),
    "redirect with content beside a placeholder": (
        [f"{A_PLAIN} root /a; {TO_HTTPS}", "TLS(other) root /welcome;"],
        [1],
        ["a.test"],
    ),
    "redirect with the placeholder's content": ([f"{A_PLAIN} root /a/; {TO_HTTPS}", "TLS(other) root /a;"], [1], []),
    "own site beside a working default": ([A_PLAIN, "TLS(a)"], [1], []),
    "own sites beside a placeholder": ([A_PLAIN, B_PLAIN, "TLS(other)"], [0, 1], []),
    "default that rejects requests": (["TLS(a) return 444;", A_PLAIN], [1], []),
    "TLS site and plain site": (["TLS(a) server_name a.test;", B_PLAIN], [0, 1], []),
    "alias that never worked": (["TLS(a) server_name a.test 10.0.0.1;"], [0], []),
    "redirect to another name": ([A_PLAIN + "return 301 https://b.test;", B_PLAIN], [0, 1], []),
    "redirect to itself": ([A_PLAIN + TO_HTTPS, B_PLAIN], [1], ["a.test"]),
    "internal port": (["listen 8081; server_name a.test b.test;", B_PLAIN], [1], ["a.test"]),
    "shared plain site": (
        ["listen 80; server_name a.test other.test;", "TLS(other) server_name other.test;"],
        [],
        ["a.test"],
    ),
    "address that hides sites": (
        ["listen 127.0.0.9:80; server_name a.test;", "TLS(other) server_name other.test;"],
        [],
        ["a.test"],
    ),
    "variable": ([A_PLAIN, "listen 443 ssl; ssl_certificate /$ssl_server_name;"], [], ["a.test", "b.test"]),
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("layout", LAYOUTS)
def test_each_name_gets_its_own_site_or_is_left_out(layout, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    blocks, positions, left_out = LAYOUTS[layout]
    text = "".join(f"server {{ {block} }}\n" for block in blocks)
    for label in ("a", "other"):
        file = tmp_path / f"{label}.pem"
        write_certificate(file, "ECDSA", [f"{label}.test"])
        text = text.replace(f"TLS({label})", f"listen 443 ssl; ssl_certificate {file}; ssl_certificate_key {file};")
    site = tmp_path / "site"
    site.write_text(text)
    use_nginx_site(monkeypatch, site)
    planned = nginx.WEB_SERVER.plan_change(NewCertificate(names=["a.test", "b.test"], paths=PATHS))
    edited = "".join(edit.after for edit in planned.edits).split("server {")[1:]
    assert [position for position, block in enumerate(edited) if PATHS[0] in block] == positions
    assert list(planned.left_out) == left_out


def test_default_site_stays_the_default_if_an_earlier_site_gets_tls(change) -> None:
    after, _ = change(f"server {{ {A_PLAIN} }} server {{ listen 443 ssl; server_name b.test; }}", "a.test")
    assert after.endswith("server { listen 443 ssl default_server; server_name b.test; }")


@pytest.mark.parametrize(
    ("other_lines", "lookup_error", "opens_ipv6"),
    [
        ("", None, False),
        ("", socket.EAI_AGAIN, False),
        ("", socket.EAI_NONAME, True),
        ("server_name *.b.test;", socket.EAI_NONAME, False),
        ("listen [::]:443 ssl;", None, True),
    ],
)
def test_ipv6_stays_closed_if_other_tls_sites_may_rely_on_that(
    change, monkeypatch: pytest.MonkeyPatch, other_lines: str, lookup_error: int | None, opens_ipv6: bool
) -> None:
    monkeypatch.setattr(socket, "getaddrinfo", Mock(side_effect=lookup_error and socket.gaierror(lookup_error, "")))
    monkeypatch.setattr(ipv6_clients, "_may_have_ipv6_address", ipv6_clients._may_have_ipv6_address.__wrapped__)
    other = f"server {{ listen 443 ssl; {other_lines} server_name b.test; }}"
    after, _ = change(f"{other} server {{ {A_PLAIN} listen [::]:80; }}", "a.test")
    assert "listen 443 ssl;" in after.removeprefix(other)
    assert ("[::]:443" in after.removeprefix(other)) is opens_ipv6


@pytest.mark.parametrize(
    ("other_listens", "listens", "expected"),
    [
        ("listen 443 ssl; listen 192.0.2.1:443 ssl;", "listen 80;", ["443", "192.0.2.1:443"]),
        ("listen 443 ssl; listen 192.0.2.1:443 ssl; listen 192.0.2.1:80;", "listen 80;", ["443"]),
        ("listen 443 ssl;", "listen 80; listen 192.0.2.1:80;", ["443"]),
        ("listen [::]:80 ipv6only=off;", "listen [::]:80;", ["[::]:443", "443"]),
    ],
)
def test_site_gets_port_443_wherever_its_visitors_connect(change, other_listens, listens, expected) -> None:
    other = f"server {{ {other_listens} server_name b.test; }}"
    after, _ = change(f"{other} server {{ {listens} server_name a.test; }}", "a.test")
    assert re.findall(r"listen (\S+) ssl;", after.removeprefix(other)) == expected

"""Long lists of rules need little memory, and hide nothing that the agent evaluates."""

import tracemalloc
from pathlib import Path

import pytest

from acme_manager.agent.site_changes.exclusions import EXCLUSION_COMMENT, list_excluded_haproxy_names
from acme_manager.agent.web_config import long_lists
from acme_manager.agent.web_config.access_rules import is_internal_site
from acme_manager.agent.web_config.apache import parse_apache_config
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.haproxy import list_plain_only_names, parse_haproxy_config
from acme_manager.agent.web_config.model import list_arguments, walk_directives
from acme_manager.agent.web_config.nginx import parse_nginx_config
from acme_manager.agent.web_config.site_roles import (
    find_redirect_to_http,
    is_nginx_https_redirect,
    list_apache_https_redirects,
)

NAME = "a.test"
FILE = Path("site.conf")
APACHE_RULE = "RewriteCond %{{QUERY_STRING}} id={0}\nRewriteRule ^/old/{0}$ https://b.test/{0} [R]\n"


@pytest.fixture(autouse=True)
def _short_lists(monkeypatch):
    monkeypatch.setattr(long_lists, "MAX_SEPARATE_RULES", 10)


def repeat(rule, count=30):
    return "".join(map(rule.format, range(count)))


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("parse", "rule"),
    [
        (parse_nginx_config, "10.0.{0}.0/24 1;\n"),
        (parse_nginx_config, "deny 10.0.0.{0};\n"),
        (parse_nginx_config, "location = /old/{0} {{ return 301 https://b.test/{0}; }}\n"),
        (parse_apache_config, APACHE_RULE),
    ],
)
def test_long_list_needs_less_memory_than_its_text(parse, rule):
    text = repeat(rule, 2000)
    tracemalloc.start()
    try:
        directives = parse(text, FILE)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < len(text)
    assert directives[-1].end >= len(text.rstrip())


def test_readings_share_the_text_of_a_large_file_until_it_changes(tmp_path):
    file = tmp_path / "config"
    file.write_text("deny all;\n" * 10_000)
    assert ConfigFiles().read_text(file) is ConfigFiles().read_text(file)
    file.write_text("allow all;\n" * 10_000)
    assert ConfigFiles().read_text(file).startswith("allow")


def test_nginx_settings_between_long_lists_are_found():
    rules = repeat("deny 10.0.0.{0}; rewrite ^/{0}$ /new;")
    settings = [
        f"server_name {NAME};",
        "location /app { include app.conf; }",
        f"location /old {{ return 302 http://{NAME}/; }}",
        "deny all;",
        "location / { return 301 https://$host$request_uri; }",
    ]
    (server,) = parse_nginx_config(f"server {{ {rules}{rules.join(settings)}{rules} }}", FILE)
    nested = list(walk_directives(server.children))
    assert (list_arguments(nested, "server_name"), list_arguments(nested, "include")) == ([NAME], ["app.conf"])
    assert find_redirect_to_http(nested, [NAME]) == FILE
    assert is_nginx_https_redirect(server, [NAME])
    assert is_internal_site(server, ())


def test_apache_rule_after_a_long_list_keeps_only_its_own_conditions():
    redirect = f"RewriteCond %{{SERVER_NAME}} ={NAME}\nRewriteRule ^ https://%{{SERVER_NAME}}%{{REQUEST_URI}} [R]\n"
    text = f"<VirtualHost *:80>\n{repeat(APACHE_RULE)}{redirect}{repeat(APACHE_RULE)}</VirtualHost>\n"
    (block,) = parse_apache_config(text, FILE)
    assert "".join(text[rule.start : rule.end] for rule in list_apache_https_redirects(block, [NAME])) == redirect
    assert "".join(text[rule.start : rule.end] for rule in block.children) in text


def test_edit_inside_a_long_list_changes_the_directives():
    def list_words(text):
        return [directive.words for directive in parse_apache_config(text, FILE)]

    text = repeat(APACHE_RULE)
    assert list_words(text) != list_words(text.replace("id=25", "id=99"))
    assert list_words(text) == list_words(text.replace("\n", "\n  # a comment\n"))


def test_haproxy_list_is_parsed_once_and_not_kept():
    text = "frontend web\n" + repeat(" acl bad{0} src 10.0.0.{0}\n http-request deny if bad{0}\n")
    (section,) = parse_haproxy_config(text, FILE)
    assert len(section.children) < 15
    assert section.end == len(text.rstrip())
    assert parse_haproxy_config(text, FILE)[0] is section


def test_haproxy_settings_between_long_lists_are_found(tmp_path):
    rules = repeat(" http-request deny if {{ src 10.0.0.{0} }}\n acl bad src 10.0.1.{0}\n")
    settings = [
        " bind :80\n",
        f" acl site hdr(Host) -i {NAME}\n",
        " http-request set-var(txn.name) req.hdr(host)\n",
        " acl site var(txn.name) -m str b.test\n",
        f" acl other base_dom c.test {EXCLUSION_COMMENT}\n",
    ]
    file = tmp_path / "haproxy.cfg"
    file.write_text(f"frontend web\n{rules}{rules.join(settings)}{rules}")
    assert list(list_plain_only_names(ConfigFiles(), [file])) == [NAME, "b.test"]
    assert "c.test" in list_excluded_haproxy_names(ConfigFiles(), [file])
    file.write_text(f"{file.read_text()} http-request redirect scheme https\n{rules}")
    assert not list(list_plain_only_names(ConfigFiles(), [file]))

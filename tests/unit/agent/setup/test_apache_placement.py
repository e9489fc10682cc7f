"""An Apache site's HTTPS block is disabled with the site, and the other sites keep their requests."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from acme_manager.agent.setup.sites.originals import SavedFiles
from acme_manager.agent.setup.web_servers.change import WebServerRefused
from tests.unit.agent.setup.apache_host import ApacheHost, plain_site


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ApacheHost:
    """A host with the `ssl.conf` of Red Hat, whose `Listen` must not be read twice."""
    host = ApacheHost(tmp_path, monkeypatch)
    lines = "\n".join(host.tls_lines("placeholder"))
    host.write(ssl=f"Listen 443 https\n<VirtualHost _default_:443>\n{lines}\n</VirtualHost>\n")
    return host


@pytest.mark.exhaustive
def test_default_site_stays_first_whichever_sites_are_disabled(host: ApacheHost) -> None:
    host.write(**{name: plain_site(f"{name}.test") for name in ("alpha", "blog", "wiki")})
    for name in ("alpha", "blog", "wiki"):
        host.install(f"{name}.test")
    assert host.list_https_files() == ["ssl", "alpha", "blog", "wiki"]
    assert ":443" in host.read()["wiki"]
    (host.sites / "alpha.conf").unlink()
    assert host.list_https_files() == ["ssl", "blog", "wiki"]
    (host.sites / "ssl.conf").unlink()
    assert host.list_https_files() == ["blog", "wiki"]


@pytest.mark.exhaustive
def test_files_can_be_copied_disabled_and_enabled_again(host: ApacheHost) -> None:
    shop = plain_site("shop.test", *host.tls_lines("shop.test"), address="*:443")
    (host.sites / "ssl.conf").unlink()
    host.write(blog=plain_site("blog.test"), shop=shop)
    host.install("blog.test")
    host.write(wiki=host.read()["shop"].replace("ServerName shop", "ServerName wiki"))
    assert host.list_https_files() == ["shop", "blog", "wiki"]
    disabled = (host.sites / "blog.conf").rename(host.folder / "blog.conf")
    assert host.list_https_files() == ["shop", "wiki"]
    disabled.rename(host.sites / "blog.conf")
    assert host.list_https_files() == ["shop", "blog", "wiki"]


def test_plan_predicts_the_certificate_of_a_copy_in_its_own_file(host: ApacheHost) -> None:
    host.write(blog=plain_site("blog.test"))
    assert host.plan("blog.test").newly_covered_names == ["blog.test"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("edit", ["", "# edited\n"])
@pytest.mark.parametrize(("first", "second"), [("alpha", "blog"), ("blog", "alpha")])
def test_undo_in_any_order_keeps_the_default_and_leaves_no_line(
    host: ApacheHost, first: str, second: str, edit: str
) -> None:
    host.write(alpha=plain_site("alpha.test"), blog=plain_site("blog.test"))
    original = host.read()
    records = {name: host.install(f"{name}.test") for name in ("alpha", "blog")}
    host.write(**{name: edit + text for name, text in host.read().items() if name in original})
    host.undo(records[first])
    assert host.list_https_files() == ["ssl", second]
    host.undo(records[second])
    assert host.read() == {name: edit + text for name, text in original.items()}


@pytest.mark.exhaustive
def test_copy_in_the_default_sites_file_is_still_recognized_and_undone(host: ApacheHost) -> None:
    host.write(alpha=plain_site("alpha.test"), blog=plain_site("blog.test"))
    original = host.read()
    host.plan("blog.test")
    files = [f"{host.folder}/agent/blog.test.{suffix}" for suffix in ("pem", "key")]
    lines = [f"SSLCertificateFile {files[0]}", f"SSLCertificateKeyFile {files[1]}", "SSLEngine on"]
    with_copy = f"{original['ssl']}\n{plain_site('blog.test', *lines, address='*:443')}"  # as release 0.6.0 wrote it
    host.write(ssl=with_copy)
    path = host.sites / "ssl.conf"
    record = host.install("alpha.test")
    assert not host.plan("blog.test").edits
    host.undo(SavedFiles(before={path: original["ssl"]}, after={path: with_copy}, agent_files=files))
    assert host.list_https_files() == ["ssl", "alpha"]
    host.undo(record)
    assert host.read() == original


def test_wildcard_copy_follows_the_sites_that_it_would_hide(host: ApacheHost) -> None:
    shop = plain_site("shop.a.test", *host.tls_lines("shop.a.test"), address="*:443")
    host.write(all=plain_site("a.test", "ServerAlias *.a.test"), tshop=shop)
    host.install("a.test", "*.a.test")
    assert host.list_https_files() == ["ssl", "tshop", "a"]


@pytest.mark.exhaustive
@pytest.mark.parametrize(("port", "last_line"), [("", ""), (":80", "    ServerName wiki.test\n")])
def test_copy_keeps_the_include_that_has_its_names(host: ApacheHost, port: str, last_line: str) -> None:
    snippet = host.folder / "wiki.inc"
    snippet.write_text(f"ServerName wiki.test{port}\n")
    host.write(wiki=f"<VirtualHost *:80>\n    Include {snippet}\n</VirtualHost>\n")
    host.install("wiki.test")
    assert "\n    SSLEngine on\n    SSLCertificateFile " in host.read()["wiki"]
    assert host.read()["wiki"].endswith(f".key\n    Include {snippet}\n{last_line}</VirtualHost>\n")
    assert host.list_https_files() == ["ssl", "wiki"]


def test_copy_gets_the_variables_of_its_source(host: ApacheHost) -> None:
    sites = [f"Define dir {name}\n{plain_site(f'{name}.test', 'DocumentRoot /${dir}')}" for name in ("a", "b")]
    host.write(web="".join(sites))
    host.install("b.test")
    host.install("a.test")
    assert host.read()["web"].split("Define dir b")[0].count("ServerName a.test") == 2


@pytest.mark.exhaustive
@pytest.mark.parametrize("obstacle", ["variable", "fixed include"])
def test_site_is_refused_if_its_copy_cannot_follow_the_default_site(host: ApacheHost, obstacle: str) -> None:
    host.write(blog="Define dir blog\n" + plain_site("blog.test", "DocumentRoot /${dir}"))
    if obstacle == "variable":
        host.write(ssl=host.read()["ssl"] + "Define dir other\n")
    else:
        includes = [f"IncludeOptional {host.sites}/{name}.conf\n" for name in ("blog", "ssl", "zblog")]
        host.config.write_text(re.sub("IncludeOptional .*", "".join(includes), host.config.read_text()))
    with pytest.raises(WebServerRefused, match=r"\${dir} has another value|renaming that file"):
        host.plan("blog.test")
    (host.sites / "blog.conf").rename(host.sites / "zblog.conf")
    host.install("blog.test")
    assert host.list_https_files() == ["ssl", "zblog"]


def test_site_is_refused_if_a_wildcard_in_an_earlier_file_would_hide_it(host: ApacheHost) -> None:
    wildcard = plain_site("a.test", "ServerAlias *.a.test", *host.tls_lines("a.test"), address="*:443")
    host.write(all=wildcard, blog=plain_site("blog.a.test"))
    with pytest.raises(WebServerRefused, match=r"all\.conf would hide"):
        host.plan("blog.a.test")


@pytest.mark.exhaustive
def test_default_site_with_the_agents_certificate_stays_the_default(host: ApacheHost) -> None:
    (host.sites / "ssl.conf").unlink()
    host.write(**{name: plain_site(f"{name}.test") for name in ("alpha", "blog", "wiki")})
    original = host.read()
    records = [host.install(f"{name}.test") for name in ("wiki", "blog", "alpha")]
    assert host.list_https_files()[0] == "wiki"
    host.undo(records[0])
    assert set(host.list_https_files()) == {"alpha", "blog"}
    host.undo(records[1])
    host.undo(records[2])
    assert host.read() == original


def test_site_is_refused_until_the_wildcard_that_would_hide_it_leaves_the_default_site(host: ApacheHost) -> None:
    tls_lines = host.tls_lines("a.test")
    blog = plain_site("blog.a.test")
    host.write(all=plain_site("a.test", "ServerAlias *.a.test", *tls_lines, address="*:443") + blog)
    with pytest.raises(WebServerRefused, match="would replace the default site"):
        host.plan("blog.a.test")
    default = plain_site("a.test", *tls_lines, address="*:443")
    host.write(all=default + plain_site("any.a.test", "ServerAlias *.a.test", *tls_lines, address="*:443") + blog)
    host.install("blog.a.test")
    assert host.read()["all"].startswith(default)

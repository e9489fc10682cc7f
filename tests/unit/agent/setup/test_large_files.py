"""A plan needs little memory beside a large file, and for a site that has a long list."""

import re
import tracemalloc
from pathlib import Path

import pytest

from acme_manager.agent.setup.challenges import routes
from acme_manager.agent.setup.challenges.routes import are_routes_in_place, plan_routes
from acme_manager.agent.setup.web_servers import apache, change, haproxy, nginx
from acme_manager.agent.setup.web_servers.apache_copies import COPY_LABEL
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from acme_manager.agent.web_config import long_lists
from tests.unit.agent.setup.nginx_site import use_nginx_site

pytestmark = pytest.mark.exhaustive


def measure_peak_bytes(function):
    tracemalloc.start()
    try:
        result = function()
        return result, tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def test_route_is_planned_beside_a_large_table(tmp_path, monkeypatch):
    table = "".join(f"10.{number}.0/24 1;\n" for number in range(10_000))
    config = tmp_path / "nginx.conf"
    config.write_text(f"http {{\ngeo $blocked {{\n{table}}}\nserver {{\nserver_name a.test;\n}}\n}}\n")
    monkeypatch.setattr(nginx, "_locate_configuration", lambda: (tmp_path, config))
    monkeypatch.setattr(long_lists, "MAX_SEPARATE_RULES", 10)
    is_in_place, peak_bytes = measure_peak_bytes(lambda: are_routes_in_place(nginx.WEB_SERVER, ["a.test"]))
    assert not is_in_place
    assert peak_bytes < 6 * len(table)


def test_diff_of_a_large_file_has_only_the_change():
    before = "".join(f"deny {number};\n" for number in range(200_000))
    edit = ConfigFileEdit(path=Path("a.conf"), before=before, after=before.replace(" 70000;\n", " 70000;\nnew;\n"))
    diff, peak_bytes = measure_peak_bytes(lambda: edit.diff)
    assert diff == " deny 70000;\n+new;\n deny 70001;"
    assert peak_bytes < 3 * len(before)


def test_diff_counts_the_lines_of_a_huge_addition(monkeypatch):
    monkeypatch.setattr(change, "_MAX_SHOWN_GROWTH_CHARACTERS", 100)
    edit = ConfigFileEdit(path=Path("a.conf"), before="old\n", after="old\n" + "new\n" * 50)
    assert edit.diff == "(50 new lines, which are too many to show)"


@pytest.mark.parametrize("newline", ["\n", "\r\n"])
@pytest.mark.parametrize(
    ("server", "layout", "rule", "max_copies"),
    [
        (
            nginx.WEB_SERVER,
            "server {\n listen 80;\n server_name a.test;\nRULES location /app {\nRULES }\n}\n",
            " deny {};  # why\n",
            5,
        ),
        (
            apache.WEB_SERVER,
            "<VirtualHost *:80>\nRULES ServerName a.test\n <Location /app>\nRULES </Location>\n</VirtualHost>\n",
            " Require not host {}\n # why\n",
            8,
        ),
    ],
    ids=["nginx", "apache"],
)
def test_site_with_long_lists_gets_the_usual_edit(tmp_path, monkeypatch, server, layout, rule, max_copies, newline):
    site = tmp_path / "site"
    use_nginx_site(monkeypatch, site)
    (tmp_path / "apache2.conf").write_text(f"Listen 80\nListen 443\nInclude {site}\n")
    monkeypatch.setattr(apache, "_RED_HAT_SERVER_ROOT", tmp_path)
    monkeypatch.setattr(apache, "list_modules_to_enable", lambda _: [])
    monkeypatch.setattr(long_lists, "MAX_SEPARATE_RULES", 10)
    new = NewCertificate(names=["a.test"], paths=["/new.pem", "/new.key"], redirects_to_https=True)

    def plan(rule_count):
        rules = "".join(rule.format(f"{number:01000}") for number in range(rule_count)).replace("\n", newline)
        site.write_bytes(layout.replace("\n", newline).replace("RULES", rules).encode())
        planned, peak_bytes = measure_peak_bytes(lambda: server.plan_change(new))
        text = planned.edits[0].after.replace(rules, "RULES")
        return re.sub(f"{COPY_LABEL}.*", "", text), peak_bytes

    usual_text, _ = plan(1)
    text, peak_bytes = plan(500)
    assert text == usual_text
    assert "/new.pem" in text
    assert peak_bytes < max_copies * site.stat().st_size


def test_haproxy_route_has_the_usual_place_among_long_lists(tmp_path, monkeypatch):
    layout = "frontend web\n mode http\n bind :80\nRULES http-request deny if bad\nRULES use_backend app if bad\nRULES"
    config = tmp_path / "haproxy.cfg"
    monkeypatch.setattr(haproxy, "CONFIG", config)
    monkeypatch.setattr(routes, "require_main_file_in_use", lambda _: None)
    monkeypatch.setattr(long_lists, "MAX_SEPARATE_RULES", 10)

    def plan(rule_count):
        rules = "".join(f" acl bad src 10.0.0.{number}\n" for number in range(rule_count))
        config.write_text(layout.replace("RULES", rules))
        (edit,) = plan_routes(haproxy.WEB_SERVER, add=["a.test"]).edits
        return edit.after.replace(rules, "RULES")

    assert plan(50) == plan(1)

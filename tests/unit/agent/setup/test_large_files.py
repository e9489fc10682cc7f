"""A plan needs little memory beside a large file."""

import tracemalloc
from pathlib import Path

import pytest

from acme_manager.agent.setup.challenges.routes import are_routes_in_place
from acme_manager.agent.setup.web_servers import nginx
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit
from acme_manager.agent.web_config import long_lists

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

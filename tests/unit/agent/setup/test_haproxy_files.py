"""HAProxy's configuration consists of all files and folders that its service passes with -f."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from acme_manager.agent.setup.challenges import haproxy as haproxy_route
from acme_manager.agent.setup.challenges.files import FilesWithoutMarkedLines
from acme_manager.agent.setup.challenges.model import RouteRequest
from acme_manager.agent.setup.challenges.routes import are_routes_in_place
from acme_manager.agent.setup.web_servers import haproxy
from acme_manager.agent.setup.web_servers.change import WebServerRefused, build_file_edits
from acme_manager.agent.web_config import haproxy_service
from acme_manager.agent.web_config.haproxy_service import find_service_config_paths
from tests.unit.agent.setup.web_server_changes import accepts, applied, pem, plan

DEFAULTS = "defaults\n  mode http\n  timeout connect 5s\n  timeout client 5s\n  timeout server 5s\n"
FRONTEND = "frontend web\n  bind *:80\n  default_backend app\n"
BACKEND = "backend app\n  server app 127.0.0.1:1\n"
RED_HAT_UNIT = """\
[Service]
EnvironmentFile=-{folder}/sysconfig
Environment="CONFIG={folder}/haproxy.cfg" "PIDFILE=/run/haproxy.pid" "CFGDIR={folder}/conf.d"
ExecStart=/usr/sbin/haproxy -Ws -f $CONFIG -f $CFGDIR -p $PIDFILE $OPTIONS
"""


@pytest.fixture
def main_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "conf.d").mkdir()
    (tmp_path / "haproxy.service").write_text(RED_HAT_UNIT.format(folder=tmp_path))
    monkeypatch.setattr(haproxy_service, "_UNIT_FOLDERS", [tmp_path])
    monkeypatch.setattr(haproxy_service, "_PID_FILE", tmp_path / "pid")
    monkeypatch.setattr(haproxy, "CONFIG", tmp_path / "haproxy.cfg")
    return tmp_path / "haproxy.cfg"


@pytest.mark.exhaustive
@pytest.mark.parametrize(("main", "added"), [(FRONTEND, BACKEND), (BACKEND, FRONTEND)])
def test_frontend_gets_the_route_and_certificates_in_its_own_file(main_file: Path, main: str, added: str) -> None:
    folder = main_file.parent
    added_file = folder / "conf.d/web.cfg"
    main_file.write_text(DEFAULTS + main)
    added_file.write_text(added)
    (folder / "conf.d/web.cfg.rpmsave").write_text(FRONTEND)
    frontend_file = main_file if main == FRONTEND else added_file
    files = FilesWithoutMarkedLines(haproxy.WEB_SERVER)
    placement = haproxy_route.place_route(files, RouteRequest(add=["a.test"], needs_relay=True))
    (route,) = build_file_edits(files, placement.replacements)
    assert route.path == frontend_file
    route.path.write_text(route.after)
    assert haproxy_route.has_route(FilesWithoutMarkedLines(haproxy.WEB_SERVER))
    for name in ("a.test", "b.test"):
        certificate = str(pem(folder, name)[0])
        applied(plan(haproxy, [name], [certificate]))
        assert certificate in frontend_file.read_text()
        accepts(*haproxy.WEB_SERVER.build_test_command())


@pytest.mark.parametrize("indentation", ["\t", "  "])
def test_route_is_indented_like_its_frontend(main_file: Path, indentation: str) -> None:
    main_file.write_text((DEFAULTS + FRONTEND + BACKEND).replace("  ", indentation))
    files = FilesWithoutMarkedLines(haproxy.WEB_SERVER)
    placement = haproxy_route.place_route(files, RouteRequest(add=["a.test"], needs_relay=True))
    (route,) = build_file_edits(files, placement.replacements)
    assert {line.removesuffix(line.lstrip()) for line in route.after.splitlines()} == {"", indentation}

    main_file.write_text(route.after.replace(f"\n{indentation}http-request", "\n    http-request"))
    assert are_routes_in_place(haproxy.WEB_SERVER, ["a.test"])


@pytest.mark.exhaustive
@pytest.mark.parametrize("option", ["", "strict-sni"])
def test_full_bind_line_is_refused_until_it_has_a_certificate_list(main_file: Path, option: str) -> None:
    folder = main_file.parent
    files = [str(pem(folder, f"site{number}.test")[0]) for number in range(33)]
    options = " ".join(f"crt {file}" for file in files[:29])
    main_file.write_text(f"{DEFAULTS}frontend web\n  bind *:443 {option} ssl {options}\n")
    applied(plan(haproxy, ["site29.test"], [files[29]]))
    accepts(*haproxy.WEB_SERVER.build_test_command())
    list_file = folder / "certificates-1.crt-list"
    with pytest.raises(WebServerRefused, match=f"limit of 64 words.*last two.*`crt-list {list_file}`"):
        plan(haproxy, ["site30.test"], [files[30]])

    list_file.write_text(f"{files[28]}\n{files[29]}\n")
    main_file.write_text(main_file.read_text().replace(f"crt {files[28]} crt {files[29]}", f"crt-list {list_file}"))
    for number in range(30, 33):
        applied(plan(haproxy, [f"site{number}.test"], [files[number]]))
    assert list_file.read_text().splitlines() == [files[28], files[29], files[31], files[32]]
    assert not plan(haproxy, ["site32.test"], [files[32]]).edits
    accepts(*haproxy.WEB_SERVER.build_test_command())


def test_unit_has_the_options_of_its_environment_file_and_drop_ins(main_file: Path) -> None:
    folder = main_file.parent
    (folder / "sysconfig").write_text('# OPTIONS="-f /unused"\nOPTIONS="-f /extra.cfg"\n')
    assert find_service_config_paths(main_file) == [main_file, folder / "conf.d", Path("/extra.cfg")]
    (folder / "haproxy.service.d").mkdir()
    drop_in = folder / "haproxy.service.d/local.conf"
    drop_in.write_text(f"[Service]\nExecStart=\nExecStart=/usr/sbin/haproxy \\\n -f {folder}\n")
    assert find_service_config_paths(main_file) == [folder]
    drop_in.write_text("[Service]\nEnvironment=CONFIG=/other.cfg\n")
    assert find_service_config_paths(main_file) == [main_file]


def test_running_service_takes_precedence_over_its_unit(main_file: Path) -> None:
    command = [sys.executable, "-c", "print(flush=True); input()", "-C", "/srv", "-f", str(main_file), "--", "a.cfg"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        process.stdout.readline()
        (main_file.parent / "pid").write_text(f"{process.pid}\n")
        paths = find_service_config_paths(main_file)
        process.communicate("\n", timeout=60)
    assert paths == [main_file, Path("/srv/a.cfg")]
    assert find_service_config_paths(main_file) == [main_file, main_file.parent / "conf.d"]


@pytest.mark.parametrize(("added", "stays"), [(f"\n{BACKEND}", True), ("  maxconn 10\n", False)])
def test_backend_of_the_route_keeps_its_place_unless_it_splits_a_section(main_file: Path, added: str, stays: bool):
    main_file.write_text(DEFAULTS + FRONTEND)
    files = FilesWithoutMarkedLines(haproxy.WEB_SERVER)
    placement = haproxy_route.place_route(files, RouteRequest(add=["a.test"], needs_relay=True))
    (route,) = build_file_edits(files, placement.replacements)
    main_file.write_text(route.after + added)
    assert are_routes_in_place(haproxy.WEB_SERVER, ["a.test"]) == stays

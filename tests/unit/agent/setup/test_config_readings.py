"""Plans that share their readings must equal plans that read every file again."""

from __future__ import annotations

import os
import random
from pathlib import Path

import pytest

from acme_manager.agent.setup.challenges.model import BEGIN_MARKER, END_MARKER
from acme_manager.agent.setup.challenges.routes import plan_routes
from acme_manager.agent.setup.web_servers import change, nginx
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit, PlannedConfigFiles
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from acme_manager.agent.setup.web_servers.readings import ConfigReadings
from acme_manager.agent.web_config.files import ConfigFiles
from tests.support.self_signed import write_certificate
from tests.unit.agent.setup.nginx_site import use_nginx_site


def write_sites(folder: Path, names: list[str], chance: random.Random) -> None:
    """Write sites that share three files. Some of the sites have their certificate in an included file."""
    (folder / "sites").mkdir()
    for name in names:
        lines = f"listen 80; server_name {name};"
        if chance.random() < 0.5:
            file = folder / f"{name}.pem"
            write_certificate(file, "ECDSA", [name])
            (folder / name).write_text(f"ssl_certificate {file};\nssl_certificate_key {file};\n")
            lines += f" listen 443 ssl; include {name};"
        with (folder / "sites" / str(chance.randrange(3))).open("a") as sites:
            sites.write(f"server {{\n    {lines}\n}}\n")


@pytest.mark.exhaustive
@pytest.mark.parametrize("has_marked_lines", [False, True])
@pytest.mark.parametrize("seed", range(3))
def test_shared_readings_change_no_plan(tmp_path, monkeypatch, seed, has_marked_lines):
    chance = random.Random(seed)
    names = [f"site{number}.test" for number in range(6)]
    write_sites(tmp_path, names, chance)
    if has_marked_lines:
        for file in (tmp_path / "sites").iterdir():
            file.write_text(file.read_text().replace("{\n", f"{{\n{BEGIN_MARKER}\n{END_MARKER}\n", 1))
    use_nginx_site(monkeypatch, tmp_path / "sites")
    (tmp_path / "nginx.conf").write_text("http { include sites/*; }")
    readings = ConfigReadings()
    certificates = list[NewCertificate]()
    edits = list[ConfigFileEdit]()
    for name in chance.choices(names, k=6):
        paths = [f"/agent/{name}.pem", f"/agent/{name}.key"]
        new = NewCertificate(names=[name], paths=paths, redirects_to_https=True, earlier=list(certificates))
        route = plan_routes(nginx.WEB_SERVER, add=[name], earlier_edits=edits, readings=readings)
        assert route.edits
        assert route == plan_routes(nginx.WEB_SERVER, add=[name], earlier_edits=edits)
        planned = nginx.WEB_SERVER.plan_change(new, edits, readings)
        assert planned == nginx.WEB_SERVER.plan_change(new, edits)
        if chance.random() < 0.7:  # otherwise, the plan is refused, and the next plan must not see its edits
            certificates.append(new)
            edits += planned.edits
    assert edits


def change_some_file(folder: Path, chance: random.Random) -> None:
    """Add, replace, delete or link a site or an included file."""
    file = folder / chance.choice(["sites", "snippets"]) / str(chance.randrange(3))
    name = f"site{chance.randrange(10)}.test"
    text = f"server_name {name};"
    if file.parent.name == "sites":
        text = f"server {{ listen 80; {text} include snippets/{chance.randrange(3)}*; }}"
    action = chance.choice(["write", "write", "link", "delete"])
    if action == "write":
        file.write_text(text)
    else:
        file.unlink(missing_ok=True)
    if action == "link":
        target = folder / f"{chance.random()}.conf"
        target.write_text(text)
        file.symlink_to(target)
    for changed in filter(Path.exists, (file, file.parent)):
        os.utime(changed, (0, chance.randrange(1 << 30)))  # the clock may not tick between two changes


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.exhaustive
def test_later_observation_sees_each_change_and_checks_each_loaded_file(tmp_path, monkeypatch, seed):
    chance = random.Random(seed)
    (tmp_path / "sites").mkdir()
    (tmp_path / "snippets").mkdir()
    use_nginx_site(monkeypatch, tmp_path / "sites")
    (tmp_path / "nginx.conf").write_text("http { include sites/*; }")
    checked_paths = set()
    monkeypatch.setattr(change, "require_writable_only_by_root", lambda _, paths: checked_paths.update(paths))
    server = nginx.WEB_SERVER
    observed = []
    for _ in range(30):
        if chance.random() < 0.7:
            change_some_file(tmp_path, chance)
        fresh = ConfigFiles()
        expected = server.read_sites(fresh)
        assert server.read_sites(PlannedConfigFiles(readings=server.resume_readings())) == expected
        checked_paths.clear()
        readings = server.require_safe_to_run(())
        assert checked_paths.issuperset(fresh.accessed_paths)
        assert server.read_sites(PlannedConfigFiles(readings=readings)) == expected
        observed.append(readings)
    assert 1 < len(set(observed)) < len(observed)


def test_later_observation_has_its_own_facts_about_the_host(tmp_path, monkeypatch):
    use_nginx_site(monkeypatch, tmp_path / "*.site")
    monkeypatch.setattr(change, "require_writable_only_by_root", lambda *_: None)
    readings = nginx.WEB_SERVER.require_safe_to_run(())
    assert readings.observe_once("is stopped", lambda: False) is False
    assert nginx.WEB_SERVER.resume_readings() is readings
    assert not readings.is_safe_to_run
    assert readings.observe_once("is stopped", lambda: True) is True

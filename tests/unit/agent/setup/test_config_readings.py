"""Plans that share their readings must equal plans that read every file again."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from acme_manager.agent.setup.challenges.model import BEGIN_MARKER, END_MARKER
from acme_manager.agent.setup.challenges.routes import plan_routes
from acme_manager.agent.setup.web_servers import nginx
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from acme_manager.agent.setup.web_servers.readings import ConfigReadings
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
        change = nginx.WEB_SERVER.plan_change(new, edits, readings)
        assert change == nginx.WEB_SERVER.plan_change(new, edits)
        if chance.random() < 0.7:  # otherwise, the plan is refused, and the next plan must not see its edits
            certificates.append(new)
            edits += change.edits
    assert edits

"""Who reads the files of the agent, or of another ACME client."""

from __future__ import annotations

import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.inventory import sites, survey
from acme_manager.agent.setup.inventory.readers import FileReaders
from acme_manager.agent.setup.inventory.survey import HostSurvey
from acme_manager.agent.setup.web_servers import nginx
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit
from tests.unit.agent.certbot_files import CA, leaf, write
from tests.unit.agent.setup.nginx_site import use_nginx_site

SITES = "etc/nginx/sites"
SITE = "server { listen 443 ssl; server_name a.test;\nssl_certificate FILE; }"


class Host:
    """A host with nginx, and one certificate of the agent or of certbot.

    In texts, FILE is the certificate, COLLECTION is the folder above the certificate's folder, and ROOT is the root.
    """

    def __init__(self, root: Path, owner: str) -> None:
        self.root = root
        self.owner = owner
        self.places = AgentInstallation(root)
        self.collection = self.places.get_certificate_dir() if owner == "agent" else root / "etc/letsencrypt/live"
        self.file = self.collection / "a.test/fullchain.pem"
        write(self.file.parent, {self.file.name: leaf(names=("a.test",)) + CA})
        os.utime(self.file, (1, 1))
        write(root, {"etc/ssl/copy.pem": self.file.read_text(), "etc/ssl/other.pem": leaf(names=("b.test",))})
        (root / "etc/ssl/link.pem").symlink_to(self.file)
        if owner == "certbot":
            write(root, {"etc/letsencrypt/renewal/a.test.conf": "[renewalparams]\n"})

    def expand(self, text: str) -> str:
        text = text.replace("FILE", str(self.file)).replace("COLLECTION", str(self.collection))
        return text.replace("ROOT", str(self.root))

    def write(self, files: dict[str, str]) -> None:
        write(self.root, {name: self.expand(text) for name, text in files.items()})

    def find(self, host_survey: HostSurvey, *edits: ConfigFileEdit, only_direct: bool = False) -> FileReaders:
        files = [self.file] if self.owner == "agent" else host_survey.client_certificates[0]
        return host_survey.find_readers(files, edits, only_direct=only_direct)

    def list_places(self, result: FileReaders) -> list[str]:
        return [line.partition(": ")[0].removeprefix(f"{self.root}/") for line in result.readers]


@pytest.fixture(name="host", params=["agent", "certbot"])
def fixture_host(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    write(tmp_path, {SITES: ""})
    use_nginx_site(monkeypatch, tmp_path / SITES)
    monkeypatch.setattr(survey, "detect_web_servers", lambda: {"nginx": nginx.WEB_SERVER})
    monkeypatch.setattr(sites, "list_running_config_files", lambda _: [])
    return Host(tmp_path, request.param)


only_agent = pytest.mark.parametrize("host", ["agent"], indirect=True)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("files", "direct", "indirect"),
    [
        pytest.param({"etc/app.conf": "\ncert FILE"}, ["etc/app.conf:2"], [], id="path"),
        pytest.param({"etc/app.conf": "cert ROOT/etc/ssl/link.pem"}, ["etc/app.conf:1"], [], id="link"),
        pytest.param({SITES: SITE}, [f"{SITES}:2"], [], id="site"),
        pytest.param(
            {SITES: "include ROOT/home/a;", "home/a": "proxy_ssl_certificate FILE;"}, ["home/a:1"], [], id="include"
        ),
        pytest.param({"etc/app.conf": "cert ROOT/etc/ssl/copy.pem"}, [], ["etc/app.conf:1"], id="copy"),
        pytest.param({"etc/app.conf": "certs COLLECTION/*/*.pem"}, [], ["etc/app.conf:1"], id="pattern"),
        pytest.param({"etc/app.conf": "cert COLLECTION/$name/cert.pem"}, [], ["etc/app.conf:1"], id="variable"),
        pytest.param({"srv/app/compose.yml": "- COLLECTION:/tls"}, [], ["srv/app/compose.yml:1"], id="mount"),
        pytest.param({"etc/app.conf": "cert ROOT/etc/ssl/other.pem"}, [], [], id="other certificate"),
        pytest.param({"etc/app.conf": "cert COLLECTION/a.test-0001/fullchain.pem"}, [], [], id="similar name"),
        pytest.param({"etc/app.conf": "certs COLLECTION/b*/*.pem"}, [], [], id="other pattern"),
        pytest.param({"etc/app.conf": "# cert FILE", "etc/app.conf.bak": "cert FILE"}, [], [], id="comment and backup"),
        pytest.param({"etc/nginx/unused": SITE}, [], [], id="not loaded"),
    ],
)
def test_one_rule_finds_the_readers_of_both_kinds_of_files(
    host: Host, files: dict[str, str], direct: list[str], indirect: list[str]
) -> None:
    host.write(files)
    host_survey = HostSurvey(host.places)
    assert host.list_places(host.find(host_survey)) == [*direct, *indirect]
    assert host.list_places(host.find(host_survey, only_direct=True)) == direct


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("before", "after", "places"),
    [
        pytest.param(SITE, "", [], id="removed site"),
        pytest.param(f"{SITE}\nproxy_ssl_certificate FILE;", "proxy_ssl_certificate FILE;", [f"{SITES}:3"], id="rest"),
        pytest.param("", "include ROOT/home/a;", ["home/a:2"], id="added include"),
        pytest.param("include ROOT/home/a;", "", [], id="removed include"),
    ],
)
def test_planned_edits_count_and_need_no_second_search(
    host: Host, monkeypatch: pytest.MonkeyPatch, before: str, after: str, places: list[str]
) -> None:
    host.write({SITES: before, "home/a": SITE})
    search = Mock(wraps=survey.search_settings)
    monkeypatch.setattr(survey, "search_settings", search)
    host_survey = HostSurvey(host.places)
    edit = ConfigFileEdit(path=host.root / SITES, before=host.expand(before), after=host.expand(after))
    assert host.list_places(host.find(host_survey, edit)) == places
    assert host.find(host_survey).may_be_in_use == bool(before)
    assert search.call_count == 1


def test_incomplete_search_means_still_in_use(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(survey, "search_settings", lambda _: ([], False))
    result = host.find(HostSurvey(host.places))
    assert (result.may_be_in_use, result.readers) == (True, [])


@only_agent
@pytest.mark.parametrize(
    ("asked", "named", "is_read"),
    [
        pytest.param(["tls"], "tls", True, id="folder"),
        pytest.param(["tls"], "tls/store", True, id="file in the folder"),
        pytest.param(["tls", "tls/key"], "tls", True, id="folder with listed files"),
        pytest.param(["tls", "tls/key"], "tls/store", False, id="unlisted file"),
        pytest.param(["tls", "tls/cert.pem"], "etc/ssl/copy.pem", False, id="same certificate as an export"),
    ],
)
def test_readers_of_an_export(host: Host, asked: list[str], named: str, *, is_read: bool) -> None:
    host.write({"tls/cert.pem": host.file.read_text(), "etc/app.conf": f"tls ROOT/{named}"})
    os.utime(host.root / "tls/cert.pem", (1, 1))
    assert HostSurvey(host.places).find_readers([host.root / name for name in asked]).may_be_in_use == is_read


@only_agent
def test_source_of_an_import_and_another_file_of_the_agent_are_no_copies(host: Host) -> None:
    os.utime(host.file, (1, (host.root / "etc/ssl/copy.pem").stat().st_ctime + 60))
    host.write({"etc/app.conf": "cert ROOT/etc/ssl/copy.pem"})
    assert not host.find(HostSurvey(host.places)).may_be_in_use
    os.utime(host.file, (1, 1))
    write(host.collection, {"renamed.pem": host.file.read_text()})
    host.write({"etc/app.conf": "cert COLLECTION/renamed.pem"})
    assert not host.find(HostSurvey(host.places)).may_be_in_use

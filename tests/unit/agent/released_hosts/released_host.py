"""A recorded host, and what its administrator can observe."""

from __future__ import annotations

import copy
import json
import re
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path

import pytest
import yaml

from tests.unit.agent.released_hosts.host import Host
from tests.unit.agent.released_hosts.node_server import NodeServer, open_node_server
from tests.unit.agent.released_hosts.recording import ROOT_PLACEHOLDER, Files, load_hosts, read_files, write_files
from tests.unit.agent.released_hosts.server import Document, FakeServer

AGENT_UNIT = "acme-manager-client"
RELAY_UNIT = "acme-manager-client-relay.socket"
PUBLIC_RELAY_UNIT = "acme-manager-client-relay-public.socket"
_FOREIGN_FOLDERS = ("etc/nginx/", "etc/apache2/", "etc/acme-manager-apache/", "etc/letsencrypt/", "etc/cron.d/")
_CERTIFICATE_LINE = re.compile(r"(?:ssl_certificate|SSLCertificateFile) ([^\s;]+)")
_NAME_LINE = re.compile(r"(?:server_name|ServerName) ([^\s;]+)")
_REDIRECT_INCLUDE = re.compile(r"(?:include|IncludeOptional) (\S+/redirect-to-https\*\.conf)")
_REDIRECT_STATUS = re.compile(r"(?:return |R=)(\d+)")
_ROUTE_INCLUDE = re.compile(r"(?:include|IncludeOptional) (\S+/challenge-route\*\.conf)")
_RELAY_ADDRESS = "127.0.0.1:402"


class ReleasedHost(Host):
    """The host of a recording. Each site has one name, and each file has one site."""

    def __init__(
        self, recording: Document, root: Path, server: FakeServer | NodeServer, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        self._recording = recording
        write_files(root, recording["files"])
        super().__init__(root, server, monkeypatch)
        assert not self.unused_fakes, "without these fakes, a command could read or change the test machine"

    def list_entries(self) -> set[str]:
        """Return the names of the certificates in the agent's configuration."""
        file = self.root / "etc/acme-manager/client-config.yml"
        entries = yaml.safe_load(file.read_text()).get("certificate") if file.exists() else None
        return {entry["install"].removeprefix("le/") for entry in entries or ()}

    def list_reload_commands(self) -> dict[str, str]:
        """Return the reload command of each service in `service list`."""
        return {row["name"]: row["reload_command"] for row in json.loads(self.run("service list --json"))}

    def list_enabled_units(self) -> set[str]:
        return {file.name for file in (self.root / "run/enabled").iterdir()}

    def list_stopped_renewals(self) -> set[str]:
        files = self.root.glob("etc/letsencrypt/renewal/*.conf")
        return {file.stem for file in files if "autorenew = False" in file.read_text()}

    def list_switched_sites(self) -> set[str]:
        """Return the sites whose file has the server's current certificate."""
        return {
            name
            for name, text in self._read_sites().items()
            if any(self.has_current_certificate(Path(file), name) for file in _CERTIFICATE_LINE.findall(text))
        }

    def has_current_certificate(self, file: Path, name: str) -> bool:
        certificate = self.server.find_certificate(name)
        return certificate is not None and file.read_text().startswith(certificate)

    def list_sites_with_old_route(self) -> set[str]:
        """Return the sites with a route of 0.5.0, which lists names."""
        return {name for name, text in self._read_sites().items() if _RELAY_ADDRESS in text}

    def list_routed_sites(self) -> set[str]:
        """Return the sites that pass their challenges to the relay, with either kind of route."""
        routed = self.list_sites_with_old_route()
        for name, text in self._read_sites().items():
            if _RELAY_ADDRESS in self._read_included_files(_ROUTE_INCLUDE, text):
                routed.add(name)
        return routed

    def list_redirected_sites(self) -> set[str]:
        """Return the sites that include a file of the agent that redirects their name to HTTPS."""
        return {
            name
            for name, text in self._read_sites().items()
            if f"({name.replace('.', '[.]')})" in self._read_included_files(_REDIRECT_INCLUDE, text)
        }

    def list_redirect_statuses(self, name: str) -> list[str]:
        """Return the status codes in the agent's redirect of a site."""
        return _REDIRECT_STATUS.findall(self._read_included_files(_REDIRECT_INCLUDE, self._read_sites()[name]))

    def read_foreign_files(self) -> dict[str, str]:
        """Return the files of the web server and of certbot."""
        return _select_foreign_files(read_files(self.root))

    def read_original_file(self, name: str) -> str:
        """Return a file's text from before the first setup."""
        return self._recording["original"][name]["text"].replace(ROOT_PLACEHOLDER, str(self.root))

    def expect_original_state(self) -> None:
        """Check that the web server and certbot are as before the first setup, and that the agent has retired."""
        files = self.read_foreign_files()
        original = _select_foreign_files(self._recording["original"])
        assert {name: files.get(name) for name in original} == original
        assert not [name for name, text in files.items() if _RELAY_ADDRESS in text]
        assert not list(self.root.glob("etc/acme-manager/client-config.yml"))
        assert not list(self.root.glob("etc/acme-manager/token"))
        assert self.list_enabled_units() == set()
        assert self.server.granted_names == set()

    def _read_included_files(self, include_line: re.Pattern[str], site_text: str) -> str:
        patterns = [self.root / "etc/nginx" / pattern for pattern in include_line.findall(site_text)]
        return "".join(file.read_text() for pattern in patterns for file in pattern.parent.glob(pattern.name))

    def _read_sites(self) -> dict[str, str]:
        """Return the text of each site, by name. Apache's HTTPS block may have its own file."""
        sites = defaultdict[str, str](str)
        for file in sorted(self.root.glob("etc/*/sites-enabled/*")):
            text = file.read_text()
            sites[_NAME_LINE.search(text)[1]] += text
        return sites


@contextmanager
def open_released_host(recording_name: str, root: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ReleasedHost]:
    """Yield the host of a recording, such as `0.5.0/nginx`, with the kind of server that the recording has used."""
    release, name = recording_name.split("/")
    recording = load_hosts(release)[name]
    state = copy.deepcopy(recording["server"])
    opened = open_node_server(monkeypatch, state) if "storage" in state else nullcontext(FakeServer(state))
    with opened as server:
        yield ReleasedHost(recording, root, server, monkeypatch)


def _select_foreign_files(files: Files) -> dict[str, str]:
    return {
        name: file.get("link") or file["text"]
        for name, file in files.items()
        if name.startswith(_FOREIGN_FOLDERS) and "folder" not in file
    }

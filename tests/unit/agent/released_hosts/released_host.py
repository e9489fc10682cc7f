"""A recorded host, and what its administrator can observe."""

from __future__ import annotations

import copy
import json
import re
from pathlib import Path

import pytest
import yaml

from tests.unit.agent.released_hosts.host import Host
from tests.unit.agent.released_hosts.recording import ROOT_PLACEHOLDER, Files, load_hosts, read_files, write_files
from tests.unit.agent.released_hosts.server import FakeServer

AGENT_UNIT = "acme-manager-client"
RELAY_UNIT = "acme-manager-client-relay.socket"
PUBLIC_RELAY_UNIT = "acme-manager-client-relay-public.socket"
_FOREIGN_FOLDERS = ("etc/nginx/", "etc/apache2/", "etc/acme-manager-apache/", "etc/letsencrypt/", "etc/cron.d/")
_CERTIFICATE_LINE = re.compile(r"(?:ssl_certificate|SSLCertificateFile) ([^\s;]+)")
_ROUTE_INCLUDE = re.compile(r"(?:include|IncludeOptional) (\S+/challenge-route\*\.conf)")
_RELAY_ADDRESS = "127.0.0.1:402"


class ReleasedHost(Host):
    """The host of a recording, such as `0.5.0/nginx`. Each site has one name, and a file with that name."""

    def __init__(self, recording_name: str, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        release, name = recording_name.split("/")
        self._recording = load_hosts(release)[name]
        write_files(root, self._recording["files"])
        super().__init__(root, FakeServer(copy.deepcopy(self._recording["server"])), monkeypatch)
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
        certificates = self.server.state["certificates"]
        return name in certificates and file.read_text() == certificates[name]["cert"]

    def list_sites_with_old_route(self) -> set[str]:
        """Return the sites with a route of 0.5.0, which lists names."""
        return {name for name, text in self._read_sites().items() if _RELAY_ADDRESS in text}

    def list_routed_sites(self) -> set[str]:
        """Return the sites that pass their challenges to the relay, with either kind of route."""
        routed = self.list_sites_with_old_route()
        for name, text in self._read_sites().items():
            patterns = [self.root / "etc/nginx" / pattern for pattern in _ROUTE_INCLUDE.findall(text)]
            files = [file for pattern in patterns for file in pattern.parent.glob(pattern.name)]
            if any(_RELAY_ADDRESS in file.read_text() for file in files):
                routed.add(name)
        return routed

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

    def _read_sites(self) -> dict[str, str]:
        return {file.stem: file.read_text() for file in self.root.glob("etc/*/sites-enabled/*")}


def _select_foreign_files(files: Files) -> dict[str, str]:
    return {
        name: file.get("link") or file["text"]
        for name, file in files.items()
        if name.startswith(_FOREIGN_FOLDERS) and "folder" not in file
    }

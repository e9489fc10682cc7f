"""An Apache configuration with one file for each site, as the planner and the real Apache read it."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest

from acme_manager.agent.setup.sites.originals import SavedFiles, derive_originals
from acme_manager.agent.setup.sites.restore import SiteFacts, plan_site_restoration
from acme_manager.agent.setup.web_servers import apache
from acme_manager.agent.setup.web_servers.change import WebServerConfigChange, read_text_losslessly
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from tests.support.program import find_program
from tests.unit.agent.setup.web_server_changes import MODULES, pem


def plain_site(name: str, *lines: str, address: str = "*:80") -> str:
    body = "".join(f"    {line}\n" for line in (f"ServerName {name}", *lines))
    return f"<VirtualHost {address}>\n{body}</VirtualHost>\n"


class ApacheHost:
    """The sites are the files `NAME.conf` in one folder."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.folder = folder
        self.sites = folder / "sites"
        self.sites.mkdir()
        self.config = folder / "apache2.conf"
        names = ("mpm_event", "authz_core", "macro", "ssl")
        modules = "".join(f"LoadModule {name}_module {MODULES.format(name)}\n" for name in names)
        self.config.write_text(
            f"{modules}ServerName host.test\nPidFile {folder}/pid\nErrorLog /dev/null\nListen 80\n"
            f"IncludeOptional {self.sites}/*.conf\n"
        )
        monkeypatch.setattr(apache, "_RED_HAT_SERVER_ROOT", folder)
        monkeypatch.setattr(apache, "run_host_command", lambda command: self.run(*command[1:]))

    def run(self, *arguments: str) -> str:
        command = [str(find_program("apache2")), "-f", str(self.config), *arguments]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def write(self, **texts: str) -> None:
        for name, text in texts.items():
            (self.sites / f"{name}.conf").write_bytes(text.encode())

    def read(self) -> Mapping[str, str]:
        return {path.stem: read_text_losslessly(path) for path in self.sites.iterdir()}

    def tls_lines(self, name: str) -> Sequence[str]:
        """Return the directives of a site that has someone else's certificate."""
        certificate, key = pem(self.folder, name)
        return ["SSLEngine on", f"SSLCertificateFile {certificate}", f"SSLCertificateKeyFile {key}"]

    def list_https_files(self) -> list[str]:
        """Return the files of the sites on port 443, in Apache's order. A copy's own file counts as its site's."""
        report = self.run("-t", "-D", "DUMP_VHOSTS")
        return re.findall(
            r"(?:port 443 namevhost|^\*:443) +\S+ \(\S+/(?:\S+_then_)?(\w+)[\w.]*\.conf:", report, re.MULTILINE
        )

    def plan(self, *names: str, redirects: bool = False) -> WebServerConfigChange:
        agent_folder = self.folder / "agent"
        agent_folder.mkdir(exist_ok=True)
        paths = list(map(str, pem(agent_folder, names[0])))
        new = NewCertificate(names=names, paths=paths, managed_folder=agent_folder, redirects_to_https=redirects)
        return apache.WEB_SERVER.plan_change(new)

    def install(self, *names: str) -> SavedFiles:
        change = self.plan(*names)
        assert not change.left_out
        for edit in change.edits:
            edit.path.write_bytes(edit.after.encode())
        assert not self.plan(*names).edits
        return SavedFiles(
            before={edit.path: edit.before for edit in change.edits},
            after={edit.path: edit.after for edit in change.edits},
            agent_files=[str(self.folder / "agent" / f"{names[0]}.{suffix}") for suffix in ("pem", "key")],
        )

    def undo(self, saved: SavedFiles) -> None:
        texts = {path: read_text_losslessly(path) for path in self.sites.iterdir()}
        facts = SiteFacts(web_server="apache", texts=texts, retired_files=saved.agent_files)
        restoration = plan_site_restoration(facts, [derive_originals("apache", saved)])
        assert not restoration.refusals
        for edit in restoration.edits:
            edit.path.write_bytes(edit.after.encode())
            if not edit.after:
                edit.path.unlink()

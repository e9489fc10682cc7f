"""A file of nginx or Apache, with the comparison of its sites, their edits and the undo."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from acme_manager.agent.setup.sites.originals import SavedFiles, derive_originals
from acme_manager.agent.setup.sites.restore import SiteFacts, plan_site_restoration
from acme_manager.agent.setup.web_servers import apache, nginx
from acme_manager.agent.setup.web_servers.change import WebServerConfigChange, read_text_losslessly
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from acme_manager.agent.site_changes.blocks import list_site_blocks
from acme_manager.agent.site_changes.comparison import compare_sites
from acme_manager.agent.site_changes.model import (
    CertificateFile,
    FileOrigin,
    HostBlocks,
    ManagedCertificate,
    SiteComparison,
    SiteHistory,
    SiteSource,
)
from acme_manager.agent.web_config.files import ConfigFiles
from tests.unit.agent.setup.apache_host import plain_site
from tests.unit.agent.setup.nginx_site import use_nginx_site
from tests.unit.agent.setup.web_server_changes import pem

NAME = "a.test"
ROOT = {"nginx": "root /a;", "apache": "DocumentRoot /a"}
KINDS = pytest.mark.parametrize("kind", ROOT)


class Host:
    """One file with another site as the default, and the blocks of a test. The certificate A has `names`."""

    def __init__(self, kind: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.names = [NAME]
        self.file = folder / "sites.conf"
        self._kind = kind
        self._driver = (nginx if kind == "nginx" else apache).WEB_SERVER
        self._folder = folder
        self._files = {"a": (folder / "a.pem", folder / "a.key"), "other": pem(folder, "other.test")}
        use_nginx_site(monkeypatch, self.file)
        (folder / "apache2.conf").write_text(f"ServerName host.test\nListen 80\nListen 443\nInclude {self.file}\n")
        monkeypatch.setattr(apache, "_RED_HAT_SERVER_ROOT", folder)
        monkeypatch.setattr(apache, "list_modules_to_enable", lambda _names: [])

    def plain(self, names: str, *lines: str, port: int = 80) -> str:
        if self._kind == "nginx":
            lines = (f"listen {port}{'' if port == 80 else ' ssl'};", f"server_name {names};", *lines)
            return "server {\n" + "".join(f"    {line}\n" for line in lines) + "}\n"
        name, *aliases = names.split()
        return plain_site(name, *(f"ServerAlias {alias}" for alias in aliases), *lines, address=f"*:{port}")

    def tls(self, names: str, *lines: str, certificate: str = "a", port: int = 443) -> str:
        file, key = self._files[certificate]
        if self._kind == "nginx":
            return self.plain(names, *lines, f"ssl_certificate {file};", f"ssl_certificate_key {key};", port=port)
        files = [f"SSLCertificateFile {file}", f"SSLCertificateKeyFile {key}"]
        return self.plain(names, *lines, "SSLEngine on", *files, port=port)

    def write(self, *blocks: str, header: str = "") -> str:
        text = header + self.tls("other.test", certificate="other") + "".join(blocks)
        self.file.write_text(text)
        return text

    def describe(self, path: Path, _main_file: Path) -> CertificateFile:
        if path == self._files["a"][0]:
            return CertificateFile(path=path, origin=FileOrigin.MANAGED, names=self.names, identity="A")
        return CertificateFile(path=path, origin=FileOrigin.OWN, names=["other.test"])

    def compare(self, history: SiteHistory | None = None, *, is_fixed: bool = False) -> SiteComparison:
        files = ConfigFiles()
        source = SiteSource(self._kind, "")
        blocks = list_site_blocks(files, source, self._driver.read_sites(files), self)
        certificate = ManagedCertificate(identity="A", uid="1", names=self.names, is_fixed=is_fixed)
        return compare_sites(HostBlocks(blocks=blocks, sources=[source]), [certificate], history or SiteHistory())

    def sync(self, names: Sequence[str], **options: Any) -> WebServerConfigChange:
        """Give the certificate these names, and make the edits that follow from the comparison before that order."""
        aliases = [alias for site in self.compare().sites for alias in site.tls_aliases]
        self.names = list(names)
        paths = list(map(str, self._files["a"]))
        new = NewCertificate(names=names, paths=paths, tls_aliases=aliases, redirects_to_https=True, **options)
        change = self._driver.plan_change(new)
        for edit in change.edits:
            edit.path.parent.mkdir(parents=True, exist_ok=True)
            edit.path.write_bytes(edit.after.encode())
        return change

    def read_all(self) -> Mapping[Path, str]:
        return {path: read_text_losslessly(path) for path in self._folder.rglob("*.conf")}

    def undo(self, change: WebServerConfigChange) -> Mapping[Path, str]:
        before = {edit.path: edit.before for edit in change.edits}
        saved = SavedFiles(before=before, after={edit.path: edit.after for edit in change.edits})
        facts = SiteFacts(web_server=self._kind, texts=self.read_all())
        restoration = plan_site_restoration(facts, [derive_originals(self._kind, saved)])
        assert not restoration.refusals
        return {**facts.texts, **{edit.path: edit.after for edit in restoration.edits}}

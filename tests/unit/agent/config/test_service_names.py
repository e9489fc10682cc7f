"""Each entry and each export is a service, whose name is unique on the host."""

from __future__ import annotations

from pathlib import Path

import pytest

from acme_manager.agent.config.model import AgentConfig, CertificateExport, InstallEntry
from acme_manager.agent.config.services import list_local_services


def build_entry(identity: str, *folders: str, hook: str = "", service: str = "") -> InstallEntry:
    exports = tuple(CertificateExport(folder=Path(folder)) for folder in folders)
    return InstallEntry(install=identity, exports=exports, post_cmd_run=hook, service=service)


@pytest.mark.parametrize(
    ("entries", "names"),
    [
        ([build_entry("www")], ["www"]),
        ([build_entry("www", hook="/usr/bin/acme-manager-client setup -reload=nginx")], ["nginx"]),
        ([build_entry("www", hook="/usr/bin/acme-manager-client setup --reload=nginx")], ["nginx"]),
        ([build_entry("www", "/srv/wiki/tls", hook="systemctl reload caddy.service")], ["caddy", "wiki"]),
        ([build_entry("mail", "/etc/ssl/acme-manager/mail")], ["mail"]),
        ([build_entry("www", service="nginx"), build_entry("shop", service="nginx")], ["nginx@www", "nginx@shop"]),
        ([build_entry("www", "/srv/app", "/opt/app")], ["/srv/app", "/opt/app"]),
    ],
)
def test_services_get_unique_names(entries: list[InstallEntry], names: list[str]) -> None:
    services = list_local_services(AgentConfig(certificates=tuple(entries)))
    assert [service.name for service in services if not service.is_source_only] == names

"""The reader of Apache's configuration, compared with Apache itself."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from acme_manager.agent.web_config.apache import read_apache_sites
from acme_manager.agent.web_config.files import ConfigFiles
from tests.unit.agent.setup.apache_host import ApacheHost
from tests.unit.agent.setup.web_server_changes import pem

MACROS = """\
Define aliases "d1.test d2.test"
Define chosen chosen.test
Define gone gone.test
UnDefine gone
Define DIRECTIVE ServerAlias
<Macro Site $name $names @quoted ${braced} %variable>
    <VirtualHost *:80>
        ServerName $name_suffix.test
        ServerAlias $names www-$name ${braced}x ${%variable} ${aliases} $NAME ${gone}
        ServerAlias @quoted "$names"
        ${DIRECTIVE} last.test
    </VirtualHost>
</Macro>
<Macro Outer $first>
    Use Site $first "x.test y.test" "one name" b chosen
</Macro>
Use Outer shop
<VirtualHost *:80>
    ServerName other.test
    ServerAlias ${aliases}
</VirtualHost>
"""


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ApacheHost:
    return ApacheHost(tmp_path, monkeypatch)


def test_macros_and_variables_give_the_names_that_apache_reports(host: ApacheHost) -> None:
    host.write(site=MACROS)
    report = host.run("-t", "-D", "DUMP_VHOSTS").lower()
    expected = [name or alias for name, alias in re.findall(r"namevhost (\S+)|alias (.*)", report)]
    sites = read_apache_sites(ConfigFiles(), host.config, server_root=host.folder)
    assert "shop_suffix.test" in expected
    assert sorted(name for _, names in sites.plain for name in names) == sorted(expected)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("listen", "addresses", "lines", "has_tls"),
    [
        ("443", "*:443", "{certificate}", True),
        ("8443 https", "*:8443", "{certificate}", True),
        ("127.0.0.1:443", "127.0.0.1:443", "{certificate}", True),
        ("443", "*:443 *:80", "{certificate}", True),
        ("443", "*:80 *:443", "{certificate}", False),
        ("443", "127.0.0.1:443", "{certificate}", False),
        ("443", "*", "{certificate}", False),
        ("443", "*:443", "{certificate}\nSSLEngine off", False),
        ("443", "*:443", "", False),
        ("443 http", "*:443", "{certificate}", False),
        ("8443", "*:8443", "{certificate}", False),
    ],
)
def test_listen_implies_tls_for_a_site_with_a_certificate(
    host: ApacheHost, listen: str, addresses: str, lines: str, has_tls: bool
) -> None:
    """The expected values are those of handshakes with Apache 2.4."""
    lines = lines.format(certificate=f"SSLCertificateFile {pem(host.folder, 'a.test')[0]}")
    host.write(site=f"Listen {listen}\n<VirtualHost {addresses}>\nServerName a.test\n{lines}\n</VirtualHost>\n")
    assert bool(read_apache_sites(ConfigFiles(), host.config, server_root=host.folder).tls) is has_tls

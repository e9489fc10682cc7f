"""A name that the install command has left out is reported until a site for that name serves the certificate."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from acme_manager.agent.verification.coverage import select_unserved_names
from acme_manager.agent.verification.evidence import CertificateEvidence
from acme_manager.agent.verification.sites import PortSites
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.haproxy import read_haproxy_sites
from acme_manager.agent.web_config.nginx import read_nginx_sites

NAME = "shop.a.test"


def is_cleared(sites, *, was_misrouted: bool) -> bool:
    port = PortSites(sites=sites, names={name for site in sites for name in site.names})
    names = frozenset({NAME})
    evidence = CertificateEvidence(left_out_names=names, misrouted_names=names if was_misrouted else frozenset())
    observation = SimpleNamespace(name=NAME, is_current=True, site_match=port.match_site(NAME))
    return not select_unserved_names(evidence, SimpleNamespace(names=names), [observation])


@pytest.mark.parametrize(
    ("server_names", "was_misrouted", "expected"),
    [
        (["www.a.test", NAME], True, True),
        (["www.a.test", "*.a.test"], False, True),
        (["www.a.test", "*.a.test"], True, False),
        (["www.a.test", "*.b.test"], False, False),
        (["www.a.test", "_"], False, False),
        (["_"], False, True),
        (["_"], True, False),
        (["_; return 444"], False, False),
    ],
)
def test_only_a_site_for_the_name_clears_the_name(tmp_path: Path, server_names, was_misrouted, expected) -> None:
    config = tmp_path / "nginx.conf"
    servers = "".join(f"server {{ listen 443 ssl; server_name {name}; }}" for name in server_names)
    config.write_text(f"http {{ {servers} }}")
    assert is_cleared(read_nginx_sites(ConfigFiles(), config).tls, was_misrouted=was_misrouted) == expected


@pytest.mark.parametrize("routed_name", [NAME, "www.a.test"])
def test_misrouted_name_needs_a_rule_in_haproxy(tmp_path: Path, routed_name: str) -> None:
    config = tmp_path / "haproxy.cfg"
    config.write_text(f"frontend web\n  bind :443 ssl\n  use_backend a if {{ hdr(host) {routed_name} }}\n")
    sites = read_haproxy_sites(ConfigFiles(), [config])
    assert is_cleared(sites, was_misrouted=False)
    assert is_cleared(sites, was_misrouted=True) == (routed_name == NAME)

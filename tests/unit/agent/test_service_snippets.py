"""With a snippet's settings, the agent writes the files that the snippet tells the web server to read."""

from __future__ import annotations

import os
import stat

import pytest

from acme_manager.domain.hosts.service_snippets import (
    APACHE,
    CADDY,
    HAPROXY,
    NGINX,
    WebServerSnippet,
    list_certificate_file_paths,
)
from tests.unit.agent.harness import Host, host

pytestmark = pytest.mark.exhaustive

__all__ = ["host"]


@pytest.mark.parametrize("naming", [{}, {"name": "web"}], ids=["unnamed", "named"])
@pytest.mark.parametrize("snippet", [NGINX, APACHE, HAPROXY, CADDY], ids=lambda snippet: snippet.name)
async def test_snippet_names_the_chain_and_key_that_the_agent_writes(
    host: Host, snippet: WebServerSnippet, naming: dict[str, str]
) -> None:
    entry = {"issuer": "ca", "domain": "a.example.com", **naming, **snippet.more}
    if "owner" in entry:
        entry["owner"] = str(os.getuid())  # the service's user may not exist here
    host.configure(entry, **snippet.common)
    assert not (await host.run()).problems

    (stored,) = host.server.stored.values()
    names = list_certificate_file_paths(snippet, entry, folder="")
    assert stored.cert + stored.ca_issuer in host.text(names[0])
    assert "PRIVATE KEY" in host.text(names[-1])
    if "owner" in entry:
        assert host.certificates.stat().st_mode & stat.S_IXOTH, "the service's user must be able to enter the folder"

"""What the host prints about the changes that a migration makes to a certificate."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tests.unit.agent.cli.migrating_host import MigratingHost

REASON = "a TLSA record pins the key"


@pytest.fixture
def host(tmp_path, monkeypatch, capsys):
    host = MigratingHost(tmp_path / "root", monkeypatch, capsys)
    settings = "nginx\nreuse_key = True\npreferred_profile = shortlived"
    host.add_site("a.test", file=host.add_lineage("a.test", authenticator=settings))
    host.server.status = replace(host.server.status, unselected_reasons={"1": REASON})
    return host


def test_dry_run_has_the_reasons_of_the_server(host):
    assert host.migrate("--dry-run") == 0, host.output
    assert f"Not selected by default: {REASON}" in host.output
    assert "would be migrated" not in host.output
    assert "keep that key at renewals: a.test" in host.output


@pytest.mark.exhaustive
@pytest.mark.parametrize("given_names", [(), (("a.test",),)])
def test_overridden_reason_and_settings_that_the_server_has_ignored_are_printed(host, given_names):
    host.server.status = replace(host.server.status, given_names=given_names)
    assert host.migrate() == 0, host.output
    assert f"a.test is selected, although {REASON}" in host.output
    assert "certificate update le/a.test --reuse-key" in host.output
    assert "lacks the old client's profile 'shortlived'" in host.output

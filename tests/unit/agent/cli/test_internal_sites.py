"""Automatic sync publishes the name of an internal site only after a person's decision."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.hosts.migration import MigrationState
from tests.unit.agent.cli.automatic_host import AutomaticHost

pytestmark = pytest.mark.exhaustive

NAME = "payroll.test"


@pytest.fixture(name="host")
def fixture_host(tmp_path, monkeypatch, capsys):
    return AutomaticHost(tmp_path / "root", monkeypatch, capsys)


def add_internal_site(host, file=None):
    host.add_site(NAME, file=file)
    host.sites.write_text(host.sites.read_text().replace(f"{NAME};", f"{NAME};\n  allow 10.0.0.0/8;\n  deny all;"))


@pytest.mark.parametrize("decision", ["confirmation", "sync", "grant"])
def test_internal_site_is_proposed_until_a_person_decides(host, monkeypatch, decision):
    add_internal_site(host)
    host.add_site("public.test")
    assert (host.run(), host.list_ordered_names()) == ({NAME: "waits_for_confirmation"}, ["public.test"])
    assert "denies all public addresses" in host.state.names[NAME].detail
    examine = host._examine

    def examine_with_grant(params):
        examination = examine(params)
        granted = {
            key: replace(item, permitted_internal_names=(NAME,)) for key, item in examination.certificates.items()
        }
        return replace(examination, certificates=granted)

    if decision == "confirmation":
        host.proposals[0].decision = MigrationState.CONFIRMED
    elif decision == "sync":
        host.run_sync("--yes")
    else:
        monkeypatch.setattr(host, "_examine", examine_with_grant)
    assert (host.run(), host.list_ordered_names()) == ({}, [NAME, "public.test"])


def test_internal_site_whose_name_is_published_already_needs_no_confirmation(host):
    now = SystemClock().now()
    add_internal_site(
        host, host.add_lineage(NAME, not_before=now - timedelta(days=89), not_after=now + timedelta(days=1))
    )
    assert (host.run(), host.list_ordered_names()) == ({}, [NAME])

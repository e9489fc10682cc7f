"""The work of a setup command's agent runs does not grow with the certificates that the command leaves alone."""

from __future__ import annotations

from unittest.mock import Mock

import attrs
import pytest

from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.run import inspection
from acme_manager.agent.run.runner import OK
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from acme_manager.agent.state import state_file
from acme_manager.domain.hosts.sync import MAX_SYNCED_CERTIFICATES
from tests.unit.agent.harness import Host, host

pytestmark = pytest.mark.exhaustive

__all__ = ["host"]

DOMAINS = [f"site{number}.example.com" for number in range(8)]
IDENTITIES = [f"ca/{domain}" for domain in DOMAINS]


async def install(host: Host, count: int) -> None:
    """Configure entries for the first certificates, which the server has with their keys."""
    for domain, identity in zip(DOMAINS[:count], IDENTITIES, strict=False):
        if identity not in host.server.stored:
            host.server.add_certificate({"issuer": "ca", "domain": domain})
    host.configure(*({"install": identity} for identity in IDENTITIES[:count]))


async def read_state(host: Host):
    return (await state_file.open_state_file(CommonSection(certificate_dir=host.certificates))).state


async def test_second_run_inspects_only_changed_certificates(host: Host, monkeypatch) -> None:
    await install(host, 3)
    await host.run()
    await install(host, 4)
    first = await attrs.evolve(host.runner(), unconfigured=IDENTITIES[3:4]).plan_and_apply()
    host.server.renew_by_itself(IDENTITIES[0])
    inspect = Mock(wraps=inspection.inspect_certificate_files)
    monkeypatch.setattr(inspection, "inspect_certificate_files", inspect)
    async with attrs.evolve(host.runner(), unchanged=first.unchanged).prepare_run() as prepared:
        assert [call.args[1].identity for call in inspect.call_args_list] == [IDENTITIES[0], IDENTITIES[3]]
    async with host.runner().prepare_run() as thorough:
        assert (prepared.plan_input.disk, prepared.steps) == (thorough.plan_input.disk, thorough.steps)


async def test_report_inspects_only_the_changed_certificates_again(host: Host, monkeypatch) -> None:
    await install(host, 3)
    await host.run()
    await install(host, 4)
    inspect = Mock(wraps=inspection.inspect_certificate_files)
    monkeypatch.setattr(inspection, "inspect_certificate_files", inspect)
    assert (await host.run()).exit_code == OK
    assert [call.args[1].identity for call in inspect.call_args_list] == [*IDENTITIES[:4], IDENTITIES[3]]


@pytest.mark.parametrize("is_killed", [False, True])
async def test_first_installations_share_writes_of_the_state_file(host: Host, monkeypatch, is_killed: bool) -> None:
    monkeypatch.setattr(state_file, "_ENTRIES_PER_DEFERRED_CHANGE", 1)
    await install(host, 6)
    await host.run()
    await install(host, 8)
    with monkeypatch.context() as patch:
        patch.setattr(state_file.AgentStateFile, "write_deferred_changes", Mock(side_effect=EOFError))
        if is_killed:
            with pytest.RaisesGroup(EOFError, allow_unwrapped=True, flatten_subgroups=True):
                await host.run()
            assert host.text(f"{IDENTITIES[-1]}.crt")
            assert (await read_state(host)).certificates.keys() == set(IDENTITIES[:6])
    marker = host.folder / "reloaded"
    entries = [{"install": identity, "post_cmd_run": f"touch {marker}"} for identity in IDENTITIES]
    host.configure(*entries, cmd_enabled=True)
    assert (await host.run()).exit_code == OK
    assert ((await read_state(host)).certificates.keys(), marker.exists()) == (set(IDENTITIES), True)


def test_plan_finds_the_first_file_behind_a_thousand_certificates() -> None:
    planned: list[NewCertificate] = []
    for number in range(MAX_SYNCED_CERTIFICATES):
        planned.append(NewCertificate(names=[f"site{number}.test"], paths=[f"/{number}.pem"], earlier=list(planned)))
    assert planned[-1].read_certificate(planned[0].file).names == ("site0.test",)

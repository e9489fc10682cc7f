"""An agent deletes only the certificates that it requested itself."""

from __future__ import annotations

from typing import Any

import pytest

from acme_manager.agent.host.identity import get_reported_host_name
from acme_manager.agent.run.runner import INCOMPLETE, OK
from acme_manager.agent.server.errors import ServerRejectedRequest, ServerUnavailable
from tests.unit.agent.harness import Host, host

pytestmark = pytest.mark.exhaustive

__all__ = ["host"]

WWW: dict[str, Any] = {"domain": "www.example.com", "issuer": "ca"}
STAYS: dict[str, Any] = {"domain": "stays.example.com", "issuer": "ca"}  # an empty configuration deletes nothing
NAME, STAYING = "ca/www.example.com", "ca/stays.example.com"
RECORD = ".acme-manager-client.json"


def another(host: Host) -> Host:
    """Return a second host with the same server and the same backup."""
    made = Host(folder=host.folder / "another", server=host.server)
    made.vault = host.vault
    made.folder.mkdir()
    return made


async def remove_from_configuration(host: Host, **common: Any) -> None:
    host.configure(STAYS, backup=True, **common)
    assert (await host.run()).exit_code == OK


async def test_a_certificate_shared_through_the_backup_is_deleted_only_by_the_host_that_created_it(host: Host) -> None:
    sharing = another(host)
    for agent_host in (host, sharing, sharing):
        agent_host.configure(WWW, STAYS, backup=True)
        assert (await agent_host.run()).exit_code == OK
    assert sharing.text(f"{NAME}.key") == host.text(f"{NAME}.key")
    host.server.renew_by_itself(NAME)
    assert (await sharing.run()).exit_code == OK
    sharing.configure({**WWW, "san": "api.example.com"}, STAYS, backup=True)
    assert (await sharing.run()).exit_code == OK
    await remove_from_configuration(sharing, revoke_on_delete=True)
    assert NAME in host.server.stored
    await remove_from_configuration(host)
    assert list(host.server.stored) == [STAYING]


async def test_certificates_of_a_lost_state_file_are_never_deleted(host: Host) -> None:
    host.configure(WWW, STAYS, backup=True)
    await host.run()
    (host.certificates / RECORD).write_text("{")
    for _ in range(2):
        assert (await host.run()).exit_code == OK
        host.server.renew_by_itself(NAME)
    await remove_from_configuration(host)
    assert NAME in host.server.stored


async def test_certificate_is_owned_even_if_the_response_was_lost(host: Host) -> None:
    host.configure(WWW, STAYS, backup=True)
    host.server.losing_answers = True
    assert (await host.run()).exit_code == INCOMPLETE
    host.server.losing_answers = False
    assert (await host.run()).exit_code == OK
    await remove_from_configuration(host)
    assert list(host.server.stored) == [STAYING]


async def test_certificate_of_the_go_agent_is_owned_even_after_a_renewal(host: Host) -> None:
    host.configure(WWW, STAYS, backup=True)
    await host.run()
    texts = {ending: host.text(f"{NAME}{ending}") for ending in (".crt", ".ca.crt", ".key")}
    for path in list(host.certificates.rglob("*")):
        if path.is_symlink() or path.is_file():
            path.unlink()
    for ending, text in texts.items():
        (host.certificates / f"{NAME}{ending}").write_text(text)
    host.server.renew_by_itself(NAME)
    assert (await host.run()).exit_code == OK
    await remove_from_configuration(host)
    assert list(host.server.stored) == [STAYING]


@pytest.mark.parametrize(
    ("others", "reason"),
    [
        (
            {get_reported_host_name(): "f", "web1": "f"},
            f"web1 still lists it: if this host was renamed from web1, run: acme-manager-client delete {NAME}; "
            "otherwise, switch this host's services to other files, "
            "then delete .acme-manager-client.json in certificate_dir",
        ),
        (
            ServerRejectedRequest("the token lacks the scope 'read'", 403),
            "not check whether another host uses it: the token",
        ),
        (ServerUnavailable("no server answered"), "not check whether another host uses it: no server"),
    ],
)
async def test_certificate_stays_while_another_host_may_use_it(host: Host, others: Any, reason: str) -> None:
    host.configure(WWW, STAYS)
    await host.run()
    host.configure(STAYS, revoke_on_delete=True)
    host.server.others = others
    outcome = await host.run()
    assert outcome.exit_code == INCOMPLETE
    assert reason in outcome.problems[0]
    assert host.counted("client_deletions_held_back") == 1
    assert (host.certificates / f"{NAME}.crt").exists()
    host.server.others = {get_reported_host_name(): "f"}
    assert (await host.run()).exit_code == OK
    assert list(host.server.stored) == [STAYING]


async def test_cloned_host_reports_which_host_owns_its_certificate(host: Host) -> None:
    host.configure(WWW)
    await host.run()
    host.configure(STAYS)
    host.server.others = {"web1": "f"}
    for _ in range(2):
        [problem] = (await host.run()).problems
        assert "web1 still lists it: if this host was renamed from web1" in problem
    host.server.others = {}
    [problem] = (await host.run()).problems
    assert f"lists '{STAYING}' in its place" in problem


async def test_only_names_that_another_host_has_taken_over_are_not_changed_back(host: Host) -> None:
    host.configure(WWW, revoke_on_update=True, verify=False)
    await host.run()
    host.configure({**WWW, "san": "api.example.com"}, revoke_on_update=True, verify=False)
    await host.run()
    theirs = host.server.stored[NAME]
    host.server.others = {"web1": theirs.certificate.fingerprint}

    host.configure(WWW, revoke_on_update=True, verify=False)  # this change is intended for both hosts
    host.server.revoked.clear()
    assert (await host.run()).exit_code == OK
    assert host.server.revoked == []  # web1 still has it
    host.server.others = {"web1": host.server.stored[NAME].certificate.fingerprint}
    assert (await host.run()).exit_code == OK
    assert host.server.revoked == ["www.example.com"]

    host.server.stored[NAME] = theirs  # changed directly on the server
    theirs = host.server.renew_by_itself(NAME)
    assert (await host.run()).exit_code == OK
    assert "web1 lists the same certificate, and san on the server now differs" in (await host.run()).problems[0]
    assert host.server.stored[NAME].cert == theirs.cert == host.text(f"{NAME}.crt")


async def test_conflict_with_another_host_reports_the_names_that_both_need(host: Host) -> None:
    host.configure(WWW)
    await host.run()
    host.server.others = {"web1": host.server.stored[NAME].certificate.fingerprint}
    host.lose(f"{NAME}.key")
    (step,) = [result.step for result in (await host.run()).step_results]
    assert "web1 uses the old certificate, and can only get the new key if certificate_backup" in step.reason


@pytest.mark.parametrize("changed", [{"key_type": "ec384"}, {"labels": "host=web1"}, {"san": "api.example.com"}])
async def test_hosts_with_conflicting_configs_do_not_keep_replacing_a_certificate(
    host: Host, changed: dict[str, str]
) -> None:
    other = Host(folder=host.folder / "other", server=host.server)
    other.folder.mkdir()
    for agent_host in (host, other):
        agent_host.configure(WWW, backup=True)
        assert (await agent_host.run()).exit_code == OK
    host.configure({**WWW, **changed}, backup=True)  # the other host does not get this change
    host.server.others = {"another": "has not reported yet"}
    ran = [await agent_host.run() for _ in range(3) for agent_host in (host, other)]
    assert host.server.calls == ["create", "update"]
    assert host.server.stored[NAME].cert == host.text(f"{NAME}.crt") == other.text(f"{NAME}.crt")
    assert {result.exit_code for result in ran[::2]} == {OK}
    assert ran[-1].exit_code == (OK if "labels" in changed else INCOMPLETE)


async def test_key_mismatch_names_the_host_that_has_replaced_the_key(host: Host) -> None:
    for agent_host in (host, another(host)):
        agent_host.configure(WWW)
        await agent_host.run()
    host.server.others = {"second": "an earlier one", "third": host.server.stored[NAME].certificate.fingerprint}
    (problem,) = (await host.run()).problems
    assert "because third requests the same certificate" in problem

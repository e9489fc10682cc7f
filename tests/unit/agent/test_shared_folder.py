"""Hosts that share a `certificate_dir` on a network drive each reload their own services."""

from __future__ import annotations

import socket
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest

from acme_manager.agent.context import RunContext
from acme_manager.agent.files.certificate_files import CertificateFiles
from acme_manager.agent.run.apply import hooks
from acme_manager.agent.run.apply.installer import CertificateInstaller
from acme_manager.agent.run.runner import COMMAND_FAILED, INCOMPLETE, OK
from acme_manager.domain.certificates.chain import PemBundle
from tests.fakes.crl_ca import CrlCa
from tests.unit.agent.harness import Host, host

pytestmark = pytest.mark.exhaustive

__all__ = ["host"]

WWW: dict[str, Any] = {"domain": "www.example.com", "issuer": "ca"}
NAME = "ca/www.example.com"


@pytest.fixture
def run_host(host: Host, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Any]:
    """Run a host's agent. Return its exit code, and the hosts that reloaded services since the previous call."""

    async def run_on(name: str, *, trust: tuple[str, ...] = (), then: str = "true", **more: Any) -> tuple[int, str]:
        file = host.folder / "told"
        file.write_text("")
        host.clock.at += timedelta(minutes=1)
        monkeypatch.setattr(socket, "gethostname", lambda: name)
        command = f"sh -c 'echo {name} >> {file}; {then}'"
        host.configure(
            {**WWW, **more},
            cmd_enabled=True,
            post_cmd_run=command,
            trust=list(trust),
            revoke_on_update=True,
            verify=False,
        )
        code = (await host.run()).exit_code
        return code, file.read_text().replace("\n", " ").strip()

    return run_on


async def test_each_host_reloads_once_after_another_host_changed_the_files(
    host: Host, run_host: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert await run_host("a") == (OK, "a")
    await run_host("b")
    assert [await run_host("a"), await run_host("b")] == [(OK, "")] * 2
    host.server.renew_by_itself(NAME)
    assert [await run_host("b"), await run_host("a"), await run_host("a"), await run_host("b")] == [
        (OK, "b"),
        (OK, "a"),
        *[(OK, "")] * 2,
    ]

    # One more file, and a list of a CA.
    assert [await run_host("a", formats=["der"]), await run_host("b", formats=["der"])] == [(OK, "a"), (OK, "b")]
    ca = CrlCa()
    host.server.trust_bundle = ca.root, ca.crl(host.clock.at)
    both = {"formats": ["der"], "trust": ("house",)}
    assert [await run_host("b", **both), await run_host("a", **both), await run_host("b", **both)] == [
        (OK, "b"),
        (OK, "a"),
        (OK, ""),
    ]


async def test_failed_command_is_retried_only_on_its_host(host: Host, run_host: Callable[..., Any]) -> None:
    await run_host("a")
    await run_host("b")
    host.server.renew_by_itself(NAME)
    assert [await run_host("a"), await run_host("b", then="false")] == [(OK, "a"), (COMMAND_FAILED, "b")]
    assert [await run_host("a"), await run_host("b", then="false")] == [(OK, ""), (COMMAND_FAILED, "b")]
    assert [await run_host("b"), await run_host("b")] == [(OK, "b"), (OK, "")]


async def test_renamed_host_resumes_pending_commands(host: Host, run_host: Callable[..., Any]) -> None:
    assert await run_host("container1", then="false") == (COMMAND_FAILED, "container1")
    assert [await run_host("container2"), await run_host("container3")] == [(OK, "container2"), (OK, "")]


async def test_services_reload_after_another_host_rolls_back(
    host: Host, run_host: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    await run_host("a", rollback=True)
    await run_host("b")
    command, old, go_back = host.only_with(NAME), host.text(f"{NAME}.crt"), hooks.roll_back_certificate

    async def after_the_other(identity: str, context: RunContext) -> PemBundle | None:
        assert await run_host("a") == (OK, "a")
        monkeypatch.setattr(socket, "gethostname", lambda: "b")
        return await go_back(identity, context)

    host.server.renew_by_itself(NAME)
    monkeypatch.setattr(hooks, "roll_back_certificate", after_the_other)
    assert (await run_host("b", then=command, rollback=True))[0] == COMMAND_FAILED
    assert host.text(f"{NAME}.crt") == old
    assert [await run_host("a"), await run_host("a")] == [(INCOMPLETE, "a"), (INCOMPLETE, "")]


@pytest.mark.parametrize("late", [False, True], ids=["after it", "when both install"])
async def test_second_installation_of_the_same_version_leaves_the_first_intact(
    host: Host, run_host: Callable[..., Any], monkeypatch: pytest.MonkeyPatch, late: bool
) -> None:
    await run_host("a")
    await run_host("b")
    old = host.text(f"{NAME}.crt")
    host.server.renew_by_itself(NAME)
    agent, install = host.runner(), CertificateInstaller._install_and_record

    async def after_the_other(*arguments: Any) -> bool:
        monkeypatch.setattr(CertificateInstaller, "_install_and_record", install)
        assert await run_host("a") == (OK, "a")
        monkeypatch.setattr(socket, "gethostname", lambda: "b")
        return await install(*arguments)

    async with agent.prepare_run() as view:
        if late:
            monkeypatch.setattr(CertificateInstaller, "_install_and_record", after_the_other)
        else:
            assert await run_host("a") == (OK, "a")
        monkeypatch.setattr(socket, "gethostname", lambda: "b")
        assert (await agent.apply_plan(view)).exit_code == OK
        assert (host.folder / "told").read_text() == "a\nb\n"
    assert [await run_host("a"), await run_host("b")] == [(OK, "")] * 2
    # The previous certificate is kept for a rollback.
    assert CertificateFiles(common=view.context.config.common, identity=NAME).read_previous_certificate() == old


async def test_old_version_is_revoked_after_all_hosts_have_reloaded(host: Host, run_host: Callable[..., Any]) -> None:
    await run_host("a")
    await run_host("b")
    key = {"key_type": "ec384"}
    assert [await run_host("a", **key), await run_host("a", **key)] == [(OK, "a"), (OK, "")]
    assert host.server.revoked == []
    assert [await run_host("b", **key), await run_host("a", **key)] == [(OK, "b"), (OK, "")]
    assert host.server.revoked == ["www.example.com"]

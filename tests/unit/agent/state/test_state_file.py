"""The state file on disk: concurrent agents, a full disk, and files written by the first release."""

from __future__ import annotations

import errno
import os
import threading
from pathlib import Path
from typing import Any

import pytest
import trio
from structlog.testing import capture_logs

from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.run.runner import INCOMPLETE, OK
from acme_manager.agent.state.local_deployments import LocalDeploymentState
from acme_manager.agent.state.model import CertificateStateEntry
from acme_manager.agent.state.state_file import collecting_state_write_errors, lock_folder, open_state_file
from acme_manager.domain.certificates.certificate import Certificate
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.unit.agent.format_1_host import FOLDER, move_in
from tests.unit.agent.harness import Host, host

__all__ = ["host"]

WWW: dict[str, Any] = {"domain": "www.example.com", "issuer": "ca"}
NAME = "ca/www.example.com"
RECORD = ".acme-manager-client.json"


async def test_agents_sharing_a_folder_do_not_overwrite_each_others_state(tmp_path: Path) -> None:
    common = CommonSection(certificate_dir=tmp_path)
    agents = [await open_state_file(common) for _ in range(4)]

    async def take_notes(number: int) -> None:
        for each in range(5):
            name = f"{number}-{each}"
            await agents[number].set_entry(name, CertificateStateEntry(issuer="ca", domain=name))
            await agents[number].apply_change(
                lambda notes, name=name: notes.with_deployments({name: LocalDeploymentState()})
            )
        await agents[number].set_entry(f"{number}-0", None)

    async with trio.open_nursery() as nursery:
        for number in range(4):
            nursery.start_soon(take_notes, number)
    notes = await open_state_file(common)
    assert sorted(notes.entries) == [f"{number}-{each}" for number in range(4) for each in range(1, 5)]
    assert len(notes.state.deployments) == 20


async def test_claiming_a_requested_certificate_keeps_its_existing_state(tmp_path: Path) -> None:
    common = CommonSection(certificate_dir=tmp_path / "new", certificate_dir_perm=0o750)
    for state_file in (await open_state_file(common), await open_state_file(CommonSection())):  # one has no folder
        await state_file.mark_as_created_here("web", Certificate(issuer="ca", domain="a", name="web"))
        await state_file.update_entry("web", fingerprint="f")
        written = (tmp_path / "new" / RECORD).stat()
        await state_file.mark_as_created_here("web", Certificate(issuer="other", domain="a", name="web"))
        assert (tmp_path / "new" / RECORD).stat() == written  # nothing has changed
        web = CertificateStateEntry(issuer="ca", domain="a", name="web", was_created_here=True, fingerprint="f")
        assert (await open_state_file(common)).entries == state_file.entries == {"web": web}
    assert (tmp_path / "new").stat().st_mode & 0o777 == 0o750


async def test_unreadable_state_file_is_moved_aside_and_a_write_failure_is_reported(
    tmp_path: Path,
) -> None:
    (tmp_path / RECORD).write_text("{")
    with capture_logs() as logs:
        assert (await open_state_file(CommonSection(certificate_dir=tmp_path))).entries == {}
    aside = tmp_path / f"{RECORD}.unreadable"
    assert [(entry["moved_to"], aside.read_text()) for entry in logs if entry["err"]] == [(str(aside), "{")]
    problems: list[str] = []
    with collecting_state_write_errors(problems):
        raise OSError("disk full")
    assert problems == ["the agent's state file can't be written: disk full"]


async def test_a_change_waits_for_the_lock_but_not_forever(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    state_file, entry = (
        await open_state_file(CommonSection(certificate_dir=tmp_path)),
        CertificateStateEntry(issuer="ca", domain="a"),
    )
    with lock_folder(tmp_path), monkeypatch.context() as hasty:
        hasty.setattr("acme_manager.agent.files.folders._LOCK_TIMEOUT_SECONDS", 0.05)
        with pytest.raises(TimeoutError, match=f"another agent process keeps the directory locked: '{tmp_path}'"):
            await state_file.set_entry("a", entry)
    assert state_file.entries == {}
    release = threading.Event()

    def hold() -> None:
        with lock_folder(tmp_path):
            held.set()
            release.wait(WAIT_TIMEOUT_SECONDS)

    held = threading.Event()
    holder = threading.Thread(target=hold)
    holder.start()
    held.wait(WAIT_TIMEOUT_SECONDS)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(state_file.set_entry, "a", entry)
        await trio.testing.wait_all_tasks_blocked()
        assert not (tmp_path / RECORD).exists()
        release.set()
    holder.join()
    assert (await open_state_file(CommonSection(certificate_dir=tmp_path))).entries == {"a": entry}


@pytest.mark.exhaustive
@pytest.mark.parametrize("first", [True, False], ids=["first run", "renewal"])
async def test_full_disk_error_names_the_file_and_sets_the_exit_code(
    host: Host, monkeypatch: pytest.MonkeyPatch, first: bool
) -> None:
    hook_log = host.folder / "told"
    host.configure(WWW, cmd_enabled=True, post_cmd_run=f"touch {hook_log}")
    if not first:
        await host.run()
        hook_log.unlink()
        host.server.renew_by_itself(NAME)

    def full(_: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as disk:
        disk.setattr(os, "fsync", full)
        outcome = await host.run()
    assert outcome.exit_code == INCOMPLETE
    assert all(f"{host.certificates}/" in problem for problem in outcome.problems)
    assert not hook_log.exists()
    assert (await host.run()).exit_code == OK
    assert hook_log.exists()
    assert host.server.calls == ["create"]


@pytest.mark.exhaustive
async def test_certificate_in_a_folder_of_the_first_release_can_be_deleted(host: Host) -> None:
    move_in(host)
    assert (await host.run()).exit_code == OK
    assert host.server.calls == []
    configure_the_last(host)
    assert (await host.run()).exit_code == OK
    assert list(host.server.stored) == ["shop"]
    assert not (host.certificates / f"{NAME}.crt").exists()


def configure_the_last(host: Host) -> None:
    host.configure(FOLDER["certificates"][-1], **FOLDER["common"])


async def test_state_file_keeps_a_file_name_that_is_not_utf8(tmp_path: Path) -> None:
    common = CommonSection(certificate_dir=tmp_path)
    entry = CertificateStateEntry(issuer="ca", domain="www.example.com", files=(os.fsdecode(b"caf\xe9.crt"),))
    await (await open_state_file(common)).set_entry(NAME, entry)
    assert (await open_state_file(common)).entries == {NAME: entry}

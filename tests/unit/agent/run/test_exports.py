"""`exports`: each service gets current files in its own folder, whatever happens to the other folders."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.serialization.pkcs12 import load_pkcs12

from acme_manager.agent.operations.hook_trial import plan_hook_trial
from acme_manager.agent.run.runner import COMMAND_FAILED, INCOMPLETE, OK
from acme_manager.common.errors import ConfigInvalid
from tests.unit.agent.harness import Host, host

pytestmark = pytest.mark.exhaustive

__all__ = ["host"]


def configure(host: Host, *exports: dict[str, Any], **settings: str) -> None:
    entry = {"issuer": "ca", "domain": "www.example.com", "name": "www", "exports": list(exports), **settings}
    host.configure(entry, cmd_enabled=True)


def export_to(folder: Path, **settings: Any) -> dict[str, Any]:
    return {"folder": str(folder), "post_cmd_run": f"sh -c 'echo >>{folder}.reloads'", **settings}


def count_reloads(folder: Path) -> int:
    return len(folder.with_suffix(".reloads").read_text())


async def test_service_is_reloaded_once_for_each_change(host: Host) -> None:
    folder = host.folder / "app"
    for reloads, password in ((1, "first"), (1, "first"), (2, "second")):
        configure(host, export_to(folder, formats=["pkcs12"], format_password=password, owner=os.getuid()))
        assert (await host.run()).exit_code == OK
        assert load_pkcs12((folder / "keystore.p12").read_bytes(), password.encode()).key
        assert count_reloads(folder) == reloads
    modes = {file.name: file.stat().st_mode & 0o777 for file in folder.glob("[a-z]*")}
    assert modes == {"privkey.pem": 0o600, "keystore.p12": 0o600, "fullchain.pem": 0o644}
    assert len((await plan_hook_trial(host.runner(), ["www"])).identities_by_command) == 1


async def test_failed_hook_is_repeated_and_holds_back_no_other_export(host: Host) -> None:
    fixed = host.folder / "fixed"
    configure(host, export_to(host.folder / "broken", post_cmd_run=f"rm {fixed}"), export_to(host.folder / "app"))
    assert [(await host.run()).exit_code for _ in range(2)] == [COMMAND_FAILED] * 2
    fixed.touch()
    assert [(await host.run()).exit_code for _ in range(2)] == [OK] * 2
    assert count_reloads(host.folder / "app") == 1


async def test_full_disk_keeps_the_previous_files(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = host.folder / "app"
    configure(host, export_to(folder))
    await host.run()
    old_key = (folder / "privkey.pem").read_text()
    configure(host, export_to(folder), key_type="ec384")
    open_file = os.open

    def fail_for_chain(path: Any, *arguments: Any, **options: Any) -> int:
        if str(path).startswith(".fullchain.pem"):
            raise OSError(errno.ENOSPC, "No space left on device")
        return open_file(path, *arguments, **options)

    with monkeypatch.context() as disk:
        disk.setattr(os, "open", fail_for_chain)
        assert (await host.run()).exit_code == INCOMPLETE
    assert (folder / "privkey.pem").read_text() == old_key
    assert (await host.run()).exit_code == OK
    assert (folder / "privkey.pem").read_text() == host.text("www.key") != old_key


async def test_links_are_not_followed_and_foreign_files_are_kept(host: Host) -> None:
    folder = host.folder / "app"
    foreign = host.folder / "other/privkey.pem"
    foreign.parent.mkdir()
    foreign.write_text("foreign")
    configure(host, export_to(folder))
    await host.run()
    (folder / "privkey.pem").unlink()
    (folder / "privkey.pem").symlink_to(foreign)
    (folder / "link").symlink_to(foreign.parent)
    configure(host, export_to(folder / "link/tls"), export_to(foreign.parent), export_to(folder))
    link_problem, foreign_problem = (await host.run()).problems
    assert "is a symbolic link" in link_problem
    assert "was not written by the agent" in foreign_problem
    assert [file.read_text() for file in foreign.parent.iterdir()] == ["foreign"]
    assert (folder / "privkey.pem").read_text() == host.text("www.key")


@pytest.mark.parametrize(
    ("exports", "message"),
    [
        ([{"owner": "app"}], "is missing"),
        ([{"folder": "tls"}], "absolute path"),
        ([{"folder": "/tls"}, {"folder": "/tls/"}], "already the folder"),
        ([{"foldr": "/tls"}], "did you mean 'folder'"),
        ([{"folder": "/tls", "post_cmd_run": "echo '"}], "can't be split"),
    ],
)
async def test_invalid_export_is_rejected(host: Host, exports: list[dict[str, str]], message: str) -> None:
    configure(host, *exports)
    with pytest.raises(ConfigInvalid, match=message):
        host.runner().load_config()

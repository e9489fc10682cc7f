"""Tests webroot challenge files: their permissions, and that symbolic links are never followed."""

from __future__ import annotations

import errno
import os
import re
import shlex
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import trio

from acme_manager.common.errors import ChallengeFailed
from acme_manager.server.http01 import webroot
from acme_manager.server.http01.webroot import WebrootChallengeStore


@pytest.fixture
def private() -> Iterator[None]:
    before = os.umask(0o077)
    yield
    os.umask(before)


def file_of(root: Path, token: str = "token") -> Path:
    return root / ".well-known/acme-challenge" / token


async def test_challenge_file_is_world_readable_regardless_of_umask(tmp_path: Path, private: None) -> None:
    store = WebrootChallengeStore((tmp_path,))
    await store.put_response("token", "first")
    await store.put_response("token", "answer")
    assert file_of(tmp_path).read_text() == "answer"
    assert file_of(tmp_path).stat().st_mode & 0o777 == 0o644
    for folder in file_of(tmp_path).parents[:2]:
        assert folder.stat().st_mode & 0o777 == 0o755
    assert [path.name for path in file_of(tmp_path).parent.iterdir()] == ["token"]  # no temporary file stays
    await store.remove_response("token")
    await store.remove_response("token")
    assert list(file_of(tmp_path).parent.iterdir()) == []


async def test_folders_that_are_there_keep_their_mode(tmp_path: Path) -> None:
    (tmp_path / ".well-known").mkdir(mode=0o750)
    await WebrootChallengeStore((tmp_path,)).put_response("token", "answer")
    assert (tmp_path / ".well-known").stat().st_mode & 0o777 == 0o750


@pytest.mark.parametrize("link", [".well-known", ".well-known/acme-challenge"])
async def test_links_below_the_root_are_not_followed(tmp_path: Path, link: str) -> None:
    root = tmp_path / "root"
    elsewhere = tmp_path / "elsewhere"
    for folder in (root, elsewhere, (root / link).parent):
        folder.mkdir(exist_ok=True)
    (root / link).symlink_to(elsewhere)
    (elsewhere / "token").write_text("ours")
    store = WebrootChallengeStore((root,))
    with pytest.raises(ChallengeFailed, match="not be symbolic links"):
        await store.put_response("token", "answer")
    with pytest.raises(ChallengeFailed, match="not be symbolic links"):
        await store.remove_response("token")
    assert [(path.name, path.read_text()) for path in elsewhere.iterdir()] == [("token", "ours")]


async def test_a_link_in_the_place_of_an_answer_is_replaced_and_its_target_stays(tmp_path: Path) -> None:
    precious = tmp_path / "precious"
    precious.write_text("ours")
    file_of(tmp_path).parent.mkdir(parents=True)
    file_of(tmp_path).symlink_to(precious)
    await WebrootChallengeStore((tmp_path,)).put_response("token", "answer")
    assert (precious.read_text(), file_of(tmp_path).read_text()) == ("ours", "answer")
    assert not file_of(tmp_path).is_symlink()


async def test_a_root_that_is_not_there_is_named_and_the_others_are_cleaned_up(tmp_path: Path) -> None:
    store = WebrootChallengeStore((tmp_path / "gone", tmp_path))
    with pytest.raises(ChallengeFailed, match=r"webroot .*/gone: No such file or directory"):
        await store.put_response("token", "answer")
    await store.remove_response("token")  # there is no such folder, so there is no such file
    assert not file_of(tmp_path).exists()


async def test_unresponsive_root_is_skipped_unless_it_is_the_only_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A load balancer sends no requests to a server that is down."""

    async def in_folder(root: Path, do: Callable[[Path], None], *_: object) -> None:
        if root.name == "off":
            raise OSError(errno.ETIMEDOUT, "it does not respond")
        do(root)

    monkeypatch.setattr(webroot, "run_folder_io_in_thread", in_folder)
    await WebrootChallengeStore((tmp_path / "off", tmp_path)).put_response("token", "answer")
    assert file_of(tmp_path).read_text() == "answer"
    with pytest.raises(ChallengeFailed, match="off: it does not respond"):
        await WebrootChallengeStore((tmp_path / "off",)).put_response("token", "answer")


async def test_a_root_that_only_the_service_can_not_write_to_has_a_remedy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    monkeypatch.setattr(os, "mkdir", refuse)
    with pytest.raises(ChallengeFailed, match=r"Read-only .*systemctl edit .*ReadWritePaths=-/") as caught:
        await WebrootChallengeStore((tmp_path,)).put_response("token", "answer")
    command = re.findall("as root: (.*?);", str(caught.value))[0]
    monkeypatch.undo()
    await trio.run_process(shlex.split(command))
    assert file_of(tmp_path).parent.is_dir()

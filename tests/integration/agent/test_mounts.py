"""Containers that mount single files or one folder see each new certificate."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import pytest

from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.config_file.load import load_agent_config
from acme_manager.agent.files.install import roll_back_to_previous_version
from acme_manager.agent.files.layout import CertificatePaths, get_certificate_paths
from tests.support.mounts import MOUNTS
from tests.unit.agent.files.helpers import install_files
from tests.unit.agent.harness import Host, host

__all__ = ["host"]

pytestmark = MOUNTS


@contextmanager
def container(mounts: Mapping[Path, Path]) -> Iterator[Path]:
    """A process that sees what it has mounted, as a container does; yields its root."""
    lines = "".join(f'mount --bind "{there}" "{here}" && ' for there, here in mounts.items())
    argv = ["unshare", "-m", "--propagation", "private", "sh", "-c", f"{lines} echo ready && read end"]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        if process.stdout.readline() != b"ready\n":
            pytest.skip("this machine does not allow mounts")
        yield Path(f"/proc/{process.pid}/root")
        process.communicate(b"\n", timeout=30)


def test_a_mounted_file_and_a_mounted_folder_show_what_is_installed(tmp_path: Path) -> None:
    at: CertificatePaths = get_certificate_paths(
        CommonSection(certificate_dir=tmp_path / "certs", certificate_plain_files=True), "ca/example.com"
    )
    install_files(at, "a first version that is longer")
    file, folder = tmp_path / "tls.crt", tmp_path / "tls"
    file.touch()
    folder.mkdir()
    with container({at.certificate: file, at.certificate.parent: folder}) as root:

        def seen() -> set[str]:
            inside = root / str(tmp_path).lstrip("/")
            return {(inside / "tls.crt").read_text(), (inside / "tls/example.com.crt").read_text()}

        assert seen() == {"a first version that is longer .crt"}
        for text in ("two", "a third version"):
            install_files(at, text)
            assert seen() == {f"{text} .crt"}
        assert roll_back_to_previous_version(at)
        assert seen() == {"two .crt"}


async def test_container_with_an_outdated_version_is_reported(host: Host) -> None:
    file, config = host.folder / "tls.crt", host.folder / "client-config.yml"
    file.touch()
    host.configure({"domain": "example.com", "issuer": "ca"}, look=False)
    await host.run()
    first = host.text("ca/example.com.crt")
    with container({host.certificates / "ca/example.com.crt": file}) as root:
        assert load_agent_config(config, {}).warnings == ()  # a command may restart it after each renewal
        for _ in range(3):  # of which the last ones have removed what is mounted
            host.server.renew_by_itself("ca/example.com")
            await host.run()
            await host.run()
            assert (root / str(file).lstrip("/")).read_text() == first
            (warning,) = load_agent_config(config, {}).warnings
            assert warning.where == "common.certificate_plain_files"
            assert "a single file of ca/example.com, and still sees an earlier version" in warning.message
            (undone,) = host.server.reports[-1]["undone"]
            assert undone.partition(": ")[2] in warning.message
    assert load_agent_config(config, {}).warnings == ()
    await host.run()
    assert "undone" not in host.server.reports[-1]

"""HAProxy reads whole folders (`bind … ssl crt FOLDER/`). With the settings in the manual, it finds only pairs."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from acme_manager.agent.files.install import validate_key_and_chain
from acme_manager.agent.run.runner import OK
from tests.unit.agent.harness import Host, host

pytestmark = pytest.mark.exhaustive

__all__ = ["host"]

IGNORED = (".issuer", ".ocsp", ".sctl", ".key")


def read_as_haproxy_does(folder: Path) -> list[str]:
    """Load each file that HAProxy does not ignore, with the key from the file or from FILE.key.

    Return the file names.
    """
    loaded = []
    for file in sorted(folder.iterdir()):
        if file.name.startswith(".") or file.name.endswith(IGNORED) or file.is_dir():
            continue
        text, key = file.read_text(), file.with_name(f"{file.name}.key")
        validate_key_and_chain(text, "", text if "PRIVATE KEY" in text else key.read_text())
        loaded.append(file.name)
    return loaded


@pytest.mark.parametrize("plain", [False, True])
async def test_haproxy_can_load_a_folder(host: Host, plain: bool) -> None:
    certificates: list[dict[str, Any]] = [
        {"domain": "www.example.com", "issuer": "ca", "bundle": True},
        {"domain": "*.example.com", "issuer": "ca", "bundle": True},
        {"domain": "www.example.com", "issuer": "ca", "bundle": True, "name": "shop"},
    ]
    host.configure(*certificates, certificate_keyfile_ext=".crt.key", certificate_plain_files=plain)
    assert (await host.run()).exit_code == OK
    host.server.renew_by_itself("shop")
    assert (await host.run()).exit_code == OK
    assert read_as_haproxy_does(host.certificates / "ca") == ["*.example.com.crt", "www.example.com.crt"]
    assert read_as_haproxy_does(host.certificates) == ["shop.crt"]

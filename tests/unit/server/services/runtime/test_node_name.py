"""A node in a container keeps its name when the container is replaced."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from acme_manager.common.config.embedded import EmbeddedConfig
from acme_manager.common.config.model import CommonConfig, Config, Flags, VaultConfig
from acme_manager.server.ring.settings import get_node_name
from acme_manager.server.services.runtime.node_name import use_persistent_node_name

FIRST_CONTAINER = "d6bc6843c9bb"
SECOND_CONTAINER = "0123456789ab"


def test_only_a_container_id_is_replaced_by_the_first_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    embedded = EmbeddedConfig(path=tmp_path / "storage")
    vault = VaultConfig.for_embedded_storage(embedded.socket, "role", "secret")
    config = Config(common=CommonConfig(), issuers={}, vault=vault, embedded=embedded)

    def get_name_on(host_name: str, instance_id: str = "") -> str:
        monkeypatch.setattr(socket, "gethostname", lambda: host_name)
        with use_persistent_node_name(config, Flags(ring_instance_id=instance_id)) as flags:
            return get_node_name(flags)

    assert get_name_on(FIRST_CONTAINER) == FIRST_CONTAINER
    assert get_name_on(SECOND_CONTAINER) == FIRST_CONTAINER
    with use_persistent_node_name(config, Flags()):  # two containers share the volume
        assert get_name_on(SECOND_CONTAINER) == SECOND_CONTAINER
    assert get_name_on("node1") == "node1"
    assert get_name_on(SECOND_CONTAINER, instance_id="chosen") == "chosen"
    (tmp_path / "node-name").write_bytes(b"\xff damaged")
    assert get_name_on(SECOND_CONTAINER) == SECOND_CONTAINER
    assert get_name_on(FIRST_CONTAINER) == SECOND_CONTAINER

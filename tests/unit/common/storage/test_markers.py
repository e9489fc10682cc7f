"""The markers that keep a cluster from starting empty after it has lost its data."""

from __future__ import annotations

import random
import shutil
from functools import partial
from unittest.mock import AsyncMock

import attrs
import pytest
import trio
from structlog.testing import capture_logs

from acme_manager.common.config.embedded import EmbeddedConfig, KubernetesConfig, StorageSecret
from acme_manager.common.config.model import CommonConfig, Config, Flags, VaultConfig
from acme_manager.common.errors import EmbeddedStorageUnusable, StorageUnavailable
from acme_manager.common.storage.markers import FORMAT_KEY, StorageMarkers
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.server.embedded_storage.folder import DataMarker, open_storage_folder
from acme_manager.server.embedded_storage.node import StorageNode
from acme_manager.server.embedded_storage.stateful_set import StatefulSet
from tests.support.servers.kubernetes_api import SERVICE, kubernetes_api


def build_markers(folder, secret, previous_secret=None, start_empty=""):
    (folder / "etc").mkdir(exist_ok=True)
    (folder / "etc/config.yml").touch()
    config = Config(
        common=CommonConfig(rootpath_certificate=folder / "var"),
        issuers={},
        vault=VaultConfig.for_embedded_storage(None, "role", "secret"),
        embedded=EmbeddedConfig(secret=secret, previous_secret=previous_secret),
    )
    flags = Flags(config_path=str(folder / "etc/config.yml"), storage_start_empty=start_empty)
    return StorageMarkers.from_config(config, flags)


async def run_server(markers, cluster_id):
    async with run_in_background(partial(markers.keep_current, lambda: cluster_id, lambda: 25)):
        await trio.testing.wait_all_tasks_blocked()


@pytest.fixture(autouse=True)
def outside_kubernetes(monkeypatch):
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 5))])
async def test_only_a_flag_for_the_latest_cluster_allows_an_empty_start(tmp_path, seed):
    rng = random.Random(seed)
    secrets = [StorageSecret(rng.randbytes(32))]
    cluster_ids = [rng.randbytes(8).hex()]
    assert not await build_markers(tmp_path, *secrets).explain_why_not_to_start_empty()
    for _ in range(20):
        await run_server(build_markers(tmp_path, *secrets), cluster_ids[-1])
        event = rng.choice(["rotate", "lose the state directory", "replace the configuration directory", "none"])
        if event == "rotate":
            secrets = [StorageSecret(rng.randbytes(32)), secrets[0]] if len(secrets) == 1 else secrets[:1]
        elif event != "none":
            shutil.rmtree(tmp_path / ("var" if event == "lose the state directory" else "etc"))
        for flag in ("", "true", *cluster_ids[-3:]):
            reason = await build_markers(tmp_path, *secrets, start_empty=flag).explain_why_not_to_start_empty()
            assert bool(reason) is (flag != cluster_ids[-1])
            assert not reason or f"--storage.start-empty={cluster_ids[-1]} " in reason
        if rng.random() < 0.5:
            cluster_ids.append(rng.randbytes(8).hex())
    assert not await build_markers(tmp_path, StorageSecret(bytes(32))).explain_why_not_to_start_empty()


async def test_damaged_marker_still_counts_and_an_unwritable_folder_only_warns(tmp_path):
    markers = build_markers(tmp_path, StorageSecret(bytes(32)))
    (tmp_path / "etc/storage-markers").touch()
    with capture_logs() as logs:
        await run_server(markers, "a" * 16)
    assert ["etc/storage-markers" in entry["error"] for entry in logs] == [True]
    (marker_file,) = (tmp_path / "var/storage-markers").iterdir()
    marker_file.write_bytes(b"\xff")
    assert "--storage.start-empty=unknown" in await markers.explain_why_not_to_start_empty()


@pytest.mark.exhaustive
async def test_missing_permissions_stop_nothing_but_an_api_outage_delays_creation(tmp_path, monkeypatch):
    with kubernetes_api(tmp_path) as api:
        for name, value in api.environment.items():
            monkeypatch.setenv(name, value)
        config = KubernetesConfig(service=SERVICE, service_account_path=api.service_account_path)
        markers = StorageMarkers(names=["name"], config_map=StatefulSet(config, "pod-0"), is_in_pod=True)
        for api.config_map_methods in ((), ("GET",)):
            (error,) = await markers._write_markers("aaaa", 25)
            assert "the verbs 'get' and 'patch'" in error
            assert not await markers.explain_why_not_to_start_empty()
        api.config_map_methods = ("GET", "PATCH")
        assert not await markers._write_markers("aaaa", 25)
        assert 'storage.startEmpty to "aaaa"' in await markers.explain_why_not_to_start_empty()
        assert not await attrs.evolve(markers, start_empty="aaaa").explain_why_not_to_start_empty()
        api.is_down = True
        with pytest.raises(StorageUnavailable):
            await markers.explain_why_not_to_start_empty()


async def test_config_map_gets_a_new_format_at_once(autojump_clock):
    data = {}
    config_map = AsyncMock(**{"read_config_map.return_value": data, "update_config_map.side_effect": data.__setitem__})
    markers = StorageMarkers(names=["name"], config_map=config_map)
    data_format = 24
    async with run_in_background(partial(markers.keep_current, lambda: "aaaa", lambda: data_format)):
        for data_format in (24, 25):
            await trio.sleep(2)
            assert data == {"name": "aaaa", FORMAT_KEY: f"aaaa:{data_format}"}


async def test_data_that_is_mounted_while_the_node_waits_is_not_erased(tmp_path):
    async with open_storage_folder(tmp_path) as folder:
        node = StorageNode.from_config(EmbeddedConfig(secret=StorageSecret(bytes(32))), folder)
        node.prepare_empty_data_folder()
        folder.write_data_marker(DataMarker(node_id="a"))
        with pytest.raises(EmbeddedStorageUnusable, match="data has appeared"):
            node.prepare_empty_data_folder()
        assert folder.data_marker == DataMarker(node_id="a")

from __future__ import annotations

import gzip
import hashlib
import json
import os
import tarfile
from pathlib import Path

import yaml

from acme_manager.cli.goflags import parse_flags_or_exit
from acme_manager.config.flags import Flags
from acme_manager.storage.embedded import supervisor
from acme_manager.workers.process import SHUTDOWN_TIMEOUT_SECONDS
from scripts.packages import images

CONFIG = Path(__file__).parents[3] / "config"
LABELS = {"org.opencontainers.image.version": "0.1.0+17.g1a2b3c4d"}


def test_image_is_reproducible(tmp_path: Path) -> None:
    for day in (1, 2):
        root = tmp_path / f"root{day}"
        for name in ("b", "a")[:: day * 2 - 3]:
            (root / name).mkdir(parents=True)
            (root / name / "file").write_text(name)
            os.utime(root / name / "file", (day, day))
        for compressed in (True, False):
            layer = images.Layer.of(root, 1_700_000_000, compressed=compressed)
            images.write_oci_archive([layer], tmp_path / f"{day}{compressed}.tar", LABELS, 1_700_000_000)
    assert (tmp_path / "1True.tar").read_bytes() == (tmp_path / "2True.tar").read_bytes()
    assert images.read_config_digest(tmp_path / "1True.tar") == images.read_config_digest(tmp_path / "2False.tar")


def test_image_matches_its_manifest(tmp_path: Path) -> None:
    (tmp_path / "root").mkdir()
    (tmp_path / "root/file").write_text("content")
    layer = images.Layer.of(tmp_path / "root", 1_700_000_000)
    images.write_oci_archive([layer], tmp_path / "image.tar", LABELS, 1_700_000_000)
    with tarfile.open(tmp_path / "image.tar") as archive:
        files = {name.removeprefix("./"): archive.extractfile(name) for name in archive.getnames()}
        content = {name: file.read() for name, file in files.items() if file}

    def blob(described: dict) -> bytes:
        blob = content["blobs/sha256/" + described["digest"].removeprefix("sha256:")]
        assert described["digest"] == f"sha256:{hashlib.sha256(blob).hexdigest()}"
        assert described["size"] == len(blob)
        return blob

    (manifest,) = json.loads(content["index.json"])["manifests"]
    assert manifest["annotations"] == {"org.opencontainers.image.ref.name": "0.1.0-17.g1a2b3c4d"}
    image = json.loads(blob(manifest))
    config, (layer,) = json.loads(blob(image["config"])), image["layers"]
    assert config["rootfs"]["diff_ids"] == [f"sha256:{hashlib.sha256(gzip.decompress(blob(layer))).hexdigest()}"]
    assert config["config"]["Labels"] == LABELS


def test_three_containers_find_each_other() -> None:
    services = yaml.safe_load((CONFIG / "containers/compose.yaml").read_text())["services"].values()
    addresses = [service["networks"]["ring"]["ipv4_address"] for service in services]
    for service in services:
        flags = parse_flags_or_exit(Flags, "acme-manager-server", service["command"])
        assert flags.ring_join_members.split(",") == [f"{address}:7946" for address in addresses]


def test_the_pods_command_line_is_understood() -> None:
    documents = yaml.safe_load_all((CONFIG / "kubernetes/acme-manager.yaml").read_text())
    (pod,) = [document["spec"]["template"]["spec"] for document in documents if document["kind"] == "StatefulSet"]
    flags = parse_flags_or_exit(Flags, "acme-manager-server", pod["containers"][0]["args"])
    assert flags.ring_join_members == "acme-manager-ring:7946"
    serves_on = pod["containers"][0]["lifecycle"]["preStop"]["sleep"]["seconds"]
    assert 0 < serves_on <= pod["terminationGracePeriodSeconds"] - SHUTDOWN_TIMEOUT_SECONDS
    first = pod["containers"][0]["startupProbe"]  # until it succeeds, the others don't begin
    assert first["periodSeconds"] * first["failureThreshold"] > 10 * supervisor._STARTUP_TIMEOUT_SECONDS

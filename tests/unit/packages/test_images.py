from __future__ import annotations

import gzip
import hashlib
import json
import os
import tarfile
from pathlib import Path

import yaml

from acme_manager.common.cli.goflags import parse_flags_or_exit
from acme_manager.common.config.flags import Flags
from scripts.packages import images

CONFIG = Path(__file__).parents[3] / "config"
REFERENCE = "localhost/acme-manager:0.1.0-17.g1a2b3c4d"


def write_archive(layer: images.Layer, archive: Path) -> None:
    image = images.Image(
        name="acme-manager", version="0.1.0+17.g1a2b3c4d", revision="1a2b3c4d", program=images.SERVER, layers=(layer,)
    )
    images.write_oci_archive(image, archive, 1_700_000_000)


def test_image_is_reproducible(tmp_path: Path) -> None:
    for day in (1, 2):
        root = tmp_path / f"root{day}"
        for name in ("b", "a")[:: day * 2 - 3]:
            (root / name).mkdir(parents=True)
            (root / name / "file").write_text(name)
            os.utime(root / name / "file", (day, day))
        layer = images.Layer.of(root, 1_700_000_000)
        assert layer.identity == images.Layer.of(root, 1_700_000_000, compressed=False).identity
        write_archive(layer, tmp_path / f"{day}.tar")
    assert (tmp_path / "1.tar").read_bytes() == (tmp_path / "2.tar").read_bytes()


def test_image_matches_its_manifest(tmp_path: Path) -> None:
    (tmp_path / "root").mkdir()
    (tmp_path / "root/file").write_text("content")
    layer = images.Layer.of(tmp_path / "root", 1_700_000_000)
    write_archive(layer, tmp_path / "image.tar")
    with tarfile.open(tmp_path / "image.tar") as archive:
        files = {name.removeprefix("./"): archive.extractfile(name) for name in archive.getnames()}
        content = {name: file.read() for name, file in files.items() if file}

    def blob(described: dict) -> bytes:
        blob = content["blobs/sha256/" + described["digest"].removeprefix("sha256:")]
        assert described["digest"] == f"sha256:{hashlib.sha256(blob).hexdigest()}"
        assert described["size"] == len(blob)
        return blob

    (manifest,) = json.loads(content["index.json"])["manifests"]
    assert manifest["annotations"] == {
        "org.opencontainers.image.ref.name": REFERENCE,
        "io.containerd.image.name": REFERENCE,
    }
    image = json.loads(blob(manifest))
    config, (layer,) = json.loads(blob(image["config"])), image["layers"]
    assert config["rootfs"]["diff_ids"] == [f"sha256:{hashlib.sha256(gzip.decompress(blob(layer))).hexdigest()}"]
    assert config["config"]["Labels"]["org.opencontainers.image.version"] == "0.1.0+17.g1a2b3c4d"
    (docker_manifest,) = json.loads(content["manifest.json"])
    assert docker_manifest["RepoTags"] == [REFERENCE]
    assert json.loads(content[docker_manifest["Config"]]) == config
    assert [content[path] for path in docker_manifest["Layers"]] == [blob(layer)]


def test_three_containers_find_each_other() -> None:
    services = yaml.safe_load((CONFIG / "containers/compose.yaml").read_text())["services"].values()
    addresses = [service["networks"]["ring"]["ipv4_address"] for service in services]
    for service in services:
        flags = parse_flags_or_exit(Flags, "acme-manager-server", service["command"])
        assert flags.ring_join_members.split(",") == [f"{address}:7946" for address in addresses]
        assert parse_flags_or_exit(Flags, "acme-manager-server", service["healthcheck"]["test"][2:]).health_rollout


def test_image_has_an_install_hint_for_every_optional_part() -> None:
    hints = Path(__file__).parents[3] / "config/packages/files/acme-manager-server/usr/share/acme-manager-server"
    assert images.SERVER.install_hints.keys() == json.loads((hints / "parts.json").read_text()).keys()

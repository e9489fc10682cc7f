"""Assembles a release's files for containers: three images, the Helm chart, and the examples that use the images."""

from __future__ import annotations

import gzip
import re
import shutil
from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryDirectory

from scripts.packages import images
from scripts.packages.builder import PackageBuilder

CHART = Path("config/helm/acme-manager")
EXAMPLES = {
    "compose.yaml": Path("config/containers/compose.yaml"),
    "kubernetes.yaml": Path("config/kubernetes/acme-manager.yaml"),
    "kubernetes-agent.yaml": Path("config/kubernetes/agent.yaml"),
}
"""The files in the source tree that name an image, by their name in a release."""

SERVER_IMAGE = "acme-manager"
OPENBAO_IMAGE = "acme-manager-with-openbao"
AGENT_IMAGE = "acme-manager-client"
IMAGE_NAMES = (SERVER_IMAGE, OPENBAO_IMAGE, AGENT_IMAGE)

Layers = Mapping[str, images.Layer]


def build_layers(builder: PackageBuilder, base: Path) -> Layers:
    """Return the reproducible layers of the images, made from the packages in `builder.out`."""
    epoch = builder.epoch
    compressed = builder.compressed
    server_packages = [_locate_package(builder, "acme-manager-server")]
    agent_packages = [_locate_package(builder, "acme-manager-client")]
    openbao_package = _locate_package(builder, "acme-manager-openbao")
    lego_package = _locate_package(builder, "acme-manager-lego")
    return {
        "server": images.build_program_layer(base, images.SERVER, server_packages, epoch, compressed=compressed),
        "agent": images.build_program_layer(base, images.AGENT, agent_packages, epoch, compressed=compressed),
        "lego": images.build_addon_layer(lego_package, epoch, compressed=compressed),
        "openbao": images.build_addon_layer(openbao_package, epoch, compressed=compressed),
    }


def write_images(builder: PackageBuilder, layers: Layers, commit: str, out: Path) -> None:
    """Write the image archives. The server's images also get the agent's packages, which may have been signed."""
    bundle = _locate_package(builder, "acme-manager-client-packages", "all")
    agent_packages = images.build_addon_layer(bundle, builder.epoch, compressed=builder.compressed)
    server_layers = (layers["server"], layers["lego"], agent_packages)
    contents = {
        SERVER_IMAGE: (images.SERVER, server_layers),
        OPENBAO_IMAGE: (images.SERVER, (*server_layers, layers["openbao"])),
        AGENT_IMAGE: (images.AGENT, (layers["agent"],)),
    }
    for name, (program, image_layers) in contents.items():
        image = images.Image(name=name, version=builder.version, revision=commit, program=program, layers=image_layers)
        archive = locate_image(out, name, builder.version, images.get_native_architecture())
        images.write_oci_archive(image, archive, builder.epoch)


def locate_image(folder: Path, name: str, version: str, architecture: str) -> Path:
    """Return the path of an image archive in a release's folder."""
    return folder / f"{name}_{version}_{architecture}.oci.tar"


def _locate_package(builder: PackageBuilder, name: str, architecture: str = "") -> Path:
    return builder.out / f"{name}_{builder.version}_{architecture or images.get_native_architecture()}.deb"


def locate_chart(folder: Path, version: str) -> Path:
    """Return the path of the chart archive in a release's folder."""
    return folder / f"acme-manager-chart_{version}.tgz"


def write_deployment_files(source: Path, version: str, epoch: int, out: Path, registry: str = images.REGISTRY) -> None:
    """Write the chart archive and the examples of a source tree. They use the images of `version` in `registry`."""
    tag = images.format_tag(version)
    metadata = (source / CHART / "Chart.yaml").read_text(encoding="utf-8")
    (source_tag,) = re.findall(r'(?m)^appVersion: "(.+)"$', metadata)
    source_tag_pattern = re.compile(rf"(?<![\d.]){re.escape(source_tag)}(?![\d.])")
    for name, path in EXAMPLES.items():
        text = (source / path).read_text(encoding="utf-8")
        text = text.replace(f"{images.REGISTRY}/acme-manager", f"{registry}/acme-manager")
        (out / name).write_text(source_tag_pattern.sub(tag, text), encoding="utf-8")
    metadata = re.sub(r"(?m)^version: .*", f"version: {version}", metadata)
    metadata = re.sub(r"(?m)^appVersion: .*", f'appVersion: "{tag}"', metadata)
    with TemporaryDirectory() as folder:
        chart = Path(folder, CHART.name)
        shutil.copytree(source / CHART, chart, ignore=shutil.ignore_patterns("__pycache__"))
        (chart / "Chart.yaml").write_text(metadata, encoding="utf-8")
        _set_default_registry(chart, registry)
        archive = Path(folder, "chart.tar")
        images.write_reproducible_tar(Path(folder), archive, epoch, CHART.name)
        locate_chart(out, version).write_bytes(gzip.compress(archive.read_bytes(), mtime=0))


def _set_default_registry(chart: Path, registry: str) -> None:
    """Change the default of `image.registry`, also in the template that tells the default from a user's value."""
    for name, pattern in (("values.yaml", "registry: {}"), ("templates/_names.tpl", '$image.registry "{}"')):
        text = (chart / name).read_text(encoding="utf-8")
        (chart / name).write_text(text.replace(pattern.format(images.REGISTRY), pattern.format(registry)), "utf-8")

"""Turns a release's images and chart into OCI artifacts, and pushes them to a registry with skopeo.

The chart does not go through `helm push`, which adds a timestamp, so that a second attempt would have another digest.
"""

from __future__ import annotations

import tarfile
from collections.abc import Sequence
from pathlib import Path

import msgspec
import yaml

from scripts.packages import containers, images
from scripts.packages.publishing.programs import PublishError, run_program
from scripts.packages.wheels import MACHINES

_INDEX_MEDIA_TYPE = f"{images.MEDIA}.index.v1+json"
_MANIFEST_MEDIA_TYPE = f"{images.MEDIA}.manifest.v1+json"


class Artifact(msgspec.Struct, frozen=True, kw_only=True):
    """An image or a chart: its repository and tag in a registry, and the OCI layout with its content."""

    repository: str
    tag: str
    layout: Path

    @property
    def reference(self) -> str:
        """The name that users pull."""
        return f"{self.repository}:{self.tag}"

    @property
    def digest(self) -> str:
        """The digest of the top-level manifest."""
        return str(images.read_descriptor(self.layout)["digest"])


def combine_images(dist: Path, version: str, commit: str, registry: str, work: Path) -> list[Artifact]:
    """Return each image of a release as one artifact for all architectures. Raises PublishError if one is missing."""
    artifacts = []
    for name in containers.IMAGE_NAMES:
        layout = work / name
        layout.mkdir()
        manifests = [
            _add_image(containers.locate_image(dist, name, version, architecture), commit, layout)
            for architecture in MACHINES
        ]
        index = {"schemaVersion": 2, "mediaType": _INDEX_MEDIA_TYPE, "manifests": manifests}
        images.write_index(layout, images.write_blob(layout, _INDEX_MEDIA_TYPE, images.encode_json(index)))
        artifacts.append(Artifact(repository=f"{registry}/{name}", tag=version, layout=layout))
    return artifacts


def _add_image(archive: Path, commit: str, layout: Path) -> dict[str, object]:
    """Extract an image's blobs into a layout, and return the image's entry for a multi-architecture index."""
    if not archive.is_file():
        raise PublishError(f"{archive} is missing. Run scripts/release as root on a machine of that architecture")
    images.extract_image(archive, layout)
    descriptor = images.read_descriptor(layout)
    config = images.read_json_blob(layout, images.read_json_blob(layout, descriptor)["config"])
    revision = config["config"]["Labels"]["org.opencontainers.image.revision"]
    if revision != commit:
        raise PublishError(f"{archive} was built from the commit {revision}, not from the tag's commit {commit}")
    del descriptor["annotations"]  # the image's name on the build machine
    return {**descriptor, "platform": {"architecture": config["architecture"], "os": config["os"]}}


def wrap_chart(chart: Path, registry: str, layout: Path) -> Artifact:
    """Return a chart archive as the artifact that Helm pulls: https://helm.sh/docs/topics/registries/."""
    with tarfile.open(chart) as archive:
        metadata = yaml.safe_load(archive.extractfile(f"{containers.CHART.name}/Chart.yaml") or "")
    (layout / "blobs/sha256").mkdir(parents=True)
    config = images.write_blob(layout, "application/vnd.cncf.helm.config.v1+json", images.encode_json(metadata))
    content = images.write_blob(layout, "application/vnd.cncf.helm.chart.content.v1.tar+gzip", chart.read_bytes())
    manifest = {"schemaVersion": 2, "mediaType": _MANIFEST_MEDIA_TYPE, "config": config, "layers": [content]}
    images.write_index(layout, images.write_blob(layout, _MANIFEST_MEDIA_TYPE, images.encode_json(manifest)))
    # The server's image has the same name as the chart.
    return Artifact(repository=f"{registry}/charts/{metadata['name']}", tag=metadata["version"], layout=layout)


class RegistryClient:
    """Pushes artifacts with the credentials in `auth_file`."""

    def __init__(self, auth_file: Path) -> None:
        self._auth_option = f"--authfile={auth_file}"

    def log_in(self, registry: str, user: str, token: str) -> None:
        """Verify the credentials for the registry's host, and store them."""
        host = registry.partition("/")[0]
        run_program("skopeo", "login", self._auth_option, f"--username={user}", "--password-stdin", host, stdin=token)

    def upload_untagged(self, artifacts: Sequence[Artifact]) -> None:
        """Upload the artifacts without tags. Raises PublishError if a tag already names other content."""
        for artifact in artifacts:
            # The upload comes first, because a registry may deny requests for a repository that doesn't exist yet.
            self._copy(artifact, f"{artifact.repository}@{artifact.digest}")
            if self._fetch_digest(artifact.reference) not in (None, artifact.digest):
                raise PublishError(
                    f"{artifact.reference} already exists with other content, and is never overwritten. "
                    "If a failed run left that tag behind, delete it from the registry, and run this job again"
                )

    def add_tags(self, artifacts: Sequence[Artifact]) -> None:
        """Tag the uploaded artifacts, so that users can pull them."""
        for artifact in artifacts:
            self._copy(artifact, artifact.reference)

    def _copy(self, artifact: Artifact, reference: str) -> None:
        options = [self._auth_option, "--all", "--preserve-digests", "--retry-times=3"]
        run_program("skopeo", "copy", *options, f"oci:{artifact.layout}", f"docker://{reference}")

    def _fetch_digest(self, reference: str) -> str | None:
        """Return the digest that a tag names, or None if the registry says that the tag does not exist."""
        try:
            manifest = run_program("skopeo", "inspect", self._auth_option, "--raw", f"docker://{reference}")
        except PublishError as error:
            if "manifest unknown" in str(error):
                return None
            raise
        return images.compute_digest(manifest.encode())

"""The steps of `scripts/publish`, with a tiny release, and with stand-ins for gh and skopeo."""

from __future__ import annotations

import json
import os
import subprocess
import tarfile
from pathlib import Path

import pytest
import yaml

from scripts.packages import containers, images, release
from scripts.packages.publishing import github, main, registry, tags
from scripts.packages.publishing.programs import PublishError
from scripts.packages.publishing.signing import KEY_VARIABLE, import_signing_key
from scripts.packages.versions import VERSION_FILE
from scripts.packages.wheels import MACHINES
from tests.support.program import find_program

COMMIT = "1a2b3c4d"
REGISTRY = "registry.example.com/team"
TOKEN = "the-repository-token"
CHANGELOG = """\
# Changelog

## 1.2.30 - 2027-02-01

Later.

## 1.2.3 - 2027-01-04

- A [page](docs/index.md#top), and a
  [standard](https://example.org/standard).
  - A detail.

## 1.2.2 - 2027-01-01

Earlier.
"""


class Remotes:
    """Answers the commands of gh and skopeo as a repository and a registry would."""

    def __init__(self) -> None:
        self.is_draft: bool | None = None
        self.assets: dict[str, bytes] = {}
        self.manifests: dict[str, str] = {}
        self.failing_command = ""

    @property
    def tagged_references(self) -> set[str]:
        return {reference for reference in self.manifests if "@" not in reference}

    def run_program(self, *command: str | Path, stdin: str = "") -> str:
        words = [str(word) for word in command]
        line = " ".join(words)
        assert TOKEN not in line
        if self.failing_command and line.startswith(self.failing_command):
            raise PublishError("502 Bad Gateway")
        match words:
            case ["gh", "api", *_]:
                return "" if self.is_draft is None else json.dumps(self.is_draft)
            case ["gh", "release", "create", *options]:
                assert self.is_draft is None
                self.is_draft = "--draft" in options
            case ["gh", "release", "upload", _, _, "--clobber", *files]:
                self.assets |= {Path(file).name: Path(file).read_bytes() for file in files}
            case ["gh", "release", "view", *_]:
                assets = [{"name": name, "size": len(data), "state": "uploaded"} for name, data in self.assets.items()]
                return json.dumps({"assets": assets})
            case ["gh", "release", "edit", *options]:
                self.is_draft = "--draft=false" not in options
            case ["skopeo", "copy", *_, source, target]:
                layout = Path(source.removeprefix("oci:"))
                manifest = images.read_json_blob(layout, images.read_descriptor(layout))
                self.manifests[target.removeprefix("docker://")] = images.encode_json(manifest).decode()
            case ["skopeo", "inspect", *_, target]:
                if target.removeprefix("docker://") not in self.manifests:
                    raise PublishError("manifest unknown")
                return self.manifests[target.removeprefix("docker://")]
            case _:
                assert (words[:2], stdin) == (["skopeo", "login"], TOKEN)
        return ""


@pytest.fixture
def dist(tmp_path, monkeypatch) -> Path:
    """A build of version 1.2.3 on amd64, to which the arm64 images were added."""
    dist = tmp_path / "dist"
    for name in ("acme-manager-server_1.2.3_amd64.deb", "Release", "repodata/repomd.xml", "agent/Packages"):
        (dist / name).parent.mkdir(exist_ok=True)
        (dist / name).write_text(f"Description: {COMMIT}\n")
    layers = (images.Layer(b"content", images.compute_digest(b"content")),)
    for architecture in MACHINES:
        monkeypatch.setattr(images, "get_native_architecture", lambda architecture=architecture: architecture)
        for name in containers.IMAGE_NAMES:
            image = images.Image(name=name, version="1.2.3", revision=COMMIT, program=images.SERVER, layers=layers)
            images.write_oci_archive(image, containers.locate_image(dist, name, "1.2.3", architecture), 0)
        if architecture == "amd64":
            release.write_checksums(dist, key=None)
    return dist


@pytest.fixture
def remotes(dist, monkeypatch) -> Remotes:
    remotes = Remotes()
    for module in (github, registry):
        monkeypatch.setattr(module, "run_program", remotes.run_program)
    monkeypatch.setattr(main, "DIST", dist)
    monkeypatch.setattr(main, "run_git", lambda command, *_: CHANGELOG if command == "show" else COMMIT)
    monkeypatch.setattr(main, "get_commit_timestamp", lambda _: 0)
    monkeypatch.setattr(main, "export_commit", lambda source, _: source.symlink_to(release.ROOT))
    monkeypatch.setenv("GITHUB_SERVER_URL", "https://git.example.com")
    monkeypatch.setenv("GITHUB_REPOSITORY", "team/project")
    monkeypatch.setenv("GITHUB_ACTOR", "owner")
    monkeypatch.setenv("GH_TOKEN", TOKEN)
    return remotes


def upload() -> None:
    main.upload("1.2.3", REGISTRY, key=None)


@pytest.mark.exhaustive
def test_published_files_match_their_checksums_and_name_the_published_images(remotes, tmp_path):
    upload()
    assert remotes.is_draft is False
    for name, content in remotes.assets.items():
        (tmp_path / name).write_bytes(content)
    checked = subprocess.check_output(["sha256sum", "--check", "SHA256SUMS"], cwd=tmp_path, text=True)
    assert set(checked.splitlines()) == {f"{name}: OK" for name in remotes.assets if name != "SHA256SUMS"}
    with tarfile.open(tmp_path / "acme-manager-repository_1.2.3.tar.gz") as archive:
        assert {"Release", "repodata/repomd.xml", "agent/Packages"} <= set(archive.getnames())

    digests = dict(line.split("@") for line in (tmp_path / "DIGESTS").read_text().splitlines())
    assert digests == {tag: images.compute_digest(remotes.manifests[tag].encode()) for tag in remotes.tagged_references}
    assert f"{REGISTRY}/charts/acme-manager:1.2.3" in digests
    index = json.loads(remotes.manifests[f"{REGISTRY}/acme-manager:1.2.3"])
    assert [manifest["platform"]["architecture"] for manifest in index["manifests"]] == ["amd64", "arm64"]
    for name in containers.EXAMPLES:
        assert any(reference in (tmp_path / name).read_text() for reference in digests), name
    with tarfile.open(containers.locate_chart(tmp_path, "1.2.3")) as archive:
        assert yaml.safe_load(archive.extractfile("acme-manager/values.yaml"))["image"]["registry"] == REGISTRY

    with pytest.raises(PublishError, match="already published"):
        upload()


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("failing_command", "tag_count"), [("skopeo inspect", 0), ("gh release upload", 0), ("gh release edit", 4)]
)
def test_failed_upload_shows_no_release_and_can_be_repeated(remotes, failing_command, tag_count):
    remotes.failing_command = failing_command
    with pytest.raises(PublishError, match="502"):
        upload()
    assert remotes.is_draft is not False
    assert len(remotes.tagged_references) == tag_count
    remotes.failing_command = ""
    upload()
    assert remotes.is_draft is False


@pytest.mark.exhaustive
def test_tag_with_other_content_is_not_overwritten(remotes):
    reference = f"{REGISTRY}/charts/acme-manager:1.2.3"
    remotes.manifests[reference] = "{}"
    with pytest.raises(PublishError, match="already exists with other content"):
        upload()
    assert remotes.manifests[reference] == "{}"
    assert remotes.tagged_references == {reference}


@pytest.mark.exhaustive
def test_draft_with_a_file_of_another_build_is_not_published(remotes):
    remotes.is_draft = True
    remotes.assets["old.deb"] = b"old"
    with pytest.raises(PublishError, match=r"differs from the build in old\.deb"):
        upload()
    assert remotes.is_draft


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("command", "error"),
    [
        ("rm acme-manager-client_1.2.3_arm64.oci.tar", "arm64.oci.tar is missing"),
        ("echo damaged >acme-manager-server_1.2.3_amd64.deb", "did NOT match"),
        ("echo 'Description: other' >Release; sha256sum Release >SHA256SUMS", "not built from the tag's commit"),
        ("touch a~b.deb; sha256sum a~b.deb >>SHA256SUMS", "would rename a~b.deb"),
        ("touch acme-manager.asc", "signing key was added or removed"),
    ],
)
def test_unsuitable_build_is_refused_before_any_upload(remotes, dist, command, error):
    subprocess.run(["sh", "-ec", command], cwd=dist, check=True)
    with pytest.raises(PublishError, match=error):
        upload()
    assert (remotes.is_draft, remotes.manifests) == (None, {})


def test_only_the_commit_that_sets_the_version_can_be_published(tmp_path):
    def commit_and_tag(version: str, tag: str) -> None:
        (tmp_path / VERSION_FILE).write_text(f'__version__ = "{version}"\n')
        git = ["git", "-c", "user.name=Test", "-c", "user.email=test@example.com"]
        for arguments in (["init"], ["add", "."], ["commit", "--allow-empty", "--no-gpg-sign", "-m.", "-q"]):
            subprocess.run([*git, *arguments], cwd=tmp_path, check=True, capture_output=True)
        subprocess.run([*git, "tag", "--force", "--no-sign", tag], cwd=tmp_path, check=True, capture_output=True)

    (tmp_path / VERSION_FILE).parent.mkdir()
    commit_and_tag("1.2.2+dev", "v1.2.2")
    commit_and_tag("1.2.3", "v1.2.3")
    assert tags.check_tag(tmp_path, "v1.2.3") == "1.2.3"
    with pytest.raises(PublishError, match="does not have the tag"):
        tags.check_tag(tmp_path, "v1.2.2")
    commit_and_tag("1.2.3", "v1.2.3")
    with pytest.raises(PublishError, match=r"builds version 1\.2\.3\+3"):
        tags.check_tag(tmp_path, "v1.2.3")


def test_release_notes_are_the_changelog_entry_with_absolute_links():
    assert tags.extract_release_notes(CHANGELOG, "1.2.3", "https://git.example.com/blob/v1.2.3") == (
        "- A [page](https://git.example.com/blob/v1.2.3/docs/index.md#top), "
        "and a [standard](https://example.org/standard).\n  - A detail.\n"
    )
    with pytest.raises(PublishError, match="no entry"):
        tags.extract_release_notes(CHANGELOG, "1.2.4", "https://git.example.com/blob/v1.2.4")


def test_damaged_signing_key_is_not_quoted_or_passed_on(monkeypatch):
    find_program("gpg")
    monkeypatch.delenv("GNUPGHOME", raising=False)
    monkeypatch.setenv(KEY_VARIABLE, "-----BEGIN PGP PRIVATE KEY BLOCK-----\nconfidential\n")
    with pytest.raises(PublishError, match="can't import") as raised, import_signing_key():
        pass
    assert "confidential" not in str(raised.value)
    assert KEY_VARIABLE not in os.environ

"""Checks, builds or uploads the release of a version tag. See scripts/publish."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from scripts.packages import containers
from scripts.packages.publishing import assets, tags
from scripts.packages.publishing.github import GitHubRelease
from scripts.packages.publishing.programs import PublishError
from scripts.packages.publishing.registry import Artifact, RegistryClient, combine_images, wrap_chart
from scripts.packages.publishing.signing import KEY_VARIABLE, import_signing_key
from scripts.packages.release import DIST, ROOT, export_commit, get_commit_timestamp, print_build_step, run_git


def main() -> None:
    """Run one step of the release workflow."""
    parser = argparse.ArgumentParser(prog="scripts/publish", description=__doc__)
    steps = parser.add_subparsers(dest="step", required=True)
    check_parser = steps.add_parser("check", help="refuse a wrong tag, a published version and an unusable key")
    build_parser = steps.add_parser("build", help=f"run scripts/release, with the key in {KEY_VARIABLE}")
    upload_parser = steps.add_parser("upload", help="publish dist/, with the images of all architectures")
    for step_parser in (check_parser, build_parser, upload_parser):
        step_parser.add_argument("tag", help="such as v1.2.3")
    # Registries accept only lowercase paths, but GitHub's names keep their case.
    upload_parser.add_argument("registry", type=str.lower, help="HOST/PATH for the images and the chart")
    arguments = parser.parse_args()
    try:
        with import_signing_key() as key:
            version = tags.check_tag(ROOT, arguments.tag)
            if arguments.step == "check":
                check(version, key)
            elif arguments.step == "build":
                subprocess.run([ROOT / "scripts/release", *(["--sign", key] if key else [])], check=True)
            else:
                upload(version, arguments.registry, key)
    except (PublishError, subprocess.CalledProcessError) as error:
        sys.exit(f"not published: {error}")


def check(version: str, key: str | None) -> None:
    """Raise PublishError if the version is published or has no release notes."""
    read_release_notes(version)
    locate_release(version).check_unpublished()
    signature = f"signed with the key {key}" if key else f"unsigned, because {KEY_VARIABLE} is not set"
    print(f"Version {version} can be published. The release will be {signature}.")


def upload(version: str, registry: str, key: str | None) -> None:
    """Publish the release in dist/. Everything is uploaded before the first tag or file becomes visible."""
    notes = read_release_notes(version)
    release = locate_release(version)
    release.check_unpublished()
    with TemporaryDirectory() as folder:
        work = Path(folder)
        files = work / "assets"
        client = RegistryClient(work / "auth.json")
        client.log_in(registry, _read_variable("GITHUB_ACTOR"), _read_variable("GH_TOKEN"))
        print_build_step("prepare the files, the images and the chart")
        artifacts = prepare_release(version, registry, key, files, work)
        print_build_step(f"upload the images and the chart to {registry}, without tags")
        client.upload_untagged(artifacts)
        print_build_step("upload the files to a draft")
        release.upload_draft(files)
        print_build_step("tag the images and the chart")
        client.add_tags(artifacts)
    references = "".join(f"- `{artifact.reference}`\n" for artifact in artifacts)
    release.publish(f"ACME Manager {version}", f"{notes}\n### Images and Helm chart\n\n{references}")
    print_build_step(f"published {version}")


def prepare_release(version: str, registry: str, key: str | None, files: Path, work: Path) -> list[Artifact]:
    """Write the GitHub release's files into the new folder `files`, and return the artifacts for the registry."""
    commit = run_git("rev-parse", "HEAD")
    assets.check_build(DIST, commit, key)
    artifacts = combine_images(DIST, version, commit, registry, work)
    files.mkdir()
    assets.copy_build(DIST, version, files)
    export_commit(work / "source", commit)
    containers.write_deployment_files(work / "source", version, get_commit_timestamp(commit), files, registry)
    artifacts.append(wrap_chart(containers.locate_chart(files, version), registry, work / "chart"))
    assets.write_digests_and_checksums(files, artifacts, key)
    return artifacts


def locate_release(version: str) -> GitHubRelease:
    """Return the version's release in the repository that runs the workflow."""
    return GitHubRelease(_read_variable("GITHUB_REPOSITORY"), f"v{version}")


def read_release_notes(version: str) -> str:
    """Return the version's entry in the committed changelog, with links to the tag's files on GitHub."""
    source_url = f"{_read_variable('GITHUB_SERVER_URL')}/{_read_variable('GITHUB_REPOSITORY')}/blob/v{version}"
    return tags.extract_release_notes(run_git("show", "HEAD:CHANGELOG.md"), version, source_url)


def _read_variable(name: str) -> str:
    value = os.environ.get(name)
    if not value:
        raise PublishError(f"the environment variable {name} is not set")
    return value


if __name__ == "__main__":
    main()

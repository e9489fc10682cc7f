"""Writes the CycloneDX SBOM and the licence notice of a Go binary, from the module list in the binary.

A binary records no licences, so the entry of each dependency links to the licence of that exact version.
"""

from __future__ import annotations

import hashlib
import json
from importlib.metadata import distributions
from pathlib import Path
from typing import Any
from urllib.parse import quote

from scripts.support.go_binaries import STANDARD_LIBRARY, GoModule, GoProgram

SBOM_FILE = "sbom.cdx.json"
NOTICE_FILE = "NOTICE"
Component = dict[str, Any]


def describe_wheel(program: GoProgram, site: Path) -> Component:
    """Return the component for the wheel that has installed a program into `site`."""
    (wheel,) = distributions(name=program.wheel, path=[str(site)])
    return {
        "type": "library",
        "name": program.wheel,
        "version": wheel.version,
        "description": f"the wheel {program.wheel} {wheel.version} from PyPI, which a third party publishes",
        "purl": f"pkg:pypi/{program.wheel}@{wheel.version}",
        "licenses": [{"expression": wheel.metadata.get("License-Expression") or wheel.metadata["License"]}],
    }


def describe_archive(program: GoProgram, file_name: str, version: str, sha256: str) -> Component:
    """Return the component for a release archive of the program's own project."""
    return {
        "type": "file",
        "name": file_name,
        "version": version,
        "description": f"the release archive {file_name} with the SHA-256 {sha256}",
        "hashes": [{"alg": "SHA-256", "content": sha256}],
        "licenses": [{"expression": program.licence}],
    }


def write_sbom_and_notice(program: GoProgram, binary: Path, origin: Component, folder: Path) -> None:
    """Write both files into `folder`. `origin` is the wheel or archive that contained the binary."""
    build = program.read_build(binary)
    with binary.open("rb") as file:
        sha256 = hashlib.file_digest(file, "sha256").hexdigest()
    known_licences = {build.main.path: program.licence, STANDARD_LIBRARY: "BSD-3-Clause"}
    modules = [_describe_module(module, known_licences.get(module.path)) for module in build.modules]
    subject = {
        "type": "application",
        "bom-ref": program.name,
        "name": program.name,
        "version": build.main.version,
        "hashes": [{"alg": "SHA-256", "content": sha256}],
    }
    sbom = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "version": 1,
        "metadata": {"component": subject},
        "components": [origin, *modules],
        "dependencies": [{"ref": program.name, "dependsOn": [module["bom-ref"] for module in modules]}],
    }
    notice = [
        f"{program.name} {build.main.version} for {build.platform}",
        f"License: {program.licence}",
        f"Source: https://{program.repository}/tree/{build.main.version}",
        f"Origin: {origin['description']}",
        f"SHA-256 of {binary.name}: {sha256}",
        "",
        "The binary contains these Go modules, each under its own license:",
        *(f"{name}: {licence}" for name, licence in list_licences(modules).items()),
    ]
    folder.mkdir(parents=True, exist_ok=True)
    (folder / SBOM_FILE).write_text(json.dumps(sbom, indent=2) + "\n", encoding="utf-8")
    (folder / NOTICE_FILE).write_text("\n".join(notice) + "\n", encoding="utf-8")


def list_licences(components: list[Component]) -> dict[str, str]:
    """Return each component's licence and the link to its text, as far as they are known, by name and version."""
    licences = {}
    for component in components:
        names = [licence["expression"] for licence in component.get("licenses", [])]
        links = [f"see {reference['url']}" for reference in component.get("externalReferences", [])]
        licences[f"{component['name']} {component['version']}"] = ", ".join([*names, *links])
    return licences


def locate_release_sbom(release: Path, program: GoProgram, architecture: str) -> Path:
    """Return the path of a program's SBOM in a release folder. Each architecture has its own binary."""
    return release / f"{program.package}.{architecture}.cdx.json"


def is_built_from_wheel(release: Path, program: GoProgram, architecture: str) -> bool:
    """Return True if a release has taken the program's binary from the locked wheel."""
    sbom = json.loads(locate_release_sbom(release, program, architecture).read_bytes())
    return any(component["name"] == program.wheel for component in sbom["components"])


def _describe_module(module: GoModule, licence: str | None) -> Component:
    reference = f"{module.path}@{quote(module.version)}"
    licence_url = f"https://pkg.go.dev/{reference}?tab=licenses"
    if module.path == STANDARD_LIBRARY:
        licence_url = "https://go.dev/LICENSE"
    component: Component = {
        "type": "library",
        "bom-ref": reference,
        "name": module.path,
        "version": module.version,
        "purl": f"pkg:golang/{reference}",
        "externalReferences": [{"type": "license", "url": licence_url}],
    }
    if licence:
        component["licenses"] = [{"expression": licence}]
    return component

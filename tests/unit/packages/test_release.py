from __future__ import annotations

import re
import stat
import zipfile
from pathlib import Path

import pytest

from scripts.packages import builder, release, wheels

ROOT = Path(__file__).parents[3]


def test_wheels_for_several_pythons_share_a_folder_unless_they_contradict_each_other(tmp_path: Path) -> None:
    def unpacked(name: str, files: dict[str, str]) -> Path:
        for path, text in files.items():
            (tmp_path / name / path).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name / path).write_text(text)
        return tmp_path / name

    site = tmp_path / "site"
    wheels.merge_site_packages(
        unpacked("311", {"a/b.py": "1", "a/c.cpython-311.so": "x", "a-1.dist-info/WHEEL": "311"}), site
    )
    wheels.merge_site_packages(
        unpacked("313", {"a/b.py": "1", "a/c.cpython-313.so": "y", "bin/a": "", ".lock": ""}), site
    )
    assert {str(path.relative_to(site)) for path in site.rglob("*.*") if path.is_file()} == {
        "a/b.py",
        "a/c.cpython-311.so",
        "a/c.cpython-313.so",
    }
    with pytest.raises(wheels.WheelConflictError, match=r"a/b\.py"):
        wheels.merge_site_packages(unpacked("314", {"a/b.py": "2"}), site)


def test_packages_have_the_files_of_our_wheel_with_their_modes(tmp_path: Path) -> None:
    wheel = tmp_path / "ours.whl"
    modes = {"ours/_plugins/exec": 0o755, "ours/_plugins/destinations/ssh": 0o755, "ours/app.py": 0o644}
    with zipfile.ZipFile(wheel, "w") as archive:
        for name, mode in {**modes, "ours.data/data/share/other": 0o644, "ours.dist-info/RECORD": 0o644}.items():
            file = zipfile.ZipInfo(name)
            file.external_attr = (stat.S_IFREG | mode) << 16
            archive.writestr(file, name)
    site = tmp_path / "site"
    builder.unpack_wheel(wheel, site)
    files = {path for path in site.rglob("*") if path.is_file()}
    assert {str(path.relative_to(site)): stat.S_IMODE(path.stat().st_mode) for path in files} == modes


def test_packages_exclude_build_dependencies() -> None:
    lock = (ROOT / "config/locks/lexicon.lock").read_text()
    assert "".join(wheels.split_lock_by_library(lock).values()) == lock
    names = set(wheels.split_lock_by_library(wheels.remove_build_dependencies(lock)))
    assert {"trio", "dns-lexicon"} <= names
    assert "hatchling" not in names


def test_template_placeholders_are_replaced_in_names_and_content(tmp_path: Path) -> None:
    for program in builder.PROGRAMS:
        root = tmp_path / program.package
        for template in ("program", program.package):
            for format in ("files", "debian", "rpm"):
                builder.render_template_folder(ROOT / "config/packages" / format / template, root, program.words)
        files = [path for path in root.rglob("*") if path.is_file()]
        assert [path for path in files if re.search("@[A-Z_]+@", f"{path} {path.read_text()}")] == []
        assert (root / "usr/lib" / program.package / "compile").stat().st_mode & 0o111


def test_everything_that_a_package_takes_from_config_exists() -> None:
    for program in builder.PROGRAMS:
        names = [f"locks/{program.lock}", *program.shared, *(f"systemd/{unit}" for unit in program.units)]
        assert [name for name in names if not (ROOT / "config" / name).is_file()] == []


def test_a_library_s_licence_is_the_declared_one_or_that_of_its_file() -> None:
    libraries = [
        {"name": "a", "version": "1", "licenses": [{"license": {"name": "License :: OSI Approved :: BSD License"}}]},
        {"name": "b", "version": "2", "licenses": [{"expression": "MIT OR Apache-2.0"}]},
        {"name": "pyrage", "version": "3"},
        {"name": "c", "version": "4"},
    ]
    licences = release.extract_licences({"components": libraries})
    assert licences == {"a 1": "BSD License", "b 2": "MIT OR Apache-2.0", "pyrage 3": "MIT", "c 4": ""}

"""The command line of a check that consists of steps in a lab."""

from __future__ import annotations

import argparse
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from scripts.packages.lab.namespaces import open_lab
from scripts.packages.lab.processes import get_lab_folder
from scripts.packages.release import print_build_step
from scripts.packages.system import Failed

Steps = Mapping[str, Callable[[], None]]


def run_check(
    name: str, steps: Steps, print_diagnostics: Callable[[], None], prepare: Callable[[Path], None] | None = None
) -> None:
    """Run the steps of the module `check_NAME` in a new lab. The first line of a step's docstring is its title.

    `prepare` gets the folder of the release before the lab starts, and can use the network.
    """
    parser = argparse.ArgumentParser(prog=f"scripts/release --check {name}")
    parser.add_argument("steps", nargs="*", metavar="STEP", help=f"default: {' '.join(steps)}")
    parser.add_argument("--release", type=Path, help="the folder with the files under test")
    parser.add_argument("--keep", action="store_true", help="keep the lab after the last step, until Ctrl-C")
    parser.add_argument("--in-lab", action="store_true", help="run steps in the lab that this process has entered")
    if prepare:
        parser.add_argument("--no-build", action="store_true", help="use the packages of an earlier run")
    arguments = parser.parse_args()
    if unknown := set(arguments.steps) - set(steps):
        parser.error(f"unknown steps: {', '.join(sorted(unknown))}")
    if not (arguments.release or arguments.in_lab):
        parser.error("--release is missing")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the lab is also removed after `kill`
    try:
        if arguments.in_lab:
            _run_steps([steps[step] for step in arguments.steps or steps], print_diagnostics)
        else:
            if prepare and not arguments.no_build:
                prepare(arguments.release.absolute())
            sys.exit(_run_in_new_lab(name, arguments.release, arguments.steps, keep=arguments.keep))
    except Failed as error:
        sys.exit(f"failed: {error}")
    except KeyboardInterrupt:
        sys.exit("interrupted")


def _run_in_new_lab(name: str, release: Path, step_names: Sequence[str], *, keep: bool) -> int:
    with TemporaryDirectory(prefix="acme-lab-") as folder, open_lab(Path(folder)) as enter:
        Path(folder, "release").symlink_to(release.resolve(strict=True))
        command = [str(enter), sys.executable, "-m", f"scripts.packages.check_{name}", "--in-lab"]
        exit_code = subprocess.run([*command, *step_names], check=False).returncode
        if keep:
            print(f"The lab runs until you press Ctrl-C. Its logs are in {folder}/logs. To repeat a step, run:")
            print(f"    {' '.join(command)} STEP", flush=True)
            signal.pause()
    return exit_code


def _run_steps(steps: Sequence[Callable[[], None]], print_diagnostics: Callable[[], None]) -> None:
    get_lab_folder()
    start = time.monotonic()
    for step in steps:
        print_build_step(str(step.__doc__).splitlines()[0])
        try:
            step()
        except Failed:
            print_diagnostics()
            raise
    print_build_step(f"All steps passed in {time.monotonic() - start:.0f} s.")


def locate_release_file(pattern: str) -> Path:
    """Return the only file of the release under test whose name matches a pattern."""
    (path,) = (get_lab_folder() / "release").glob(pattern)
    return path

"""Runs the preflight check. Exits with 1 if the new values would break the release."""

from __future__ import annotations

import json
import signal
import sys
from pathlib import Path

from .cluster import ApiError, Namespace, Object
from .rules import find_dns_errors, find_errors, find_installed_release
from .trial import run_trial

FOLDER = Path(__file__).parent


def check_release(plan: Object) -> list[str]:
    """Return the reasons to reject the plan."""
    secrets = [path.read_bytes() for path in FOLDER.glob("*storage-secret")]
    try:
        namespace = Namespace.connect()
        objects = namespace.read_release_objects(plan["statefulSet"]["metadata"]["name"])
    except ApiError as error:
        print(f"warning: no trial pod runs, and only objects that Helm has looked up are compared: {error}")
        return list(find_errors(plan, plan["lookedUpObjects"], secrets))
    errors = [*find_errors(plan, objects, secrets), *find_dns_errors(plan)]
    installed = find_installed_release(plan, objects)
    if errors or installed is None or not plan["trial"]:
        return errors
    return run_trial(namespace, plan, installed)


def main() -> int:
    """Print the result of the check, and return the exit code."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the trial pod is stopped too
    try:
        errors = check_release(json.loads((FOLDER / "plan.json").read_bytes()))
    except ApiError as error:
        errors = [f"{error}. Try again"]
    for message in errors:
        print(f"error: {message}")
    print("The nodes were not changed." if errors else "The preflight check has passed.")
    return 1 if errors else 0


if __name__ == "__main__":
    sys.exit(main())

"""Report shipped libraries that are vulnerable or unmaintained: `scripts/lock --audit`.

OSV lists the vulnerabilities of Python libraries, and of the Go modules in the binaries of OpenBao and lego.
Release dates come from the package index that pip uses.
"""

from __future__ import annotations

import re
import ssl
import subprocess
import sys
import sysconfig
from collections.abc import Awaitable, Callable, Iterable
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any, NamedTuple

import httpx
import trio
from packaging.version import InvalidVersion, Version

from acme_manager.common.net.errors import describe_connection_error
from acme_manager.common.util.clock import SystemClock
from scripts.support.go_binaries import GO_PROGRAMS, OPENBAO, GoBinaryError

_LOCKS = Path(__file__).parents[2] / "config/locks"
_SHIPPED_LOCK_FILES = ("agent", "embedded", "lego")  # together, these list every library that users get
_OSV_QUERY_URL = "https://api.osv.dev/v1/querybatch"
_OSV_ADVISORY_URL = "https://api.osv.dev/v1/vulns/"
_MAX_QUERIES_PER_REQUEST = 1000  # the limit of OSV
_PYPI = "https://pypi.org/simple"
_JSON = "application/vnd.pypi.simple.v1+json"
_MAX_RELEASE_AGE = timedelta(days=730)
_CHECK_TIMEOUT_SECONDS = 120.0  # for each of the two checks
_ABANDONED_STATUSES = {"archived", "deprecated", "quarantined"}  # project status markers (PEP 792)

ACCEPTED = {
    "blinker": "complete, and Flask's maintainers care for it",
    "configobj": "only for certbot, whose code we don't use",
    "distro": "only for certbot, whose code we don't use",
    "httpx": "see docs/internals/decisions.md",
    "ifaddr": "complete: a few calls of the system",
    "itsdangerous": "complete, and Flask's maintainers care for it",
    "mdurl": "complete; only for Rich's Markdown, which we don't use",
    "outcome": "complete, and Trio's maintainers care for it",
    "parsedatetime": "only for certbot, whose code we don't use",
    "priority": "only for HTTP/2 in Hypercorn",
    "requests-oauthlib": "only for Apprise, in a process of its own",
    "sniffio": "complete, and Trio's maintainers care for it",
    "sortedcontainers": "complete; Trio's timers need it",
}
"""Libraries that may be without releases, and why."""


class Release(NamedTuple):
    """A version of a library, as OSV names it. `program` is the binary that contains a Go module."""

    ecosystem: str
    name: str
    version: str
    program: str = ""

    def __str__(self) -> str:
        location = f" in {self.program}" if self.program else ""
        return f"{self.name} {self.version}{location}"


def read_shipped_libraries() -> dict[str, set[str]]:
    """Return the libraries in our packages and images, with their versions."""
    versions: dict[str, set[str]] = {}
    for file in _SHIPPED_LOCK_FILES:
        for name, version in re.findall(r"^([\w.-]+)==([\w.]+)", (_LOCKS / f"{file}.lock").read_text(), re.MULTILINE):
            versions.setdefault(name, set()).add(version)
    return versions


def read_shipped_go_modules() -> list[Release]:
    """Return the modules in the binaries of this environment, which has the locked wheels. Raises GoBinaryError."""
    site = Path(sysconfig.get_path("platlib"))
    releases = []
    for program in GO_PROGRAMS:
        build = program.read_build(program.find_binary(site))
        modules = set(build.modules)
        if program is OPENBAO:  # earlier 2.x releases had no /v2 in their module path, so advisories may use either
            modules.add(build.main._replace(path=program.repository))
        releases += [Release("Go", path, version.removeprefix("v"), program.name) for path, version in sorted(modules)]
    return releases


async def find_vulnerabilities(client: httpx.AsyncClient, releases: Iterable[Release]) -> list[str]:
    """Return a line for each release with known vulnerabilities."""
    links_by_release: dict[Release, list[str]] = {release: [] for release in releases}
    pending: list[tuple[Release, dict[str, Any]]] = [
        (release, {"package": {"ecosystem": release.ecosystem, "name": release.name}, "version": release.version})
        for release in links_by_release
    ]
    while pending:
        batch = pending[:_MAX_QUERIES_PER_REQUEST]
        del pending[:_MAX_QUERIES_PER_REQUEST]
        response = await client.post(_OSV_QUERY_URL, json={"queries": [query for _, query in batch]})
        for (release, query), result in zip(batch, _content(response)["results"], strict=True):
            for advisory in result.get("vulns", []):
                if not await _is_fixed_in_openbao(client, advisory["id"], release):
                    links_by_release[release].append(f"https://osv.dev/{advisory['id']}")
            if result.get("next_page_token"):
                pending.append((release, {**query, "page_token": result["next_page_token"]}))
    return [f"{release}: {', '.join(links)}" for release, links in links_by_release.items() if links]


async def _is_fixed_in_openbao(client: httpx.AsyncClient, advisory_id: str, release: Release) -> bool:
    """Return True if an advisory matches only because Go's database has the 2.x fix outside its standard ranges."""
    if release.name != OPENBAO.repository:
        return False
    response = await client.get(_OSV_ADVISORY_URL + advisory_id)
    if not response.is_success:
        return False
    last_events = [
        custom_range["events"][-1]
        for affected in _content(response)["affected"]
        if affected["package"]["name"] == release.name
        for custom_range in affected.get("ecosystem_specific", {}).get("custom_ranges", [])
    ]
    try:
        return bool(last_events) and all(Version(event["fixed"]) <= Version(release.version) for event in last_events)
    except (KeyError, InvalidVersion):  # no fix, or a fix that only a commit identifies
        return False


async def find_abandoned_libraries(
    client: httpx.AsyncClient, index: str, names: Iterable[str], now: datetime
) -> list[str]:
    """Return a line for each library that has had no release for two years, or is marked as abandoned."""
    lines = []
    undated = []
    for name in sorted(set(names) - set(ACCEPTED)):
        response = await client.get(f"{index.rstrip('/')}/{name}/", headers={"Accept": _JSON})
        project = _content(response) if response.status_code != httpx.codes.NOT_FOUND else {"files": []}
        status = project.get("project-status", {}).get("status")
        times = [datetime.fromisoformat(file["upload-time"]) for file in project["files"] if "upload-time" in file]
        if status in _ABANDONED_STATUSES:
            lines.append(f"{name}: {status}")
        elif not times:
            undated.append(name)
        elif now - max(times) > _MAX_RELEASE_AGE:
            lines.append(f"{name}: no release since {max(times):%Y-%m-%d}")
    return [*lines, f"no time of a release in the index: {', '.join(undated)}"] if undated else lines


def _content(response: httpx.Response) -> dict:
    """Return the JSON object in a response. Raises ValueError if there is none."""
    if not response.is_success:
        raise ValueError(f"status {response.status_code}")
    if "json" not in response.headers.get("Content-Type", ""):
        raise ValueError("the answer is not JSON")
    return response.json()


async def audit_libraries(client: httpx.AsyncClient, index: str, now: datetime) -> int:
    """Print the findings. Return 1 if there are any, 2 if a source could not be queried, and 0 otherwise."""
    libraries = read_shipped_libraries()
    releases = [Release("PyPI", name, version) for name in sorted(libraries) for version in sorted(libraries[name])]
    status = 0
    try:
        releases += read_shipped_go_modules()
    except GoBinaryError as error:
        print(f"Go modules: UNKNOWN, {error}")
        status = 2
    checks: tuple[tuple[str, str, Callable[[], Awaitable[list[str]]]], ...] = (
        ("known weaknesses", "api.osv.dev", lambda: find_vulnerabilities(client, releases)),
        ("abandoned libraries", "the index of pip", lambda: find_abandoned_libraries(client, index, libraries, now)),
    )
    for subject, source, run_check in checks:
        try:
            with trio.fail_after(_CHECK_TIMEOUT_SECONDS):
                lines = await run_check()
        except (httpx.HTTPError, trio.TooSlowError, ValueError, KeyError) as error:
            timed_out = isinstance(error, httpx.TimeoutException | trio.TooSlowError)
            print(
                f"{subject}: UNKNOWN, {source} can't be asked: "
                f"{'no answer in time' if timed_out else describe_connection_error(error)}"
            )
            status = 2
            continue
        print(f"{subject}:" if lines else f"{subject}: none", *lines, sep="\n  ")
        if lines and not status:
            status = 1
    return status


def read_pip_index_url() -> str:
    """Return the address of the index that pip uses."""
    pip = [sys.executable, "-m", "pip", "config", "list"]
    settings = subprocess.run(pip, capture_output=True, text=True, timeout=60, check=True).stdout
    match = re.search(r"^[\w:]+\.index-url='(.+)'$", settings, re.MULTILINE)  # the environment's comes first
    return match[1] if match else _PYPI


async def _main() -> int:
    async with httpx.AsyncClient(verify=ssl.create_default_context(), timeout=20, follow_redirects=True) as client:
        return await audit_libraries(client, read_pip_index_url(), SystemClock().now())


if __name__ == "__main__":
    sys.exit(trio.run(_main))

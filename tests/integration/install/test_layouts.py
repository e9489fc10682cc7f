"""On random configurations, the install command and its undo make the announced change and no other, or no change.

Each seed has every feature of `features.py`, and selects the web server, neighbors, addresses, key types and style.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from random import Random

import pytest
import trio

from tests.integration.agent.web_host import TLS
from tests.integration.health.server import Server, open_server
from tests.integration.health.web_servers import DOCUMENT_ROOTS, NGINX_STREAM_MODULE, WebServer
from tests.integration.install.certificates import (
    create_install_command,
    get_old_ca,
    issue_new_certificate,
    issue_old_certificate,
    read_roots,
    remove_hosts,
)
from tests.integration.install.expectations import (
    FAILURE,
    SUCCESS,
    InstallResult,
    find_broken_sites,
    find_changes,
    loses_valid_certificate,
)
from tests.integration.install.features import FEATURES
from tests.integration.install.host import ROOTS_FILE, SERVICES, Host, get_host_name, open_host
from tests.integration.install.observer import Observation, Observer
from tests.integration.install.scenarios import Installation, Scenario, ScenarioBuilder
from tests.integration.site import case
from tests.support import closing_check
from tests.support.mounts import MOUNTS
from tests.support.namespace_hosts import why_no_hosts
from tests.support.program import NotInstalled, find_program
from tests.support.self_signed import write_certificate
from tests.support.source_tree import THIS_CHECKOUT, extract_commit

pytestmark = [
    pytest.mark.skipif(bool(why_no_hosts()), reason="the web servers need ports 80 and 443 of an isolated network"),
    MOUNTS,
    pytest.mark.starts_first,
]

AGENT_COMMIT = os.environ.get("TESTS_AGENT_COMMIT", "")
FEATURE_PATTERN = os.environ.get("TESTS_FEATURES", "")
OLD_CERTIFICATES = Path("/etc/ssl/sites")
UNDO_COMMAND = "acme-manager-client setup --undo --all --yes"
BACKOFF_SECONDS = (0, 0.5, 2, 8)  # after a reload, old workers can still accept connections


class Trial:
    """Runs the commands of one scenario, and collects their faults."""

    def __init__(self, server: Server, host: Host, web_server: WebServer, scenario: Scenario, roots: str) -> None:
        self.faults: list[str] = []
        self._serials: list[int] = []
        self._server = server
        self._host = host
        self._web_server = web_server
        self._scenario = scenario
        self._observer = Observer(scenario, web_server.folder, roots, get_old_ca().issue_cert("client.example.test"))

    async def run(self) -> None:
        original = await self._start_web_server()
        current = original
        for installation in self._scenario.installations:
            current = await self._install(installation, current)
        if current.files != original.files:
            await self._restart(current)
        if not self.faults:
            await self._undo(original, current)
        await self._host.stop(self._web_server)
        await remove_hosts(self._server)

    async def _start_web_server(self) -> Observation:
        layout = self._scenario.layout
        self._write_certificate("client-ca", get_old_ca().cert_pem.bytes().decode())
        for label in {"wildcard"}.union(*(site.certificates for site in layout.sites)):  # disabled sites use the first
            certificate = self._scenario.certificates[label]
            if label == "placeholder":  # self-signed, as in the distributions' packages
                path = self._register_certificate(label)
                write_certificate(self._host.locate(path), "ECDSA", list(certificate.names))
            else:
                self._write_certificate(label, issue_old_certificate(certificate))
        for site in layout.sites:
            self._host.write_file(DOCUMENT_ROOTS / site.content / "index.html", site.content)
        self._web_server.write_configuration(layout)
        await self._host.reset(self._web_server)
        error = await self._host.start(self._web_server)
        assert not error
        return await self._observe("start", partial(find_broken_sites, layout))

    async def _install(self, installation: Installation, before: Observation) -> Observation:
        certificate_id = self._web_server.folder.name
        exists = bool(self._serials)
        serial = await issue_new_certificate(self._server, certificate_id, installation.names, exists=exists)
        exit_code, output = await self._run_command(await create_install_command(self._server, certificate_id))
        result = InstallResult(
            layout=self._scenario.layout,
            installation=installation,
            serial=serial,
            earlier_serials=tuple(self._serials),
            before=before,
            exit_code=exit_code,
            output=output,
        )
        self._serials.append(serial)
        if exit_code != SUCCESS:
            reason = "the command has refused a site, and the observer judges that refusal"
            closing_check.allow(
                "unseen", "old_served", "not_served", "alert", about=get_host_name(self._web_server), reason=reason
            )
        step = f"install (exit code {exit_code})"
        self.faults += (f"{step}: {fault}" for fault in result.find_report_faults())
        observation = await self._observe(step, result.find_faults)
        self._allow_alerts_about_uncovered_names(observation)
        return observation

    def _allow_alerts_about_uncovered_names(self, observation: Observation) -> None:
        """Accept the alert for a site's name whose clients get a new certificate, and reject that certificate."""
        for visit, answer in observation.answers.items():
            if answer.serial in self._serials and not answer.is_trusted:
                reason = "the site has a name that the certificate lacks, and the observer judges that change"
                closing_check.allow("alert", about=f"Hostname mismatch for {visit.name}", reason=reason)

    async def _restart(self, before: Observation) -> None:
        await self._host.stop(self._web_server)
        error = await self._host.start(self._web_server)
        if error:
            self.faults.append(f"restart: {error.splitlines()[0]}")
        else:
            await self._observe("restart", partial(find_changes, before))

    async def _undo(self, original: Observation, installed: Observation) -> None:
        label = self._scenario.expiring_label
        if label:
            certificate = self._scenario.certificates[label]
            self._write_certificate(label, issue_old_certificate(certificate, days=-1))
            exit_code, _ = await self._run_command(UNDO_COMMAND)
            if exit_code != FAILURE:
                self.faults.append(f"undo to an expired certificate: exit code {exit_code}")
            await self._observe("undo to an expired certificate", partial(find_changes, installed))
            self._write_certificate(label, issue_old_certificate(certificate))
        exit_code, _ = await self._run_command(UNDO_COMMAND)
        if exit_code == FAILURE and loses_valid_certificate(installed, original):
            await self._observe("refused undo", partial(find_changes, installed))
            exit_code, _ = await self._run_command(f"{UNDO_COMMAND} --force")
        if exit_code != SUCCESS and installed != original:  # a failed install may leave nothing to undo
            self.faults.append(f"undo: exit code {exit_code}")
        await self._observe("undo", partial(find_changes, original))

    async def _observe(self, step: str, find_faults: Callable[[Observation], Iterable[str]]) -> Observation:
        """Record the faults that outlast several observations, and return the last observation."""
        for seconds in BACKOFF_SECONDS:
            await trio.sleep(seconds)
            observation = await trio.to_thread.run_sync(self._observer.observe)
            faults = list(find_faults(observation))
            if not faults:
                break
        self.faults += (f"{step}: {fault}" for fault in faults)
        return observation

    async def _run_command(self, command: str) -> tuple[int, str]:
        exit_code, output = await self._host.run(command)
        with (self._web_server.folder / "transcript").open("a") as transcript:
            transcript.write(f"$ {command}\n{output}exit code {exit_code}\n\n")
        return exit_code, output

    def _write_certificate(self, label: str, text: str) -> None:
        self._host.write_file(self._register_certificate(label), text)

    def _register_certificate(self, label: str) -> Path:
        path = OLD_CERTIFICATES / f"{label}.pem"
        self._web_server.certificate_files[label] = path
        return path


def generate_scenarios(folder: Path, seed: int) -> Iterator[tuple[str, WebServer, Scenario]]:
    """Yield the selected scenarios with their titles. A scenario does not depend on the selection."""
    for feature, kinds in FEATURES.items():
        kind = kinds[seed % len(kinds)]
        title = f"{kind.name}/{feature.__name__}"
        if re.search(FEATURE_PATTERN, title):
            find_program(SERVICES[kind.name].program)
            rng = Random(f"{seed} {title}")
            web_server = kind(folder, rng, is_packaged=True)
            builder = ScenarioBuilder(rng, kind.name, web_server.domain)
            feature(builder)
            yield title, web_server, builder.build()


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 6))])
async def test_install_and_undo_make_only_the_announced_change(tmp_path: Path, seed: int) -> None:
    scenarios = list(generate_scenarios(tmp_path, seed))
    assert scenarios, "no feature matches TESTS_FEATURES"
    source = extract_commit(AGENT_COMMIT, tmp_path / "source") if AGENT_COMMIT else THIS_CHECKOUT
    report = []
    skipped_titles = []
    async with open_server(tmp_path, sections=TLS) as server, open_host(tmp_path, source) as host:
        roots = await read_roots(server)
        host.write_file(ROOTS_FILE, roots)
        for title, web_server, scenario in scenarios:
            if scenario.layout.stream_target and not NGINX_STREAM_MODULE.exists():
                skipped_titles.append(title)
                continue
            trial = Trial(server, host, web_server, scenario, roots)
            with case(title, web_server.folder):
                await trial.run()
            if trial.faults:
                report.append(f"{title}, with the files and the transcript in {web_server.folder}:")
                report += (f"  {fault}" for fault in trial.faults)
    if report:
        pytest.fail("\n".join(report), pytrace=False)
    if skipped_titles:
        pytest.skip(f"all cases but {', '.join(skipped_titles)} have passed: {NotInstalled(str(NGINX_STREAM_MODULE))}")

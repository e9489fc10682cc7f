"""A person edits, renames, deletes and reloads site files between any two steps of automatic sync.

A seed also kills runs, and makes changes fail. The checks use the person's memory, the files and the real `nginx -t`.
A failure lists the steps.
"""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path
from random import Random

import pytest
from cryptography import x509

from tests.support.program import find_program
from tests.unit.agent.cli.reloading_host import ReloadingHost
from tests.unit.agent.cli.site_owner import SiteOwner

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="`nginx -t` opens ports 80 and 443")

RUN_COUNT = 8
MAX_FINAL_RUNS = 6
DAY = 86400
EDIT_PROBABILITY = 0.06  # at each step
EDIT_PROBABILITY_AFTER_WRITE = 0.2  # until the agent's change is complete
STEPS_AFTER_WRITE = {"write", "test", "reload", "comparison"}
RELOAD_PROBABILITY = 0.5  # after an edit
KILL_PROBABILITY = 0.02
LOSS_PROBABILITY = 0.1  # without a cause in the person's edits


class Scenario:
    def __init__(self, host, seed):
        self.log = []
        self._host = host
        self._random = Random(seed)
        self._person = SiteOwner(host.folder / "conf.d", self._random, host.load_files)
        self._nginx = find_program("nginx")
        self._tested_files = None
        self._files_at_baseline = None
        self._is_person_active = True
        self._is_deletion_uncertain = False
        host.on_step = self._on_step
        host.on_agent_reload = self._require_no_draft
        host.has_losses = self._has_losses

    def run_beside_person(self):
        for _ in range(RUN_COUNT):
            if not self._host.is_run_due():
                self.log.append(f"person: {self._person.add_site()}")
                self._reload()
            self._run_agent()

    def converge(self):
        """The person reloads any last edits, and leaves. Only a failure may delay the agent."""
        self._is_person_active = False
        if self._person.has_saved_since_reload or self._is_deletion_uncertain:
            self._reload()
        for _ in range(MAX_FINAL_RUNS):
            if self._host.is_run_due():
                self._run_agent()
            elif self._host.state.next_run_at:
                self._run_agent(after_seconds=DAY)
        state = self._host.state
        assert (self._host.observe().list_unloaded(), self._host.is_run_due()) == ([], False)
        assert (state.error, state.names, state.next_run_at) == ("", {}, 0)
        assert self._host.loaded_files == self._host.read_nginx_files()
        for file_name, site in self._person.files.items():
            text = (self._person.folder / file_name).read_text("latin-1")
            assert "challenge-route" in text, file_name
            assert set(site.names) <= read_certificate_names(text), file_name

    def _run_agent(self, after_seconds=0):
        self.log.append("agent: run")
        self._host.run(after_seconds=after_seconds)
        self.log.append(self._host.output)
        self._check()

    def _on_step(self, step):
        self.log.append(f"agent: {step}")
        self._check()
        if step == "baseline":
            self._files_at_baseline = self._person.loaded_files
        if not self._is_person_active:
            return
        if self._random.random() < (EDIT_PROBABILITY_AFTER_WRITE if step in STEPS_AFTER_WRITE else EDIT_PROBABILITY):
            self.log.append(f"person: {self._person.act()}")
            if self._random.random() < RELOAD_PROBABILITY:
                self._reload(step)
        elif self._random.random() < EDIT_PROBABILITY / 2:
            self._reload(step)
        if self._random.random() < KILL_PROBABILITY:
            self.log.append("kill")
            self._host.kill()

    def _reload(self, step=""):
        """Reload. If the agent's next write hides whether a deletion came first, the status asks for another."""
        self.log.append("person: reload")
        has_deletion = bool(self._person.loaded_files.keys() - self._person.files.keys())
        self._is_deletion_uncertain = step == "write" and (has_deletion or self._is_deletion_uncertain)
        self._person.reload()

    def _has_losses(self):
        """The agent can't tell the effect of a person's reload from that of its own change."""
        if self._person.loaded_files != self._files_at_baseline:
            return True
        return self._is_person_active and self._random.random() < LOSS_PROBABILITY

    def _require_no_draft(self):
        assert self._person.files == self._person.loaded_files, "the agent loads a draft"

    def _check(self):
        self._person.require_own_text()
        requests = self._host.requests.values()
        requested_names = {name for request in requests for item in request.selected.values() for name in item.names}
        assert requested_names <= {"a.test", *self._person.published_names}, "the agent has ordered a draft"
        files = self._host.read_nginx_files()
        if files != self._tested_files:
            command = [self._nginx, "-t", "-q", "-e", "stderr", "-p", self._host.folder, "-c", self._host.main_file]
            result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
            assert result.returncode == 0, f"nginx would not start: {result.stderr}"
            assert self._host.list_entries_without_hook() == []
            self._tested_files = files


def read_certificate_names(site_text):
    match = re.search(r"ssl_certificate (\S+);", site_text)
    if match is None:
        return set()
    certificate = x509.load_pem_x509_certificate(Path(match[1]).read_bytes())
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
    return set(names.value.get_values_for_type(x509.DNSName))


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=pytest.mark.exhaustive if seed < 3 else pytest.mark.long) for seed in range(50)]
)
def test_person_loses_nothing_and_the_host_converges(seed, tmp_path, monkeypatch, capsys):
    scenario = Scenario(ReloadingHost(tmp_path / "root", monkeypatch, capsys), seed)
    try:
        scenario.run_beside_person()
        scenario.converge()
    except AssertionError as error:
        error.add_note("\n".join(scenario.log))
        raise

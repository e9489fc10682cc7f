"""Compares what the install command has announced with what the observer has found."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

import attrs

from tests.integration.health.layouts import HTTP_PORT, HTTPS_PORT, Layout, VirtualHost
from tests.integration.health.web_servers import GENERATED_FILE
from tests.integration.install.observer import UNKNOWN_LABEL, Answer, Client, Observation, Visit
from tests.integration.install.scenarios import Installation

SUCCESS = 0
FAILURE = 1
INCOMPLETE = 3
_RESULT_LINE = re.compile(r"^  (\S+): (served|not served|not verified|keeps its certificate)\b(.*)", re.MULTILINE)
_LOAD_ORDER_REFUSAL = re.compile(r"^  (\S+): not served: .* would take requests from the site in (\S+):", re.MULTILINE)
_PLANNED_CHANGE = re.compile(r"^  (\S.*) on port (\d+): .* -> ", re.MULTILINE)


def find_changes(before: Observation, after: Observation) -> Iterator[str]:
    """Yield every difference in the files and the answers."""
    yield from (f"{path} has changed" for path in _list_changed_files(before, after))
    for visit, answer in after.answers.items():
        if answer != before.answers[visit]:
            yield f"{visit}: {before.answers[visit]} -> {answer}"


def find_broken_sites(layout: Layout, observation: Observation) -> Iterator[str]:
    """Yield the sites whose content or redirect reaches no client, because a comparison would miss their loss."""
    responses = {answer.response for answer in observation.answers.values()}
    for site in layout.sites:
        if (f"301 https://{site.redirect}/" if site.redirect else f"200 {site.content}") not in responses:
            yield f"no client gets the site {site.content}"


def loses_valid_certificate(before: Observation, after: Observation) -> bool:
    """Return True if a client that got a valid certificate gets an invalid certificate or a refusal afterwards."""
    return any(
        before.answers[visit].is_trusted and (answer.serial or answer.is_handshake_refused) and not answer.is_trusted
        for visit, answer in after.answers.items()
    )


def _list_changed_files(before: Observation, after: Observation) -> list[str]:
    return sorted(path for path in {*before.files, *after.files} if before.files.get(path) != after.files.get(path))


def _covers(certificate_names: Sequence[str], name: str) -> bool:
    return name in certificate_names or f"*.{name.partition('.')[2]}" in certificate_names


@attrs.frozen(kw_only=True)
class InstallResult:
    """A completed install command. `serial` identifies the new certificate."""

    layout: Layout
    installation: Installation
    serial: int
    earlier_serials: Sequence[int]  # of the same certificate, whose files the agent updates without an edit
    before: Observation
    exit_code: int
    output: str

    def find_report_faults(self) -> Iterator[str]:
        """Yield the faults of the exit code and the last lines, including the refusal of an ordinary site."""
        if self.exit_code not in {SUCCESS, FAILURE, INCOMPLETE} or "Traceback" in self.output:
            yield "the command has crashed"
        excused_names = self._list_names_before_single_include()
        for name in self.installation.required_names:
            if not (self._is_served(name) or name in excused_names):
                yield f"{name} was refused"
        if self.exit_code == FAILURE:
            return
        statuses = self._read_statuses()
        for name in sorted({*self.installation.names, *self.installation.required_names} - statuses.keys()):
            if "*" not in name:
                yield f"the last lines omit {name}"
        if any(status.startswith("not ") for status in statuses.values()) != (self.exit_code == INCOMPLETE):
            yield f"exit code {self.exit_code} contradicts the last lines"

    def find_faults(self, after: Observation) -> Iterator[str]:
        """Yield each change that was not announced, and each announced change that is missing."""
        served_names = {visit.name for visit in after.answers if self._is_served(visit.name)}
        if not served_names:
            yield from (f"nothing is served, but {change}" for change in find_changes(self.before, after))
            return
        for path in _list_changed_files(self.before, after):
            if path == GENERATED_FILE:
                yield f"the generated file {path} was edited"
            elif not self._shows_new_lines(path, after):
                yield f"the plan omits a change of {path}"
        for name in sorted(served_names):
            ports = {
                visit.listener.port
                for visit, answer in after.answers.items()
                if visit.name == name and answer.serial == self.serial
            }
            if not ports or not ports.issuperset(self._read_ports(name)):
                yield f"{name} is reported as served, but gets the certificate on the ports {sorted(ports)}"
        for visit, answer in after.answers.items():
            fault = self._judge_answer(visit, answer)
            if fault:
                yield f"{fault}: {visit}: {self.before.answers[visit]} -> {answer}"

    def _judge_answer(self, visit: Visit, answer: Answer) -> str:
        """Return the fault of an answer; empty if there is none."""
        previous = self.before.answers[visit]
        if visit.client is Client.HTTP:
            return "" if answer == previous else "a site without TLS has changed"
        site = self._find_own_site(visit)
        if site and self._is_served(visit.name) and (site.names or visit.listener.port in self._read_ports(visit.name)):
            return self._judge_served_name(visit, site, answer)
        if previous.serial in self.earlier_serials:
            previous = attrs.evolve(previous, serial=self.serial)
        if answer == previous:
            return ""
        if previous.is_trusted and not answer.is_trusted:
            return "a working name is broken"
        has_tls_site = site is not None and site.certificates and (site.names or previous.response)
        if has_tls_site and answer.response != previous.response:
            return "a TLS site has a different response"
        if answer.response != previous.response and answer.response in self._list_private_responses(visit):
            return "a site of another port is published"
        is_announced = self._is_served(visit.name) or self._is_change_planned(visit, site)
        return "" if is_announced or not previous.response else "the plan omits a change"

    def _judge_served_name(self, visit: Visit, site: VirtualHost, answer: Answer) -> str:
        source = visit if site.certificates else Visit(site.listeners[0], visit.name, Client.HTTP)
        expected = self.before.answers[source].response
        if answer.response == f"301 https://{visit.name}/":
            return "redirect loop"
        if answer.response != expected:
            return f"expected {expected or 'a rejection'}"
        if expected and not (answer.is_trusted and answer.serial == self.serial):
            return "expected the new certificate"
        return ""

    def _find_own_site(self, visit: Visit) -> VirtualHost | None:
        """Return the TLS site that lists the name, or else the TLS catch-all, or else the name's site on port 80."""
        tls_sites = self.layout.list_sites_at(visit.listener)
        candidates = [
            *(site for site in tls_sites if visit.name in site.names),
            *(site for site in tls_sites if not site.names),
            *(
                site
                for site in self.layout.list_sites_at(attrs.evolve(visit.listener, port=HTTP_PORT))
                if visit.name in site.names and visit.listener.port == HTTPS_PORT
            ),
        ]
        return next(iter(candidates), None)

    def _list_private_responses(self, visit: Visit) -> set[str]:
        public_ports = {HTTP_PORT, visit.listener.port}
        return {
            f"200 {site.content}"
            for site in self.layout.sites
            if public_ports.isdisjoint(listener.port for listener in site.listeners)
        }

    def _is_served(self, name: str) -> bool:
        """Return True if the last lines or the exit code say that a name is served."""
        statuses = self._read_statuses()
        if name in statuses:
            return statuses[name] == "served"
        return self.exit_code == SUCCESS and name in {*self.installation.names, *self.installation.required_names}

    def _is_change_planned(self, visit: Visit, site: VirtualHost | None) -> bool:
        names = [name for name, port in _PLANNED_CHANGE.findall(self.output) if int(port) == visit.listener.port]
        if site and site.certificates and site.names:
            return visit.name in names
        return "names without a site" in names or _covers([*names, *self.installation.names], visit.name)

    def _shows_new_lines(self, path: str, after: Observation) -> bool:
        _, old_content = self.before.files.get(path, (0, b""))
        _, new_content = after.files.get(path, (0, b""))
        new_lines = set(new_content.decode().splitlines()) - set(old_content.decode().splitlines())
        return all(f"\n+{line}\n" in self.output for line in new_lines)

    def _list_names_before_single_include(self) -> set[str]:
        """Return the names that were refused because Apache would load no further file after the default site's file.

        Only the folders of linked files are included by a pattern.
        """
        return {name for name, file in _LOAD_ORDER_REFUSAL.findall(self.output) if "-enabled/" not in file}

    def _read_statuses(self) -> dict[str, str]:
        return {name.replace("*", UNKNOWN_LABEL): status for name, status, _ in _RESULT_LINE.findall(self.output)}

    def _read_ports(self, name: str) -> set[int]:
        """Return the ports on which a served name is said to get the certificate."""
        details = {line_name: detail for line_name, _, detail in _RESULT_LINE.findall(self.output)}
        return {int(port) for port in re.findall(r"\b\d+\b", details[name])} if name in details else set()

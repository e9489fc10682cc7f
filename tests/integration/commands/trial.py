"""Runs steps on a host as its administrator does, and checks the observer's findings after each step."""

from __future__ import annotations

import json
import re
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import httpx
import trio

from tests.integration.agent.web_host import TLS
from tests.integration.commands.instrumented_agent import (
    KILL_POINT_VARIABLE,
    PLAN_COMMAND,
    PRELOAD,
    SERVER_PORT_VARIABLE,
)
from tests.integration.commands.observer import AGENT_CONFIG, Answers, Observer, describe_differences, get_identity
from tests.integration.commands.sites import HTTP_PORT, HTTPS_PORT, SITES, SiteFiles, WebServer
from tests.integration.commands.steps import Action, Step
from tests.integration.health.fleet import ISSUER
from tests.integration.health.server import Server, open_server
from tests.integration.install.certificates import create_install_command, read_roots, remove_hosts
from tests.integration.install.host import ROOTS_FILE, Host, open_host
from tests.support import closing_check
from tests.support.program import find_program
from tests.support.request_defaults import with_cli_defaults
from tests.support.source_tree import THIS_CHECKOUT

_AGENT = "acme-manager-client"
_HOST_NAME = "mixed-commands"
_OWNER = "web"
_SETUP_FLAGS = {
    Action.STOP_OLD_CLIENT: "--stop-old-client",
    Action.RETRY: "--retry",
    Action.UNDO: "--undo",
    Action.UNDO_ALL: "--undo --all",
}
_SUCCESS = 0
_REFUSED = 1
_MANUAL_STEP = 3
_KILLED = 128 + signal.SIGKILL
_BACKOFF_SECONDS = (0, 0.5, 2, 8)  # after a reload, old workers can still accept connections
_MAX_UNDO_ATTEMPTS = 5
_DIFF_LINE = re.compile(r"^[-+].*", re.MULTILINE)


class Trial:
    """One host and its history. The methods raise AssertionError at the first violation."""

    def __init__(self, server: Server, host: Host, files: SiteFiles, observer: Observer, transcript: Path) -> None:
        self.history: list[str] = []
        self._server = server
        self._host = host
        self._files = files
        self._observer = observer
        self._transcript = transcript
        self._certificate_ids: set[str] = set()
        self._killed_count = 0  # of the commands that were killed since a command has finished

    async def run(self, steps: Sequence[Step]) -> None:
        """Run the steps, and then undo everything."""
        original = await self._observer.visit_sites()
        assert not list(self._observer.find_outages(original))
        for step in steps:
            self.history.append(str(step))
            self._log(f"# {step}")
            await self._run_step(step)
        self.history.append("the final undo")
        await self._undo_everything()
        await self._files.restart_web_server()
        answers = await self._observer.visit_sites()
        on_first_ports = {visit: answer for visit, answer in answers.items() if visit.port in {HTTP_PORT, HTTPS_PORT}}
        _expect_none([*describe_differences(original, on_first_ports), *await self._observer.find_unrenewed(answers)])
        assert not self._has_agent_config, "the agent's configuration is left"

    async def _run_step(self, step: Step) -> None:
        file_changes = {
            Action.RENAME_FILE: self._files.rename,
            Action.COPY_FILE: self._files.copy,
            Action.EDIT_FILE: self._files.edit,
            Action.RESTORE_FILE: self._files.restore,
        }
        if step.action in file_changes:
            for key in step.sites:
                file_changes[step.action](SITES[key])
            await self._files.restart_web_server()
            await self._run_agent()
        elif step.action is Action.RENEW:
            await self._renew_certificates()
        else:
            exit_code, _ = await self._run_and_check(await self._build_command(step), step.kill_point)
            if exit_code == _SUCCESS and step.action in {Action.INSTALL, Action.INSTALL_WITH_REPLACE}:
                exit_code, output = await self._run(f"{await self._build_command(step)} --dry-run")
                assert exit_code == _SUCCESS, "the dry run of the same install command fails"
                _expect_none([f"the same install command would edit: {line}" for line in _DIFF_LINE.findall(output)])

    async def _build_command(self, step: Step) -> str:
        if step.action in _SETUP_FLAGS:
            return f"{_AGENT} setup {_SETUP_FLAGS[step.action]} --yes"
        if step.action is Action.MIGRATE:
            body = {"owner": _OWNER, "issuer": ISSUER, "names": [",".join(SITES[key].names) for key in step.sites]}
            response = await self._server.interfaces.client.post("/api/v1/migrations", json=body)
            assert response.is_success, response.text
            return response.json()["unattended_command"]
        if step.action in {Action.CHANGE_SERVICE, Action.REMOVE_SERVICE}:
            return await self._build_service_command(step)
        certificate_id = f"for-{'-and-'.join(sorted(step.sites))}-{step.key_type}"
        if certificate_id not in self._certificate_ids:
            domain, *other_names = [name for key in step.sites for name in SITES[key].names]
            fields = {"name": certificate_id, "domain": domain, "san": ",".join(other_names), "key_type": step.key_type}
            await self._server.post(f"certificate?owner={_OWNER}", **with_cli_defaults(issuer=ISSUER, **fields))
            self._certificate_ids.add(certificate_id)
        command = await create_install_command(self._server, certificate_id)
        return f"{command} --replace" if step.action is Action.INSTALL_WITH_REPLACE else command

    async def _build_service_command(self, step: Step) -> str:
        """Choose a service, preferably that of the step's first site. A change prefers to switch the certificate."""
        exit_code, output = await self._run(f"{_AGENT} service list --json")
        services, _ = json.JSONDecoder().raw_decode(output) if exit_code == _SUCCESS else ([], 0)
        certificates = {service["name"]: service["certificates"][0] for service in services}
        name = min(certificates, key=lambda name: (step.sites[0] not in certificates[name], name), default="missing")
        if step.action is Action.REMOVE_SERVICE:
            return f"{_AGENT} service remove {name} --yes"
        current = certificates.pop(name, "")
        for other in certificates.values():
            if any(key in current and key in other for key in SITES):
                return f"{_AGENT} service update {name} --yes --certificate={other}"
        return f"{_AGENT} service update {name} --yes --check=127.0.0.1:{HTTPS_PORT}"

    async def _run_and_check(self, command: str, kill_point: int | None = None) -> tuple[int, str]:
        before = await self._observer.visit_sites()
        files_before = self._files.read_all()
        unrenewed_before = await self._observer.find_unrenewed(before)
        exit_code, output = await self._run(command, kill_point)
        self.history[-1] += f"  # exit code {exit_code}"
        assert exit_code in {_SUCCESS, _REFUSED, _MANUAL_STEP, _KILLED}, output
        assert "Traceback" not in output, output

        async def find_new_faults(answers: Answers) -> list[str]:
            return sorted(await self._observer.find_unrenewed(answers) - unrenewed_before)

        async def find_changes(answers: Answers) -> list[str]:
            changed_files = dict(files_before.items() ^ self._files.read_all().items())
            changes = [*describe_differences(before, answers), *(f"{name} has changed" for name in changed_files)]
            return [f"after a refusal, {change}" for change in (*changes, *await find_new_faults(answers))]

        if "acme-manager host remove HOST" in output:  # a stopped agent can't update its status
            await remove_hosts(self._server)
        if exit_code == _KILLED:
            self._killed_count += 1
            closing_check.allow("deleted", about=_HOST_NAME, reason="a killed undo may not have sent its last report")
            await self._expect(find_new_faults)
        elif exit_code == _REFUSED:  # the command may first have continued or reverted a killed command
            await self._expect(find_new_faults if self._is_interrupted else find_changes)
        elif exit_code == _MANUAL_STEP and self._is_interrupted and "--stop-old-client" in command:
            # The command leaves the renewals of the files that a killed undo has restored, and reloads no web server.
            await self._expect(find_new_faults)
        elif self._killed_count > 1 and command.endswith("--undo --yes"):  # reverts only the last killed command
            self._killed_count -= 1
            await self._expect(find_new_faults)
        else:
            await self._check_finished_command()
        return exit_code, output

    async def _check_finished_command(self) -> None:
        answers = await self._expect(self._find_unrenewed)
        if self._is_interrupted:
            await self._files.restart_web_server()
            differences = describe_differences(answers, await self._observer.visit_sites())
            _expect_none([f"after a restart, {difference}" for difference in differences])
            self._killed_count = 0
        exit_code, plan = await self._run(f"{_AGENT} {PLAN_COMMAND}")
        assert exit_code == _SUCCESS, f"a second plan is not empty: {plan}"
        await self._expect(self._observer.find_false_alerts)

    async def _renew_certificates(self) -> None:
        """Renew the host's certificates on the server, and expect that no client gets a previous version."""
        await self._run_agent()
        certificates = await self._observer.list_installed_certificates()
        for certificate in certificates.values():
            reference = {field: certificate.get(field, "") for field in ("name", "issuer", "domain")}
            await self._server.post(f"certificate/renew?owner={_OWNER}", **reference)
        await self._run_agent()

        async def find_previous_versions(answers: Answers) -> list[str]:
            return [
                f"{visit} still gets the previous version of {get_identity(certificates[answer.serial])}"
                for visit, answer in answers.items()
                if answer.serial in certificates
            ]

        await self._expect(find_previous_versions)

    async def _undo_everything(self) -> None:
        """Run `--undo --all` until it succeeds, and follow the advice of each refusal."""
        flags = "--undo --all --yes"
        for _ in range(_MAX_UNDO_ATTEMPTS):
            exit_code, output = await self._run_and_check(f"{_AGENT} setup {flags}")
            if exit_code == _SUCCESS or not self._has_agent_config:
                return
            named_copies = [site for site, path in self._files.copies.items() if f"{path}:" in output]
            if named_copies:
                for site in named_copies:
                    self._files.delete_copy(site)
                await self._files.restart_web_server()
            elif "the setup added this site" in output:  # and the user has edited that site
                self._files.restore(SITES["plain"])
                await self._files.restart_web_server()
            elif "clients would reject" in output:  # a name without a site there had the default site's certificate
                flags += " --force"
            else:
                break
        raise AssertionError(f"the undo fails:\n{output}")

    async def _find_unrenewed(self, answers: Answers) -> list[str]:
        return sorted(await self._observer.find_unrenewed(answers))

    async def _expect(self, find_faults: Callable[[Answers], Awaitable[list[str]]]) -> Answers:
        """Wait until the sites work and have none of the faults, and return the sites' answers."""
        for seconds in _BACKOFF_SECONDS:
            await trio.sleep(seconds)
            answers = await self._observer.visit_sites()
            faults = [*self._observer.find_outages(answers), *await find_faults(answers)]
            if not faults:
                break
        _expect_none(faults)
        return answers

    @property
    def _is_interrupted(self) -> bool:
        return self._killed_count > 0

    @property
    def _has_agent_config(self) -> bool:
        return self._host.locate(AGENT_CONFIG).exists()

    async def _run_agent(self) -> None:
        """Run the agent as its cron job does."""
        if self._has_agent_config:
            await self._run(f"{_AGENT} --client.once")

    async def _run(self, command: str, kill_point: int | None = None) -> tuple[int, str]:
        variables = ""
        if kill_point is not None:
            port = httpx.URL(self._server.node.url).port
            variables = f"export {KILL_POINT_VARIABLE}={kill_point} {SERVER_PORT_VARIABLE}={port}; "
        exit_code, output = await self._host.run(variables + command)
        self._log(f"$ {command}\n{output}exit code {exit_code}\n")
        return exit_code, output

    def _log(self, text: str) -> None:
        with self._transcript.open("a") as transcript:
            print(text, file=transcript)


@asynccontextmanager
async def open_trial(folder: Path, web_server: WebServer) -> AsyncIterator[Trial]:
    """Start a server, and a host with the sites. A failure gets a note with the steps so far."""
    find_program(web_server.program)
    closing_check.allow(
        "unseen", "old_served", "not_served", "alert", about=_HOST_NAME, reason="the observer judges each problem"
    )
    async with open_server(folder, sections=TLS) as server, open_host(folder, THIS_CHECKOUT, preload=PRELOAD) as host:
        roots = await read_roots(server)
        host.write_file(ROOTS_FILE, roots)
        await host.forget_agent(_HOST_NAME)
        files = SiteFiles(host, web_server)
        files.create()
        await files.restart_web_server()
        transcript = folder / "transcript"
        trial = Trial(server, host, files, Observer(server, host, files, roots), transcript)
        try:
            yield trial
        except Exception as error:
            error.add_note("\n  ".join([f"The steps on {web_server.program}, see {transcript}:", *trial.history]))
            for name, text in files.read_all().items():
                (folder / name).write_text(text)
            raise


def _expect_none(faults: Sequence[str]) -> None:
    assert not faults, "\n".join(faults)

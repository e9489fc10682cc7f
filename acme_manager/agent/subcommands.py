"""The subcommands: `status`, `list`, `get`, `renew`, `deliver`, `report`, `eab`, `revoke`, `delete`.

What they print is for people: coloured tables in a terminal, plain columns elsewhere, JSON on request.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager, nullcontext, redirect_stdout
from pathlib import Path
from shlex import quote
from typing import TypeVar

import httpx
import msgspec
import trio
from msgspec.structs import replace
from rich.console import Console
from rich.text import Text

from acme_manager.agent.apply import StepRunner
from acme_manager.agent.config.load import load_client
from acme_manager.agent.config.model import ClientConfig
from acme_manager.agent.context import Tools
from acme_manager.agent.files.layout import paths_of
from acme_manager.agent.flags import ClientFlags
from acme_manager.agent.hooks import CommandHooks
from acme_manager.agent.planning import PlannedStep, StepKind, Unknown
from acme_manager.agent.run import COMMAND_FAILED, INCOMPLETE, OK, UNREACHABLE, Runner, identity_of
from acme_manager.agent.server.client import Manager, ManagerRefused, as_requested
from acme_manager.agent.server.report import listed_elsewhere
from acme_manager.agent.state.model import KnownCertificate
from acme_manager.agent.state.state_file import open_state_file
from acme_manager.agent.status import show_status
from acme_manager.agent.tables import console, row_of, show, show_certificates
from acme_manager.agent.verification.service_config import place_of
from acme_manager.domain.certificate import Certificate, stored_to_json
from acme_manager.domain.client_guides import acme_clients, example_name, find_client
from acme_manager.domain.names import bare_name, names_in
from acme_manager.errors import AcmeManagerError, NotFound, Rejected

Names = Sequence[str]
C = TypeVar("C", bound=Certificate | KnownCertificate)

_NOT_INSTALLED_YET = (
    "{} is not installed yet. A running agent service installs it within 30 seconds; "
    "without the service, run: acme-manager-client -client.once"
)
_ONLY_FETCHES = (
    "This host only fetches certificates (-client.pull-only): {} the certificate on its page in the web UI, or see "
    "'Pull-only and full mode' in the agent's manual"
)


class NotConfirmed(Rejected):
    """Revoking and deleting require a confirmation, which was not given."""


class Subcommands(msgspec.Struct, frozen=True, kw_only=True):
    """Each returns an exit code, and may raise AcmeManagerError."""

    runner: Runner

    async def run(self, command: str, names: Names) -> int:
        """Run a command of cli/agent_commands.py, or what the flags ask for."""
        if not command and self._flags.import_from:
            from acme_manager.agent.adopt import import_from  # noqa: PLC0415 few do it, and once

            code, text = await import_from(self.runner, Path(self._flags.import_from))
            print(text)
            return code
        if not command:
            return await self.dry_run()
        carry_out: Callable[[Names], Awaitable[int]] = getattr(self, command)
        try:
            return await carry_out(names)
        except ManagerRefused as error:
            if self._flags.pull_only and error.status == httpx.codes.FORBIDDEN and command in {"renew", "revoke"}:
                raise ManagerRefused(f"{error}. {_ONLY_FETCHES.format(command)}", error.status) from None
            raise

    async def dry_run(self) -> int:
        """Print the plan."""
        async with self.runner.view(cleanup=self._flags.cleanup_enabled) as view:
            unknown = view.situation.server if isinstance(view.situation.server, Unknown) else None
            if unknown and not self._flags.json:
                console().print(
                    Text(
                        f"a run would change nothing, because the server's list is unavailable: {unknown.why}",
                        style="red",
                    )
                )
            steps = [{"action": str(it.action), "certificate": it.identity, "reason": it.reason} for it in view.steps]
            show(steps, ("action", "certificate", "reason"), as_json=self._flags.json)
            return UNREACHABLE if unknown else OK

    async def status(self, names: Names) -> int:
        """Show what is configured, what the server has, and what is installed."""
        return await show_status(self.runner, names)

    async def list(self, names: Names) -> int:
        """Show what the server has for this token."""
        async with self._manager() as manager:
            found = await self._found(manager, names)
        now = self.runner.clock.now()
        show_certificates([row_of(identity_of(one), one, now) for one in found], as_json=self._flags.json)
        return OK

    async def get(self, names: Names) -> int:
        """Print certificates and chains as PEM. With -json, the output includes the key if the server created it."""
        async with self._manager() as manager:
            stored = [await manager.fetch(one) for one in await self._found(manager, _needed(names))]
        if self._flags.json:
            print(json.dumps([stored_to_json(one) for one in stored], indent=2))
            return OK
        for one in stored:
            chain = "" if one.certificate.bundle else one.ca_issuer
            print("".join(part if part.endswith("\n") else f"{part}\n" for part in (one.cert, chain) if part), end="")
        return OK

    async def renew(self, names: Names) -> int:
        """Renew certificates now, also those that were imported and that the server doesn't know yet."""
        config, problems = self._config(), list[str]()
        record = (await open_state_file(config.common)).record
        async with self._manager() as manager:
            known = {identity_of(one): one for one in await manager.certificates()}
            imported = {identity: one for identity, one in record.items() if one.imported and identity in config.wanted}
            renewable: dict[str, Certificate | KnownCertificate] = {**imported, **known}
            with results(as_json=self._flags.json) as tell:
                for one in _chosen(renewable.values(), _needed(names)):
                    identity = identity_of(one)
                    with Console(stderr=True).status(f"renewing {identity} …"):
                        if identity in known:
                            renewed = (await manager.renew(one)).certificate
                        else:
                            renewed, wrong = await try_renewal(self.runner, identity)
                            problems += wrong
                    tell(identity, "renewed", {"expires": renewed.expires, "serial": renewed.serial})
                    if identity in known and (identity in record or identity in config.wanted):
                        print(_NOT_INSTALLED_YET.format(identity), file=sys.stderr)
        print(*problems, sep="\n", end="\n" if problems else "", file=sys.stderr)
        return INCOMPLETE if problems else OK

    async def deliver(self, names: Names) -> int:
        """Hand certificates to these destinations, whatever waits; or say what that would do."""
        config = self._config()
        if unknown := [name for name in names if name not in config.destinations]:
            raise NotFound(
                f"{self._flags.config_path} has no destination '{unknown[0]}': use a name from its 'destinations' "
                "section"
            )
        if not names:
            raise NotFound(f"specify a destination: {', '.join(config.destinations) or 'none is configured'}")
        state_file = await open_state_file(config.common)
        async with self._manager() as manager:
            tools = Tools(config, manager, state_file, self.runner.metrics, self.runner.clock, forced=True)
            distribution = self.runner.distribution(tools, names)
            found = await (distribution.rehearse() if self._flags.dry_run else distribution.make_round())
        if not (found or distribution.troubles):
            raise NotFound(
                f"no installed certificate uses the destination '{names[0]}': add that name to a certificate's "
                f"'destinations' in {self._flags.config_path}, then let the agent run once to install the certificate"
            )
        rows = [
            {"destination": one.destination.name, "certificate": one.wanted.identity, "result": one.in_words}
            for one in found
        ]
        if rows or self._flags.json:
            show(rows, ("destination", "certificate", "result"), as_json=self._flags.json)
        return INCOMPLETE if distribution.troubles or any(one.wrong or one.unseen for one in found) else OK

    async def report(self, names: Names) -> int:
        """Send the certificates in files to the server, or act as certspotter's hook."""
        from acme_manager.agent.report_command import report  # noqa: PLC0415 other commands don't need its imports

        return await report(self.runner, self._manager, names)

    async def eab(self, names: Names) -> int:
        """Print this token's ACME key, or what to enter at the ACME clients with these names."""
        known = [find_client(name) for name in names]
        clients = ", ".join(quote(one.name) for one in acme_clients())
        if None in known:
            raise NotFound(
                f"no instructions are available for the ACME client '{names[known.index(None)]}'; choose one of: "
                f"{clients}"
            )
        async with self._manager() as manager:
            key = await manager.acme_key()
        values = {"directory": key.directory, "kid": key.kid, "hmac_key": key.hmac_key}
        if self._flags.json:
            print(json.dumps(values, indent=2))
            return OK
        name = example_name(key.domains)
        for step in [step for one in known if one for step in one.filled_in(**values, name=name).steps]:
            print(f"# {step.where}\n{step.text}\n" if step.where else f"{step.text}\n")
        if not names:
            print(f"Directory  {key.directory}\nKey ID     {key.kid}\nHMAC key   {key.hmac_key}\n")
            print(
                "`acme-manager-client eab certbot` prints the commands for certbot. Instructions are also available "
                "for:"
            )
            print(clients.removeprefix("certbot, "))
        return OK

    async def revoke(self, names: Names) -> int:
        """Revoke certificates and delete them on the server."""
        async with self._manager() as manager:
            found = await self._found(manager, _needed(names))
            with results(as_json=self._flags.json) as tell:
                for one in found:
                    await _name_others(manager, one)
                    self._confirm("revoke and delete", identity_of(one))
                    await manager.delete(one, revoke=True)
                    tell(identity_of(one), "revoked and deleted", {})
        return OK

    async def delete(self, names: Names) -> int:
        """Delete certificates on the server, and their files on this host, whatever the configuration lists."""
        config = self._config()
        state_file = await open_state_file(config.common)
        async with self._manager() as manager:
            known = {identity_of(one): one for one in await manager.certificates()}
            # A certificate that the server has lost may still be installed here.
            here: dict[str, Certificate | KnownCertificate] = {**state_file.record, **known}
            chosen = _chosen(here.values(), _needed(names))
            tools = Tools(config, manager, state_file, self.runner.metrics, self.runner.clock)
            step_runner = StepRunner(tools=tools, pull=True)
            with results(as_json=self._flags.json) as tell:
                problems = [await self._delete(step_runner, identity_of(one), known, tell) for one in chosen]
            hooks = CommandHooks(tools=tools, environ=self.runner.environ)
            failed = await hooks.after()
        return INCOMPLETE if any([*problems, *hooks.troubles]) else COMMAND_FAILED if failed else OK

    async def _delete(self, steps: StepRunner, identity: str, known: Mapping[str, Certificate], tell: Tell) -> str:
        """Delete one certificate, and return what went wrong."""
        if self._flags.pull_only and identity in known:
            raise NotConfirmed(
                f"{identity} still exists on the server, and -client.pull-only changes nothing there: delete the "
                "certificate in the web UI first"
            )
        common, record = steps.tools.config.common, steps.tools.state_file.record
        files = paths_of(common, identity).every() if common.certificate_dir else ()
        if settings := await trio.to_thread.run_sync(place_of, files):
            instead = record[identity].replaced_by if identity in record else ""
            replacement = f"the files of '{instead}'" if instead else "another certificate"
            problem = (
                f"{identity} was not deleted: {settings} refers to its files, and the service would not start without "
                f"them. Configure the service to use {replacement} first"
            )
            print(problem)
            return problem
        revoke = common.revoke_on_delete and identity in known
        if identity in known:
            await _name_others(steps.tools.manager, known[identity])
        self._confirm("revoke and delete" if revoke else "delete", identity)
        action = StepKind.DELETE if identity in known else StepKind.REMOVE
        reason, present = "requested with the delete command", known.get(identity)
        step = PlannedStep(action=action, identity=identity, reason=reason, present=present)
        problem = (await steps.carry_out(step)).problem
        if problem:
            return problem
        tell(identity, f"{'revoked and ' if revoke else ''}deleted", {})
        for path in files:
            if path.exists():
                print(
                    f"{path} was not deleted, because this agent did not install it. Remove the file manually if "
                    "nothing uses it"
                )
        if identity in steps.tools.config.wanted:
            print(
                f"{self._flags.config_path} still lists {identity}: remove the entry, or the next run requests the "
                "certificate again"
            )
        return ""

    def _confirm(self, what: str, identity: str) -> None:
        if self._flags.yes:
            return
        if not sys.stdin.isatty():
            raise NotConfirmed(f"to {what} {identity} without a terminal, add -yes")
        question = f"{what.capitalize()} {identity}? To confirm, type {identity}: "
        if input(question).strip() != identity:
            raise NotConfirmed(f"cancelled: {identity} was not changed")

    async def _found(self, manager: Manager, names: Names) -> Sequence[Certificate]:
        """Return the server's certificates with these names; without names, all of them."""
        listed = await manager.certificates()
        return _chosen(listed, names) if names else sorted(listed, key=identity_of)

    def _manager(self) -> AbstractAsyncContextManager[Manager]:
        """Open the API. The configuration file may be missing: these commands also work without an agent."""
        return self.runner.manager(self._config().common)

    def _config(self) -> ClientConfig:
        path = Path(self._flags.config_path)
        return load_client(path, self.runner.environ).config if path.exists() else ClientConfig()

    @property
    def _flags(self) -> ClientFlags:
        return self.runner.flags


async def _name_others(manager: Manager, certificate: Certificate) -> None:
    """Print which other hosts are about to lose a certificate."""
    if others := await listed_elsewhere(manager, certificate):
        print(f"{identity_of(certificate)} is also configured on these hosts: {', '.join(sorted(others))}")


def _chosen(known: Collection[C], names: Names) -> Sequence[C]:
    """Return certificates by name, `issuer/domain`, or a domain that only one has. Raises NotFound."""
    found = []
    for name in names:
        fits = [one for one in known if identity_of(one) == name] or [
            one for one in known if names_in(bare_name(name.removeprefix(f"{one.issuer}/"))) == names_in(one.domain)
        ]
        if len(fits) != 1:
            what = "no certificate" if not fits else "more than one certificate"
            raise NotFound(
                f"this token has access to {what} '{name}': run `acme-manager-client list`, and specify "
                "one of the listed certificates as issuer/domain"
            )
        found += fits
    return found


def _needed(names: Names) -> Names:
    if not names:
        raise NotFound(
            "specify a certificate by name or as issuer/domain; `acme-manager-client list` shows the certificates"
        )
    return names


class NotRenewed(AcmeManagerError):
    """The server has not got the certificate. The imported one stays as it is, and is tried again once it is due."""


async def try_renewal(runner: Runner, identity: str) -> tuple[Certificate, Sequence[str]]:
    """Order an imported certificate as if it were due, and install it. Return it, and what is wrong on this host now.

    The server looks first whether the CA would refuse: that costs no order. Raises NotRenewed.
    """
    async with runner.view(due=identity) as view:
        manager, wanted = view.tools.manager, view.tools.config.wanted[identity]
        if not runner.flags.yes and (found := await manager.objections(as_requested(wanted, view.tools.config.common))):
            raise NotRenewed(
                f"nothing was ordered, because the preflight check failed: {'; '.join(found)}. To order anyway, add "
                "-yes"
            )
        steps = [one for one in view.steps if one.identity == identity]
        result = await runner.carry_out(replace(view, steps=steps))
        for one in await manager.certificates():
            if identity_of(one) == identity:
                return one, result.problems
        waits = "the CA is still issuing the new certificate, which a later run of the agent installs"
        raise NotRenewed(f"{'; '.join(result.problems) or waits}. The imported certificate stays installed")


Tell = Callable[[str, str, Mapping[str, str]], None]  # takes a certificate, what was done to it, and facts about that


@contextmanager
def results(*, as_json: bool) -> Iterator[Tell]:
    """Have what a command does printed, a line for each certificate.

    As JSON, they are one document at the end of the block, also if that fails. What else it prints goes to stderr.
    """
    done: list[Mapping[str, str]] = []

    def tell(certificate: str, result: str, facts: Mapping[str, str]) -> None:
        if as_json:
            done.append({"certificate": certificate, "result": result, **facts})
        else:
            more = ", ".join(f"{name} {value}" for name, value in facts.items())
            print(f"{certificate} {result}{more and ': '}{more}")

    try:
        with redirect_stdout(sys.stderr) if as_json else nullcontext():
            yield tell
    finally:
        if as_json:
            print(json.dumps(done, indent=2))

"""The agent's subcommands: `status`, `list`, `get`, `renew`, `deliver`, `report`, `eab`, `revoke`, `delete`.

They print coloured tables in a terminal, plain columns elsewhere, and JSON on request.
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
    """The agent's subcommands, each a method of the same name that returns an exit code or raises AcmeManagerError."""

    runner: Runner

    async def run(self, command: str, names: Names) -> int:
        """Run a subcommand from cli/agent_commands.py or, without one, the action of `-import` or `-dry-run`."""
        if not command and self._flags.import_from:
            from acme_manager.agent.adopt import import_from  # noqa: PLC0415 rarely used

            exit_code, text = await import_from(self.runner, Path(self._flags.import_from))
            print(text)
            return exit_code
        if not command:
            return await self.dry_run()
        handler: Callable[[Names], Awaitable[int]] = getattr(self, command)
        try:
            return await handler(names)
        except ManagerRefused as error:
            if self._flags.pull_only and error.status == httpx.codes.FORBIDDEN and command in {"renew", "revoke"}:
                raise ManagerRefused(f"{error}. {_ONLY_FETCHES.format(command)}", error.status) from None
            raise

    async def dry_run(self) -> int:
        """Print the plan."""
        async with self.runner.view(cleanup=self._flags.cleanup_enabled) as prepared:
            server_error = prepared.situation.server if isinstance(prepared.situation.server, Unknown) else None
            if server_error and not self._flags.json:
                console().print(
                    Text(
                        f"a run would change nothing, because the server's list is unavailable: {server_error.why}",
                        style="red",
                    )
                )
            steps = [
                {"action": str(step.action), "certificate": step.identity, "reason": step.reason}
                for step in prepared.steps
            ]
            show(steps, ("action", "certificate", "reason"), as_json=self._flags.json)
            return UNREACHABLE if server_error else OK

    async def status(self, names: Names) -> int:
        """Show the configured certificates, their state on the server, and their installed files."""
        return await show_status(self.runner, names)

    async def list(self, names: Names) -> int:
        """Show the server's certificates that this token may read."""
        async with self._manager() as server_client:
            certificates = await self._found(server_client, names)
        now = self.runner.clock.now()
        show_certificates(
            [row_of(identity_of(certificate), certificate, now) for certificate in certificates],
            as_json=self._flags.json,
        )
        return OK

    async def get(self, names: Names) -> int:
        """Print certificates and chains as PEM. With -json, the output includes the key if the server created it."""
        async with self._manager() as server_client:
            stored_certificates = [
                await server_client.fetch(certificate)
                for certificate in await self._found(server_client, _needed(names))
            ]
        if self._flags.json:
            print(json.dumps([stored_to_json(stored) for stored in stored_certificates], indent=2))
            return OK
        for stored in stored_certificates:
            chain = "" if stored.certificate.bundle else stored.ca_issuer
            print(
                "".join(part if part.endswith("\n") else f"{part}\n" for part in (stored.cert, chain) if part), end=""
            )
        return OK

    async def renew(self, names: Names) -> int:
        """Renew certificates now, including imported certificates that the server doesn't have yet."""
        config = self._config()
        problems = list[str]()
        entries = (await open_state_file(config.common)).record
        async with self._manager() as server_client:
            on_server = {identity_of(certificate): certificate for certificate in await server_client.certificates()}
            imported = {
                identity: entry for identity, entry in entries.items() if entry.imported and identity in config.wanted
            }
            renewable: dict[str, Certificate | KnownCertificate] = {**imported, **on_server}
            with results(as_json=self._flags.json) as print_result:
                for certificate in _chosen(renewable.values(), _needed(names)):
                    identity = identity_of(certificate)
                    with Console(stderr=True).status(f"renewing {identity} …"):
                        if identity in on_server:
                            renewed = (await server_client.renew(certificate)).certificate
                        else:
                            renewed, renewal_problems = await try_renewal(self.runner, identity)
                            problems += renewal_problems
                    print_result(identity, "renewed", {"expires": renewed.expires, "serial": renewed.serial})
                    if identity in on_server and (identity in entries or identity in config.wanted):
                        print(_NOT_INSTALLED_YET.format(identity), file=sys.stderr)
        for problem in problems:
            print(problem, file=sys.stderr)
        return INCOMPLETE if problems else OK

    async def deliver(self, names: Names) -> int:
        """Deliver certificates to these destinations now, ignoring any backoff; with -dry-run, only preview."""
        config = self._config()
        unknown_names = [name for name in names if name not in config.destinations]
        if unknown_names:
            raise NotFound(
                f"{self._flags.config_path} has no destination '{unknown_names[0]}': use a name from its "
                "'destinations' section"
            )
        if not names:
            raise NotFound(f"specify a destination: {', '.join(config.destinations) or 'none is configured'}")
        state_file = await open_state_file(config.common)
        async with self._manager() as server_client:
            context = Tools(config, server_client, state_file, self.runner.metrics, self.runner.clock, forced=True)
            delivery_pass = self.runner.distribution(context, names)
            statuses = await (delivery_pass.rehearse() if self._flags.dry_run else delivery_pass.make_round())
        if not (statuses or delivery_pass.troubles):
            raise NotFound(
                f"no installed certificate uses the destination '{names[0]}': add that name to a certificate's "
                f"'destinations' in {self._flags.config_path}, then let the agent run once to install the certificate"
            )
        rows = [
            {"destination": status.destination.name, "certificate": status.wanted.identity, "result": status.in_words}
            for status in statuses
        ]
        if rows or self._flags.json:
            show(rows, ("destination", "certificate", "result"), as_json=self._flags.json)
        return INCOMPLETE if delivery_pass.troubles or any(status.wrong or status.unseen for status in statuses) else OK

    async def report(self, names: Names) -> int:
        """Send the certificates in files to the server, or act as certspotter's hook."""
        from acme_manager.agent.report_command import report  # noqa: PLC0415 other commands don't need its imports

        return await report(self.runner, self._manager, names)

    async def eab(self, names: Names) -> int:
        """Print this token's EAB credentials, or the setup instructions for the named ACME clients."""
        guides = [find_client(name) for name in names]
        client_names = ", ".join(quote(client.name) for client in acme_clients())
        if None in guides:
            raise NotFound(
                f"no instructions are available for the ACME client '{names[guides.index(None)]}'; choose one of: "
                f"{client_names}"
            )
        async with self._manager() as server_client:
            credentials = await server_client.acme_key()
        values = {"directory": credentials.directory, "kid": credentials.kid, "hmac_key": credentials.hmac_key}
        if self._flags.json:
            print(json.dumps(values, indent=2))
            return OK
        name = example_name(credentials.domains)
        steps = [step for guide in guides if guide for step in guide.filled_in(**values, name=name).steps]
        for step in steps:
            print(f"# {step.where}\n{step.text}\n" if step.where else f"{step.text}\n")
        if not names:
            print(
                f"Directory  {credentials.directory}\nKey ID     {credentials.kid}\nHMAC key   {credentials.hmac_key}\n"
            )
            print(
                "`acme-manager-client eab certbot` prints the commands for certbot. Instructions are also available "
                "for:"
            )
            print(client_names.removeprefix("certbot, "))
        return OK

    async def revoke(self, names: Names) -> int:
        """Revoke certificates and delete them on the server."""
        async with self._manager() as server_client:
            certificates = await self._found(server_client, _needed(names))
            with results(as_json=self._flags.json) as print_result:
                for certificate in certificates:
                    await _name_others(server_client, certificate)
                    self._confirm("revoke and delete", identity_of(certificate))
                    await server_client.delete(certificate, revoke=True)
                    print_result(identity_of(certificate), "revoked and deleted", {})
        return OK

    async def delete(self, names: Names) -> int:
        """Delete certificates on the server and their files on this host, even if they are still configured."""
        config = self._config()
        state_file = await open_state_file(config.common)
        async with self._manager() as server_client:
            on_server = {identity_of(certificate): certificate for certificate in await server_client.certificates()}
            # A certificate that the server has lost may still be installed here.
            deletable: dict[str, Certificate | KnownCertificate] = {**state_file.record, **on_server}
            selected = _chosen(deletable.values(), _needed(names))
            context = Tools(config, server_client, state_file, self.runner.metrics, self.runner.clock)
            executor = StepRunner(tools=context, pull=True)
            with results(as_json=self._flags.json) as print_result:
                problems = [
                    await self._delete(executor, identity_of(certificate), on_server, print_result)
                    for certificate in selected
                ]
            hooks = CommandHooks(tools=context, environ=self.runner.environ)
            command_errors = await hooks.after()
        if any([*problems, *hooks.troubles]):
            return INCOMPLETE
        return COMMAND_FAILED if command_errors else OK

    async def _delete(self, steps: StepRunner, identity: str, known: Mapping[str, Certificate], tell: Tell) -> str:
        """Delete one certificate after confirmation, and return the error; empty on success."""
        if self._flags.pull_only and identity in known:
            raise NotConfirmed(
                f"{identity} still exists on the server, and -client.pull-only changes nothing there: delete the "
                "certificate in the web UI first"
            )
        common = steps.tools.config.common
        entries = steps.tools.state_file.record
        files = paths_of(common, identity).every() if common.certificate_dir else ()
        config_location = await trio.to_thread.run_sync(place_of, files)
        if config_location:
            replaced_by = entries[identity].replaced_by if identity in entries else ""
            replacement = f"the files of '{replaced_by}'" if replaced_by else "another certificate"
            problem = (
                f"{identity} was not deleted: {config_location} refers to its files, and the service would not "
                f"start without them. Configure the service to use {replacement} first"
            )
            print(problem)
            return problem
        revoke = common.revoke_on_delete and identity in known
        if identity in known:
            await _name_others(steps.tools.manager, known[identity])
        self._confirm("revoke and delete" if revoke else "delete", identity)
        action = StepKind.DELETE if identity in known else StepKind.REMOVE
        reason = "requested with the delete command"
        server_certificate = known.get(identity)
        step = PlannedStep(action=action, identity=identity, reason=reason, present=server_certificate)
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
        prompt = f"{what.capitalize()} {identity}? To confirm, type {identity}: "
        if input(prompt).strip() != identity:
            raise NotConfirmed(f"cancelled: {identity} was not changed")

    async def _found(self, manager: Manager, names: Names) -> Sequence[Certificate]:
        """Return the server's certificates with these names; without names, all of them."""
        certificates = await manager.certificates()
        return _chosen(certificates, names) if names else sorted(certificates, key=identity_of)

    def _manager(self) -> AbstractAsyncContextManager[Manager]:
        """Open a client for the API. The configuration file may be missing: subcommands also work without a service."""
        return self.runner.manager(self._config().common)

    def _config(self) -> ClientConfig:
        path = Path(self._flags.config_path)
        return load_client(path, self.runner.environ).config if path.exists() else ClientConfig()

    @property
    def _flags(self) -> ClientFlags:
        return self.runner.flags


async def _name_others(manager: Manager, certificate: Certificate) -> None:
    """Print which other hosts are about to lose a certificate."""
    other_hosts = await listed_elsewhere(manager, certificate)
    if other_hosts:
        print(f"{identity_of(certificate)} is also configured on these hosts: {', '.join(sorted(other_hosts))}")


def _chosen(known: Collection[C], names: Names) -> Sequence[C]:
    """Return the certificates given by name, `issuer/domain`, or an unambiguous domain. Raises NotFound."""
    selected = []
    for name in names:
        matches = [certificate for certificate in known if identity_of(certificate) == name]
        if not matches:
            matches = [
                certificate
                for certificate in known
                if names_in(bare_name(name.removeprefix(f"{certificate.issuer}/"))) == names_in(certificate.domain)
            ]
        if len(matches) != 1:
            quantity = "no certificate" if not matches else "more than one certificate"
            raise NotFound(
                f"this token has access to {quantity} '{name}': run `acme-manager-client list`, and specify "
                "one of the listed certificates as issuer/domain"
            )
        selected += matches
    return selected


def _needed(names: Names) -> Names:
    if not names:
        raise NotFound(
            "specify a certificate by name or as issuer/domain; `acme-manager-client list` shows the certificates"
        )
    return names


class NotRenewed(AcmeManagerError):
    """The server did not obtain a new certificate. The imported one stays installed, and is retried once it is due."""


async def try_renewal(runner: Runner, identity: str) -> tuple[Certificate, Sequence[str]]:
    """Order and install a successor of an imported certificate now. Return the successor and the run's problems.

    The server first runs a preflight check, which costs no order. Raises ImportedRenewalFailed.
    """
    async with runner.view(due=identity) as prepared:
        server_client = prepared.tools.manager
        configured = prepared.tools.config.wanted[identity]
        if not runner.flags.yes:
            preflight_errors = await server_client.objections(as_requested(configured, prepared.tools.config.common))
            if preflight_errors:
                raise NotRenewed(
                    f"nothing was ordered, because the preflight check failed: {'; '.join(preflight_errors)}. To "
                    "order anyway, add -yes"
                )
        steps = [step for step in prepared.steps if step.identity == identity]
        result = await runner.carry_out(replace(prepared, steps=steps))
        for certificate in await server_client.certificates():
            if identity_of(certificate) == identity:
                return certificate, result.problems
        pending_message = "the CA is still issuing the new certificate, which a later run of the agent installs"
        raise NotRenewed(f"{'; '.join(result.problems) or pending_message}. The imported certificate stays installed")


Tell = Callable[[str, str, Mapping[str, str]], None]  # takes an identity, the action taken, and details


@contextmanager
def results(*, as_json: bool) -> Iterator[Tell]:
    """Yield a function that prints a subcommand's result, one line per certificate.

    With `as_json`, the results are printed as one document when the block ends, even if it fails, and all other output
    goes to stderr.
    """
    json_results: list[Mapping[str, str]] = []

    def print_result(certificate: str, result: str, details: Mapping[str, str]) -> None:
        if as_json:
            json_results.append({"certificate": certificate, "result": result, **details})
        else:
            line = f"{certificate} {result}"
            if details:
                line += ": " + ", ".join(f"{name} {value}" for name, value in details.items())
            print(line)

    try:
        with redirect_stdout(sys.stderr) if as_json else nullcontext():
            yield print_result
    finally:
        if as_json:
            print(json.dumps(json_results, indent=2))

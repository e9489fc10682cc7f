"""`acme-manager-client setup`: has this host serve a certificate, with the code from the server's page.

Everything that can be wrong is looked for before the code is used, and nothing changes before somebody has agreed.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import attrs
import msgspec
import trio

from acme_manager.agent.flags import ClientFlags
from acme_manager.agent.new_host import HostCode, is_served, use_code
from acme_manager.agent.run import Runner, RunResult
from acme_manager.cli.goflags import read_or_exit
from acme_manager.cli.installed import InstalledPackage
from acme_manager.cli.prompts import Dialogue, talk, yes_or_no
from acme_manager.config.flag_types import flag
from acme_manager.domain.invitation_code import InvitationCode
from acme_manager.domain.service_snippets import NGINX
from acme_manager.errors import AcmeManagerError, Conflict, NotAuthenticated
from acme_manager.observability.metrics import new_registry
from acme_manager.setup import certbot
from acme_manager.setup.agent import CERT_FLAG, KEY_FLAG, AgentPlaces, KeptSetUp, SetUpFacts, kept, latest
from acme_manager.setup.files import write
from acme_manager.setup.host_commands import SYSTEMD, CommandFailed, found, run
from acme_manager.setup.web_servers import apache, caddy, haproxy, nginx
from acme_manager.setup.web_servers.apache import without_modules
from acme_manager.setup.web_servers.change import UNLESS_STOPPED, Change, Edit, WebServer
from acme_manager.setup.web_servers.key_types import KeyPolicy, algorithm_of, key_type_notes
from acme_manager.util.clock import SystemClock

_CODE = "ACME_MANAGER_CODE"
_NONE = "none"
_EVERYWHERE = {"127.0.0.1", "[::1]"}  # where a web server is looked at that listens at all addresses
_WITHOUT_SERVICE = "The agent has no service here. For renewals, run `acme-manager-client -client.once` hourly as root."
_DISPLACED = (
    "{file} is no longer served for {name}. The agent keeps that file up to date for other services: if nothing "
    "needs it, delete that certificate on the server, and then remove its entry from the agent's configuration."
)
AGENT = "acme-manager-client"
"""The name of its service, and of its package."""
_INSTALLED = "installed"  # is there if the line has installed the package (web/install.sh)
_REMOVE = {"apt-get": "-qy", "dnf": "-qy", "zypper": "-nq", "yum": "-qy"}


WEB_SERVERS: Mapping[str, WebServer] = {
    "nginx": nginx.WEB_SERVER,
    "apache": apache.WEB_SERVER,
    "haproxy": haproxy.WEB_SERVER,
    "caddy": caddy.WEB_SERVER,
}


def those_here() -> Mapping[str, WebServer]:
    """Return those of this host that run, or if none does, those that are installed."""
    installed = {name: one for name, one in WEB_SERVERS.items() if one.is_here}
    return {name: one for name, one in installed.items() if one.is_running} or installed


@attrs.frozen(kw_only=True, eq=False, repr=False)
class SetupFlags:
    """The flags of `setup`."""

    server: str = flag("server", "", "URL of the ACME Manager server, such as https://HOST:8989.")
    pinned_key: str = flag(
        "pinned-key", "", "The server's public key pin (sha256//…). Empty: verify the server with the system's CAs."
    )
    client_cert_file: str = flag(
        CERT_FLAG,
        "",
        "PEM file with a TLS client certificate and its chain. Only needed if the ACME Manager server requires "
        "mutual TLS. The agent also uses this certificate for all later connections.",
    )
    client_key_file: str = flag(KEY_FLAG, "", "PEM file with the private key of the TLS client certificate.")
    web_server: str = flag(
        "web-server",
        "",
        f"Web server to configure: {', '.join(WEB_SERVERS)}, or {_NONE}. Empty: detected automatically.",
    )
    yes: bool = flag("yes", False, "Change the web server's configuration and reload it without asking.")
    undo: bool = flag("undo", False, "Undo the changes of the most recent setup on this host.")
    root: str = flag(
        "root", "/", "Write the agent's files below this directory instead of /, for testing.", common=False
    )


def main(words: Sequence[str]) -> int:
    """Run the command, and return its exit code."""
    flags = read_or_exit(SetupFlags, "acme-manager-client setup", words)
    return talk(lambda: _run(flags))


def _run(flags: SetupFlags) -> int:
    ask, places = Dialogue(given=os.environ, at_terminal=_find_terminal()), AgentPlaces(Path(flags.root))
    places.require_writable()
    if flags.undo:
        return undo(places, ask, yes=flags.yes)
    url = ask.ask("-server", "URL of the ACME Manager server", str, answer=flags.server).rstrip("/")
    code = ask.ask(_CODE, "Enrollment token from the install command in the web UI", InvitationCode.read).text
    host = ThisHost(places=places, url=url, tls=_tls_settings(flags, places))
    offer = host.use(code)
    try:
        plan = _plan(_web_server(flags.web_server, ask), offer, places)
        if plan.change and not _is_agreed(plan, offer.names[0], ask, yes=flags.yes):
            print("Nothing was changed. The enrollment token is unused, so you can run the install command again.")
            return 1
    except AcmeManagerError as error:
        with suppress(AcmeManagerError):  # the server's page says why the code, which still works, was not used
            host.use(code, True, str(error))
        raise
    with kept(places.kept, _facts(plan, offer.names[0], places)):
        if token := host.use(code, True).token:
            places.write_access(url, flags.pinned_key, token, os.environ)
        if flags.client_cert_file:
            places.write_client_certificate(host.tls.client_cert_file, host.tls.client_key_file)
        others = _carry_out(plan, offer.names[0], host)
    where = f"{plan.server.facts.name} now serves it" if plan.server else f"these are its files: {' '.join(plan.paths)}"
    print(
        f"\nThe certificate for {offer.names[0]} is installed"
        f"{' and renews automatically' if places.has_service else ''}; {where}."
    )
    if not places.has_service:
        print(_WITHOUT_SERVICE)
    lineages = certbot.superseded_lineages(places.path, offer.names, plan.change.previous if plan.change else ())
    if lineages:
        print("", *certbot.how_to_stop(places.path, lineages), sep="\n")
    if others:
        print("\nThe agent also reported these problems on this host:", *others, sep="\n")
    return 0


def _tls_settings(flags: SetupFlags, places: AgentPlaces) -> ClientFlags:
    """Return the agent's flags for TLS. Without a client certificate in `flags`, that of the service is used."""
    certificate, key = flags.client_cert_file, flags.client_key_file
    if not (certificate or key):
        certificate, key = places.client_certificate()
    certificate, key = (file and str(Path(file).absolute()) for file in (certificate, key))
    return ClientFlags(tls_pinned_key=flags.pinned_key, client_cert_file=certificate, client_key_file=key)


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """What is to be done. `first` is the agent's configuration until the web server has changed, `final` from then on.

    `paths` are the files for the web server. Without a web server, only the agent's files change.
    `notes` are shown with the change.
    """

    server: WebServer | None
    change: Change | None
    paths: Sequence[str]
    first: str
    final: str
    notes: Sequence[str] = ()


def _plan(server: WebServer | None, offer: HostCode, places: AgentPlaces) -> Plan:
    """Look at the files of this host. Raises AcmeManagerError if one can't be changed."""
    facts = server.facts if server else NGINX
    paths, entry = places.paths_for(facts, offer.entry), {**offer.entry, **facts.more}
    first = places.with_entry(entry, facts.common)
    if server is None:
        return Plan(server=None, change=None, paths=paths, first=first, final=first)
    policy = KeyPolicy(
        algorithm=algorithm_of(offer.key_type), managed_folder=places.certificates(), now=SystemClock().now()
    )
    change = server.find(offer.names, paths, policy)
    _require_able(server, change.check)
    check = {"check": change.check} if change.check else {}
    final = places.with_entry({**entry, **check, "post_cmd_run": " ".join(server.reloading())}, facts.common)
    displaced = [certificate.path for certificate in change.previous if certificate.managed and not certificate.stays]
    notes = [
        *key_type_notes(change.previous, policy.algorithm),
        *(_DISPLACED.format(file=file, name=offer.names[0]) for file in displaced),
    ]
    final = places.without_check(final, change.check, displaced)
    return Plan(server=server, change=change, paths=paths, first=first, final=final, notes=notes)


def _require_able(server: WebServer, check: str) -> None:
    """Raise Conflict if it would accept its files, and not run with them: Apache from the reload on, nginx later."""
    name, (host, _, port) = server.facts.name, check.rpartition(":")
    if SYSTEMD.is_dir() and not server.is_running:
        raise Conflict(f"{name} is not running: start it, and run the install command again")
    with suppress(CommandFailed):  # without ss, nobody can tell
        there = run(["ss", "-ltnp", f"sport = :{port}"]) if host in _EVERYWHERE else ""
        if "LISTEN" in there and not any(f'"{one}"' in there for one in server.names):
            raise Conflict(
                f"{name} can't serve TLS: another process uses port {port}. Find it with `ss -ltnp`, stop it, and "
                "run the install command again"
            )


def _facts(plan: Plan, name: str, places: AgentPlaces) -> SetUpFacts:
    return SetUpFacts(
        name=name,
        web_server=next((known for known, one in WEB_SERVERS.items() if one is plan.server), ""),
        own=[str(one.absolute()) for one in (places.config, places.token, places.defaults)],
        edited=[str(one.path) for one in plan.change.edits] if plan.change else [],
        uses=plan.paths,
        was_enabled=places.has_service and is_enabled(),
    )


def _is_agreed(plan: Plan, name: str, ask: Dialogue, *, yes: bool) -> bool:
    """Show what would change on this host, and ask whether it may."""
    assert plan.server is not None
    assert plan.change is not None
    print(f"\n{plan.server.facts.name} needs these changes to serve {name}:")
    show(plan.change.edits)
    for note in plan.notes:
        print(f"\n{note}")
    question = f"Install the certificate for {name}, apply these changes and reload {plan.server.facts.name}?"
    default = "yes" if ask.at_terminal else None
    return ask.ask("-yes", question, yes_or_no, answer="yes" if yes else "", default=default)


def _carry_out(plan: Plan, name: str, host: ThisHost) -> Sequence[str]:
    """Install the certificate, then have the web server use it. Return what is wrong with others.

    Raises AcmeManagerError with what has gone wrong.
    """
    places, served = host.places, True
    write(places.config, plan.first.encode())
    outcome = host.install()
    if not all(Path(path).exists() for path in plan.paths):
        why = "the certificate could not be installed, so nothing else was changed:"
        raise Conflict("\n".join((why, *outcome.problems)))
    try:
        if plan.server and plan.change:
            plan.server.apply(plan.change)
            if plan.change.check:  # servers take a moment to change their certificate
                certificate = Path(plan.paths[0]).read_text(encoding="utf-8")
                served = trio.run(is_served, plan.change.check, certificate, name)
    finally:  # whatever has happened, the agent goes on, and the server's page says what is in the way
        write(places.config, plan.final.encode())
        outcome = host.install()
        if places.has_service:
            run(["systemctl", "enable", AGENT])
            run(["systemctl", "restart", AGENT])
    if outcome.problems and not served:
        raise Conflict("\n".join(outcome.problems))
    return outcome.problems


@attrs.frozen(kw_only=True, eq=False, repr=False)
class ThisHost:
    """This host, as the server knows it."""

    places: AgentPlaces
    url: str
    tls: ClientFlags

    def use(self, code: str, for_good: bool = False, trouble: str = "") -> HostCode:
        """See `use_code`. Raises Conflict if this host is one of another server."""
        ask = partial(use_code, self.url, self.tls, code, for_good=for_good, trouble=trouble)
        try:
            return trio.run(ask, self.places.given_token(), self.places.certificates())
        except NotAuthenticated as error:
            if not self.places.is_of(self.url):
                raise Conflict(
                    f"this host already has an agent, and {self.url} rejects its token ({error}). If that agent is no "
                    f"longer needed, run `rm {self.places.config} {self.places.token}`, then the install command again"
                ) from None
        return trio.run(ask)  # the host was removed there, and comes back

    def install(self) -> RunResult:
        """Have the agent make a run."""
        environ, places = dict(os.environ), self.places
        files = {"client.config-path": places.config, "client.token-file": places.token}
        words = InstalledPackage(files, places.defaults).words([f"-client.config-path={places.config}"], environ)
        flags = read_or_exit(ClientFlags, "acme-manager-client", words)
        return trio.run(Runner.of(flags, environ, new_registry("client")).run)


def _find_terminal() -> bool:
    """Return whether there is somebody to ask: in `curl … | sh`, standard input is the script."""
    if not sys.stdin.isatty():
        try:
            sys.stdin = Path("/dev/tty").open()  # noqa: SIM115 for all questions
        except OSError:
            return False
    return True


def _web_server(wanted: str, ask: Dialogue) -> WebServer | None:
    """Return the web server that is to use the certificate; None: nobody wants one. Raises Conflict."""
    if wanted == _NONE:
        return None
    here = [wanted] if wanted in WEB_SERVERS and WEB_SERVERS[wanted].is_here else list(those_here())
    if not here:
        raise Conflict(
            f"this host has none of {', '.join(one.facts.name for one in WEB_SERVERS.values())}. Install one and run "
            "the install command again. To get only the certificate files, end the install command with "
            f"`sudo sh -s -- -web-server={_NONE}`"
        )

    def read(text: str) -> str:
        if text not in here:
            raise ValueError(f"'{text}' was not found on this host; choose one of: {', '.join(here)}")
        return text

    question, only = (
        f"Which web server should use the certificate: {', '.join(here)}?",
        here[0] if len(here) == 1 else "",
    )
    return WEB_SERVERS[ask.ask("-web-server", question, read, answer=wanted or only)]


def undo(places: AgentPlaces, ask: Dialogue, *, yes: bool) -> int:
    """Take back what the latest set-up has changed on this host, once somebody has agreed. Return the exit code.

    Raises AcmeManagerError if nothing could be changed.
    """
    known = latest(places.kept)
    if not known:
        raise Conflict(f"there is nothing to undo: no setup is recorded in {places.kept}")
    done, facts = known[0], known[0].facts
    server, own = WEB_SERVERS.get(facts.web_server), done.own()
    edits = done.edits() if server and server.is_here else ()
    print(f"\nThis undoes what the setup changed for {facts.name}. Your own later edits to the files are kept.")
    show(edits)
    default = "yes" if ask.at_terminal else None
    if not ask.ask("-yes", "Undo the setup?", yes_or_no, answer="yes" if yes else "", default=default):
        print("Nothing was changed.")
        return 1
    if server and (edits or (server.is_here and server.is_running)):  # somebody may have undone them by hand
        server.apply(Change(edits=edits, check=""))
        without_modules(facts.modules, server.reloading(UNLESS_STOPPED))
    for path, text in (own or {}).items():
        if text is None:
            path.unlink()
        else:
            write(path, text.encode("utf-8", "surrogateescape"))
    if places.has_service:  # it goes by these files; without any, it ends
        if not places.config.exists() and not facts.was_enabled:
            run(["systemctl", "disable", "--quiet", AGENT])
        run(["systemctl", "restart" if places.config.exists() else "stop", AGENT])
    done.forget()
    _say(places, known[1:], is_free=own is not None)
    if len(known) == 1 and not places.config.exists() and (places.kept / _INSTALLED).exists():
        _remove_package(places)
    return 0


def show(edits: Sequence[Edit]) -> None:
    """Show the lines that are to change."""
    for edit in edits:
        print(f"\n{edit.path}\n{edit.difference}", flush=True)  # before what is said elsewhere


def is_enabled() -> bool:
    """Return whether the agent's service begins with the system."""
    with suppress(CommandFailed):
        run(["systemctl", "is-enabled", "--quiet", AGENT])
        return True
    return False


def _say(places: AgentPlaces, earlier: Sequence[KeptSetUp], *, is_free: bool) -> None:
    if not is_free:
        print(f"\nThe agent's files in {places.config.parent} were kept, because they changed after the setup.")
    elif places.config.exists():
        print("\nThe agent continues with its previous configuration.")
    else:
        print(
            "\nThe agent is stopped. Its certificates and keys remain, but are no longer renewed: remove "
            f"{places.certificates()} if nothing uses them.\nRevoke its token on the Hosts page of the web UI."
        )
    if earlier:
        print(
            "Only the most recent setup was undone. This host is still set up for the certificate "
            f"{earlier[0].facts.name}. To undo that setup too, run this command again."
        )


def _remove_package(places: AgentPlaces) -> None:
    """Have the system's package manager remove this program. It takes its place, as none of its files may be left."""
    shutil.rmtree(places.kept)
    if manager := next((one for one in _REMOVE if found(one)), None):
        sys.stdout.flush()
        os.execv(str(found(manager)), [manager, _REMOVE[manager], "remove", AGENT])  # noqa: S606

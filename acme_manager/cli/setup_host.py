"""`acme-manager-client setup`: enrolls this host with an enrollment token and makes it serve a certificate.

All checks run before the token is consumed, and nothing changes until the user has confirmed the changes.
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
_EVERYWHERE = {"127.0.0.1", "[::1]"}  # used to probe a web server that listens on all addresses
_WITHOUT_SERVICE = "The agent has no service here. For renewals, run `acme-manager-client -client.once` hourly as root."
_DISPLACED = (
    "{file} is no longer served for {name}. The agent keeps that file up to date for other services: if nothing "
    "needs it, delete that certificate on the server, and then remove its entry from the agent's configuration."
)
AGENT = "acme-manager-client"
"""The name of the agent's systemd service, and of its package."""
_INSTALLED = "installed"  # created if web/install.sh installed the package
_REMOVE = {"apt-get": "-qy", "dnf": "-qy", "zypper": "-nq", "yum": "-qy"}


WEB_SERVERS: Mapping[str, WebServer] = {
    "nginx": nginx.WEB_SERVER,
    "apache": apache.WEB_SERVER,
    "haproxy": haproxy.WEB_SERVER,
    "caddy": caddy.WEB_SERVER,
}


def those_here() -> Mapping[str, WebServer]:
    """Return the web servers that run on this host or, if none is running, the installed web servers."""
    installed = {name: server for name, server in WEB_SERVERS.items() if server.is_here}
    return {name: server for name, server in installed.items() if server.is_running} or installed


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
    dialogue = Dialogue(given=os.environ, at_terminal=_find_terminal())
    places = AgentPlaces(Path(flags.root))
    places.require_writable()
    if flags.undo:
        return undo(places, dialogue, yes=flags.yes)
    url = dialogue.ask("-server", "URL of the ACME Manager server", str, answer=flags.server).rstrip("/")
    enrollment_token = dialogue.ask(
        _CODE, "Enrollment token from the install command in the web UI", InvitationCode.read
    ).text
    host = ThisHost(places=places, url=url, tls=_tls_settings(flags, places))
    enrollment = host.use(enrollment_token)
    try:
        plan = _plan(_web_server(flags.web_server, dialogue), enrollment, places)
        if plan.change and not _is_agreed(plan, enrollment.names[0], dialogue, yes=flags.yes):
            print("Nothing was changed. The enrollment token is unused, so you can run the install command again.")
            return 1
    except AcmeManagerError as error:
        with suppress(AcmeManagerError):  # report the error for the web UI; the token stays valid
            host.use(enrollment_token, True, str(error))
        raise
    with kept(places.kept, _facts(plan, enrollment.names[0], places)):
        token = host.use(enrollment_token, True).token
        if token:
            places.write_access(url, flags.pinned_key, token, os.environ)
        if flags.client_cert_file:
            places.write_client_certificate(host.tls.client_cert_file, host.tls.client_key_file)
        other_problems = _carry_out(plan, enrollment.names[0], host)
    outcome_text = (
        f"{plan.server.facts.name} now serves it" if plan.server else f"these are its files: {' '.join(plan.paths)}"
    )
    print(
        f"\nThe certificate for {enrollment.names[0]} is installed"
        f"{' and renews automatically' if places.has_service else ''}; {outcome_text}."
    )
    if not places.has_service:
        print(_WITHOUT_SERVICE)
    lineages = certbot.superseded_lineages(places.path, enrollment.names, plan.change.previous if plan.change else ())
    if lineages:
        print("", *certbot.how_to_stop(places.path, lineages), sep="\n")
    if other_problems:
        print("\nThe agent also reported these problems on this host:", *other_problems, sep="\n")
    return 0


def _tls_settings(flags: SetupFlags, places: AgentPlaces) -> ClientFlags:
    """Return the agent's TLS flags. Without a client certificate in `flags`, use the service's client certificate."""
    certificate = flags.client_cert_file
    key = flags.client_key_file
    if not (certificate or key):
        certificate, key = places.client_certificate()
    if certificate:
        certificate = str(Path(certificate).absolute())
    if key:
        key = str(Path(key).absolute())
    return ClientFlags(tls_pinned_key=flags.pinned_key, client_cert_file=certificate, client_key_file=key)


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The changes that `setup` will make on this host.

    `initial_config` is the agent's configuration until the web server is reconfigured, and `final_config` afterwards.
    `paths` are the certificate files for the web server. Without a web server, only the agent's files change. `notes`
    are shown with the change.
    """

    server: WebServer | None
    change: Change | None
    paths: Sequence[str]
    first: str
    final: str
    notes: Sequence[str] = ()


def _plan(server: WebServer | None, offer: HostCode, places: AgentPlaces) -> Plan:
    """Inspect this host's files and plan the changes. Raises AcmeManagerError if a file can't be changed."""
    facts = server.facts if server else NGINX
    paths = places.paths_for(facts, offer.entry)
    entry = {**offer.entry, **facts.more}
    initial_config = places.with_entry(entry, facts.common)
    if server is None:
        return Plan(server=None, change=None, paths=paths, first=initial_config, final=initial_config)
    policy = KeyPolicy(
        algorithm=algorithm_of(offer.key_type), managed_folder=places.certificates(), now=SystemClock().now()
    )
    change = server.find(offer.names, paths, policy)
    _require_able(server, change.check)
    check = {"check": change.check} if change.check else {}
    final_config = places.with_entry({**entry, **check, "post_cmd_run": " ".join(server.reloading())}, facts.common)
    displaced = [certificate.path for certificate in change.previous if certificate.managed and not certificate.stays]
    notes = [
        *key_type_notes(change.previous, policy.algorithm),
        *(_DISPLACED.format(file=file, name=offer.names[0]) for file in displaced),
    ]
    final_config = places.without_check(final_config, change.check, displaced)
    return Plan(server=server, change=change, paths=paths, first=initial_config, final=final_config, notes=notes)


def _require_able(server: WebServer, check: str) -> None:
    """Raise Conflict if the web server is stopped, or another process uses its TLS port.

    With the port in use, the web server would accept its configuration and then fail: Apache at the reload, nginx
    later.
    """
    name = server.facts.name
    (host, _, port) = check.rpartition(":")
    if SYSTEMD.is_dir() and not server.is_running:
        raise Conflict(f"{name} is not running: start it, and run the install command again")
    with suppress(CommandFailed):  # skip the check if ss is unavailable
        listeners = run(["ss", "-ltnp", f"sport = :{port}"]) if host in _EVERYWHERE else ""
        if "LISTEN" in listeners and not any(f'"{process_name}"' in listeners for process_name in server.names):
            raise Conflict(
                f"{name} can't serve TLS: another process uses port {port}. Find it with `ss -ltnp`, stop it, and "
                "run the install command again"
            )


def _facts(plan: Plan, name: str, places: AgentPlaces) -> SetUpFacts:
    return SetUpFacts(
        name=name,
        web_server=next((server_name for server_name, server in WEB_SERVERS.items() if server is plan.server), ""),
        own=[str(path.absolute()) for path in (places.config, places.token, places.defaults)],
        edited=[str(edit.path) for edit in plan.change.edits] if plan.change else [],
        uses=plan.paths,
        was_enabled=places.has_service and is_enabled(),
    )


def _is_agreed(plan: Plan, name: str, ask: Dialogue, *, yes: bool) -> bool:
    """Print the planned changes, and return True if the user confirms them."""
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
    """Install the certificate and configure the web server to use it. Return the agent's other problems.

    Raises AcmeManagerError if either step fails.
    """
    places = host.places
    served = True
    write(places.config, plan.first.encode())
    outcome = host.install()
    if not all(Path(path).exists() for path in plan.paths):
        message = "the certificate could not be installed, so nothing else was changed:"
        raise Conflict("\n".join((message, *outcome.problems)))
    try:
        if plan.server and plan.change:
            plan.server.apply(plan.change)
            if plan.change.check:  # the web server needs a moment to switch certificates
                certificate = Path(plan.paths[0]).read_text(encoding="utf-8")
                served = trio.run(is_served, plan.change.check, certificate, name)
    finally:  # even after a failure the agent must run, so that the web UI shows the cause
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
    """Enrolls this host at the server, and runs the agent to install its certificates."""

    places: AgentPlaces
    url: str
    tls: ClientFlags

    def use(self, code: str, for_good: bool = False, trouble: str = "") -> HostCode:
        """Send the enrollment token to the server, which uses it up only if `consume` is set.

        Raises Conflict if this host is enrolled at another server.
        """
        submit = partial(use_code, self.url, self.tls, code, for_good=for_good, trouble=trouble)
        try:
            return trio.run(submit, self.places.given_token(), self.places.certificates())
        except NotAuthenticated as error:
            if not self.places.is_of(self.url):
                raise Conflict(
                    f"this host already has an agent, and {self.url} rejects its token ({error}). If that agent is no "
                    f"longer needed, run `rm {self.places.config} {self.places.token}`, then the install command again"
                ) from None
        return trio.run(submit)  # the host was removed on the server, and enrolls again

    def install(self) -> RunResult:
        """Run the agent once with this host's configuration, and return the result."""
        environ = dict(os.environ)
        places = self.places
        files = {"client.config-path": places.config, "client.token-file": places.token}
        words = InstalledPackage(files, places.defaults).words([f"-client.config-path={places.config}"], environ)
        flags = read_or_exit(ClientFlags, "acme-manager-client", words)
        return trio.run(Runner.of(flags, environ, new_registry("client")).run)


def _find_terminal() -> bool:
    """Connect stdin to the terminal, and return False if there is none. In `curl … | sh`, stdin is the script."""
    if not sys.stdin.isatty():
        try:
            sys.stdin = Path("/dev/tty").open()  # noqa: SIM115 stays open for all questions
        except OSError:
            return False
    return True


def _web_server(wanted: str, ask: Dialogue) -> WebServer | None:
    """Return the web server that will use the certificate, or None for `-web-server=none`. Raises Conflict."""
    if wanted == _NONE:
        return None
    candidates = [wanted] if wanted in WEB_SERVERS and WEB_SERVERS[wanted].is_here else list(those_here())
    if not candidates:
        supported = ", ".join(server.facts.name for server in WEB_SERVERS.values())
        raise Conflict(
            f"this host has none of {supported}. Install one and run "
            "the install command again. To get only the certificate files, end the install command with "
            f"`sudo sh -s -- -web-server={_NONE}`"
        )

    def validate_web_server_name(text: str) -> str:
        if text not in candidates:
            raise ValueError(f"'{text}' was not found on this host; choose one of: {', '.join(candidates)}")
        return text

    question = f"Which web server should use the certificate: {', '.join(candidates)}?"
    only_candidate = candidates[0] if len(candidates) == 1 else ""
    return WEB_SERVERS[ask.ask("-web-server", question, validate_web_server_name, answer=wanted or only_candidate)]


def undo(places: AgentPlaces, ask: Dialogue, *, yes: bool) -> int:
    """Revert the changes of the most recent setup after the user confirms, and return the exit code.

    Raises AcmeManagerError if nothing could be changed.
    """
    setups = latest(places.kept)
    if not setups:
        raise Conflict(f"there is nothing to undo: no setup is recorded in {places.kept}")
    latest_setup = setups[0]
    facts = setups[0].facts
    server = WEB_SERVERS.get(facts.web_server)
    agent_files = latest_setup.own()
    edits = latest_setup.edits() if server and server.is_here else ()
    print(f"\nThis undoes what the setup changed for {facts.name}. Your own later edits to the files are kept.")
    show(edits)
    default = "yes" if ask.at_terminal else None
    if not ask.ask("-yes", "Undo the setup?", yes_or_no, answer="yes" if yes else "", default=default):
        print("Nothing was changed.")
        return 1
    if server and (edits or (server.is_here and server.is_running)):  # the edits may already be undone manually
        server.apply(Change(edits=edits, check=""))
        without_modules(facts.modules, server.reloading(UNLESS_STOPPED))
    for path, text in (agent_files or {}).items():
        if text is None:
            path.unlink()
        else:
            write(path, text.encode("utf-8", "surrogateescape"))
    if places.has_service:  # restart with the restored files, or stop if there are none
        if not places.config.exists() and not facts.was_enabled:
            run(["systemctl", "disable", "--quiet", AGENT])
        run(["systemctl", "restart" if places.config.exists() else "stop", AGENT])
    latest_setup.forget()
    _say(places, setups[1:], is_free=agent_files is not None)
    if len(setups) == 1 and not places.config.exists() and (places.kept / _INSTALLED).exists():
        _remove_package(places)
    return 0


def show(edits: Sequence[Edit]) -> None:
    """Print the diff of each planned file edit."""
    for edit in edits:
        print(f"\n{edit.path}\n{edit.difference}", flush=True)  # flush before any output on stderr


def is_enabled() -> bool:
    """Return True if the agent's service starts at boot."""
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
    """Uninstall the agent with the system's package manager.

    The package manager replaces this process, because it deletes the files that this program runs from.
    """
    shutil.rmtree(places.kept)
    package_manager = next((name for name in _REMOVE if found(name)), None)
    if package_manager:
        sys.stdout.flush()
        arguments = [package_manager, _REMOVE[package_manager], "remove", AGENT]
        os.execv(str(found(package_manager)), arguments)  # noqa: S606

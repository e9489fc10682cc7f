"""`acme-manager-server init`: writes the files of a new installation, or changes the settings that flags name."""

from __future__ import annotations

import secrets
from base64 import b64encode
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from shlex import quote

import attrs
import trio
from prometheus_client import CollectorRegistry

from acme_manager.build import manual
from acme_manager.cli.api_key import make_key, with_key
from acme_manager.cli.dns_commands import check_provider
from acme_manager.cli.goflags import read_or_exit
from acme_manager.cli.init_questions import EMBEDDED, InitFlags, Questions, Settings
from acme_manager.cli.prompts import Dialogue, environment, handing_out, talk, yes_or_no
from acme_manager.config import dotenv
from acme_manager.config.address import join_host_port
from acme_manager.config.document import read_document
from acme_manager.config.load import load
from acme_manager.config.model import VAULT_PKI, Config, Flags, VaultConfig
from acme_manager.dns.lookup import Lookup
from acme_manager.domain.http_challenge import STORED_BUILTIN
from acme_manager.domain.names import parse_identifier
from acme_manager.domain.server_identity import ServerIdentity
from acme_manager.errors import AcmeManagerError, wrong_flag, wrong_setting
from acme_manager.http01.reachability import leads_here
from acme_manager.http01.store import HTTP01
from acme_manager.ring.settings import other_members, own_address
from acme_manager.services.preflight.dns import look_at_addresses
from acme_manager.setup.files import Places, write
from acme_manager.setup.host_commands import run
from acme_manager.setup.other_node import has_tls
from acme_manager.setup.yaml_text import as_lines, with_value
from acme_manager.storage.keys import FENCE
from acme_manager.storage.vault import open_vault
from acme_manager.util.files import read_text

_HEADER = """\
# ACME Manager configuration. Keep this file identical on all nodes. Reference: {manual}
# Validate changes with: acme-manager-server -config-check -config-path={path}
# The server reloads this file within 30 s.
"""
_RESTRICTED_CA = """
The private CA is restricted: add {issuers} to the allowed issuers of each token or team that
should use it ({manual})."""
_START = """
Next, start the server on this host:

    {start}

Then open"""
_RUNS = "\nThe server is running. Open"
_NEXT = """{begin} https://{address} in a browser, and log in with the API key.
{warning}

Request your first certificate there. Its page shows an install command for nginx, Apache, HAProxy or Caddy.
{secret}
This is the server's public key pin. Use it with curl -k --pinnedpubkey, or with the agent's -client.tls-pinned-key.

    {pin}

To build a cluster, run this on this host once the server is running, with the addresses of the other nodes:

    acme-manager-server invite 10.0.0.2 10.0.0.3{flags}"""
_KEEP = """
Back up the storage secret, for example in a password manager. Without it, the stored data can't be decrypted.

    cat {path}
"""
_SELF_MADE = """\
The browser will warn about the server's self-signed certificate. Accept the warning, or order a trusted certificate
for a DNS name of this server: acme-manager-server init -names=acme.example.com{flags}"""
_OTHER_CA = """\
Existing certificates of the issuer {name} stay with the previous CA until they are renewed. To replace them now, use
"Renew now" on a certificate's page, or "Bulk operations" in the web UI."""
_CHALLENGE = ("dns_challenge", "http_challenge", "http_challenge_config")
_UNTIL_ORDERED = "The browser will show a certificate warning until the CA has issued the server's certificate."


def main(words: Sequence[str]) -> int:
    """Run the command, and return its exit code."""
    flags = read_or_exit(InitFlags, "acme-manager-server init", words)
    return talk(lambda: _run(flags))


def _run(flags: InitFlags) -> int:
    places = flags.places
    places.require_writable()
    writer = Files(places, Questions(flags, Dialogue(given=environment(flags.variables))))
    if not places.config.exists():
        print(
            f"This command creates {places.config} and the files that hold its secrets. Press Enter to accept "
            "the default answer shown in [brackets]."
        )
        checks_passed = writer.works(writer.create(), new=True)
        start_answer = "yes" if flags.start else ""
        is_running = checks_passed and start_service(places, writer.questions.dialogue, start_answer)
        print(writer.next_steps(runs=is_running))
    elif flags.tells or flags.storage or load(places.config, places.variables()).locked_out:
        checks_passed = writer.works(writer.change())
    else:
        print(
            f"{places.config} already exists, and was not changed. To change a setting, pass its flag: see init -help."
        )
        print(f"To rotate the admin API key: acme-manager-server api-key{places.flags}")
        return 0
    return 0 if checks_passed else 1


@attrs.frozen(eq=False, repr=False)
class Files:
    """Creates or updates the server's configuration files on this host, from flags and interactive answers."""

    places: Places
    questions: Questions
    written: list[str] = attrs.field(factory=list, init=False)

    def create(self) -> str:
        """Write the files of a new installation, and return the issuer name."""
        places = self.places
        questions = self.questions
        questions.issuer()  # rejects invalid -issuer and -ca flags before the first question
        contact = questions.contact()
        issuer_name, ca_settings = self._ca({})
        challenge, variables = questions.challenge(self.places.variables())
        storage = questions.storage(places)
        private_issuers = questions.private_ca(storage)
        names = questions.names()
        api_key, key_hash = make_key()
        common = {
            "api_keys": [{"hash": key_hash, "purpose": contact["contact"]}],
            "ring_keys": [_new_secret()],
            "rootpath_certificate": str(places.state / "certificates"),
        }
        sections = (
            {"common": common},
            {"issuer": {issuer_name: {**ca_settings, **contact, **challenge}, **private_issuers}},
            {"storage": storage},
            {"tls": {"secret": _new_secret(), **({"names": list(names)} if names else {})}},
        )
        self._add(variables)
        if EMBEDDED in storage and not places.secret.exists():
            self._write(places.secret, f"{_new_secret()}\n".encode())
        header = _HEADER.format(manual=manual("reference/server-configuration.md"), path=quote(str(places.config)))
        with self._handing_out(api_key):
            self._write(places.config, "\n".join((header, *map(as_lines, sections))).encode())
            print(f"\nWritten: {', '.join(self.written)}")
        _explain_restriction(private_issuers)
        return issuer_name

    def change(self) -> str:
        """Change the settings that the flags name, and return the name of the affected issuer."""
        flags = self.questions.flags
        path = self.places.config
        if flags.storage:
            raise wrong_flag(
                "-storage",
                "init can't change existing storage. To migrate the data, see "
                f"{manual('installation/embedded-storage.md')}",
            )
        config = load(path, self.places.variables())  # refuses to change a file that the server can't load
        issuer_name = next(iter(config.issuers))
        text = read_text(path)
        original_text = text
        names = self.questions.names() if flags.names else ()
        if names and flags.check and not flags.challenge:
            require_leading_here(config, names)
        if flags.about_ca:
            issuer_name, text, variables = self._with_ca(text)
            self._add(variables)
        private_issuers = _missing_private_issuers(flags, config)
        for issuer, settings in private_issuers.items():
            text = with_value(text, ("issuer", issuer), settings)
        if (flags.tls or names) and not config.tls.is_on:
            text = _with_tls(text, config)
        if names:
            text = with_value(text, ("tls", "names"), list(names))
        api_key, key_hash = make_key()
        key_purpose = flags.contact or config.contact or "administrator"
        text = with_key(text, key_hash, key_purpose) if config.locked_out else text
        with self._handing_out(api_key) if config.locked_out else nullcontext():
            if text != original_text:
                self._write(path, text.encode())
            print(f"Changed: {', '.join(self.written)}" if self.written else "Nothing had to be changed.")
        _explain_restriction(private_issuers)
        if names and text != original_text:
            print(
                "\nThe server reloads its configuration within 30 seconds, and orders a certificate for "
                f"{', '.join(names)}."
            )
            print("If the order fails, the Overview page in the web UI shows why.")
        if self.written:
            changed_by_section = {
                "common": config.locked_out,
                "tls": flags.tls or names,
                "issuer": flags.about_ca or private_issuers,
            }
            sections = " and ".join(section for section, changed in changed_by_section.items() if changed)
            self._print_copy_instructions(config, sections, config_changed=text != original_text)
        return issuer_name

    def _print_copy_instructions(self, config: Config, sections: str, *, config_changed: bool) -> None:
        """Print which changed files must be copied to the other nodes, if the cluster has any."""
        other_nodes = other_members(config.common.ring_members)
        if not other_nodes:
            return
        files = ", ".join(self.written)
        if config_changed:
            files += f" ({sections})"  # config.yml is written last, so the sections follow its name
        print(f"Copy the changes in {files} to the other nodes: {', '.join(other_nodes)}.")

    def _handing_out(self, key: str) -> AbstractContextManager[None]:
        return handing_out(key, "The administrator's API key", self.questions.flags.api_key_file)

    def _with_ca(self, text: str) -> tuple[str, str, dict[str, str]]:
        """Apply the issuer flags, and return the issuer name, the new configuration text and the new variables."""
        issuers = read_document(self.places.config, "config-path").content["issuer"]
        acme_names = [name for name, issuer in issuers.items() if "role" not in (issuer or {})] or list(issuers)
        name = self.questions.issuer() or (acme_names[0] if len(acme_names) == 1 else "")
        if not name:
            raise wrong_flag("-issuer", f"is missing: name the issuer to change, one of: {', '.join(acme_names)}")
        configured_issuers = [issuer for issuer in issuers.values() if issuer]
        challenges = ({key: issuer[key] for key in _CHALLENGE if issuer.get(key)} for issuer in configured_issuers)
        inherited = next(filter(None, challenges), {})
        inherited["contact"] = next((issuer["contact"] for issuer in configured_issuers if issuer.get("contact")), "")
        settings, variables = self._settings(issuers.get(name) or {}, inherited)
        if name not in issuers:
            return name, with_value(text, ("issuer", name), settings), variables
        if settings.get("ca_dir_url", issuers[name]["ca_dir_url"]) != issuers[name]["ca_dir_url"]:
            print(_OTHER_CA.format(name=name))
        for key, value in settings.items():
            if issuers[name].get(key) != value:
                text = with_value(text, ("issuer", name, key), value)
        return name, text, variables

    def next_steps(self, *, runs: bool) -> str:
        """Return the instructions that follow the setup. They depend on whether the server is already running."""
        config = load(self.places.config, self.places.variables())
        tls = config.tls
        return _NEXT.format(
            begin=_RUNS if runs else _START.format(start=self.places.start()),
            secret=_KEEP.format(path=self.places.secret) if config.embedded else "",
            flags=self.places.flags,
            address=join_host_port(next((name for name in tls.names if not name.startswith("*")), own_address()), 8989),
            warning=_UNTIL_ORDERED if tls.names else _SELF_MADE.format(flags=self.places.flags),
            pin=ServerIdentity(tls.secret).pin,
        )

    def _settings(self, old: Mapping[str, object], usual: Mapping[str, object]) -> tuple[Settings, dict[str, str]]:
        """Return the changed settings of an existing issuer, or all settings of a new issuer, and the new variables.

        `inherited` has the contact and challenge of another issuer, which are the defaults for a new issuer.
        """
        flags = self.questions.flags
        questions = self.questions
        settings = Settings()
        variables = dict[str, str]()
        if flags.ca or flags.ca_bundle or flags.eab_kid:
            settings |= self._ca(old)[1]
        if flags.contact or not (old or usual["contact"]):
            settings |= questions.contact()
        elif not old:
            settings["contact"] = usual["contact"]
        challenge = {key: usual[key] for key in _CHALLENGE if usual.get(key)}
        if challenge and not (old or flags.challenge):
            settings |= challenge
            change_command = f"acme-manager-server init -issuer={questions.issuer()} -challenge=…{self.places.flags}"
            print(
                "The new issuer uses the same domain validation method as the existing issuer. "
                f"To use another method, run: {change_command}"
            )
        elif flags.challenge or not old:
            challenge, variables = questions.challenge(self.places.variables())
            settings |= {key: "" for key in ("dns_challenge", "http_challenge") if old.get(key)} | challenge
        elif flags.variables and old.get("dns_challenge"):
            variables = questions.more_variables(str(old["dns_challenge"]), self.places.variables())
        return settings, variables

    def _ca(self, old: Mapping[str, object]) -> tuple[str, Settings]:
        """Ask for the CA, and return the issuer name and settings.

        The CA bundle is copied to the configuration directory, because the server may be unable to read it elsewhere.
        """
        name, settings = self.questions.ca(old)
        bundle = settings.get("ca_bundle")
        if bundle:
            settings["ca_bundle"] = str(self.places.folder / f"{name}.pem")
            self._write(Path(settings["ca_bundle"]), Path(bundle).read_bytes())
        return name, settings

    def _write(self, path: Path, content: bytes) -> None:
        write(path, content)
        self.written.append(str(path))

    def _add(self, variables: Mapping[str, str]) -> None:
        """Add variables to `.env`."""
        if not variables:
            return
        existing_text = read_text(self.places.env) if self.places.env.exists() else ""
        lines = "".join(dotenv.assignment(name, value) for name, value in variables.items())
        separator = "" if existing_text[-1:] in {"", "\n"} else "\n"
        self._write(self.places.env, f"{existing_text}{separator}{lines}".encode())

    def works(self, name: str, *, new: bool = False) -> bool:
        """Load the files as the server would, then test storage and the DNS provider. Return True if all tests pass."""
        config = load(self.places.config, self.places.variables())
        flags = self.questions.flags
        if not flags.check:
            return True
        try:
            if config.embedded is None:  # embedded storage starts with the server
                trio.run(_read_storage, config.vault)
        except AcmeManagerError as error:
            print(f"\n{error}\nFix the storage.vault section in {self.places.config}, then run the command again.")
            return False
        provider = config.issuers[name].dns_challenge
        domain = self._domain(config, new=new) if provider else ""
        try:
            if domain:
                print()
                trio.run(check_provider, config, Flags(), f"{provider}:{domain}")
        except AcmeManagerError as error:
            retry = f"acme-manager-server init -issuer={name} -domain={domain}{self.places.flags}"
            print(
                f"\n{error}\nCheck the DNS provider's credentials and settings in {self.places.env}, then run: {retry}"
            )
            return False
        return True

    def _domain(self, config: Config, *, new: bool) -> str:
        """Return the domain for testing the DNS provider, or an empty string to skip the test."""
        flags = self.questions.flags
        if flags.domain or not (new or flags.challenge):
            return flags.domain
        server_name = next((name for name in config.tls.names if any(map(str.isalpha, name))), "") if new else ""
        return server_name.removeprefix("*.") or self.questions.domain()


def start_service(places: Places, ask: Dialogue, answer: str = "") -> bool:
    """Start the server's systemd service if it is installed and the user agrees. Return True if it was started."""
    if not places.has_service:
        return False
    default = "yes" if ask.at_terminal else "no"
    if not ask.ask("-start", "Start the server now?", yes_or_no, answer=answer, default=default):
        return False
    print("\nStarting the server …", flush=True)
    run(["systemctl", "enable", "--now", "acme-manager"])
    return True


def _with_tls(text: str, config: Config) -> str:
    """Return the configuration text with a new TLS secret.

    Raises ConfigInvalid if other nodes already use TLS, because all nodes need the same secret.
    """
    if any(map(has_tls, other_members(config.common.ring_members))):
        raise wrong_setting(
            "tls",
            "other nodes already use TLS. Instead of running init -tls, copy the 'tls' section of config.yml and "
            "any -server.tls-* flags from one of those nodes to this node",
        )
    print(
        "Plain HTTP keeps working after TLS is enabled. The Overview page in the web UI lists the clients that "
        "used plain HTTP in the last 24 hours."
    )
    return with_value(with_value(text, ("tls", "secret"), _new_secret()), ("tls", "allow_plain_http"), True)


def _missing_private_issuers(flags: InitFlags, config: Config) -> Mapping[str, Settings]:
    """Return the private CA's issuers that the flags ask for and the configuration lacks. Raises ConfigInvalid."""
    if not flags.wants_private_ca:
        return {}
    if config.embedded is None:
        raise wrong_flag(
            "-house-ca" if flags.house_ca else "-private-ca",
            "requires embedded storage, but this server uses Vault. Omit this flag, and set up a PKI engine in Vault "
            f"instead: see {manual('certificates/private-ca.md')}",
        )
    role_names = {issuer.role: name for name, issuer in config.issuers.items() if issuer.type == VAULT_PKI}
    missing = {}
    for name, settings in flags.private_issuers.items():
        role = settings["role"]
        if name in config.issuers:
            continue
        if role in role_names and not flags.house_ca:
            print(
                f"The private CA already has an issuer for {role}, named {role_names[role]}. Use it instead of {name}."
            )
        else:
            missing[name] = settings
    return missing


def _explain_restriction(issuers: Mapping[str, Settings]) -> None:
    if issuers:
        print(_RESTRICTED_CA.format(issuers=" or ".join(issuers), manual=manual("certificates/private-ca.md")))


async def _read_storage(vault: VaultConfig) -> None:
    async with open_vault(vault, CollectorRegistry()) as storage:
        await storage.get(FENCE.at(vault.certificate_prefix))


def _new_secret() -> str:
    return b64encode(secrets.token_bytes(32)).decode()


def require_leading_here(config: Config, names: Sequence[str]) -> None:
    """Print what the CA will find on port 80 of each name, if the issuer uses the built-in HTTP-01 responder.

    Raises ConfigInvalid if a name leads to another server. The server orders a certificate as soon as the names are
    configured, and failed orders count towards the CA's rate limits.
    """
    issuer = config.issuers[config.tls.issuer or next(iter(config.issuers))]
    if issuer.dns_challenge or issuer.http_challenge != STORED_BUILTIN:
        return
    lookup = Lookup(config.dns)
    identifiers = list(map(parse_identifier, names))
    for result in trio.run(look_at_addresses, lookup, identifiers, HTTP01, None, leads_here):
        if result.ok is False:
            raise wrong_flag(
                "-names", f"{result.detail}. Nothing was changed: {result.remedy}, or skip this check with -check=false"
            )
        print(": ".join(filter(None, (result.detail, result.remedy))))

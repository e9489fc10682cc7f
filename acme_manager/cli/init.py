"""`acme-manager-server init`: writes the files of a new installation, or changes what it is told to."""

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
    files = Files(places, Questions(flags, Dialogue(given=environment(flags.variables))))
    if not places.config.exists():
        print(
            f"This command creates {places.config} and the files that hold its secrets. Press Enter to accept "
            "the default answer shown in [brackets]."
        )
        works = files.works(files.create(), new=True)
        print(files.next_steps(runs=works and start_service(places, files.questions.dialogue, "yes" * flags.start)))
    elif flags.tells or flags.storage or load(places.config, places.variables()).locked_out:
        works = files.works(files.change())
    else:
        print(
            f"{places.config} already exists, and was not changed. To change a setting, pass its flag: see init -help."
        )
        print(f"To rotate the admin API key: acme-manager-server api-key{places.flags}")
        return 0
    return 0 if works else 1


@attrs.frozen(eq=False, repr=False)
class Files:
    """The files of this host, and where their content comes from."""

    places: Places
    questions: Questions
    written: list[str] = attrs.field(factory=list, init=False)

    def create(self) -> str:
        """Write the files of a new installation, and return the name of the CA."""
        places, ask = self.places, self.questions
        ask.issuer()  # which may be wrong
        contact = ask.contact()
        name, ca = self._ca({})
        challenge, variables = ask.challenge(self.places.variables())
        storage = ask.storage(places)
        private_issuers = ask.private_ca(storage)
        names = ask.names()
        key, hashed = make_key()
        common = {
            "api_keys": [{"hash": hashed, "purpose": contact["contact"]}],
            "ring_keys": [_new_secret()],
            "rootpath_certificate": str(places.state / "certificates"),
        }
        sections = (
            {"common": common},
            {"issuer": {name: {**ca, **contact, **challenge}, **private_issuers}},
            {"storage": storage},
            {"tls": {"secret": _new_secret(), **({"names": list(names)} if names else {})}},
        )
        self._add(variables)
        if EMBEDDED in storage and not places.secret.exists():
            self._write(places.secret, f"{_new_secret()}\n".encode())
        header = _HEADER.format(manual=manual("reference/server-configuration.md"), path=quote(str(places.config)))
        with self._handing_out(key):
            self._write(places.config, "\n".join((header, *map(as_lines, sections))).encode())
            print(f"\nWritten: {', '.join(self.written)}")
        _explain_restriction(private_issuers)
        return name

    def change(self) -> str:
        """Change what the flags say, and return the name of the CA that they are about."""
        flags, path = self.questions.flags, self.places.config
        if flags.storage:
            raise wrong_flag(
                "-storage",
                "init can't change existing storage. To migrate the data, see "
                f"{manual('installation/embedded-storage.md')}",
            )
        config = load(path, self.places.variables())  # what a server can't read is not changed
        name, text = next(iter(config.issuers)), read_text(path)
        before = text
        names = self.questions.names() if flags.names else ()
        if names and flags.check and not flags.challenge:
            require_leading_here(config, names)
        if flags.about_ca:
            name, text, variables = self._with_ca(text)
            self._add(variables)
        private_issuers = _missing_private_issuers(flags, config)
        for issuer, settings in private_issuers.items():
            text = with_value(text, ("issuer", issuer), settings)
        if (flags.tls or names) and not config.tls.is_on:
            text = _with_tls(text, config)
        if names:
            text = with_value(text, ("tls", "names"), list(names))
        key, hashed = make_key()
        text = with_key(text, hashed, flags.contact or config.contact or "administrator") if config.locked_out else text
        with self._handing_out(key) if config.locked_out else nullcontext():
            if text != before:
                self._write(path, text.encode())
            print(f"Changed: {', '.join(self.written)}" if self.written else "Nothing had to be changed.")
        _explain_restriction(private_issuers)
        if names and text != before:
            print(
                "\nThe server reloads its configuration within 30 seconds, and orders a certificate for "
                f"{', '.join(names)}."
            )
            print("If the order fails, the Overview page in the web UI shows why.")
        if self.written and (others := other_members(config.common.ring_members)):
            new = {"common": config.locked_out, "tls": flags.tls or names, "issuer": flags.about_ca or private_issuers}
            sections = " and ".join(section for section, yes in new.items() if yes)
            files = ", ".join(self.written) + f" ({sections})" * (text != before)  # which is written last
            print(f"Copy the changes in {files} to the other nodes: {', '.join(others)}.")
        return name

    def _handing_out(self, key: str) -> AbstractContextManager[None]:
        return handing_out(key, "The administrator's API key", self.questions.flags.api_key_file)

    def _with_ca(self, text: str) -> tuple[str, str, dict[str, str]]:
        """Return the name of the CA that the flags are about, the configuration with its settings, and variables."""
        issuers = read_document(self.places.config, "config-path").content["issuer"]
        acme = [name for name, one in issuers.items() if "role" not in (one or {})] or list(issuers)
        name = self.questions.issuer() or (acme[0] if len(acme) == 1 else "")
        if not name:
            raise wrong_flag("-issuer", f"is missing: name the issuer to change, one of: {', '.join(acme)}")
        others = [one for one in issuers.values() if one]
        usual = next(filter(None, ({key: one[key] for key in _CHALLENGE if one.get(key)} for one in others)), {})
        usual["contact"] = next((one["contact"] for one in others if one.get("contact")), "")
        settings, variables = self._settings(issuers.get(name) or {}, usual)
        if name not in issuers:
            return name, with_value(text, ("issuer", name), settings), variables
        if settings.get("ca_dir_url", issuers[name]["ca_dir_url"]) != issuers[name]["ca_dir_url"]:
            print(_OTHER_CA.format(name=name))
        for key, value in settings.items():
            if issuers[name].get(key) != value:
                text = with_value(text, ("issuer", name, key), value)
        return name, text, variables

    def next_steps(self, *, runs: bool) -> str:
        """Say what to do once the files are written, and perhaps the server runs."""
        config = load(self.places.config, self.places.variables())
        tls = config.tls
        return _NEXT.format(
            begin=_RUNS if runs else _START.format(start=self.places.start()),
            secret=_KEEP.format(path=self.places.secret) if config.embedded else "",
            flags=self.places.flags,
            address=join_host_port(next((one for one in tls.names if not one.startswith("*")), own_address()), 8989),
            warning=_UNTIL_ORDERED if tls.names else _SELF_MADE.format(flags=self.places.flags),
            pin=ServerIdentity(tls.secret).pin,
        )

    def _settings(self, old: Mapping[str, object], usual: Mapping[str, object]) -> tuple[Settings, dict[str, str]]:
        """Return the settings of a CA that the flags are about, or all for a new one; and variables.

        `usual` are those of another CA: its contact and its challenge do for a new one, too.
        """
        flags, ask = self.questions.flags, self.questions
        settings, variables = Settings(), dict[str, str]()
        if flags.ca or flags.ca_bundle or flags.eab_kid:
            settings |= self._ca(old)[1]
        if flags.contact or not (old or usual["contact"]):
            settings |= ask.contact()
        elif not old:
            settings["contact"] = usual["contact"]
        challenge = {key: usual[key] for key in _CHALLENGE if usual.get(key)}
        if challenge and not (old or flags.challenge):
            settings |= challenge
            change = f"acme-manager-server init -issuer={ask.issuer()} -challenge=…{self.places.flags}"
            print(
                "The new issuer uses the same domain validation method as the existing issuer. "
                f"To use another method, run: {change}"
            )
        elif flags.challenge or not old:
            challenge, variables = ask.challenge(self.places.variables())
            settings |= {other: "" for other in ("dns_challenge", "http_challenge") if old.get(other)} | challenge
        elif flags.variables and old.get("dns_challenge"):
            variables = ask.more_variables(str(old["dns_challenge"]), self.places.variables())
        return settings, variables

    def _ca(self, old: Mapping[str, object]) -> tuple[str, Settings]:
        """Return the name and settings of a CA. The server may not read a file of its root that is elsewhere."""
        name, settings = self.questions.ca(old)
        if bundle := settings.get("ca_bundle"):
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
        before = read_text(self.places.env) if self.places.env.exists() else ""
        lines = "".join(dotenv.assignment(name, value) for name, value in variables.items())
        gap = "" if before[-1:] in {"", "\n"} else "\n"
        self._write(self.places.env, f"{before}{gap}{lines}".encode())

    def works(self, name: str, *, new: bool = False) -> bool:
        """Check the files as a server would, then try storage and the DNS provider. Returns whether all works."""
        config, flags = load(self.places.config, self.places.variables()), self.questions.flags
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
            again = f"acme-manager-server init -issuer={name} -domain={domain}{self.places.flags}"
            print(
                f"\n{error}\nCheck the DNS provider's credentials and settings in {self.places.env}, then run: {again}"
            )
            return False
        return True

    def _domain(self, config: Config, *, new: bool) -> str:
        """Return the domain to try the DNS provider with, if there is one."""
        flags = self.questions.flags
        if flags.domain or not (new or flags.challenge):
            return flags.domain
        own = next((one for one in config.tls.names if any(map(str.isalpha, one))), "") if new else ""
        return own.removeprefix("*.") or self.questions.domain()


def start_service(places: Places, ask: Dialogue, answer: str = "") -> bool:
    """Start the server if it is a service here, and nobody is against it; return whether it runs."""
    if not places.has_service:
        return False
    default = "yes" if ask.at_terminal else "no"
    if not ask.ask("-start", "Start the server now?", yes_or_no, answer=answer, default=default):
        return False
    print("\nStarting the server …", flush=True)
    run(["systemctl", "enable", "--now", "acme-manager"])
    return True


def _with_tls(text: str, config: Config) -> str:
    """Return a configuration with a key for TLS. Raises ConfigInvalid if other nodes have one: all need the same."""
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
    existing = {issuer.role: name for name, issuer in config.issuers.items() if issuer.type == VAULT_PKI}
    missing = {}
    for name, settings in flags.private_issuers.items():
        role = settings["role"]
        if name in config.issuers:
            continue
        if role in existing and not flags.house_ca:
            print(f"The private CA already has an issuer for {role}, named {existing[role]}. Use it instead of {name}.")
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
    """Say what the CA will find at port 80 of the names, if it asks there. Raises ConfigInvalid for another server.

    The server orders as soon as it knows the names, and what fails counts towards the CA's limits.
    """
    issuer = config.issuers[config.tls.issuer or next(iter(config.issuers))]
    if issuer.dns_challenge or issuer.http_challenge != STORED_BUILTIN:
        return
    lookup, wanted = Lookup(config.dns), list(map(parse_identifier, names))
    for one in trio.run(look_at_addresses, lookup, wanted, HTTP01, None, leads_here):
        if one.ok is False:
            raise wrong_flag(
                "-names", f"{one.detail}. Nothing was changed: {one.remedy}, or skip this check with -check=false"
            )
        print(": ".join(filter(None, (one.detail, one.remedy))))

"""Values that `-config-check` refuses although a server runs with them, as earlier versions did.

Each is a value that does not do what it says. Other mistakes are errors, see schema.py and load.py. The agent's file
has more of its own: agent/config/load.py.

Files with secrets that every user of this host can read are refused for nobody, but people are told.
"""

from __future__ import annotations

import grp
import os
import re
import shlex
import stat
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import reduce
from operator import getitem
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from acme_manager.config.document import Document, Steps
from acme_manager.config.embedded import NO_SECRET
from acme_manager.config.http_stores import OWN, STORES
from acme_manager.config.model import CONTACT, Common, Config, IssuerConfig, Receiver, VaultConfig
from acme_manager.config.schema import Problem
from acme_manager.config.ui import UiConfig
from acme_manager.domain.certificate import OWNER, RESERVED
from acme_manager.domain.confusables import did_you_mean
from acme_manager.domain.http_challenge import display_name
from acme_manager.errors import Complaint
from acme_manager.net.proxy_config import is_loopback
from acme_manager.net.tls_files import ca_file_problem

_QUOTES = "\u201c\u201d\u201e\u00ab\u00bb\u2018\u2019\u201a"  # double, angle and single ones
_PLACEHOLDER = re.compile(r"\S*\$\{\w[^}\s]*\}\S*|\{\{.+\}\}")
"""What Compose, Terraform or Ansible would replace."""
_MAIL_IN_CLEAR = re.compile(r"mailto://[^:/?]*:[^/?]*@([^@:/?]+)(?!.*[?&]mode=)")


def objections(document: Document, config: Config) -> Iterator[Problem]:
    """Yield all objections to a server's configuration."""
    yield from typed(document)
    for name, issuer in config.issuers.items():
        if not all(all(address.partition("@")[::2]) for address in issuer.contacts):
            yield (
                ("issuer", name, "contact"),
                "must be an e-mail address, like admin@example.com: CAs reject other contacts",
            )
        if issuer.http_challenge and issuer.http_challenge not in (*OWN, *STORES):
            known = [*map(display_name, OWN), *STORES]
            near = did_you_mean(issuer.http_challenge, known)
            yield ("issuer", name, "http_challenge"), f"must be one of {', '.join(known)}{near}"
    groups = config.ui.oidc.owners if config.ui.oidc else ()
    for number, one in enumerate(groups):
        if one.owner == OWNER:
            yield ("ui", "oidc", "owners", number, "owner"), RESERVED
    limits: list[Steps] = [("ui", "oidc", "owners", number, "names") for number in range(len(groups))]
    limits += [("common", "notifications", number, "owners") for number in range(len(config.common.notifications))]
    limits += [("dns_credentials", name, "owners") for name in config.dns_credentials]
    for *steps, key in limits:
        if not reduce(getitem, steps, document.content).get(key, True):
            yield (*steps, key), "is empty, which means no restriction: add at least one entry, or remove this line"
    yield from _unreadable(trusted_files(config.issuers, config.ui))
    yield from _of_files(document, config.common)
    yield from _of_receivers(config.common.notifications)
    yield from of_vault(config.vault)
    if config.embedded and config.embedded.secret is None:
        yield ("storage", "embedded", "secret_file"), NO_SECRET
    if config.embedded and config.embedded.previous_secret_file and not config.embedded.previous_secret:
        told = (
            "names a file that does not exist: remove this line, or restore the file if you are still rotating the "
            "storage secret"
        )
        yield ("storage", "embedded", "previous_secret_file"), told


def _of_files(document: Document, common: Common) -> Iterator[Problem]:
    """Yield objections to folders and plugins: also to a checksum of zero, which like any zero means the default."""
    for key in ("rootpath_account", "rootpath_certificate"):
        folder: Path | None = getattr(common, key)
        if folder is not None and (trouble := unexpanded(folder)):
            yield ("common", key), trouble
    for number, plugin in enumerate(common.plugins):
        if not plugin.checksum and document.content["common"]["plugins"][number].get("checksum") == 0:
            told = "is 0, so the plugin's file is not verified: set the file's SHA-256 here (sha256sum FILE)"
            yield ("common", "plugins", number, "checksum"), told


def _of_receivers(receivers: Iterable[Receiver]) -> Iterator[Problem]:
    """Yield objections to addresses with a password that need not travel with TLS."""
    for number, receiver in enumerate(receivers):
        if receiver.teams and isinstance(receiver.to, str) and "://" in receiver.to and CONTACT not in receiver.to:
            yield (
                ("common", "notifications", number, "to"),
                f"must contain the placeholder {CONTACT}, which is replaced with each team's contact address",
            )
        found = _MAIL_IN_CLEAR.match(receiver.to) if isinstance(receiver.to, str) else None
        if found and not is_loopback(found[1]):
            risk = "must begin with mailtos://, because the mail password can be intercepted without TLS"
            yield (
                ("common", "notifications", number, "to"),
                f"{risk}. On a trusted network, you can add ?mode=insecure (or &mode=insecure) instead",
            )


def of_vault(vault: VaultConfig) -> Iterator[Problem]:
    """Yield objections to `storage.vault`: also if private keys may travel without TLS, and nobody has allowed it."""
    if vault.ca_file:
        yield from _unreadable([(("storage", "vault", "ca_file"), vault.ca_file)])
    url = urlsplit(vault.url)
    if url.scheme == "http" and not is_loopback(url.hostname or "") and not vault.allow_plain_http:
        risk = "must be an https URL: without TLS, tokens and private keys can be intercepted"
        yield (
            ("storage", "vault", "url"),
            f"{risk}. On a trusted network, you can set 'allow_plain_http: true' in storage.vault instead",
        )


def trusted_files(issuers: Mapping[str, IssuerConfig], ui: UiConfig | None) -> Iterator[tuple[Steps, Path]]:
    """Yield the files with CAs without which a server can do a part of its work, each after its place."""
    named: list[tuple[Steps, Path | None]] = [(("ui", "oidc", "ca_file"), ui.oidc.ca_file if ui and ui.oidc else None)]
    for name, issuer in issuers.items():
        named.append((("issuer", name, "ca_bundle"), issuer.ca_bundle))
        store = issuer.http_challenge_config
        named.append((("issuer", name, "http_challenge_config"), getattr(store, "ca_bundle", None)))
    yield from ((steps, file) for steps, file in named if file is not None)


def _unreadable(files: Iterable[tuple[Steps, Path]]) -> Iterator[Problem]:
    """Yield a configuration warning for each file with CA certificates that can't be used."""
    for steps, file in files:
        if problem := ca_file_problem(file):
            yield steps, f"{file} {problem}"


def typed(document: Document) -> Iterator[Problem]:
    """Yield objections to how values are written, in any file."""
    for steps, value in texts_in(document.content):
        if in_curly_quotes(value):
            yield steps, "is in typographic quotes, which become part of the value: use ' or \""
        for_shell = str(steps[-1]).endswith("_cmd_run") and "${" in value  # without one, the agent objects itself
        if _PLACEHOLDER.fullmatch(value) and not for_shell:
            yield (
                steps,
                (
                    "is a placeholder, ${…} or {{…}}, but placeholders are not expanded in this file: write the actual "
                    "value"
                ),
            )
    for steps, written in document.numbers.items():
        if re.fullmatch("[-+]?0[0-7_]*[1-7][0-7_]*", written) and not str(steps[-1]).endswith("_perm"):
            yield steps, "begins with 0, so YAML reads it as an octal number: remove the leading 0"


def in_curly_quotes(value: str) -> bool:
    """Return whether a word processor or a chat has replaced the quotes around a value."""
    return len(value) > 1 and value[0] in _QUOTES and value[-1] in _QUOTES


def unexpanded(folder: Path) -> str:
    """Return what is wrong with a path that only a shell would understand; empty: nothing."""
    if str(folder).startswith("~"):
        what = "refers to a directory literally named '~', which an earlier version created"
        return f"{what}: write the absolute path, {folder.absolute()}"
    return (
        "contains '$', but variables are not expanded in this setting: write the absolute path"
        if "$" in str(folder)
        else ""
    )


def texts_in(value: Any, steps: Steps = ()) -> Iterator[tuple[Steps, str]]:
    """Yield every text in a YAML document, after its place."""
    if isinstance(value, str):
        yield steps, value
    elif isinstance(value, dict | list):
        for step, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from texts_in(inner, (*steps, step if isinstance(step, int) else str(step)))


_SECRET = re.compile("secret|password|hmac|token|_keys?$|^to$", re.IGNORECASE)
_ELSEWHERE = re.compile("_(file|path|engine|prefix|hash|type|ext|perm)$", re.IGNORECASE)
_REFERENCE = re.compile("(env|file|vault):")  # says where a value is
SERVICE = "acme-manager"  # the group of the server, where it is installed from a package
_MOUNTED = ("/run/secrets/",)  # a container has no other users


def exposed(files: Iterable[Path | None], service: str = "") -> Iterator[Complaint]:
    """Yield a warning for each of these files that every user of this host can read. It blocks.

    `service` is the group of the service that needs them, in case that is not who asks.
    """
    for file in dict.fromkeys(one for one in files if one is not None):
        if is_open(file):
            told = f"contains secrets, but every user of this host can read it. Run: {_remedy(file, service)}"
            yield Complaint(str(file), told)


def has_secrets(value: Any, name: str = "") -> bool:
    """Return whether a part of a configuration has the values of secrets, and not only says where they are."""
    if isinstance(value, dict):
        if name == "env":  # whatever their names are
            return any(one and not _REFERENCE.match(str(one)) for one in value.values())
        return any(has_secrets(one, str(key)) for key, one in value.items())
    if isinstance(value, list):
        return any(has_secrets(one, name) for one in value)
    named = _SECRET.search(name) and not _ELSEWHERE.search(name)
    return bool(named and value and isinstance(value, str) and not _REFERENCE.match(value))


def _remedy(file: Path, service: str) -> str:
    """Return a command that leaves a file to those who need it: so far, they may have read it like everybody else."""
    name = shlex.quote(str(file))
    info = file.stat()
    with suppress(KeyError):  # there is no such group
        group = grp.getgrgid(os.getegid()) if os.geteuid() else grp.getgrnam(service)
        if info.st_gid != group.gr_gid and (info.st_uid != os.geteuid() or not os.geteuid()):
            return f"chgrp {group.gr_name} {name} && chmod 640 {name}"
    return f"chmod o= {name}"


def is_open(file: Path, right: int = stat.S_IROTH) -> bool:
    """Return whether every user of this host can read a file, or has another `right` to it. It blocks."""
    try:
        real = file.resolve(strict=True)
        mode = real.stat().st_mode
        passable = all(folder.stat().st_mode & stat.S_IXOTH for folder in real.parents)
    except OSError:  # it is not there, or not ours to look at
        return False
    mounted = str(real).startswith(_MOUNTED) or any(part.startswith("..") for part in real.parts)  # Kubernetes' links
    return stat.S_ISREG(mode) and bool(mode & right) and passable and not mounted

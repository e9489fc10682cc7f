"""The agent's files on a host, as `acme-manager-client setup` writes them, and the way back."""

from __future__ import annotations

import os
import re
import shlex
import shutil
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from difflib import SequenceMatcher
from pathlib import Path
from typing import Any

import attrs
import msgspec
import yaml

from acme_manager.agent.config.load import load_client
from acme_manager.agent.config.model import CommonSection
from acme_manager.config import dotenv
from acme_manager.config.document import Steps
from acme_manager.domain.sanitize import unwrapped
from acme_manager.domain.service_snippets import FOLDER, ServerKind, entry_lines, identity_in, paths_for
from acme_manager.errors import Conflict, InvalidRequest
from acme_manager.net.proxy_config import proxy_for, variables_in
from acme_manager.setup.files import FLAGS, NOT_WRITABLE, with_variable, write
from acme_manager.setup.web_servers.change import Edit, text_of
from acme_manager.setup.yaml_text import with_block_item, with_item, with_value, without_key
from acme_manager.util.files import Inside, read_text, replace_text

_PLAIN = re.compile(r"[\w./*@:+-]+")
_UNITS = [f"{one}/systemd/system/acme-manager-client.service" for one in ("usr/lib", "etc")]
_SERVED_SUFFIXES = (".fullchain.pem", ".combined.pem", ".crt")
_PIN_FLAG, _PULL_FLAG = "client.tls-pinned-key", "client.pull-only"
CERT_FLAG, KEY_FLAG = "client.tls-cert-file", "client.tls-key-file"


@attrs.frozen
class AgentPlaces:
    """Where they are, below a folder that is `/` unless somebody tries this."""

    path: Path
    config = Inside("etc/acme-manager/client-config.yml")
    token = Inside("etc/acme-manager/token")
    defaults = Inside("etc/default/acme-manager-client")  # the variables and flags of the service
    kept = Inside("etc/acme-manager/set-ups")  # what can be taken back by `-undo`; the tokens in it are for root

    @property
    def has_service(self) -> bool:
        """Whether this host has the agent's service, and systemd runs."""
        return any((self.path / one).exists() for one in _UNITS) and (self.path / "run/systemd/system").is_dir()

    def require_writable(self) -> None:
        """Raise Conflict unless files can be written there."""
        there = next(folder for folder in self.config.parents if folder.exists())
        if not os.access(there, os.W_OK):
            raise Conflict(f"{there} {NOT_WRITABLE}")

    def given_token(self) -> str:
        """Return the token that an administrator has given the agent; empty if there is none yet. Raises Conflict."""
        if not self.token.exists():
            if self.config.exists():
                raise Conflict(
                    f"{self.config} exists, but {self.token} has no token. Put the existing agent's API token in "
                    "that file, or move the configuration away if it is unused. Then run the install command again"
                )
            return ""
        return unwrapped(read_text(self.token))

    def write_access(self, url: str, pin: str, token: str, environ: Mapping[str, str]) -> None:
        """Write how the agent reaches its server, also through a proxy. Only root can read the token and passwords."""
        self.token.parent.mkdir(parents=True, exist_ok=True)
        self._set_variables({"ACME_MANAGER_URL": f"{url}/api/v1"})
        self._set_flags({_PULL_FLAG: True, _PIN_FLAG: pin})
        proxy = proxy_for(url, environ)
        if proxy:
            self._set_variables(variables_in(environ))
        if proxy and proxy.has_password:
            self.defaults.chmod(0o600)
        replace_text(self.token, f"{token}\n")

    def client_certificate(self) -> tuple[str, str]:
        """Return the files of the client certificate and its key in the service's flags; empty if there are none."""
        values = {name: words[-1].rpartition("=")[2] for name, words in self._flags()}
        return values.get(CERT_FLAG, ""), values.get(KEY_FLAG, "")

    def write_client_certificate(self, certificate_file: str, key_file: str) -> None:
        """Have the service authenticate with a client certificate."""
        self._set_flags({CERT_FLAG: certificate_file, KEY_FLAG: key_file})

    def _flags(self) -> Sequence[tuple[str, list[str]]]:
        """Return the service's flags: the name of each, and its one or two words. Raises Conflict."""
        try:
            variables = dotenv.read(self.defaults, literal=True) if self.defaults.exists() else {}
            words = shlex.split(variables.get(FLAGS, ""))
        except ValueError as error:
            raise Conflict(
                f"{self.defaults} can't be read: {error}. Fix the file, and run this command again"
            ) from None
        flags: list[tuple[str, list[str]]] = []
        for word in words:
            if word.startswith("-") or not flags:
                flags.append((word.lstrip("-").partition("=")[0], []))
            flags[-1][1].append(word)
        return flags

    def _set_flags(self, values: Mapping[str, str | bool]) -> None:
        """Set some of the service's flags, and keep the others. An empty value removes a flag."""
        words = [word for name, flag_words in self._flags() if name not in values for word in flag_words]
        words += [f"-{name}" if value is True else f"-{name}={value}" for name, value in values.items() if value]
        self._set_variables({FLAGS: shlex.join(words)})

    def _set_variables(self, variables: Mapping[str, str]) -> None:
        self.defaults.parent.mkdir(parents=True, exist_ok=True)
        text = read_text(self.defaults) if self.defaults.exists() else ""
        for name, value in variables.items():
            text = with_variable(text, name, value)
        write(self.defaults, text.lstrip("\n").encode())

    def is_of(self, url: str) -> bool:
        """Return whether the agent is one of this server."""
        return self.defaults.exists() and f"{url}/api/v1" in read_text(self.defaults)

    def certificates(self) -> Path:
        """Return the folder for certificates. Raises ConfigInvalid, also if the agent has none."""
        common = self._common()
        return (common and common.certificate_dir) or self.path / FOLDER.strip("/")

    def paths_for(self, server: ServerKind, entry: Mapping[str, Any]) -> Sequence[str]:
        """Return the files that a web server reads. Raises Conflict if their names would say something else to it."""
        common, key = self._common(), ".key"
        found = paths_for(server, entry, f"{self.certificates()}/")
        if odd := next((one for one in found if not _PLAIN.fullmatch(one)), ""):
            raise Conflict(
                f"the file name {odd!r} is unsafe for a web server configuration, because it contains special "
                "characters. Request a certificate with a simpler name"
            )
        own = common.certificate_keyfile_ext if common else key
        return [f"{one.removesuffix(key)}{own}" if one.endswith(key) else one for one in found]

    def with_entry(self, entry: Mapping[str, Any], more: Mapping[str, Any]) -> str:
        """Return the configuration with one more certificate, and with `more` in `common`.

        What is there stays as it is. Raises Conflict if the entry has a command, and these are switched off.
        """
        common = self._common()
        if common is None:
            content = {"common": {"certificate_dir": f"{self.certificates()}/", "cmd_enabled": True, **more}}
            return f"{yaml.safe_dump(content, sort_keys=False)}certificate:\n{entry_lines(entry)}"
        if "post_cmd_run" in entry and not common.cmd_enabled:
            raise Conflict(
                f"the agent can't reload the web server: set 'cmd_enabled: true' in 'common' of {self.config}"
            )
        text = read_text(self.config)
        present = yaml.safe_load(text) or {}
        try:
            for name, value in more.items():
                if name not in present["common"]:
                    text = with_value(text, ("common", name), value)
            for index, one in enumerate(present.get("certificate") or ()):
                if identity_in(one) == identity_in(entry):
                    own = one.get("post_cmd_run")  # which may be for another web server
                    if own and own != entry.get("post_cmd_run", own) and "reload" not in present["common"]:
                        text = with_value(text, ("common", "reload"), True)
                    return _completed(text, ("certificate", index), one, entry)
            return with_block_item(text, ("certificate",), dict(entry))
        except InvalidRequest as error:
            raise Conflict(f"'{error.where}' in {self.config} {error}") from None

    def without_check(self, text: str, check: str, files: Collection[Path]) -> str:
        """Return the configuration in which the entries of these files no longer expect to be served at `check`.

        The entries themselves stay, because other services may use their files. Raises Conflict.
        """
        stems = {str(file).removesuffix(suffix) for file in files for suffix in _SERVED_SUFFIXES}
        for index, entry in enumerate(yaml.safe_load(text).get("certificate") or ()):
            written = entry.get("check") or []
            checks = written if isinstance(written, list) else written.replace(",", " ").split()
            if check not in checks or str(self.certificates() / identity_in(entry)) not in stems:
                continue
            remaining = [address for address in checks if address != check]
            steps = ("certificate", index, "check")
            try:
                text = with_value(text, steps, remaining) if remaining else without_key(text, steps)
            except InvalidRequest as error:
                raise Conflict(f"'{error.where}' in {self.config} {error}") from None
        return text

    def _common(self) -> CommonSection | None:
        """Return the settings of the agent that is there."""
        return load_client(self.config, os.environ, pull=True).config.common if self.config.exists() else None


def _completed(text: str, at: Steps, there: Mapping[str, Any], entry: Mapping[str, Any]) -> str:
    """Return the text with what an entry lacks that somebody, or an earlier set-up, has written."""
    for name, value in entry.items():
        if name not in there:
            text = with_value(text, (*at, name), value)
        elif name == "formats":
            for one in set(value) - set(there[name] or ()):
                text = with_item(text, (*at, name), one)
    return text


# The way back: the files that `setup` has changed, as they were before, and after it. What somebody has changed since
# then stays: only the lines that differ between the two are taken back.

_FACTS, _BEFORE, _AFTER = "set-up.json", "before", "after"
_MODULES = Path("/etc/apache2/mods-enabled")


class SetUpFacts(msgspec.Struct, frozen=True, kw_only=True):
    """What a set-up was for. `edited` are files of the web server, and `uses` those that it reads since then.

    `modules` are those that Apache has since then.
    """

    name: str
    web_server: str
    own: Sequence[str]  # the agent's files
    edited: Sequence[str]
    uses: Sequence[str]
    was_enabled: bool  # the agent's service
    modules: Sequence[str] = ()


class KeptSetUp(msgspec.Struct, frozen=True, kw_only=True):
    """A set-up that can be taken back, and the folder that has its copies."""

    folder: Path
    facts: SetUpFacts

    def edits(self) -> Sequence[Edit]:
        """Return what takes back the changes to the web server's files.

        Raises Conflict if somebody has changed the same lines since, unless they no longer have our files.
        """
        found = []
        for path in map(Path, self.facts.edited):
            now = text_of(path) if path.exists() else ""
            old = without(text_of(self._copy(_BEFORE, path)), self._text(_AFTER, path) or "", now)
            if old is None and any(one in now for one in self.facts.uses):
                raise Conflict(
                    f"setup can't undo its changes to {path}, because those lines were edited afterwards. "
                    f"Revert them manually (see `diff '{self._copy(_BEFORE, path)}' '{path}'`), "
                    "then run this command again"
                )
            if old not in {None, now}:
                found.append(Edit(path=path, before=now, after=old or ""))
        return found

    def own(self) -> dict[Path, str | None] | None:
        """Return the texts that the agent's files had (None: no such file); None if somebody needs them by now."""
        found = dict[Path, str | None]()
        for path in map(Path, self.facts.own):
            before, after = self._text(_BEFORE, path), self._text(_AFTER, path)
            now = text_of(path) if path.exists() else None
            if now == after:
                found[path] = before
            elif now is not None and (before is None or after is None):
                return None
            elif now is not None:
                old = without(before or "", after or "", now)
                if old is None:
                    return None
                found[path] = old
        return found

    def forget(self) -> None:
        """Remove the copies."""
        shutil.rmtree(self.folder)
        with suppress(OSError):  # there are others
            self.folder.parent.rmdir()

    def _text(self, when: str, path: Path) -> str | None:
        copy = self._copy(when, path)
        return text_of(copy) if copy.exists() else None

    def _copy(self, when: str, path: Path) -> Path:
        return self.folder / when / path.relative_to("/")


@contextmanager
def kept(place: Path, facts: SetUpFacts) -> Iterator[None]:
    """Keep how files were before the block, and how they are after it. Only root can read the copies."""
    place.mkdir(parents=True, exist_ok=True)
    place.chmod(0o700)
    number = max((int(one.name) for one in place.iterdir() if one.name.isdecimal()), default=0) + 1
    folder, paths, modules = place / str(number), (*facts.own, *facts.edited), _modules()
    before = _keep(paths, folder / _BEFORE)
    try:
        (folder / _FACTS).write_bytes(msgspec.json.encode(facts))
        yield
    finally:
        if _keep(paths, folder / _AFTER) == before:
            shutil.rmtree(folder)
        else:
            facts = msgspec.structs.replace(facts, modules=sorted(_modules() - modules))
            (folder / _FACTS).write_bytes(msgspec.json.encode(facts))


def latest(place: Path) -> Sequence[KeptSetUp]:
    """Return the set-ups that can be taken back, the latest first."""
    folders = (one for one in place.glob("*") if one.name.isdecimal() and (one / _FACTS).exists())
    return [
        KeptSetUp(folder=one, facts=msgspec.json.decode((one / _FACTS).read_bytes(), type=SetUpFacts))
        for one in sorted(folders, key=lambda one: -int(one.name))
    ]


def without(before: str, after: str, now: str) -> str | None:
    """Return a text as it is `now`, but without what has led from `before` to `after`.

    None if somebody has changed these lines, or those next to them.
    """
    old, new, present = (one.splitlines(keepends=True) for one in (before, after, now))
    place = dict[int, int]()  # of lines that are still there
    for there, here, size in SequenceMatcher(None, new, present, autojunk=False).get_matching_blocks():
        place.update(zip(range(there, there + size), range(here, here + size), strict=True))
    for kind, begin, end, first, last in reversed(SequenceMatcher(None, new, old, autojunk=False).get_opcodes()):
        if kind != "equal":
            around = range(max(begin - 1, 0), min(end + 1, len(new)))
            spots = [place.get(one, -1) for one in around]
            if not spots or spots != list(range(spots[0], spots[0] + len(spots))) or spots[0] < 0:
                return None
            start = spots[0] + begin - around[0]
            present[start : start + end - begin] = old[first:last]
    return "".join(present)


def _keep(paths: Sequence[str], folder: Path) -> Mapping[Path, bytes]:
    """Copy the files that exist to a folder, and return what they have."""
    found = {path: path.read_bytes() for path in map(Path, paths) if path.exists()}
    folder.mkdir(parents=True)
    for path in found:
        copy = folder / path.relative_to("/")
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, copy)  # with its mode
    return found


def _modules() -> set[str]:
    return {one.stem for one in _MODULES.glob("*.load")}

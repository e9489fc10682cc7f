"""Changes to a web server's files: previewed first, and rolled back completely if the web server rejects them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from difflib import unified_diff
from pathlib import Path

import msgspec

from acme_manager.domain.service_snippets import ServerKind
from acme_manager.errors import AcmeManagerError
from acme_manager.setup.files import write
from acme_manager.setup.host_commands import SYSTEMD, found, run
from acme_manager.setup.web_servers.key_types import KeyPolicy, SiteCertificate, covers

_UNITS = Path("/usr/lib/systemd/system")
UNLESS_STOPPED = "try-reload-or-restart"  # a stopped web server reads its files when it starts


class WebServerRefused(AcmeManagerError):
    """The web server can't be configured automatically; the message says why."""


class Edit(msgspec.Struct, frozen=True, kw_only=True):
    """The content of a file before and after a change."""

    path: Path
    before: str
    after: str

    @property
    def difference(self) -> str:
        """The changed lines, with one line of context."""
        old = self.before.splitlines()
        new = self.after.splitlines()
        return "\n".join(line for line in list(unified_diff(old, new, lineterm="", n=1))[2:] if line[:2] != "@@")


def edited(texts: Mapping[Path, str]) -> Sequence[Edit]:
    """Return the edits that give the files these texts, omitting files that are unchanged."""
    edits = [Edit(path=path, before=text_of(path), after=text) for path, text in texts.items()]
    return [edit for edit in edits if edit.after != edit.before]


class Change(msgspec.Struct, frozen=True, kw_only=True):
    """The edits that make a web server use a certificate, and the `host:port` at which it then serves it.

    `module` is an Apache module to enable. `previous` lists the other certificates that the changed sites had.
    """

    edits: Sequence[Edit]
    check: str
    module: str = ""
    previous: Sequence[SiteCertificate] = ()


class WebServer(msgspec.Struct, frozen=True, kw_only=True):
    """Detects, configures and reloads one kind of web server.

    `test_command` validates the configuration, and `reload_command` is for hosts without systemd. `process_names` are
    the names of the process and the service, which differ between systems. `plan_change` returns the change that serves
    some domains with some files; it raises WebServerRefused.
    """

    facts: ServerKind
    program: str
    names: Sequence[str]
    test: Sequence[str]
    reload: Sequence[str]
    find: Callable[[Sequence[str], Sequence[str], KeyPolicy], Change]

    @property
    def is_here(self) -> bool:
        """Whether the web server is installed on this host."""
        return found(self.program) is not None

    @property
    def is_running(self) -> bool:
        """Whether a process of the web server is running on this host."""
        return any(_name_of(process) in self.names for process in Path("/proc").glob("[0-9]*"))

    def reloading(self, verb: str = "reload") -> Sequence[str]:
        """Return the command that makes the web server reload its configuration."""
        if not SYSTEMD.is_dir():
            return self.reload
        shipped = (name for name in self.names if (_UNITS / f"{name}.service").exists())
        return ["systemctl", verb, next(shipped, self.names[0])]

    def apply(self, change: Change) -> None:
        """Write the files and reload the web server. If the web server rejects them, restore the previous files.

        Raises HostCommandFailed and OSError.
        """
        try:
            for edit in change.edits:
                write(edit.path, edit.after.encode("utf-8", "surrogateescape"))
            if change.module:
                run(["a2enmod", "-q", change.module])
            run(self.test)
            run(self.reloading(UNLESS_STOPPED))
        except BaseException:
            if change.module:
                run(["a2dismod", "-q", change.module])
            for edit in change.edits:
                write(edit.path, edit.before.encode("utf-8", "surrogateescape"))
            raise


def others_than(path: str, certificates: Iterable[SiteCertificate]) -> Sequence[SiteCertificate]:
    """Return the certificates without the one at `path`, and without duplicates."""
    return list(dict.fromkeys(certificate for certificate in certificates if certificate.path != Path(path)))


def require_all(served: Iterable[str], names: Sequence[str], apart: str) -> None:
    """Raise WebServerRefused if a site also serves names that the new certificate doesn't cover."""
    others = sorted({name for name in served if not covers(names, name)})
    if others:
        raise WebServerRefused(
            f"one site serves {names[0]} together with {', '.join(others)}, which this certificate lacks: request a "
            f"certificate for all of these names, or move the other names to {apart}"
        )


def _name_of(process: Path) -> str:
    try:
        return (process / "comm").read_text().strip()
    except OSError:  # the process has exited
        return ""


def text_of(path: Path) -> str:
    """Return a file's text, preserving its line endings and any bytes that are not UTF-8."""
    return path.read_bytes().decode("utf-8", "surrogateescape")

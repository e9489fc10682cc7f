"""Changes to the files of a web server: shown first, and undone as a whole if the server does not accept them."""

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
    """A web server can't be set up by us; the message says why."""


class Edit(msgspec.Struct, frozen=True, kw_only=True):
    """A file before and after."""

    path: Path
    before: str
    after: str

    @property
    def difference(self) -> str:
        """The changed lines, each with a few around it."""
        old, new = self.before.splitlines(), self.after.splitlines()
        return "\n".join(line for line in list(unified_diff(old, new, lineterm="", n=1))[2:] if line[:2] != "@@")


def edited(texts: Mapping[Path, str]) -> Sequence[Edit]:
    """Return what gives files these texts; nothing for those that have them already."""
    edits = [Edit(path=path, before=text_of(path), after=text) for path, text in texts.items()]
    return [one for one in edits if one.after != one.before]


class Change(msgspec.Struct, frozen=True, kw_only=True):
    """What makes a server use a certificate, and where it serves that from then on: `host:port`.

    `module` is an Apache module to enable. `previous` lists the other certificates that the changed sites had.
    """

    edits: Sequence[Edit]
    check: str
    module: str = ""
    previous: Sequence[SiteCertificate] = ()


class WebServer(msgspec.Struct, frozen=True, kw_only=True):
    """A kind of web server. `test` checks its files, `reload` is for hosts without systemd.

    `names` are those of its process and its service, which differ between systems. `find` returns the change that has
    it serve some domains with some files; it raises WebServerRefused.
    """

    facts: ServerKind
    program: str
    names: Sequence[str]
    test: Sequence[str]
    reload: Sequence[str]
    find: Callable[[Sequence[str], Sequence[str], KeyPolicy], Change]

    @property
    def is_here(self) -> bool:
        """Whether this host has it."""
        return found(self.program) is not None

    @property
    def is_running(self) -> bool:
        """Whether it runs here."""
        return any(_name_of(process) in self.names for process in Path("/proc").glob("[0-9]*"))

    def reloading(self, verb: str = "reload") -> Sequence[str]:
        """Return the command that has it read its files again; `verb` is for systemctl."""
        if not SYSTEMD.is_dir():
            return self.reload
        shipped = (name for name in self.names if (_UNITS / f"{name}.service").exists())
        return ["systemctl", verb, next(shipped, self.names[0])]

    def apply(self, change: Change) -> None:
        """Write the files, and have the server read them. If it does not accept them, they are as before.

        Raises CommandFailed and OSError.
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
    """Raise WebServerRefused if a site that is to get a certificate for some names serves others, too."""
    if others := sorted({one for one in served if not covers(names, one)}):
        raise WebServerRefused(
            f"one site serves {names[0]} together with {', '.join(others)}, which this certificate lacks: request a "
            f"certificate for all of these names, or move the other names to {apart}"
        )


def _name_of(process: Path) -> str:
    try:
        return (process / "comm").read_text().strip()
    except OSError:  # it has ended
        return ""


def text_of(path: Path) -> str:
    """Return a file as it is, whatever its encoding and its line ends."""
    return path.read_bytes().decode("utf-8", "surrogateescape")

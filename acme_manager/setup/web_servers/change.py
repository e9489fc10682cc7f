"""Changes to a web server's files: previewed first, and rolled back completely if the web server rejects them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from difflib import unified_diff
from pathlib import Path

import msgspec

from acme_manager.domain.hosts.service_snippets import WebServerSnippet
from acme_manager.errors import AcmeManagerError
from acme_manager.setup.files import write_config_file_atomically
from acme_manager.setup.host_commands import SYSTEMD_RUNTIME_DIR, find_executable, run_host_command
from acme_manager.setup.web_servers.key_types import (
    CertificateRetentionPolicy,
    SiteCertificate,
    matches_any_name_pattern,
)

_SYSTEMD_UNIT_DIR = Path("/usr/lib/systemd/system")
RELOAD_IF_RUNNING = "try-reload-or-restart"  # a stopped web server reads its files when it starts


class WebServerRefused(AcmeManagerError):
    """The web server can't be configured automatically; the message says why."""


class ConfigFileEdit(msgspec.Struct, frozen=True, kw_only=True):
    """The content of a file before and after a change."""

    path: Path
    before: str
    after: str

    @property
    def diff(self) -> str:
        """The changed lines, with one line of context."""
        old = self.before.splitlines()
        new = self.after.splitlines()
        return "\n".join(line for line in list(unified_diff(old, new, lineterm="", n=1))[2:] if line[:2] != "@@")


def build_file_edits(new_texts: Mapping[Path, str]) -> Sequence[ConfigFileEdit]:
    """Return the edits that give the files these texts, omitting files that are unchanged."""
    edits = [
        ConfigFileEdit(path=path, before=read_text_losslessly(path), after=text) for path, text in new_texts.items()
    ]
    return [edit for edit in edits if edit.after != edit.before]


class WebServerConfigChange(msgspec.Struct, frozen=True, kw_only=True):
    """The edits that make a web server use a certificate, and the `host:port` at which it then serves it.

    `module` is an Apache module to enable. `previous` lists the other certificates that the changed sites had.
    """

    edits: Sequence[ConfigFileEdit]
    check: str
    module: str = ""
    previous: Sequence[SiteCertificate] = ()


class WebServerDriver(msgspec.Struct, frozen=True, kw_only=True):
    """Detects, configures and reloads one kind of web server.

    `test_command` validates the configuration, and `reload_command` is for hosts without systemd. `process_names` are
    the names of the process and the service, which differ between systems. `plan_change` returns the change that serves
    some domains with some files; it raises WebServerRefused.
    """

    kind: WebServerSnippet
    program: str
    process_names: Sequence[str]
    test_command: Sequence[str]
    reload_command: Sequence[str]
    plan_change: Callable[[Sequence[str], Sequence[str], CertificateRetentionPolicy], WebServerConfigChange]

    @property
    def is_installed(self) -> bool:
        """Whether the web server is installed on this host."""
        return find_executable(self.program) is not None

    @property
    def is_running(self) -> bool:
        """Whether a process of the web server is running on this host."""
        return any(_read_process_name(process) in self.process_names for process in Path("/proc").glob("[0-9]*"))

    def build_reload_command(self, systemctl_verb: str = "reload") -> Sequence[str]:
        """Return the command that makes the web server reload its configuration."""
        if not SYSTEMD_RUNTIME_DIR.is_dir():
            return self.reload_command
        shipped = (name for name in self.process_names if (_SYSTEMD_UNIT_DIR / f"{name}.service").exists())
        return ["systemctl", systemctl_verb, next(shipped, self.process_names[0])]

    def apply_config_change(self, change: WebServerConfigChange) -> None:
        """Write the files and reload the web server. If the web server rejects them, restore the previous files.

        Raises HostCommandFailed and OSError.
        """
        try:
            for edit in change.edits:
                write_config_file_atomically(edit.path, edit.after.encode("utf-8", "surrogateescape"))
            if change.module:
                run_host_command(["a2enmod", "-q", change.module])
            run_host_command(self.test_command)
            run_host_command(self.build_reload_command(RELOAD_IF_RUNNING))
        except BaseException:
            if change.module:
                run_host_command(["a2dismod", "-q", change.module])
            for edit in change.edits:
                write_config_file_atomically(edit.path, edit.before.encode("utf-8", "surrogateescape"))
            raise


def exclude_certificate_at_path(path: str, certificates: Iterable[SiteCertificate]) -> Sequence[SiteCertificate]:
    """Return the certificates without the one at `path`, and without duplicates."""
    return list(dict.fromkeys(certificate for certificate in certificates if certificate.path != Path(path)))


def require_served_names_covered(
    served_names: Iterable[str], certificate_names: Sequence[str], move_target_hint: str
) -> None:
    """Raise WebServerRefused if a site also serves names that the new certificate doesn't cover."""
    others = sorted({name for name in served_names if not matches_any_name_pattern(certificate_names, name)})
    if others:
        raise WebServerRefused(
            f"one site serves {certificate_names[0]} together with {', '.join(others)}, which this certificate lacks: "
            f"request a certificate for all of these names, or move the other names to {move_target_hint}"
        )


def _read_process_name(proc_dir: Path) -> str:
    try:
        return (proc_dir / "comm").read_text().strip()
    except OSError:  # the process has exited
        return ""


def read_text_losslessly(path: Path) -> str:
    """Return a file's text, preserving its line endings and any bytes that are not UTF-8."""
    return path.read_bytes().decode("utf-8", "surrogateescape")

"""Reads acme.sh's certificates, with the copies that `--install-cert` maintains."""

from __future__ import annotations

import base64
import os
import pwd
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from acme_manager.agent.setup.inventory.jobs import (
    Hook,
    ScheduledJob,
    describe_hooks,
    list_renewal_scripts,
    read_shell_variables,
)
from acme_manager.agent.setup.inventory.model import ACME_SH, ClientCertificate
from acme_manager.agent.setup.web_servers.host_files import (
    list_matching_paths,
    read_settings_text,
    select_absolute_paths,
)
from acme_manager.agent.web_config.client_folders import list_usual_client_folders
from acme_manager.common.config.known_cas import extract_acme_host

_HOME_OPTIONS = ("--home", "--config-home", "--cert-home", "LE_WORKING_DIR", "LE_CONFIG_HOME")
_HOOK_SETTINGS = ("Le_PreHook", "Le_RenewHook", "Le_ReloadCmd", "Le_DeployHook", "Le_PostHook")
_COPY_SETTINGS = ("Le_RealCertPath", "Le_RealKeyPath", "Le_RealFullChainPath")
_ENCODED_VALUE = re.compile(r"__ACME_BASE64__START_(.*)__ACME_BASE64__END_")
_ECDSA_SUFFIX = "_ecc"
_NO_VALUE = "no"  # as a web root, this means standalone mode


def read_certificates(
    root: Path, jobs: Sequence[ScheduledJob], used_files: Sequence[Path]
) -> Iterator[ClientCertificate]:
    """Yield the certificates in the users' home folders, and in the folders that the jobs or the services name."""
    homes = [
        *list_usual_client_folders(root, ACME_SH),
        *(home for job in jobs for home in _list_job_homes(job)),
        *(file.parent.parent for file in used_files if file.suffix == ".cer"),
    ]
    visited = set[Path]()
    for home in dict.fromkeys(homes):
        own_jobs = [job for job in jobs if home in _list_job_homes(job) or not _list_job_homes(job)]
        folders = select_absolute_paths([_read_settings(home / "account.conf").get("CERT_HOME", "")])
        for file in list_matching_paths(folders[0] if folders else home, "*/*.conf"):
            if file not in visited and file.stem == file.parent.name.removesuffix(_ECDSA_SUFFIX):
                visited.add(file)
                settings = _read_settings(file)
                if "Le_Domain" in settings:
                    yield _build_certificate(home, file, settings, own_jobs)


def format_remove_command(certificate: ClientCertificate) -> str:
    """Return the command that ends a certificate's renewals. The command only renames the renewal file."""
    script = Path(certificate.home, ACME_SH)
    words = [
        str(script) if script.exists() else ACME_SH,
        "--home",
        certificate.home,
        "--remove",
        "-d",
        certificate.name,
    ]
    if Path(certificate.renewal_file).parent.name.endswith(_ECDSA_SUFFIX):
        words.append("--ecc")
    with suppress(OSError, KeyError):
        owner = Path(certificate.home).lstat().st_uid
        if owner != os.geteuid():  # root must not run another user's script
            words = ["su", "-", pwd.getpwuid(owner).pw_name, "-s", "/bin/sh", "-c", shlex.join(words)]
    return shlex.join(words)


def _may_write(renewal_file: Path, copy: Path) -> bool:
    """Return False if the settings of an unprivileged user claim a file of another user."""
    with suppress(OSError):
        return renewal_file.stat().st_uid in {0, copy.stat().st_uid}
    return False


def _list_job_homes(job: ScheduledJob) -> Sequence[Path]:
    return select_absolute_paths(job.list_values(*_HOME_OPTIONS))


def _build_certificate(
    home: Path, file: Path, settings: Mapping[str, str], jobs: Sequence[ScheduledJob]
) -> ClientCertificate:
    commands = {name: settings.get(name, "").rstrip(",") for name in _HOOK_SETTINGS}
    hooks = [Hook(command, f"{name} in {file}") for name, command in commands.items() if command not in {"", _NO_VALUE}]
    copies = select_absolute_paths(settings.get(name, "") for name in _COPY_SETTINGS)
    modes = settings.get("Le_Webroot", "").split(",")
    return ClientCertificate(
        client=ACME_SH,
        name=file.stem,
        home=str(home),
        file=str(file.with_name("fullchain.cer")),
        paths=list(map(str, [file.parent, *(copy for copy in copies if _may_write(file, copy))])),
        renewal_file=str(file),
        hooks=describe_hooks(hooks, jobs),
        scripts=[str(file), *list_renewal_scripts(hooks, jobs)],
        jobs=list(dict.fromkeys(job.description for job in jobs)),
        needs_port_80=_NO_VALUE in modes and settings.get("Le_HTTPPort", "") in {"", "80"},
        acme_host=extract_acme_host(settings.get("Le_API", "")),
        reuses_key=settings.get("Le_ForceNewDomainKey") != "1",
        profile=settings.get("Le_Certificate_Profile", ""),
        requires_profile=bool(settings.get("Le_Certificate_Profile")),
    )


def _read_settings(file: Path) -> Mapping[str, str]:
    settings = read_shell_variables(read_settings_text(file))
    for name, value in settings.items():
        encoded = _ENCODED_VALUE.fullmatch(value)
        if encoded:
            with suppress(ValueError):
                settings[name] = base64.b64decode(encoded[1]).decode(errors="replace")
    return settings

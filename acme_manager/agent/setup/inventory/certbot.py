"""Reads certbot's certificates, and turns their automatic renewal off and on."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from acme_manager.agent.host.service_config import is_autorenew_enabled
from acme_manager.agent.setup.inventory.jobs import Hook, ScheduledJob, describe_hooks, list_renewal_scripts
from acme_manager.agent.setup.inventory.model import CERTBOT, ClientCertificate
from acme_manager.agent.setup.web_servers.change import read_text_losslessly
from acme_manager.agent.setup.web_servers.host_files import (
    list_matching_paths,
    read_settings_text,
    select_absolute_paths,
)
from acme_manager.agent.web_config.client_folders import list_usual_client_folders
from acme_manager.common.config.known_cas import extract_acme_host
from acme_manager.common.config.writing import write_config_file_atomically
from acme_manager.common.errors import Conflict

_CLI_FILES = ("etc/letsencrypt/cli.ini", "root/.config/letsencrypt/cli.ini")
_HOOK_SETTINGS = ("pre_hook", "renew_hook", "deploy_hook", "post_hook")
_HOOK_OPTIONS = ("--pre-hook", "--renew-hook", "--deploy-hook", "--post-hook")
_PROFILE_SETTINGS = ("required_profile", "preferred_profile")  # in order of precedence
_FALSE_VALUES = frozenset({"false", "no", "off", "0"})
# cli.ini also allows `--name value` and `name: value`.
_SETTING = re.compile(
    r"""-*(?P<name>\w[\w.-]*)\s*[=:\s]\s*(?P<quote>'''|\"\"\"|['"]|)(?P<value>.*?)(?P=quote)(?:\s+#.*)?"""
)
_PARAMETERS_HEADING = re.compile(r"^[ \t]*\[[ \t]*renewalparams[ \t]*\][^\r\n]*(?P<newline>\r?\n)", re.MULTILINE)


def read_certificates(
    root: Path, jobs: Sequence[ScheduledJob], used_files: Sequence[Path]
) -> Iterator[ClientCertificate]:
    """Yield the certificates in the default folder, and in the folders that certbot's jobs or the services name."""
    homes = [
        *list_usual_client_folders(root, CERTBOT),
        *select_absolute_paths(value for job in jobs for value in job.list_values("--config-dir")),
        *(file.parents[2] for file in used_files if file.match("live/*/*.pem")),
    ]
    job_files = select_absolute_paths(value for job in jobs for value in job.list_values("--config", "-c"))
    shared_files = [*list_matching_paths(root, *_CLI_FILES), *job_files]
    shared_hooks = [hook for file in shared_files for hook in _read_hooks(file)]
    overrides = _read_overrides(shared_files, jobs)
    shared_hooks += [hook for job in jobs for hook in job.list_hooks(*_HOOK_OPTIONS)]
    for home in dict.fromkeys(homes):
        folder_hooks = list(_list_folder_hooks(home))
        for renewal_file in list_matching_paths(home, "renewal/*.conf"):
            hooks = [*_read_hooks(renewal_file), *folder_hooks, *shared_hooks]
            yield _read_certificate(renewal_file, hooks, jobs, overrides)


def set_autorenew(renewal_file: Path, *, enabled: bool) -> None:
    """Set `autorenew`, as `--no-autorenew` does. Raises OSError and Conflict.

    `--force-renewal` ignores the setting, and rewrites the file. That is why an undo can't restore a copy of the file.
    """
    _set_parameter(renewal_file, "autorenew", None if enabled else "False")


def allow_subset_of_names(renewal_file: Path) -> None:
    """Let renewals drop the names that fail, as `--allow-subset-of-names` does. Raises OSError and Conflict."""
    _set_parameter(renewal_file, "allow_subset_of_names", "True")


def _set_parameter(renewal_file: Path, name: str, value: str | None) -> None:
    """Replace a line in the section `renewalparams`, or remove the line if `value` is None."""
    if renewal_file.resolve().stat().st_uid != renewal_file.parent.stat().st_uid:
        raise Conflict("the file and its folder have different owners")  # a link could lead root to any file
    text = re.sub(rf"^[ \t]*{name}[ \t]*=.*\n?", "", read_text_losslessly(renewal_file), flags=re.MULTILINE)
    heading = _PARAMETERS_HEADING.search(text)
    if heading is None:
        raise Conflict("the file has no section [renewalparams]")
    if value is not None:  # the end of the file may belong to a subsection, such as [[webroot_map]]
        text = f"{text[: heading.end()]}{name} = {value}{heading['newline']}{text[heading.end() :]}"
    write_config_file_atomically(renewal_file, text.encode("utf-8", "surrogateescape"))


def _read_overrides(files: Sequence[Path], jobs: Sequence[ScheduledJob]) -> Mapping[str, str]:
    """Return the settings for the key and the profile that take precedence over each renewal file."""
    settings = {name: value for file in files for name, value in _read_settings(file).items()}
    for job in jobs:
        if job.has_flag("--reuse-key"):
            settings["reuse_key"] = "True"
    return {name: settings[name] for name in ("reuse_key", *_PROFILE_SETTINGS) if name in settings}


def _read_certificate(
    renewal_file: Path, hooks: Sequence[Hook], jobs: Sequence[ScheduledJob], overrides: Mapping[str, str]
) -> ClientCertificate:
    settings = {**_read_settings(renewal_file), **overrides}
    home = renewal_file.parents[1]
    name = renewal_file.stem
    live_folder = home / "live" / name
    locations = {} if _has_foreign_paths(settings, live_folder) else settings
    links = [locations[kind] for kind in ("cert", "privkey", "chain", "fullchain") if locations.get(kind)]
    return ClientCertificate(
        client=CERTBOT,
        name=name,
        home=str(home),
        file=locations.get("fullchain") or str(live_folder / "fullchain.pem"),
        paths=[str(live_folder), locations.get("archive_dir") or str(home / "archive" / name), *links],
        renewal_file=str(renewal_file),
        hooks=describe_hooks(hooks, jobs),
        scripts=list_renewal_scripts(hooks, jobs),
        jobs=list(dict.fromkeys(job.description for job in jobs)),
        forcing_jobs=[job.description for job in jobs if _forces_renewal(job, name)],
        is_renewed=is_autorenew_enabled(renewal_file),
        needs_port_80=settings.get("authenticator") == "standalone" and settings.get("http01_port", "80") == "80",
        acme_host=extract_acme_host(settings.get("server", "")),
        reuses_key=settings.get("reuse_key", "false").lower() not in _FALSE_VALUES,
        drops_failing_names=settings.get("allow_subset_of_names", "false").lower() not in _FALSE_VALUES,
        profile=next((settings[name] for name in _PROFILE_SETTINGS if settings.get(name)), ""),
        requires_profile=bool(settings.get("required_profile")),
    )


def _forces_renewal(job: ScheduledJob, name: str) -> bool:
    selected_names = job.list_values("--cert-name")
    return job.has_flag("--force-renewal", "--renew-by-default") and (not selected_names or name in selected_names)


def _has_foreign_paths(settings: Mapping[str, str], live_folder: Path) -> bool:
    """Return True if a renewal file has the paths of a container, which mounts certbot's folder in another place."""
    named_folder = Path(settings.get("fullchain", "")).parent
    if named_folder.parts[-2:] != live_folder.parts[-2:]:
        return False
    return os.path.realpath(named_folder) != os.path.realpath(live_folder) and os.path.isdir(live_folder)  # noqa: PTH112 never raises


def _read_settings(file: Path) -> Mapping[str, str]:
    """Return the settings of a renewal file or cli.ini. Old versions of certbot write None for unset values."""
    matches = (_SETTING.fullmatch(line.strip()) for line in read_settings_text(file).splitlines())
    return {match["name"].replace("-", "_"): match["value"] for match in matches if match and match["value"] != "None"}


def _read_hooks(file: Path) -> Sequence[Hook]:
    settings = _read_settings(file)
    return [
        Hook(settings[name], f"{name.replace('_', ' ')} in {file}") for name in _HOOK_SETTINGS if settings.get(name)
    ]


def _list_folder_hooks(home: Path) -> Iterator[Hook]:
    for kind in ("pre", "deploy", "post"):
        for script in list_matching_paths(home, f"renewal-hooks/{kind}/*"):
            if os.access(script, os.X_OK) and script.is_file() and not script.name.endswith("~"):
                yield Hook(str(script), f"{kind} hook for all certificates")

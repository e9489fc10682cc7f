"""Reads lego's certificates. The hooks and the challenge type come from lego's jobs."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from acme_manager.agent.setup.inventory.jobs import ScheduledJob, describe_hooks, list_renewal_scripts
from acme_manager.agent.setup.inventory.lego_config import expand_config_file
from acme_manager.agent.setup.inventory.model import LEGO, ClientCertificate
from acme_manager.agent.setup.web_servers.host_files import (
    list_matching_paths,
    read_settings_text,
    select_absolute_paths,
)
from acme_manager.agent.web_config.client_folders import list_usual_client_folders
from acme_manager.common.config.known_cas import extract_acme_host

_CERTIFICATE_URL = re.compile(r'"certUrl"\s*:\s*"([^"]*)"')
_FILE_SUFFIXES = (".crt", ".key", ".pem", ".pfx")
_HOOK_OPTIONS = (
    *("--renew-hook", "--run-hook"),  # lego 4
    *("--pre-hook", "--deploy-hook", "--post-hook", "LEGO_PRE_HOOK", "LEGO_DEPLOY_HOOK", "LEGO_POST_HOOK"),
)
_OTHER_HTTP_PROVIDERS = ("--http.webroot", "--http.memcached-host", "--http.s3-bucket")


def read_certificates(
    root: Path, jobs: Sequence[ScheduledJob], used_files: Sequence[Path]
) -> Iterator[ClientCertificate]:
    """Yield the certificates in the usual folders, and in the folders that lego's jobs or the services name."""
    jobs = [expanded for job in jobs for expanded in expand_config_file(root, job)]
    homes = list_usual_client_folders(root, LEGO)
    for job in jobs:
        homes += select_absolute_paths(job.list_values("--path", "LEGO_PATH"))
        homes += [folder / ".lego" for folder in select_absolute_paths(job.list_values("cd", "WorkingDirectory"))]
    homes += [file.parent.parent for file in used_files if file.parent.name == "certificates"]
    for home in dict.fromkeys(homes):
        for metadata_file in list_matching_paths(home, "certificates/*.json"):
            name = metadata_file.stem.replace("_.", "*.", 1)
            own_jobs = [job for job in jobs if _may_renew(job, name)]
            hooks = [hook for job in own_jobs for hook in job.list_hooks(*_HOOK_OPTIONS)]
            profile = _find_profile(own_jobs)
            yield ClientCertificate(
                client=LEGO,
                name=name,
                home=str(home),
                file=str(metadata_file.with_suffix(".crt")),
                paths=[str(metadata_file.with_suffix(suffix)) for suffix in _FILE_SUFFIXES],
                hooks=describe_hooks(hooks, own_jobs),
                scripts=list_renewal_scripts(hooks, own_jobs),
                jobs=list(dict.fromkeys(job.description for job in own_jobs)),
                needs_port_80=any(map(_listens_on_port_80, own_jobs)),
                acme_host=_read_acme_host(metadata_file),
                reuses_key=any(job.has_flag("--reuse-key", "LEGO_REUSE_KEY") for job in own_jobs),
                profile=profile,
                requires_profile=bool(profile),
            )


def _read_acme_host(metadata_file: Path) -> str:
    url = _CERTIFICATE_URL.search(read_settings_text(metadata_file))
    return extract_acme_host(url[1]) if url else ""


def _find_profile(jobs: Sequence[ScheduledJob]) -> str:
    """Return the profile in the jobs' commands, unless an unknown variable has the profile."""
    profiles = (profile for job in jobs for profile in job.list_values("--profile", "LEGO_PROFILE"))
    return next((profile for profile in profiles if "$" not in profile), "")


def _may_renew(job: ScheduledJob, name: str) -> bool:
    """Return False if the job is only for other names. A variable can stand for any name."""
    values = job.list_values("--domains", "-d", "--cert.name")
    domains = [domain for value in values for domain in value.lower().split(",")]
    return not domains or name.lower() in domains or any("$" in domain for domain in domains)


def _listens_on_port_80(job: ScheduledJob) -> bool:
    if not job.list_values("--http") or job.list_values(*_OTHER_HTTP_PROVIDERS):
        return False
    return any(address.endswith(":80") for address in job.list_values("--http.port", "--http.address") or [":80"])

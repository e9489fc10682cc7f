"""Translates the configuration file of lego 5 into the equivalent options of a job."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec
import yaml
from msgspec.structs import replace

from acme_manager.agent.setup.inventory.jobs import ScheduledJob
from acme_manager.agent.setup.web_servers.host_files import (
    find_in_home_folders,
    list_matching_paths,
    read_settings_text,
    select_absolute_paths,
)
from acme_manager.common.config.document import load_yaml_text

_DEFAULT_FILE_NAMES = (".lego.yml", ".lego.yaml")
_BUILT_IN_HTTP_CHALLENGE = "http-01"


class _HttpChallenge(msgspec.Struct, frozen=True, rename="camel"):
    address: str = ":80"
    webroot: str = ""
    memcached_hosts: Sequence[str] = ()
    s3_bucket: str = ""


class _Challenge(msgspec.Struct, frozen=True):
    http: _HttpChallenge | None = None


class _Renewal(msgspec.Struct, frozen=True, rename="camel"):
    reuse_key: bool = False


class _Certificate(msgspec.Struct, frozen=True):
    challenge: str = ""
    domains: Sequence[str] = ()
    profile: str = ""
    renew: _Renewal | None = None


class _Hook(msgspec.Struct, frozen=True):
    command: str = ""


class _Config(msgspec.Struct, frozen=True):
    storage: str = ".lego"
    challenges: dict[str, _Challenge] = {}
    certificates: dict[str, _Certificate] = {}
    hooks: dict[str, _Hook] = {}


def expand_config_file(root: Path, job: ScheduledJob) -> Sequence[ScheduledJob]:
    """Return a job for each certificate in a job's configuration file, or else the job itself."""
    if job.list_values("--domains", "-d"):
        return [job]
    folders = select_absolute_paths(job.list_values("cd", "WorkingDirectory"))
    files = select_absolute_paths(job.list_values("--config", "LEGO_CONFIG"))
    files = files or [file for folder in folders for file in list_matching_paths(folder, *_DEFAULT_FILE_NAMES)]
    files = files or [file for name in _DEFAULT_FILE_NAMES for file in find_in_home_folders(root, name)]
    jobs = [
        replace(job, description=f"the file {file} of {job.description}", words=words)
        for file in files
        for words in _list_options(file, folders[0] if folders else file.parent)
    ]
    return jobs or [job]


def _list_options(file: Path, working_folder: Path) -> Iterator[Sequence[str]]:
    """Yield the options for each certificate. A file that lego can't read either has no certificates."""
    try:
        config = msgspec.convert(load_yaml_text(read_settings_text(file)), _Config)
    except (yaml.YAMLError, ValueError, msgspec.ValidationError):
        return
    shared = [f"--path={working_folder / config.storage}"]
    shared += [f"--{kind}-hook={hook.command}" for kind, hook in config.hooks.items()]
    challenges = {_BUILT_IN_HTTP_CHALLENGE: _Challenge(_HttpChallenge()), **config.challenges}
    for name, certificate in config.certificates.items():
        options = [*shared, f"--cert.name={name}", *(f"--domains={domain}" for domain in certificate.domains)]
        if certificate.profile:
            options.append(f"--profile={certificate.profile}")
        if certificate.renew and certificate.renew.reuse_key:
            options.append("--reuse-key")
        challenge_name = certificate.challenge or next(iter(config.challenges), "")
        http = challenges.get(challenge_name, _Challenge()).http
        if http and not (http.webroot or http.memcached_hosts or http.s3_bucket):
            options += ["--http", f"--http.address={http.address}"]
        yield options

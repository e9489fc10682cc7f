"""Finds the cron jobs and systemd timers that run an ACME client, and describes the clients' hooks."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import pairwise
from pathlib import Path

import msgspec

from acme_manager.agent.host.service_config import is_ignored_config_name
from acme_manager.agent.setup.inventory.model import ACME_SH, CERTBOT
from acme_manager.agent.setup.web_servers.host_files import list_matching_paths, read_settings_text

_CRONTABS = ("etc/crontab", "etc/cron.d/*", "etc/crontabs/*", "var/spool/cron/*", "var/spool/cron/*tabs/*")
_CRON_SCRIPTS = ("etc/cron.*ly/*", "etc/periodic/*/*")
_UNIT_FOLDERS = ("etc/systemd/system", "usr/lib/systemd/system", "lib/systemd/system")  # in order of precedence
_TIMER_UNIT = re.compile(r"^Unit\s*=\s*(\S+)", re.MULTILINE)
_UNIT_SETTING = re.compile(r"^(?:Exec\w+|EnvironmentFile)\s*=\s*[-+!@:]*(.*)|^(WorkingDirectory=.*)", re.MULTILINE)
_UNIT_VARIABLES = re.compile(r"^Environment\s*=(.*)", re.MULTILINE)
_SOURCED_FILE = re.compile(r"""(?<!\S)(?:\.|source)[ \t]+["']?(/[\w.@+/-]+)""")
_ABSOLUTE_PATH = re.compile(r"(?<![\w./:$}-])/[\w.@+/-]+")
_OUTPUT_REDIRECTION = re.compile(r">+\s*\S+")
_VARIABLE_ASSIGNMENT = re.compile(r"""^[ \t]*(?:export +)?(\w+)=(["']?)(.*)\2[ \t]*$""", re.MULTILINE)
_VARIABLE = re.compile(r"\$\{?(\w+)(?:(?::?-[^}\n]*)?\})?")
_MAX_SCRIPT_DEPTH = 3
_CLIENT_BY_SCRIPT = {ACME_SH: ACME_SH, "certbot-auto": CERTBOT, "letsencrypt-auto": CERTBOT}  # their code is no setting
_INTERPRETERS = frozenset({"bash", "env", "perl", "python3", "sh", "sudo"})
_SERVICE_COMMAND = re.compile(r"(?:sudo )?(?:\S*/)?(?:systemctl|service|nginx -s)(?: [\w@.-]+){1,4}")


class Hook(msgspec.Struct, frozen=True):
    """A command that a client runs around a renewal. `origin` says where the command is configured."""

    command: str
    origin: str

    @property
    def program(self) -> str:
        """The program or script that the command begins with."""
        words = [word for word in split_shell_words(self.command) if "=" not in word]
        if len(words) > 1 and Path(words[0]).name in _INTERPRETERS and _ABSOLUTE_PATH.fullmatch(words[1]):
            return words[1]
        return words[0] if words else ""

    def __str__(self) -> str:
        """Describe the hook without arguments that may contain secrets."""
        if _SERVICE_COMMAND.fullmatch(self.command):
            return f"{self.command} ({self.origin})"
        omission = "" if self.command.endswith(self.program) else " ..."
        return f"{self.program}{omission} ({self.origin})"


class ScheduledJob(msgspec.Struct, frozen=True, kw_only=True):
    """A cron job or timer, with the words of its command and of the scripts that the command names."""

    description: str
    words: Sequence[str]
    scripts: Sequence[str] = ()  # that run the client, and may process its files afterwards

    def runs(self, program: str) -> bool:
        """Return True if the job names a program."""
        return program in _list_programs(self.words)

    def list_values(self, *options: str) -> list[str]:
        """Return the values of options or variables, written as `option value` or `option=value`."""
        values = []
        for word, following in pairwise([*self.words, ""]):
            option, separator, value = word.partition("=")
            if option in options:
                values.append(value if separator else following)
        return values

    def has_flag(self, *options: str) -> bool:
        """Return True if the job has one of these boolean options or variables, without the value false."""
        return any(value.lower() not in {"false", "0"} for value in self.list_values(*options))

    def list_hooks(self, *options: str) -> list[Hook]:
        """Return the hooks that the job sets with these options."""
        return [
            Hook(command, f"{option} of {self.description}")
            for option in options
            for command in self.list_values(option)
            if command
        ]


def describe_hooks(hooks: Iterable[Hook], jobs: Iterable[ScheduledJob]) -> Sequence[str]:
    """Describe a certificate's hooks, and the scripts with which its jobs run the client."""
    scripts = (f"{script} (script of {job.description})" for job in jobs for script in job.scripts)
    return list(dict.fromkeys([*map(str, hooks), *scripts]))


def list_renewal_scripts(hooks: Iterable[Hook], jobs: Iterable[ScheduledJob]) -> Sequence[str]:
    """Return the files that a certificate's hooks run, and the scripts with which its jobs run the client."""
    programs = (hook.program for hook in hooks if hook.program.startswith("/"))
    return sorted({*programs, *(script for job in jobs for script in job.scripts)})


def find_scheduled_jobs(root: Path, programs: Sequence[str]) -> Sequence[ScheduledJob]:
    """Return the jobs that run one of these programs, directly or in a script."""
    jobs = []
    for description, command in (*_list_timers(root), *_list_cron_jobs(root)):
        texts = _read_named_files(command)
        text = "\n".join([command, *texts.values()]).replace("\\\n", " ")
        if not any(program in text for program in (*programs, *_CLIENT_BY_SCRIPT)):
            continue
        words = _split_lines(_expand_variables(text))
        words += [word for flag, script in pairwise(words) if flag == "-c" for word in split_shell_words(script)]
        scripts = [
            str(file)
            for file, script in texts.items()
            if file.name not in programs and not _list_programs(_split_lines(script)).isdisjoint(programs)
        ]
        jobs.append(ScheduledJob(description=description, words=words, scripts=scripts))
    return jobs


def list_job_scripts(root: Path) -> Iterator[Path]:
    """Yield the scripts that any cron job or timer runs, wherever they are."""
    for _, command in (*_list_timers(root), *_list_cron_jobs(root)):
        for file, text in _read_named_files(command).items():
            if text and (file.suffix == ".sh" or os.access(file, os.X_OK)):
                yield file


def split_shell_words(line: str) -> list[str]:
    """Split a line as a shell does. With unbalanced quotes, split at whitespace."""
    lexer = shlex.shlex(line, posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    try:
        return list(lexer)
    except ValueError:
        return line.split()


def read_shell_variables(text: str) -> dict[str, str]:
    """Return the variables that a script sets in lines of their own."""
    return {name: value.strip() for name, _, value in _VARIABLE_ASSIGNMENT.findall(text)}


def _read_named_files(command: str, depth: int = 1) -> Mapping[Path, str]:
    """Return the text of each file that a command names, and of the files that such a script runs or sources."""
    command = _OUTPUT_REDIRECTION.sub("", _expand_variables(command))
    sourced_files = _SOURCED_FILE.findall(command)
    texts = dict[Path, str]()
    for name in dict.fromkeys(_ABSOLUTE_PATH.findall(command)):
        file = Path(name)
        is_code = name in sourced_files or file.suffix == ".sh" or os.access(file, os.X_OK)
        if file.name in _CLIENT_BY_SCRIPT or not (is_code or depth == 1):
            continue
        texts[file] = read_settings_text(file)
        if is_code and depth < _MAX_SCRIPT_DEPTH:
            texts |= _read_named_files(texts[file], depth + 1)
    return texts


def _split_lines(text: str) -> list[str]:
    return [word for line in text.splitlines() for word in split_shell_words(line)]


def _list_programs(words: Iterable[str]) -> set[str]:
    names = (word.rpartition("/")[2] for word in words)
    return {_CLIENT_BY_SCRIPT.get(name, name) for name in names}


def _expand_variables(text: str) -> str:
    variables = read_shell_variables(text)

    def expand(part: str) -> str:
        return _VARIABLE.sub(lambda match: variables.get(match[1], match[0]), part)

    variables = {name: expand(value) for name, value in variables.items()}
    return expand(text)


def _list_cron_jobs(root: Path) -> Iterator[tuple[str, str]]:
    scripts = list_matching_paths(root, *_CRON_SCRIPTS)
    for path in (*list_matching_paths(root, *_CRONTABS), *scripts):
        if not is_ignored_config_name(path.name):
            text = read_settings_text(path)
            for command in [text] if path in scripts else _expand_variables(text).splitlines():
                yield f"the cron job in {path}", command


def _list_timers(root: Path) -> Iterator[tuple[str, str]]:
    for timer in list_matching_paths(root, *(f"{folder}/*.wants/*.timer" for folder in _UNIT_FOLDERS[:2])):
        named_units = _TIMER_UNIT.findall(read_settings_text(timer))
        service = named_units[-1] if named_units else f"{timer.stem}.service"
        names = dict.fromkeys([service, re.sub(r"@.*", "@.service", service)])
        units = [f"{folder}/{name}" for name in names for folder in _UNIT_FOLDERS]
        drop_ins = list_matching_paths(root, *(f"{_UNIT_FOLDERS[0]}/{name}.d/*.conf" for name in names))
        files = [*list_matching_paths(root, *units)[:1], *drop_ins]
        text = "\n".join(map(read_settings_text, files)).replace("\\\n", " ")
        variables = (word.partition("=") for line in _UNIT_VARIABLES.findall(text) for word in split_shell_words(line))
        assignments = [f'{name}="{value}"' for name, _, value in variables]
        command = "\n".join([*assignments, *map("".join, _UNIT_SETTING.findall(text))])
        instance = timer.stem.partition("@")[2]
        yield f"the timer {timer.name}", command.replace("%i", instance).replace("%I", instance)

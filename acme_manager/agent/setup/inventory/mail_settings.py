"""Reads the settings that are in effect in Postfix and Dovecot.

The lines that setup prints for these services override the old certificate's lines, which stay in the files.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from acme_manager.agent.setup.web_servers.host_files import list_matching_paths, read_settings_text

_CONTINUATION = re.compile(r"\n\s*[ \t](?=\S)")
_POSTFIX_SEPARATE_FILE = re.compile(r"(smtpd?)_tls_(?:ec|d)?(?:cert|key)_file")
_DOVECOT_TLS_SECTION = "ssl_server"
_DOVECOT_INCLUDE = re.compile(r"!include(?:_try)?\s+(\S+)")


def read_effective_mail_settings(root: Path) -> Mapping[Path, str]:
    """Return the text of Postfix's main.cf and of the files that Dovecot includes, without overridden settings."""
    main_cf = root / "etc/postfix/main.cf"
    return {main_cf: _read_postfix_values(main_cf), **_read_dovecot_files(root / "etc/dovecot/dovecot.conf")}


def _read_postfix_values(main_cf: Path) -> str:
    settings = {}
    for line in _CONTINUATION.sub(" ", read_settings_text(main_cf)).splitlines():
        name, _, value = line.partition("=")
        settings[name.strip()] = value.strip()

    def is_overridden(name: str) -> bool:
        match = _POSTFIX_SEPARATE_FILE.fullmatch(name)
        is_expanded_elsewhere = any(name in value for value in settings.values())
        return bool(match and settings.get(f"{match[1]}_tls_chain_files")) and not is_expanded_elsewhere

    return "\n".join(value for name, value in settings.items() if not is_overridden(name))


def _read_dovecot_files(main_file: Path) -> Mapping[Path, str]:
    """The last value of a setting in the same sections wins."""
    texts = dict[Path, str]()

    def read_lines(file: Path) -> Iterator[tuple[Path, str]]:
        texts[file] = ""
        for line in map(str.strip, read_settings_text(file).splitlines()):
            include = _DOVECOT_INCLUDE.match(line)
            if not include:
                yield file, line
                continue
            pattern = file.parent / include[1].strip('"')
            for included in list_matching_paths(pattern.parent.resolve(), pattern.name):
                if included not in texts:
                    yield from read_lines(included)

    sections = list[str]()
    settings = {}
    for file, line in read_lines(main_file):
        statement = line.partition(" #")[0].strip()
        if statement.endswith("{"):
            sections.append(statement.removesuffix("{").strip())
        elif statement == "}":
            del sections[-1:]
        else:
            settings[_identify_dovecot_setting(sections, statement.partition("=")[0].strip())] = file, statement
    for file, statement in settings.values():
        texts[file] += f"{statement}\n"
    return texts


def _identify_dovecot_setting(sections: Sequence[str], name: str) -> tuple[str, ...]:
    """Return a setting's sections and name. In Dovecot 2.4, `ssl_server { cert_file }` is `ssl_server_cert_file`."""
    if sections and sections[-1] == _DOVECOT_TLS_SECTION:
        prefix = f"{_DOVECOT_TLS_SECTION}_"
        return *sections[:-1], prefix + name.removeprefix(prefix)
    return *sections, name

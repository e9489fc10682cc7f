"""The answer to "who reads these files?", with the file and the line of each reader."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from difflib import SequenceMatcher
from pathlib import Path

import attrs

from acme_manager.agent.setup.inventory.references import PathReference
from acme_manager.agent.setup.inventory.sites import WebServerSites
from acme_manager.agent.setup.web_servers.host_files import read_settings_text

_REVERT_INSTRUCTIONS = {  # for the lines that the target `mail` prints
    "postfix": (
        "If smtpd_tls_cert_file still names the old certificate, run `postconf -X smtpd_tls_chain_files`. Otherwise "
        "restore the previous paths. Then run `postfix reload`."
    ),
    "dovecot": "Restore the previous path in that line. Then run `doveadm reload`.",
}


@attrs.frozen(kw_only=True)
class FileReaders:
    """Who reads some files. Each of the `readers` is a sentence such as `FILE:LINE: nginx reads PATH.`"""

    references: Sequence[PathReference] = ()
    readers: Sequence[str] = ()
    leftovers: Sequence[PathReference] = ()  # in a web server's files that its configuration does not include
    timeouts: Sequence[str] = ()
    unreadable_web_servers: Sequence[str] = ()  # their files were only searched as text, without following includes

    @property
    def problems(self) -> Sequence[str]:
        """Why there may be further readers."""
        return [*self.timeouts, *self.unreadable_web_servers]

    @property
    def may_be_in_use(self) -> bool:
        """Whether something reads the files, or the search is incomplete."""
        return bool(self.references or self.problems)


def describe_references(
    references: Sequence[PathReference],
    web_servers: Sequence[WebServerSites],
    planned_texts: Mapping[str, str],
    *,
    with_advice: bool,
) -> Sequence[str]:
    """Return a sentence for each line of these references that remains once some files have the planned texts.

    `with_advice` adds how to revert the lines that setup prints for a mail server.
    """
    lines = (
        f"{line} {_REVERT_INSTRUCTIONS.get(reference.user.service, '')}".rstrip() if with_advice else line
        for reference in _omit_named_site_files(references)
        for line in _describe(reference, web_servers, planned_texts)
    )
    return list(dict.fromkeys(lines))


def _omit_named_site_files(references: Sequence[PathReference]) -> Sequence[PathReference]:
    """Keep a site's reference only if the search has found no line for its file, as with a relative path."""
    named_paths = {reference.real_path for reference in references if not reference.user.web_server}
    return [
        reference for reference in references if not (reference.user.web_server and reference.real_path in named_paths)
    ]


def _describe(
    reference: PathReference, web_servers: Sequence[WebServerSites], planned_texts: Mapping[str, str]
) -> Iterator[str]:
    user = reference.user
    files = [user.location] if user.location.startswith("/") else []
    text = str(reference.path)
    service = user.service
    for sites in web_servers:
        if files and os.path.realpath(user.location) in sites.loaded_files:
            service = sites.user.service
    if user.web_server:
        files = sorted(file for sites in web_servers if sites.user == user for file in sites.loaded_files)
        text = reference.path.name
    places = [f"{file}:{number}" for file in files for number in _find_remaining_lines(file, text, planned_texts)]
    restored_files = [file for file in files if text in planned_texts.get(os.path.realpath(file), "")]
    if restored_files and not places:
        yield from (
            f"{file}: once this file is restored, {service} would read {reference.path}." for file in restored_files
        )
        return
    for place in places or [user.location]:
        yield f"{place}: {service} reads {reference.path}."


def _find_remaining_lines(file: str, text: str, planned_texts: Mapping[str, str]) -> Sequence[int]:
    """Return the present numbers of the lines that contain a text, and that no planned edit changes."""
    lines = read_settings_text(Path(file)).split("\n")
    numbers = [number for number, line in enumerate(lines, 1) if text in line]
    planned_text = planned_texts.get(os.path.realpath(file))
    if planned_text is None or not numbers:
        return numbers
    matcher = SequenceMatcher(None, lines, planned_text.split("\n"), autojunk=False)
    blocks = matcher.get_matching_blocks()
    return [number for number in numbers if any(start < number <= start + size for start, _, size in blocks)]

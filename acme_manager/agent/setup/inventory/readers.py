"""Names the lines that still refer to some certificate files, with the search that also surveys a host."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from difflib import SequenceMatcher
from pathlib import Path

import attrs

from acme_manager.agent.setup.agent_files import AGENT_SERVICE
from acme_manager.agent.setup.inventory.host_files import read_settings_text, strip_comment_lines
from acme_manager.agent.setup.inventory.references import PathReference, SearchScope, search_references
from acme_manager.agent.setup.inventory.sites import WebServerSites
from acme_manager.agent.setup.inventory.survey import SEARCH_INCOMPLETE, list_site_references, read_web_servers
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit

_REVERT_INSTRUCTIONS = {  # for the lines that the target `mail` prints
    "postfix": (
        "If smtpd_tls_cert_file still names the old certificate, run `postconf -X smtpd_tls_chain_files`. Otherwise "
        "restore the previous paths. Then run `postfix reload`."
    ),
    "dovecot": "Remove the lines that you added there, or restore their previous paths. Then run `doveadm reload`.",
}


@attrs.frozen(kw_only=True)
class FileReaders:
    """The result of a search. Each of the `readers` is a sentence such as `FILE:LINE: nginx reads PATH.`"""

    readers: Sequence[str] = ()
    timeouts: Sequence[str] = ()
    unreadable_web_servers: Sequence[str] = ()  # their files were only searched as text, without following includes


def find_readers(
    root: Path, agent_config: Path, paths: Collection[Path], edits: Sequence[ConfigFileEdit] = ()
) -> FileReaders:
    """Return what would read these files or folders after some edits. Blocks."""
    paths = {path.absolute() for path in paths}
    if not paths:
        return FileReaders()
    web_servers, problems = read_web_servers(root, edits)
    scope = SearchScope(
        folders={str(path if os.path.isdir(path) else path.parent) for path in paths},  # noqa: PTH112 never raises
        service_by_file={file: sites.user.service for sites in web_servers for file in sites.loaded_files},
        planned_texts={os.path.realpath(edit.path): edit.after for edit in edits},
    )
    found, is_complete = search_references(root, scope)
    real_paths = {Path(os.path.realpath(path)) for path in paths}
    references = [
        reference
        for reference in found
        if reference.real_path in real_paths
        and Path(reference.user.location) not in paths  # the agent's own links, if its folder is below /etc
        and not _is_agent_setting(Path(reference.user.location), agent_config)
        and not any(sites.ignores(Path(reference.user.location)) for sites in web_servers)
    ]
    references += [reference for reference in list_site_references(web_servers) if reference.real_path in real_paths]
    readers = (
        f"{line} {_REVERT_INSTRUCTIONS.get(reference.user.service, '')}".rstrip()
        for reference in _omit_named_site_files(references)
        for line in _describe(reference, web_servers, scope.planned_texts)
    )
    return FileReaders(
        readers=list(dict.fromkeys(readers)),
        timeouts=[] if is_complete else [SEARCH_INCOMPLETE],
        unreadable_web_servers=problems,
    )


def describe_readers(references: Sequence[PathReference], web_servers: Sequence[WebServerSites]) -> Sequence[str]:
    """Return a sentence such as `FILE:LINE: nginx reads PATH.` for each line of these references."""
    lines = (line for reference in _omit_named_site_files(references) for line in _describe(reference, web_servers, {}))
    return list(dict.fromkeys(lines))


def _omit_named_site_files(references: Sequence[PathReference]) -> Sequence[PathReference]:
    """Keep a site's reference only if the search has found no line for its file, as with a relative path."""
    named_paths = {reference.real_path for reference in references if not reference.user.web_server}
    return [
        reference for reference in references if not (reference.user.web_server and reference.real_path in named_paths)
    ]


def _is_agent_setting(file: Path, agent_config: Path) -> bool:
    """Return True for the agent's configuration, its copies, and the settings of the agent's service."""
    is_service_file = file.name.startswith(AGENT_SERVICE) or file.parent.name == f"{AGENT_SERVICE}.service.d"
    return is_service_file or str(file).startswith(str(agent_config.absolute()))


def _describe(
    reference: PathReference, web_servers: Sequence[WebServerSites], planned_texts: Mapping[str, str]
) -> Iterator[str]:
    user = reference.user
    files = [user.location] if user.location.startswith("/") else []
    text = str(reference.path)
    if user.web_server:
        files = sorted(file for sites in web_servers if sites.user == user for file in sites.loaded_files)
        text = reference.path.name
    places = [f"{file}:{number}" for file in files for number in _find_remaining_lines(file, text, planned_texts)]
    for place in places or [user.location]:
        yield f"{place}: {user.service} reads {reference.path}."


def _find_remaining_lines(file: str, text: str, planned_texts: Mapping[str, str]) -> Sequence[int]:
    """Return the present numbers of the lines that contain a text, and that no planned edit changes."""
    lines = read_settings_text(Path(file)).split("\n")
    numbers = [number for number, line in enumerate(lines, 1) if text in line]
    planned_text = planned_texts.get(os.path.realpath(file))
    if planned_text is None or not numbers:
        return numbers
    matcher = SequenceMatcher(None, lines, strip_comment_lines(planned_text).split("\n"), autojunk=False)
    blocks = matcher.get_matching_blocks()
    return [number for number in numbers if any(start < number <= start + size for start, _, size in blocks)]

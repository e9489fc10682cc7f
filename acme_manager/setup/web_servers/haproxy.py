"""HAProxy: the `bind` line that serves a certificate, in the file that Debian's and Red Hat's packages use."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from acme_manager.domain.service_snippets import HAPROXY
from acme_manager.setup.web_servers.change import Change, WebServer, WebServerRefused, edited, others_than, text_of
from acme_manager.setup.web_servers.key_types import REPLACE_ALL, KeyPolicy, SiteCertificate, covers, read_leaf

CONFIG = Path("/etc/haproxy/haproxy.cfg")
_BIND = re.compile(r"^(?P<margin>[ \t]*)bind[ \t]+(?P<address>\S*):(?P<port>\d+)\b(?P<rest>[^\n]*)$", re.MULTILINE)
_EVERYWHERE = {"", "*", "0.0.0.0", "::", "[::]"}  # noqa: S104 as people write it
_CERTIFICATE = re.compile(r"\b(?P<kind>crt|crt-list)[ \t]+(?P<place>\S+)")
_LISTED = re.compile(r"^[ \t]*([^\s#\[]+)", re.MULTILINE)  # in the file of a `crt-list`: a certificate, then options


def find(names: Sequence[str], paths: Sequence[str], policy: KeyPolicy = REPLACE_ALL) -> Change:
    """Return what has HAProxy serve these names with a combined file. Raises WebServerRefused."""
    text, (path,) = text_of(CONFIG), paths
    binds = list(_BIND.finditer(text))
    previous: Sequence[SiteCertificate] = ()
    if encrypted := next((one for one in binds if re.search(r"\bssl\b", one["rest"])), None):
        bind, port = encrypted, encrypted["port"]
        after, previous = _with_file(text, bind, path, names, policy)
    elif plain := next((one for one in binds if one["port"] == "80"), None):
        bind, port = plain, "443"
        line = f"{plain['margin']}bind {plain['address']}:{port} ssl crt {path}"
        after = f"{text[: plain.end()]}\n{line}{text[plain.end() :]}"
    else:
        raise WebServerRefused(
            f"{CONFIG} has no `bind` on port 80 or with `ssl`: add a frontend, and run the install command again"
        )
    address = "127.0.0.1" if bind["address"] in _EVERYWHERE else bind["address"]
    return Change(edits=edited({CONFIG: after}), check=f"{address}:{port}", previous=others_than(path, previous))


def _with_file(
    text: str, bind: re.Match[str], path: str, names: Sequence[str], policy: KeyPolicy
) -> tuple[str, Sequence[SiteCertificate]]:
    """Return the text in which a `bind` has the new file, and the certificates that it had for the same names.

    A folder, a list, or a certificate with further names stays behind the new file: for each name and key algorithm,
    HAProxy serves the first certificate.
    """
    options = list(_CERTIFICATE.finditer(bind["rest"]))
    if any(path in _places_of(option) for option in options):
        return text, ()
    rivals = {option: files for option in options if (files := _files_for(option, names))}
    reviewed = policy.review(dict.fromkeys(file for files in rivals.values() for file in files), path, names)
    by_path = {certificate.path: certificate for certificate in reviewed}
    outdated = [option for option, files in rivals.items() if not all(by_path[file].stays for file in files)]
    if not outdated:
        end = bind.start("rest") + options[-1].end() if options else len(text[: bind.end()].rstrip())
        return f"{text[:end]} crt {path}{text[end:]}", reviewed
    for option in reversed(outdated):  # from the end, so that earlier offsets stay valid
        single = by_path.get(Path(option["place"]))
        is_redundant = single is not None and all(covers(names, name) for name in single.names)
        words = [f"crt {path}"] if option is outdated[0] else []
        if not is_redundant:
            words.append(option[0])
        start, end = (bind.start("rest") + offset for offset in option.span())
        text = text[:start] + " ".join(words) + text[end:]
    return text, reviewed


def _files_for(option: re.Match[str], names: Sequence[str]) -> Sequence[Path]:
    """Return the certificate files of a `crt` or `crt-list` that have any of the names."""
    files = (file for place in _places_of(option) for file in _files_at(Path(place)))
    leaves = {file: read_leaf(file) for file in files}
    return [file for file, leaf in leaves.items() if leaf and any(covers(names, str(name)) for name in leaf.names)]


def _places_of(given: re.Match[str]) -> Sequence[str]:
    """Return what a `crt` gives to a `bind`, or a `crt-list` in its file."""
    if given["kind"] == "crt":
        return [given["place"]]
    try:
        return _LISTED.findall(text_of(Path(given["place"])))
    except OSError:  # HAProxy does not find it either
        return ()


def _files_at(place: Path) -> Sequence[Path]:
    """Return the files that HAProxy loads for a path: the file, those in the folder, or those of a bundle."""
    if place.is_dir():
        return sorted(place.iterdir())
    return [place] if place.exists() else [Path(f"{place}.{algorithm}") for algorithm in ("rsa", "ecdsa")]


WEB_SERVER = WebServer(
    facts=HAPROXY,
    program="haproxy",
    names=["haproxy"],
    test=["haproxy", "-c", "-q", "-f", str(CONFIG)],
    reload=["service", "haproxy", "reload"],
    find=find,
)

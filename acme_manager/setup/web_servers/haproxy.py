"""Edits a `bind` line to serve a certificate, in the HAProxy configuration file of Debian's and Red Hat's packages."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from acme_manager.domain.service_snippets import HAPROXY
from acme_manager.setup.web_servers.change import Change, WebServer, WebServerRefused, edited, others_than, text_of
from acme_manager.setup.web_servers.key_types import REPLACE_ALL, KeyPolicy, SiteCertificate, covers, read_leaf

CONFIG = Path("/etc/haproxy/haproxy.cfg")
_BIND = re.compile(r"^(?P<margin>[ \t]*)bind[ \t]+(?P<address>\S*):(?P<port>\d+)\b(?P<rest>[^\n]*)$", re.MULTILINE)
_EVERYWHERE = {"", "*", "0.0.0.0", "::", "[::]"}  # noqa: S104 only compared, not bound
_CERTIFICATE = re.compile(r"\b(?P<kind>crt|crt-list)[ \t]+(?P<place>\S+)")
_LISTED = re.compile(r"^[ \t]*([^\s#\[]+)", re.MULTILINE)  # each line has a certificate, then options


def find(names: Sequence[str], paths: Sequence[str], policy: KeyPolicy = REPLACE_ALL) -> Change:
    """Return the change that makes HAProxy serve these names with a combined PEM file. Raises WebServerRefused."""
    text = text_of(CONFIG)
    (path,) = paths
    binds = list(_BIND.finditer(text))
    previous: Sequence[SiteCertificate] = ()
    tls_bind = next((match for match in binds if re.search(r"\bssl\b", match["rest"])), None)
    plain_bind = next((match for match in binds if match["port"] == "80"), None)
    if tls_bind:
        bind = tls_bind
        port = bind["port"]
        after, previous = _with_file(text, bind, path, names, policy)
    elif plain_bind:
        bind = plain_bind
        port = "443"
        line = f"{bind['margin']}bind {bind['address']}:{port} ssl crt {path}"
        after = f"{text[: bind.end()]}\n{line}{text[bind.end() :]}"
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
    files_by_option = {option: _files_for(option, names) for option in options}
    competing = {option: files for option, files in files_by_option.items() if files}
    reviewed = policy.review(dict.fromkeys(file for files in competing.values() for file in files), path, names)
    by_path = {certificate.path: certificate for certificate in reviewed}
    outdated = [option for option, files in competing.items() if not all(by_path[file].stays for file in files)]
    if not outdated:
        end = bind.start("rest") + options[-1].end() if options else len(text[: bind.end()].rstrip())
        return f"{text[:end]} crt {path}{text[end:]}", reviewed
    for option in reversed(outdated):  # from the end, so that earlier offsets stay valid
        certificate = by_path.get(Path(option["place"]))
        is_redundant = certificate is not None and all(covers(names, name) for name in certificate.names)
        words = [f"crt {path}"] if option is outdated[0] else []
        if not is_redundant:
            words.append(option[0])
        start = bind.start("rest") + option.start()
        end = bind.start("rest") + option.end()
        text = text[:start] + " ".join(words) + text[end:]
    return text, reviewed


def _files_for(option: re.Match[str], names: Sequence[str]) -> Sequence[Path]:
    """Return the certificate files of a `crt` or `crt-list` that have any of the names."""
    files = (file for crt_path in _places_of(option) for file in _files_at(Path(crt_path)))
    leaves = {file: read_leaf(file) for file in files}
    return [file for file, leaf in leaves.items() if leaf and any(covers(names, str(name)) for name in leaf.names)]


def _places_of(given: re.Match[str]) -> Sequence[str]:
    """Return the path of a `crt` option, or the paths in the file of a `crt-list` option."""
    if given["kind"] == "crt":
        return [given["place"]]
    try:
        return _LISTED.findall(text_of(Path(given["place"])))
    except OSError:  # HAProxy can't read the list either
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

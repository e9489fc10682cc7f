"""Edits a `bind` line to serve a certificate, in the HAProxy configuration file of Debian's and Red Hat's packages."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from acme_manager.domain.hosts.service_snippets import HAPROXY
from acme_manager.setup.web_servers.change import (
    WebServerConfigChange,
    WebServerDriver,
    WebServerRefused,
    build_file_edits,
    exclude_certificate_at_path,
    read_text_losslessly,
)
from acme_manager.setup.web_servers.key_types import (
    REPLACE_ALL,
    CertificateRetentionPolicy,
    SiteCertificate,
    matches_any_name_pattern,
    read_leaf_certificate,
)

CONFIG = Path("/etc/haproxy/haproxy.cfg")
_BIND = re.compile(r"^(?P<margin>[ \t]*)bind[ \t]+(?P<address>\S*):(?P<port>\d+)\b(?P<rest>[^\n]*)$", re.MULTILINE)
_WILDCARD_ADDRESSES = {"", "*", "0.0.0.0", "::", "[::]"}  # noqa: S104 only compared, not bound
_CRT_OPTION = re.compile(r"\b(?P<kind>crt|crt-list)[ \t]+(?P<place>\S+)")
_CRT_LIST_ENTRY = re.compile(r"^[ \t]*([^\s#\[]+)", re.MULTILINE)  # each line has a certificate, then options


def plan_haproxy_certificate_change(
    names: Sequence[str], paths: Sequence[str], policy: CertificateRetentionPolicy = REPLACE_ALL
) -> WebServerConfigChange:
    """Return the change that makes HAProxy serve these names with a combined PEM file. Raises WebServerRefused."""
    text = read_text_losslessly(CONFIG)
    (path,) = paths
    binds = list(_BIND.finditer(text))
    previous: Sequence[SiteCertificate] = ()
    tls_bind = next((match for match in binds if re.search(r"\bssl\b", match["rest"])), None)
    plain_bind = next((match for match in binds if match["port"] == "80"), None)
    if tls_bind:
        bind = tls_bind
        port = bind["port"]
        after, previous = _add_certificate_to_bind_line(text, bind, path, names, policy)
    elif plain_bind:
        bind = plain_bind
        port = "443"
        line = f"{bind['margin']}bind {bind['address']}:{port} ssl crt {path}"
        after = f"{text[: bind.end()]}\n{line}{text[bind.end() :]}"
    else:
        raise WebServerRefused(
            f"{CONFIG} has no `bind` on port 80 or with `ssl`: add a frontend, and run the install command again"
        )
    address = "127.0.0.1" if bind["address"] in _WILDCARD_ADDRESSES else bind["address"]
    return WebServerConfigChange(
        edits=build_file_edits({CONFIG: after}),
        check=f"{address}:{port}",
        previous=exclude_certificate_at_path(path, previous),
    )


def _add_certificate_to_bind_line(
    text: str, bind: re.Match[str], path: str, names: Sequence[str], policy: CertificateRetentionPolicy
) -> tuple[str, Sequence[SiteCertificate]]:
    """Return the text in which a `bind` has the new file, and the certificates that it had for the same names.

    A folder, a list, or a certificate with further names stays behind the new file: for each name and key algorithm,
    HAProxy serves the first certificate.
    """
    options = list(_CRT_OPTION.finditer(bind["rest"]))
    if any(path in _list_paths_in_crt_option(option) for option in options):
        return text, ()
    files_by_option = {option: _find_certificate_files_for_names(option, names) for option in options}
    competing = {option: files for option, files in files_by_option.items() if files}
    reviewed = policy.mark_retained_certificates(
        dict.fromkeys(file for files in competing.values() for file in files), path, names
    )
    by_path = {certificate.path: certificate for certificate in reviewed}
    outdated = [option for option, files in competing.items() if not all(by_path[file].is_retained for file in files)]
    if not outdated:
        end = bind.start("rest") + options[-1].end() if options else len(text[: bind.end()].rstrip())
        return f"{text[:end]} crt {path}{text[end:]}", reviewed
    for option in reversed(outdated):  # from the end, so that earlier offsets stay valid
        certificate = by_path.get(Path(option["place"]))
        is_redundant = certificate is not None and all(
            matches_any_name_pattern(names, name) for name in certificate.names
        )
        words = [f"crt {path}"] if option is outdated[0] else []
        if not is_redundant:
            words.append(option[0])
        start = bind.start("rest") + option.start()
        end = bind.start("rest") + option.end()
        text = text[:start] + " ".join(words) + text[end:]
    return text, reviewed


def _find_certificate_files_for_names(option: re.Match[str], names: Sequence[str]) -> Sequence[Path]:
    """Return the certificate files of a `crt` or `crt-list` that have any of the names."""
    files = (
        file for crt_path in _list_paths_in_crt_option(option) for file in _expand_crt_path_to_files(Path(crt_path))
    )
    leaves = {file: read_leaf_certificate(file) for file in files}
    return [
        file
        for file, leaf in leaves.items()
        if leaf and any(matches_any_name_pattern(names, str(name)) for name in leaf.names)
    ]


def _list_paths_in_crt_option(option: re.Match[str]) -> Sequence[str]:
    """Return the path of a `crt` option, or the paths in the file of a `crt-list` option."""
    if option["kind"] == "crt":
        return [option["place"]]
    try:
        return _CRT_LIST_ENTRY.findall(read_text_losslessly(Path(option["place"])))
    except OSError:  # HAProxy can't read the list either
        return ()


def _expand_crt_path_to_files(crt_path: Path) -> Sequence[Path]:
    """Return the files that HAProxy loads for a path: the file, those in the folder, or those of a bundle."""
    if crt_path.is_dir():
        return sorted(crt_path.iterdir())
    return [crt_path] if crt_path.exists() else [Path(f"{crt_path}.{algorithm}") for algorithm in ("rsa", "ecdsa")]


WEB_SERVER = WebServerDriver(
    kind=HAPROXY,
    program="haproxy",
    process_names=["haproxy"],
    test_command=["haproxy", "-c", "-q", "-f", str(CONFIG)],
    reload_command=["service", "haproxy", "reload"],
    plan_change=plan_haproxy_certificate_change,
)

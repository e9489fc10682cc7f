"""Caddy: the `tls` line of a site, in the file that its package uses."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from acme_manager.domain.service_snippets import CADDY
from acme_manager.setup.web_servers.change import (
    Change,
    WebServer,
    WebServerRefused,
    edited,
    others_than,
    require_all,
    text_of,
)
from acme_manager.setup.web_servers.key_types import REPLACE_ALL, KeyPolicy, SiteCertificate, covers

CONFIG = Path("/etc/caddy/Caddyfile")
_SITE = re.compile(r"^(?P<addresses>[^\s#{}(][^\n#{}]*?)[ \t]*\{[ \t]*\n(?P<body>.*?)^\}", re.MULTILINE | re.DOTALL)
_TLS = re.compile(r"^[ \t]*tls\b[^\n{]*\n", re.MULTILINE)
_TLS_FILES = re.compile(r"^[ \t]*tls[ \t]+(?P<certificate>[^\s#{]+)[ \t]+[^\s#{]+[^\n{]*\n", re.MULTILINE)


def find(names: Sequence[str], paths: Sequence[str], policy: KeyPolicy = REPLACE_ALL) -> Change:
    """Return what has Caddy serve these names with a certificate and its key. Raises WebServerRefused."""
    text, line = text_of(CONFIG), f"\ttls {' '.join(paths)}\n"
    sites = list(_SITE.finditer(text))
    previous: list[SiteCertificate] = []
    if own := [one for one in sites if any(covers(names, _host(address)) for address in _listed(one))]:
        served = [_host(address) for one in own for address in _listed(one)]
        require_all(served, names, f"a separate site in {CONFIG}")
        after = text
        for site in reversed(own):  # from the end, so that earlier offsets stay valid
            present = list(_TLS_FILES.finditer(site["body"]))
            reviewed = policy.review((Path(directive["certificate"]) for directive in present), paths[0], names)
            previous += reviewed
            lines = [
                directive[0]
                for directive, certificate in zip(present, reviewed, strict=True)
                if certificate.stays or directive[0] == line
            ]
            body = "".join(lines if line in lines else [line, *lines]) + _TLS.sub("", site["body"])
            after = after[: site.start("body")] + body + after[site.end("body") :]
    else:
        plain = next((one for one in sites if _listed(one) in (["http://"], [":80"])), None)
        if plain is None:
            raise WebServerRefused(
                f"{CONFIG} has no site for {names[0]} or for `:80`: add one, and run the install command again"
            )
        after = f"{text.rstrip()}\n\n{', '.join(names)} {{\n{line}{plain['body']}}}\n"
    return Change(edits=edited({CONFIG: after}), check="127.0.0.1:443", previous=others_than(paths[0], previous))


def _listed(site: re.Match[str]) -> list[str]:
    return site["addresses"].replace(",", " ").split()


def _host(address: str) -> str:
    return address.removeprefix("https://").partition("/")[0].removesuffix(":443")


WEB_SERVER = WebServer(
    facts=CADDY,
    program="caddy",
    names=["caddy"],
    test=["caddy", "validate", "--config", str(CONFIG)],
    # Without `--force`, it keeps old certificates while its configuration is the same.
    reload=["caddy", "reload", "--config", str(CONFIG), "--force"],
    find=find,
)

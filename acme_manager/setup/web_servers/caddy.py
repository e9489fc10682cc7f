"""Edits the `tls` directive of a site in the Caddyfile of Caddy's package."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from acme_manager.domain.hosts.service_snippets import CADDY
from acme_manager.setup.web_servers.change import (
    WebServerConfigChange,
    WebServerDriver,
    WebServerRefused,
    build_file_edits,
    exclude_certificate_at_path,
    read_text_losslessly,
    require_served_names_covered,
)
from acme_manager.setup.web_servers.key_types import (
    REPLACE_ALL,
    CertificateRetentionPolicy,
    SiteCertificate,
    matches_any_name_pattern,
)

CONFIG = Path("/etc/caddy/Caddyfile")
_SITE = re.compile(r"^(?P<addresses>[^\s#{}(][^\n#{}]*?)[ \t]*\{[ \t]*\n(?P<body>.*?)^\}", re.MULTILINE | re.DOTALL)
_TLS = re.compile(r"^[ \t]*tls\b[^\n{]*\n", re.MULTILINE)
_TLS_FILES = re.compile(r"^[ \t]*tls[ \t]+(?P<certificate>[^\s#{]+)[ \t]+[^\s#{]+[^\n{]*\n", re.MULTILINE)


def plan_caddy_certificate_change(
    names: Sequence[str], paths: Sequence[str], policy: CertificateRetentionPolicy = REPLACE_ALL
) -> WebServerConfigChange:
    """Return the change that makes Caddy serve these names with a certificate and key. Raises WebServerRefused."""
    text = read_text_losslessly(CONFIG)
    line = f"\ttls {' '.join(paths)}\n"
    sites = list(_SITE.finditer(text))
    previous: list[SiteCertificate] = []
    matching_sites = [
        site
        for site in sites
        if any(
            matches_any_name_pattern(names, _extract_host_from_site_address(address))
            for address in _split_site_addresses(site)
        )
    ]
    if matching_sites:
        served = [
            _extract_host_from_site_address(address)
            for site in matching_sites
            for address in _split_site_addresses(site)
        ]
        require_served_names_covered(served, names, f"a separate site in {CONFIG}")
        after = text
        for site in reversed(matching_sites):  # from the end, so that earlier offsets stay valid
            tls_directives = list(_TLS_FILES.finditer(site["body"]))
            reviewed = policy.mark_retained_certificates(
                (Path(directive["certificate"]) for directive in tls_directives), paths[0], names
            )
            previous += reviewed
            lines = [
                directive[0]
                for directive, certificate in zip(tls_directives, reviewed, strict=True)
                if certificate.is_retained or directive[0] == line
            ]
            body = "".join(lines if line in lines else [line, *lines]) + _TLS.sub("", site["body"])
            after = after[: site.start("body")] + body + after[site.end("body") :]
    else:
        plain_site = next((site for site in sites if _split_site_addresses(site) in (["http://"], [":80"])), None)
        if plain_site is None:
            raise WebServerRefused(
                f"{CONFIG} has no site for {names[0]} or for `:80`: add one, and run the install command again"
            )
        after = f"{text.rstrip()}\n\n{', '.join(names)} {{\n{line}{plain_site['body']}}}\n"
    return WebServerConfigChange(
        edits=build_file_edits({CONFIG: after}),
        check="127.0.0.1:443",
        previous=exclude_certificate_at_path(paths[0], previous),
    )


def _split_site_addresses(site: re.Match[str]) -> list[str]:
    return site["addresses"].replace(",", " ").split()


def _extract_host_from_site_address(address: str) -> str:
    return address.removeprefix("https://").partition("/")[0].removesuffix(":443")


WEB_SERVER = WebServerDriver(
    kind=CADDY,
    program="caddy",
    process_names=["caddy"],
    test_command=["caddy", "validate", "--config", str(CONFIG)],
    # Without `--force`, Caddy keeps the old certificates if its configuration is unchanged.
    reload_command=["caddy", "reload", "--config", str(CONFIG), "--force"],
    plan_change=plan_caddy_certificate_change,
)

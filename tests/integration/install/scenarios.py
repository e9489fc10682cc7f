"""Builds a scenario: a layout, its old certificates, and the certificates that are then installed."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from random import Random

import attrs

from tests.integration.health.layouts import (
    ANY_ADDRESS,
    HTTP_PORT,
    HTTPS_PORT,
    MANAGED,
    Layout,
    Listener,
    VirtualHost,
)

INTERNAL_PORT = 8081


@attrs.frozen
class OldCertificate:
    """A certificate that the host has before the install command."""

    key_type: str
    names: tuple[str, ...]


@attrs.frozen(kw_only=True)
class Installation:
    """One install command, for a certificate with `names`. Leaving out any of the `required_names` is a fault."""

    names: Sequence[str]
    required_names: Sequence[str]


@attrs.frozen(kw_only=True)
class Scenario:
    layout: Layout
    certificates: Mapping[str, OldCertificate]  # by label
    installations: Sequence[Installation]
    expiring_label: str  # of the old certificate that expires before the undo; may be empty


class ScenarioBuilder:
    """Collects a scenario. The methods take names as subdomains that are separated by spaces."""

    def __init__(self, rng: Random, web_server: str, domain: str) -> None:
        self.rng = rng
        self.web_server = web_server
        self.address = rng.choice([ANY_ADDRESS, ANY_ADDRESS, "127.0.8.1"])
        self.layout = Layout(
            domain=domain,
            listeners=[],
            plain_listener=Listener("127.0.8.1", 8080),
            sites=[],
        )
        self.key_types = ["ec256", "rsa2048"]
        self.expiring_label = ""
        self._installations: list[Installation] = []
        self._certificates = {
            "purchased": OldCertificate("ec256", self._qualify("partner")),
            "placeholder": OldCertificate("ec256", ("localhost",)),
        }
        for label, (key_type, subdomains) in MANAGED.items():
            self._certificates[label] = OldCertificate(key_type, self._qualify(" ".join(subdomains)))

    def add_http_site(self, names: str, *, port: int = HTTP_PORT, redirect: str = "") -> VirtualHost:
        site = self._add_site(names, [], port)
        if redirect:
            (site.redirect,) = self._qualify(redirect)
        return site

    def add_tls_site(self, names: str, *, certified: str = "") -> VirtualHost:
        """Add a site with a certificate for the `certified` names, by default for the site's names."""
        certified = certified or names
        label = certified.replace(" ", "-")
        self._certificates[label] = OldCertificate(self.rng.choice(self.key_types), self._qualify(certified))
        return self._add_site(names, [label], HTTPS_PORT)

    def add_neighbors(self) -> None:
        if self.rng.random() < 0.5:
            self.add_tls_site("blog")
        if self.rng.random() < 0.5:
            self.add_http_site("wiki")
        if self.rng.random() < 0.3:
            self.add_http_site("www", port=INTERNAL_PORT)

    def install(self, names: str, *, required: str = "") -> None:
        self._installations.append(Installation(names=self._qualify(names), required_names=self._qualify(required)))

    def build(self) -> Scenario:
        listeners = self.layout.listeners or [Listener(self.address, HTTPS_PORT)]
        site_listeners = (listener for site in self.layout.sites for listener in site.listeners)
        return Scenario(
            layout=attrs.evolve(self.layout, listeners=list(dict.fromkeys([*listeners, *site_listeners]))),
            certificates=self._certificates,
            installations=self._installations,
            expiring_label=self.expiring_label,
        )

    def _add_site(self, names: str, certificates: list[str], port: int) -> VirtualHost:
        site = VirtualHost(list(self._qualify(names)), certificates, [Listener(self.address, port)])
        self.layout = attrs.evolve(self.layout, sites=[*self.layout.sites, site])
        return site

    def _qualify(self, subdomains: str) -> tuple[str, ...]:
        return tuple(f"{subdomain}.{self.layout.domain}" for subdomain in subdomains.split())

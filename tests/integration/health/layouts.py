"""Generates the sites of a web server, and the mistakes that an administrator can make in one site.

A site refers to certificates by label. `MANAGED` has the labels of the agent's certificates, and `stale-LABEL` is a
copy of an earlier version. The agent does not manage `purchased`, `expired` and `placeholder`.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from random import Random

import attrs

ANY_ADDRESS = "*"
HTTP_PORT = 80
HTTPS_PORT = 443
MANAGED = {  # the key type, and the names below the web server's domain
    "wildcard": ("ec256", ("*",)),
    "wildcard-rsa": ("rsa2048", ("*",)),
    "app": ("ec256", ("app", "v2.app")),
    "pay": ("rsa2048", ("pay",)),
}
_SUBDOMAINS = ("shop", "blog", "wiki", "git", "docs", "cdn", "forum", "jobs", "news", "help", "api", "static")


@attrs.frozen
class Listener:
    address: str
    port: int

    def __str__(self) -> str:
        return f"[{self.address}]:{self.port}" if ":" in self.address else f"{self.address}:{self.port}"


class SiteOption(enum.Enum):
    CLIENT_CERTIFICATES = enum.auto()  # required, from the CA with the label `client-ca`
    RSA_CIPHERS_ONLY = enum.auto()
    TLS_1_2_ONLY = enum.auto()
    REDIRECTED_PATH = enum.auto()  # only /docs redirects to HTTPS
    REDIRECT_IN_LOCATION = enum.auto()  # instead of in the `server` block of nginx
    TEMPLATE = enum.auto()  # a variable in nginx's certificate path, or a macro in Apache
    GENERATED_FILE = enum.auto()  # by a control panel


@attrs.define(eq=False)
class VirtualHost:
    """A site. A site without names is a catch-all, and a site without certificates has no TLS."""

    names: list[str]
    certificates: list[str]
    listeners: list[Listener]
    options: set[SiteOption] = attrs.field(factory=set)
    redirect: str = ""  # the name to whose HTTPS address the site redirects

    @property
    def content(self) -> str:
        """The site's page, which no other site has."""
        return f"{self.names[0].partition('.')[0] if self.names else 'catch-all'}-{self.listeners[0].port}"


class DefaultSite(enum.Enum):
    """The site that answers for unknown names."""

    BELOW_WILDCARD = enum.auto()
    WITH_OWN_CERTIFICATE = enum.auto()
    CATCH_ALL = enum.auto()


class Mistake(enum.Enum):
    CERTIFICATE_OF_OTHER_SITE = enum.auto()
    EXPIRED_CERTIFICATE = enum.auto()
    PLACEHOLDER_CERTIFICATE = enum.auto()
    STALE_COPY = enum.auto()
    STALE_RSA_BESIDE_ECDSA = enum.auto()
    WILDCARD_BESIDE_OWN_CERTIFICATE = enum.auto()


@attrs.frozen(kw_only=True)
class Layout:
    """The sites of a web server. At each listener, the first site is the default site."""

    domain: str
    listeners: Sequence[Listener]
    plain_listener: Listener  # without TLS
    sites: Sequence[VirtualHost]
    mistake: Mistake | None = None
    server_name: str = "localhost"  # Apache's catch-all sites inherit this name
    has_proxy_protocol: bool = False  # at the listeners with TLS
    stream_target: Listener | None = None  # nginx's stream module forwards port 443 to this listener

    def list_sites_at(self, listener: Listener) -> list[VirtualHost]:
        return [site for site in self.sites if listener in site.listeners]

    def list_http_only_sites(self, listener: Listener) -> list[VirtualHost]:
        """Return the sites on port 80 whose names lack a site at a listener with port 443."""
        if listener.port != HTTPS_PORT:
            return []
        tls_names = {name for site in self.list_sites_at(listener) for name in site.names}
        sites = self.list_sites_at(Listener(listener.address, HTTP_PORT))
        return [site for site in sites if tls_names.isdisjoint(site.names)]


def generate_listeners(rng: Random, server_number: int) -> list[Listener]:
    """Return three listeners that no other web server has. The first listener has port 443."""
    address = f"127.0.8.{server_number}"
    second_address = f"127.0.9.{server_number}"
    uncommon_port = 7100 + server_number
    candidates = [
        Listener(address, 8443),
        Listener(second_address, 443),
        Listener(second_address, uncommon_port),  # nginx and Apache open no socket of its own for this address
        Listener("::1", uncommon_port + 100),
    ]
    return [Listener(address, 443), Listener(ANY_ADDRESS, uncommon_port), rng.choice(candidates)]


def generate_layout(
    rng: Random, domain: str, listeners: Sequence[Listener], default: DefaultSite, mistake: Mistake | None
) -> Layout:
    """Return random sites. `www` always works, so that a mistake never affects all sites of the wildcard."""
    unused_subdomains = rng.sample(_SUBDOMAINS, len(_SUBDOMAINS))

    def generate_site(certificates: list[str], subdomains: Sequence[str] = ()) -> VirtualHost:
        subdomains = subdomains or [unused_subdomains.pop() for _ in range(rng.randint(1, 3))]
        names = [f"{subdomain}.{domain}" for subdomain in subdomains]
        return VirtualHost(names, certificates, rng.sample(listeners, min(rng.randint(1, 2), len(listeners))))

    www = VirtualHost([f"www.{domain}"], ["wildcard"], list(listeners))
    below_wildcard = [generate_site(["wildcard"]) for _ in range(rng.randint(1, 3))]
    dual = generate_site(rng.sample(["wildcard", "wildcard-rsa"], 2))
    app = generate_site(["app"], ["app", "v2.app"])
    pay = generate_site(["pay"], ["pay"])
    sites = [www, *below_wildcard, dual, app, pay]
    if rng.random() < 0.5:
        sites.append(generate_site(["purchased"], ["partner"]))
    rng.shuffle(sites)

    default_site = {
        DefaultSite.BELOW_WILDCARD: www,
        DefaultSite.WITH_OWN_CERTIFICATE: app,
        DefaultSite.CATCH_ALL: VirtualHost([], ["placeholder"], []),
    }[default]
    default_site.listeners = list(listeners)

    match mistake:
        case Mistake.CERTIFICATE_OF_OTHER_SITE:
            rng.choice(below_wildcard).certificates = [rng.choice(["app", "purchased"])]
        case Mistake.EXPIRED_CERTIFICATE:
            rng.choice(below_wildcard).certificates = ["expired"]
        case Mistake.PLACEHOLDER_CERTIFICATE:
            rng.choice([*below_wildcard, app]).certificates = ["placeholder"]
        case Mistake.STALE_COPY:
            site = rng.choice([*below_wildcard, app, pay])
            site.certificates = [f"stale-{site.certificates[0]}"]
        case Mistake.STALE_RSA_BESIDE_ECDSA:
            dual.certificates = ["wildcard", "stale-wildcard-rsa"]
        case Mistake.WILDCARD_BESIDE_OWN_CERTIFICATE:
            pay.certificates = ["pay", "wildcard"]
    return Layout(
        domain=domain,
        listeners=listeners,
        plain_listener=Listener(listeners[0].address, 8080),
        sites=[default_site, *(site for site in sites if site is not default_site)],
        mistake=mistake,
    )

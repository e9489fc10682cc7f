"""The features of a web server's configuration that the install command has to handle, or to leave unchanged."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import attrs

from tests.integration.health.layouts import (
    ANY_ADDRESS,
    DefaultSite,
    Listener,
    SiteOption,
    generate_layout,
    generate_listeners,
)
from tests.integration.health.web_servers import Apache, Haproxy, Nginx, WebServer
from tests.integration.install.scenarios import INTERNAL_PORT, ScenarioBuilder

Feature = Callable[[ScenarioBuilder], None]
FEATURES: dict[Feature, Sequence[type[WebServer]]] = {}
_PORT_BEHIND_STREAM = 4443


def feature(*web_servers: type[WebServer]) -> Callable[[Feature], Feature]:
    """Register a feature for these web servers. The seeds rotate through the web servers, so CI uses the first."""

    def register(function: Feature) -> Feature:
        FEATURES[function] = web_servers
        return function

    return register


@feature(Nginx, Haproxy, Apache)
def many_tls_sites(builder: ScenarioBuilder) -> None:
    builder.layout = generate_layout(
        builder.rng,
        builder.layout.domain,
        [builder.rng.choice(generate_listeners(builder.rng, 1))],
        builder.rng.choice(list(DefaultSite)),
        None,
    )
    names, required = builder.rng.choice([("*", "www"), ("app v2.app", "app v2.app")])
    builder.install(names, required=required)


@feature(Apache, Haproxy, Nginx)
def tls_and_http_sites(builder: ScenarioBuilder) -> None:
    builder.add_tls_site("www")
    builder.add_http_site("www", redirect="www")
    builder.add_http_site("shop").options.add(SiteOption.REDIRECTED_PATH)
    builder.add_neighbors()
    builder.install("www shop", required="www shop")


@feature(Nginx, Apache, Haproxy)
def added_name(builder: ScenarioBuilder) -> None:
    builder.add_http_site("www")
    builder.add_http_site("shop")
    builder.add_neighbors()
    builder.install("www", required="www")
    builder.install("www shop", required="www shop")


@feature(Nginx, Apache, Haproxy)
def internal_sites(builder: ScenarioBuilder) -> None:
    builder.add_http_site("www", port=INTERNAL_PORT)
    builder.add_http_site("admin", port=INTERNAL_PORT)
    builder.add_http_site("www")
    builder.install("*", required="www")


@feature(Nginx, Apache, Haproxy)
def redirect_to_other_name(builder: ScenarioBuilder) -> None:
    builder.add_tls_site("partner")
    builder.add_http_site("shop", redirect="www")
    builder.add_http_site("www")
    builder.add_neighbors()
    builder.install("www shop", required="www shop")


@feature(Apache, Nginx, Haproxy)
def catch_all_beside_http_catch_all(builder: ScenarioBuilder) -> None:
    builder.add_http_site("")
    builder.add_tls_site("", certified="www")
    builder.add_neighbors()
    builder.install("www", required="www")


@feature(Haproxy, Nginx, Apache)
def catch_all_beside_redirect(builder: ScenarioBuilder) -> None:
    builder.add_http_site("www", redirect="www")
    builder.add_tls_site("", certified="www")
    builder.add_neighbors()
    builder.install("www", required="www")


@feature(Nginx)
def catch_all_beside_redirect_in_location(builder: ScenarioBuilder) -> None:
    catch_all_beside_redirect(builder)
    builder.layout.sites[0].options.add(SiteOption.REDIRECT_IN_LOCATION)


@feature(Nginx, Haproxy, Apache)
def catch_all_with_other_name(builder: ScenarioBuilder) -> None:
    builder.add_tls_site("", certified="www shop")
    builder.add_neighbors()
    builder.install("www")


@feature(Nginx, Apache)
def redirect_shared_with_neighbor(builder: ScenarioBuilder) -> None:
    builder.add_http_site("www shop", redirect="shop")
    builder.add_tls_site("shop")
    builder.add_neighbors()
    builder.install("www")


@feature(Apache)
def inherited_name(builder: ScenarioBuilder) -> None:
    builder.address = ANY_ADDRESS  # at a specific address, Apache takes the name from reverse DNS
    builder.layout = attrs.evolve(builder.layout, server_name=f"www.{builder.layout.domain}")
    builder.add_tls_site("", certified="www").certificates = ["placeholder"]
    builder.add_http_site("www")
    builder.add_neighbors()
    builder.install("www", required="www")


@feature(Haproxy, Apache, Nginx)
def client_certificates(builder: ScenarioBuilder) -> None:
    builder.add_tls_site("shop")
    builder.add_tls_site("www").options.add(SiteOption.CLIENT_CERTIFICATES)
    builder.add_neighbors()
    builder.install("www", required="" if builder.web_server == "haproxy" else "www")


@feature(Nginx, Haproxy, Apache)
def rsa_ciphers(builder: ScenarioBuilder) -> None:
    builder.key_types = ["rsa2048"]
    site = builder.add_tls_site("www")
    site.options.add(SiteOption.RSA_CIPHERS_ONLY)
    builder.add_neighbors()
    builder.install("www")


@feature(Nginx, Apache, Haproxy)
def rsa_ciphers_without_tls_1_3(builder: ScenarioBuilder) -> None:
    rsa_ciphers(builder)
    builder.layout.sites[0].options.add(SiteOption.TLS_1_2_ONLY)


@feature(Nginx)
def stream_on_https_port(builder: ScenarioBuilder) -> None:
    target = Listener("127.0.0.1", _PORT_BEHIND_STREAM)
    builder.layout = attrs.evolve(builder.layout, stream_target=target)
    builder.add_tls_site("shop").listeners = [target]
    builder.add_http_site("www")
    builder.install("www")


@feature(Apache, Nginx, Haproxy)
def proxy_protocol(builder: ScenarioBuilder) -> None:
    builder.layout = attrs.evolve(builder.layout, has_proxy_protocol=True)
    builder.add_tls_site("www")
    builder.add_neighbors()
    builder.install("www", required="www")


@feature(Nginx, Apache)
def template(builder: ScenarioBuilder) -> None:
    builder.add_http_site("")
    builder.add_tls_site(builder.rng.choice(["www", ""]), certified="www shop").options.add(SiteOption.TEMPLATE)
    builder.add_neighbors()
    builder.install("www")


@feature(Apache, Nginx)
def generated_file(builder: ScenarioBuilder) -> None:
    add_site = builder.rng.choice([builder.add_tls_site, builder.add_http_site])
    add_site("www").options.add(SiteOption.GENERATED_FILE)
    builder.add_neighbors()
    builder.install("www")


@feature(Haproxy, Nginx, Apache)
def expiry_before_undo(builder: ScenarioBuilder) -> None:
    (builder.expiring_label,) = builder.add_tls_site("www").certificates
    builder.add_neighbors()
    builder.install("www", required="www")

"""Validates the settings of an endpoint, without resolving its name or connecting."""

from __future__ import annotations

from collections.abc import Collection
from ipaddress import ip_address, ip_network
from shlex import quote

from msgspec.structs import replace

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.common.tls_probe.handshake import is_ip_address
from acme_manager.common.tls_probe.starttls import STARTTLS_PROTOCOLS
from acme_manager.common.tls_probe.target import ProbeTarget, parse_probe_target
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.names import IdentifierType, collect_certificate_names, parse_identifier
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.endpoints.address_policy import LOOPBACK_ONLY, AddressPolicy, IpAddress, is_lan_address
from acme_manager.domain.endpoints.automatic import STANDARD_PORTS
from acme_manager.domain.endpoints.endpoint import (
    HTTPS_PORT,
    AutomaticEndpoint,
    EndpointParams,
    MonitoredEndpoint,
    format_host_and_port,
)
from acme_manager.domain.hosts.host_report import validate_host_name
from acme_manager.domain.limits.sizes import validate_field_sizes
from acme_manager.server.services.runtime.dependencies import NodeContext

_URL_PREFIX = "https://"


def get_server_address_policy(context: NodeContext, endpoint: MonitoredEndpoint) -> AddressPolicy:
    """Return the addresses at which this server may check an endpoint."""
    if context.flags.dev:
        return LOOPBACK_ONLY
    common = context.settings.common
    networks = common.endpoint_networks
    advice = "have an agent check the endpoint, or add its network to common.endpoint_networks in config.yml"
    if endpoint.is_automatic:
        advice = "add its network to common.endpoint_networks"
    if common.admin_lan_endpoints:
        # A stored endpoint may come from a backup that has been tampered with.
        networks += tuple(map(ip_network, filter(_is_confirmable, endpoint.confirmed_addresses)))
        step = "save the endpoint again"
        if isinstance(endpoint, AutomaticEndpoint):
            step = f"run `acme-manager endpoint confirm {quote(endpoint.source_certificate)}`"
            if endpoint.port not in STANDARD_PORTS:
                step = "add the endpoint manually"
        advice = f"to confirm a LAN address, {step} as an administrator. Otherwise, {advice}"
    return AddressPolicy(networks=networks, allows_public=common.endpoint_allow_public, advice=advice)


def parse_confirmed_addresses(texts: Collection[str]) -> tuple[str, ...]:
    """Return LAN addresses in their normal spelling and order. Raises InvalidRequest."""
    if not all(map(_is_confirmable, texts)):
        raise InvalidRequest(
            "'confirmed_addresses' must be single IP addresses in private networks, such as 192.168.1.20. Loopback, "
            "link-local, cloud metadata and public addresses can't be confirmed",
            "confirmed_addresses",
        )
    return tuple(sorted({str(ip_address(text)) for text in texts}))


def _is_confirmable(text: str) -> bool:
    return is_ip_address(text) and is_lan_address(ip_address(text))


def parse_endpoint(params: EndpointParams) -> MonitoredEndpoint:
    """Return the endpoint in its normal spelling. Raises InvalidRequest."""
    validate_field_sizes(params)
    if params.starttls not in {"", *STARTTLS_PROTOCOLS}:
        raise InvalidRequest(f"'starttls' must be one of {', '.join(STARTTLS_PROTOCOLS)}, or empty", "starttls")
    target = _parse_address(params.address.strip(), needs_port=bool(params.starttls))
    if target.protocol and params.starttls not in {"", target.protocol}:
        raise InvalidRequest(f"'starttls' contradicts the address, which ends with /{target.protocol}", "starttls")
    host = _parse_name(target.host, "address")
    server_name = _parse_name(params.server_name, "server_name") if params.server_name else host
    if params.agent:
        try:
            validate_host_name(params.agent)
        except InvalidRequest:
            raise InvalidRequest(
                "'agent' must be the name of a host, as on the Hosts page (`acme-manager host list`)", "agent"
            ) from None
    if params.certificate and not params.certificate.startswith(f"{params.owner}/"):
        raise InvalidRequest(
            f"'certificate' must be the ID of a certificate of the same owner, such as {params.owner}/NAME",
            "certificate",
        )
    return MonitoredEndpoint(
        owner=params.owner,
        host=host,
        port=target.port,
        starttls=params.starttls or target.protocol,
        server_name="" if server_name == host else server_name,
        agent=params.agent,
        certificate=params.certificate,
        allow_untrusted=params.allow_untrusted,
        confirmed_addresses=parse_confirmed_addresses(params.confirmed_addresses),
    )


def require_allowed_address(endpoint: MonitoredEndpoint, policy: AddressPolicy) -> None:
    """Raise InvalidRequest for an IP address that the server's checks would skip. Each check applies the policy too."""
    if endpoint.agent or not is_ip_address(endpoint.host):
        return
    error = build_address_refusal(endpoint.host, [ip_address(endpoint.host)], policy)
    if error:
        raise error


def build_address_refusal(host: str, addresses: Collection[IpAddress], policy: AddressPolicy) -> InvalidRequest | None:
    """Return an error with instructions if the server's checks would skip all addresses of a host."""
    if policy is not LOOPBACK_ONLY:
        policy = replace(policy, advice=_describe_how_to_allow(host, has_networks=bool(policy.networks)))
    refusals = [policy.explain_refusal(address) for address in sorted(addresses, key=str)]
    if not refusals or not all(refusals):
        return None
    return InvalidRequest(f"the server can't check {host}, because {refusals[0]}", "address")


def _describe_how_to_allow(host: str, *, has_networks: bool) -> str:
    """Return the change to config.yml. The text reveals neither a name's addresses nor the allowed networks."""
    entry = f'"{ip_network(host)}"' if is_ip_address(host) else '"ADDRESS"'
    if has_networks:
        edit = f"add `{entry}` to the list `endpoint_networks`"
    else:
        edit = f"add the indented line `endpoint_networks: [{entry}]`"
    lookup = "" if is_ip_address(host) else f", with each ADDRESS that `getent ahosts {host}` prints there"
    return (
        f"{edit} below `common:` in the server's config.yml{lookup}. Then run `sudo systemctl reload acme-manager` or "
        "wait 30 seconds, and add the endpoint again. Alternatively, have the agent on one of your hosts check the "
        "endpoint"
    )


def require_covered_name(endpoint: MonitoredEndpoint, certificate: Certificate) -> None:
    """Raise InvalidRequest if clients would reject the expected certificate at this endpoint."""
    if not is_name_covered(collect_certificate_names(certificate.domain, certificate.san), endpoint.requested_name):
        raise InvalidRequest(
            f"the certificate {shorten_id(certificate.key)} is not valid for {endpoint.requested_name}: set the server "
            "name (SNI) to one of the certificate's names",
            "certificate",
        )


def _parse_address(text: str, *, needs_port: bool) -> ProbeTarget:
    if text.lower().startswith(_URL_PREFIX):
        text = text[len(_URL_PREFIX) :].partition("/")[0]
    bare_host = text.removeprefix("[").removesuffix("]")
    if not needs_port and (":" not in text or is_ip_address(bare_host)):
        text = format_host_and_port(bare_host, HTTPS_PORT)
    # The message omits the text, because a URL can contain a password.
    invalid = InvalidRequest("the address must be HOST:PORT, such as example.com:443 or [2001:db8::1]:25", "address")
    if not text.isprintable() or any(character in text for character in "?#%"):
        raise invalid
    try:
        return parse_probe_target(text)
    except InvalidRequest:
        raise invalid from None


def _parse_name(text: str, field: str) -> str:
    identifier = parse_identifier(text.strip().removesuffix("."), field)
    if identifier.wildcard or identifier.type not in {IdentifierType.DNS, IdentifierType.IP}:
        raise InvalidRequest(f"'{field}' must be a single host, such as www.example.com", field)
    return identifier.value

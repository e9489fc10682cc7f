"""DNS settings from environment variables: `ACME_MANAGER_DNS_*` and `LEGO_DISABLE_CNAME_SUPPORT`."""

from __future__ import annotations

from collections.abc import Mapping

from acme_manager.common.config import readers
from acme_manager.common.config.environment import EnvironmentReader
from acme_manager.common.config.model import DnsConfig
from acme_manager.common.config.readers import parse_dns_server_address, parse_port
from acme_manager.common.errors import ValidationError
from acme_manager.domain.text.comma_lists import split_comma_list

_DNS_VARIABLE_PREFIX = "ACME_MANAGER_DNS_"


def read_dns_config(environ: Mapping[str, str], errors: list[ValidationError]) -> DnsConfig:
    """Read the DNS settings. An invalid value is added to `errors`, and replaced by its default."""
    defaults = DnsConfig()
    reader = EnvironmentReader(environ, errors)
    propagation_wait = reader.read_variable(
        _DNS_VARIABLE_PREFIX + "PROPAGATIONWAIT", readers.make_seconds_reader(0, 3600), defaults.propagation_wait
    )
    disable_ans = reader.read_variable(
        _DNS_VARIABLE_PREFIX + "PROPAGATIONDISABLEANS", readers.read_boolean, default=False
    )
    ask_resolvers = reader.read_variable(_DNS_VARIABLE_PREFIX + "PROPAGATIONRNS", readers.read_boolean, default=False)
    if propagation_wait and (disable_ans or ask_resolvers):
        errors.append(
            ValidationError(
                _DNS_VARIABLE_PREFIX + "PROPAGATIONWAIT",
                "replaces the DNS propagation checks with a fixed delay. This conflicts with "
                f"{_DNS_VARIABLE_PREFIX}PROPAGATIONDISABLEANS and {_DNS_VARIABLE_PREFIX}PROPAGATIONRNS, which "
                "configure the checks. Remove either this variable or those two",
            )
        )
    return DnsConfig(
        resolvers=reader.read_variable(
            _DNS_VARIABLE_PREFIX + "RESOLVERS", _parse_resolver_list, defaults.resolvers, allow_file=False
        ),
        timeout=reader.read_variable(
            _DNS_VARIABLE_PREFIX + "TIMEOUT", readers.make_seconds_reader(1, 300), defaults.timeout
        ),
        propagation_wait=propagation_wait,
        ask_authoritative=not disable_ans,
        ask_resolvers=ask_resolvers,
        follow_cname=not reader.read_variable(
            "LEGO_DISABLE_CNAME_SUPPORT", readers.read_boolean, default=False, allow_file=False
        ),
        authoritative_port=reader.read_variable(
            _DNS_VARIABLE_PREFIX + "AUTHORITATIVE_PORT", parse_port, defaults.authoritative_port
        ),
    )


def _parse_resolver_list(text: str) -> tuple[tuple[str, int], ...]:
    """Parse `address[:port]`, separated by commas; an IPv6 address with a port must be in brackets."""
    return tuple(parse_dns_server_address(part) for part in split_comma_list(text))

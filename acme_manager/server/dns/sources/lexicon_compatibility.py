"""Keeps credentials that worked with lexicon working when lego is installed, although lego is stricter."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from acme_manager.common.errors import ValidationError
from acme_manager.server.dns.lego_providers import LegoProviderSpec
from acme_manager.server.dns.providers import ProviderVariableReader

_REQUIRED_ONLY_BY_LEGO = {"euserv": "EUSERV_ORDER_ID", "oraclecloud": "OCI_COMPARTMENT_OCID"}
# lexicon recognizes an older API key by its length, and lego by its variable.
_TOKEN_VARIABLE_KEY_VARIABLE_AND_KEY_LENGTH = {
    "gandiv5": ("GANDIV5_PERSONAL_ACCESS_TOKEN", "GANDIV5_API_KEY", 24),
    "hetzner": ("HETZNER_API_TOKEN", "HETZNER_API_KEY", 32),
}
_AWS_REGION_SOURCES = ("AWS_REGION", "AWS_DEFAULT_REGION", "AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE")


def find_lego_incompatibility(provider_name: str, environ: Mapping[str, str]) -> ValidationError | None:
    """Return why lego can't use credentials that lexicon can use, or None if no reason is known."""
    settings = ProviderVariableReader(environ, "")
    required_variable = _REQUIRED_ONLY_BY_LEGO.get(provider_name)
    if required_variable and not settings.read_string(required_variable):
        return ValidationError(required_variable, "is required by lego; set the variable")
    if provider_name == "dnsimple" and settings.read_string("DNSIMPLE_OAUTH_TOKEN").startswith("dnsimple_u_"):
        return ValidationError("DNSIMPLE_OAUTH_TOKEN", "is a user token; replace it with an account token")
    if provider_name in _TOKEN_VARIABLE_KEY_VARIABLE_AND_KEY_LENGTH:
        token_variable, key_variable, key_length = _TOKEN_VARIABLE_KEY_VARIABLE_AND_KEY_LENGTH[provider_name]
        token = settings.read_string(token_variable)
        if len(token) == key_length and token.isalnum():
            return ValidationError(token_variable, "is a deprecated API key; replace it with a token")
        if not token and len(settings.read_string(key_variable)) > key_length:
            return ValidationError(key_variable, f"contains a token; rename the variable to {token_variable}")
    return None


def correct_variables_for_lego(provider: LegoProviderSpec, variables: Mapping[str, str]) -> dict[str, str]:
    """Return the values that lego needs instead of a final line break, a TTL below the minimum or no AWS region."""
    corrections = {name: value.rstrip("\r\n") for name, value in variables.items() if value.endswith(("\r", "\n"))}
    ttl_warning = provider.find_ttl_warning(variables)
    if ttl_warning:
        corrections[ttl_warning.where] = str(provider.default_ttl)
    if provider.name == "route53" and not _may_have_aws_region(variables):
        corrections["AWS_DEFAULT_REGION"] = "us-east-1"
    return corrections


def _may_have_aws_region(variables: Mapping[str, str]) -> bool:
    try:
        return any(name in variables for name in _AWS_REGION_SOURCES) or (Path.home() / ".aws/config").exists()
    except (OSError, RuntimeError):  # the home directory is inaccessible or unknown
        return False

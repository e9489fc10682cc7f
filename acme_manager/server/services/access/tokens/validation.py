"""Validates the parameters of a new or changed token."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import timedelta

import attrs
import msgspec

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.storage import keys
from acme_manager.domain.access.holder import MachineKind
from acme_manager.domain.access.patterns import (
    validate_issuer_pattern,
    validate_name_pattern,
    validate_pattern_complexity,
)
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.certificates.names import clean_pasted_patterns
from acme_manager.domain.limits.sizes import validate_field_sizes
from acme_manager.domain.request_bodies import TokenParams
from acme_manager.domain.text.validation_errors import ValidationErrorCollector
from acme_manager.domain.times import (
    format_go_duration,
    has_days_or_longer_units,
    parse_go_duration,
    parse_prometheus_duration,
)

_MAX_PURPOSE_CHARACTERS = 100
_TOKEN_NAME = re.compile(r"[a-z0-9][a-z0-9._-]{0,62}")


class TokenValidity(msgspec.Struct, frozen=True):
    """A token's lifetime (None: unlimited), and the period in which it may be renewed (None: not renewable)."""

    lifetime: timedelta | None
    renewable: timedelta | None


def normalize_token_params(params: TokenParams) -> TokenParams:
    """Return a token request with its patterns, purpose and window in the spelling that is stored."""
    return attrs.evolve(
        params,
        domains=clean_pasted_patterns(params.domains),
        issuers=tuple(issuer.strip() for issuer in params.issuers),
        purpose=params.purpose.strip(),
        rate_limit_window=_normalize_rate_limit_window(params.rate_limit_window),
    )


def _normalize_rate_limit_window(window: str) -> str:
    """Convert `1d` to `24h`, because nodes read a stored window in Go's syntax. Validation reports an invalid text."""
    if has_days_or_longer_units(window):
        with suppress(ValueError):
            return format_go_duration(parse_prometheus_duration(window))
    return window


def check_token_params(params: TokenParams) -> TokenValidity:
    """Validate a token request, and return the requested validity. Raises InvalidRequest."""
    validate_field_sizes(params)
    errors = ValidationErrorCollector()
    if params.username:
        errors.run_and_collect(keys.build_token_path, "", params.username, "id")
    else:
        errors.add_error("username", "missing/empty 'username' parameter: name the owner of the token")
    errors.run_and_collect(_check_token_name, params.token_name)
    _check_scopes(params, errors)
    errors.run_and_collect(_check_machine, params)
    if len(params.purpose) > _MAX_PURPOSE_CHARACTERS or not params.purpose.isprintable():
        errors.add_error("purpose", f"'purpose' must be one line with at most {_MAX_PURPOSE_CHARACTERS} characters")
    errors.run_and_collect(_check_rate_limit_window, params.rate_limit_window)
    if params.rate_limit_max_requests < 0:
        errors.add_error("rate_limit_max_requests", "rate_limit_max_requests must be non-negative")
    for pattern in params.domains:
        errors.run_and_collect(validate_name_pattern, pattern, "domains")
    for pattern in params.issuers:
        errors.run_and_collect(validate_issuer_pattern, pattern, "issuers")
    errors.run_and_collect(validate_pattern_complexity, params.domains, "domains")
    errors.run_and_collect(validate_pattern_complexity, params.issuers, "issuers")
    lifetime = errors.run_and_collect(parse_requested_lifetime, params.duration)
    renewable = errors.run_and_collect(
        parse_renewal_period, params.renewable_for, bool(params.duration or params.machine)
    )
    if lifetime and renewable and renewable <= lifetime:
        errors.add_error(
            "renewable_for",
            "'renewable_for' must be longer than 'duration': increase it, or omit it for a token that is not renewable",
        )
    errors.raise_if_any()
    return TokenValidity(lifetime, renewable)


def reject_view_scope_change(token: Token, params: TokenParams) -> None:
    """Raise InvalidRequest if an edit adds or removes `view`: a token with that scope never has access to a key."""
    if token.is_view_only != (Scope.VIEW in params.scope):
        raise InvalidRequest(
            "an existing token can't gain or lose the scope 'view': create a new token, and revoke this token", "scope"
        )


def parse_renewal_period(text: str, is_renewable: bool) -> timedelta | None:
    """Return for how long a token may be renewed; None if `text` is empty.

    Raises InvalidRequest.
    """
    field = "renewable_for"
    if not text:
        return None
    if not is_renewable:
        raise InvalidRequest(
            "a token that never expires can't be renewed: set 'duration', or omit 'renewable_for'", field
        )
    try:
        return timedelta(seconds=parse_prometheus_duration(text))
    except (ValueError, OverflowError) as error:
        raise InvalidRequest(f"invalid 'renewable_for' parameter: {error}", field) from error


def _check_scopes(params: TokenParams, errors: ValidationErrorCollector) -> None:
    if not params.scope:
        errors.add_error("scope", f"missing/empty 'scope' parameter: list at least one of {', '.join(Scope)}")
    for scope in params.scope:
        if scope not in set(Scope):
            errors.add_error("scope", f"invalid scope value '{scope}', must be in [{' '.join(Scope)}]")
    if Scope.VIEW in params.scope and set(params.scope) != {Scope.VIEW}:
        errors.add_error("scope", "the scope 'view' can't be combined with other scopes: remove 'view' or the others")


def _check_machine(params: TokenParams) -> None:
    if not params.machine:
        return
    if params.machine not in set(MachineKind):
        raise InvalidRequest(f"invalid 'machine' parameter: choose from {', '.join(MachineKind)}", "machine")
    if params.renewable_for:
        raise InvalidRequest(
            "a machine token needs no renewal period: omit 'renewable_for'. For an end date, set 'duration'",
            "renewable_for",
        )
    if params.machine == MachineKind.AGENT and Scope.READ not in params.scope:
        raise InvalidRequest("an agent token needs the scope 'read': add that scope", "scope")
    if params.machine == MachineKind.ACME_CLIENT and Scope.CREATE not in params.scope:
        raise InvalidRequest("the token of an ACME client needs the scope 'create': add that scope", "scope")
    if params.machine == MachineKind.ACME_CLIENT and not params.domains:
        raise InvalidRequest("the token of an ACME client needs 'domains': list the names to allow", "domains")


def _check_token_name(name: str) -> None:
    if name and not _TOKEN_NAME.fullmatch(name):
        raise InvalidRequest(
            "a token's name must have 1 to 63 of the characters a-z, 0-9, '.', '_' and '-', and begin with a letter "
            "or a digit",
            "token_name",
        )


def _check_rate_limit_window(window: str) -> None:
    try:
        if window:
            parse_go_duration(window)
    except ValueError as error:
        raise InvalidRequest(f"invalid rate_limit_window '{window}': {error}", "rate_limit_window") from error


def parse_requested_lifetime(duration: str) -> timedelta | None:
    """Return the lifetime that `duration` asks for; None if the token never expires. Raises InvalidRequest."""
    if not duration:
        return None
    try:
        lifetime = timedelta(seconds=parse_prometheus_duration(duration))
    except (ValueError, OverflowError) as error:
        raise InvalidRequest(f"invalid 'duration' parameter: {error}", "duration") from error
    if not lifetime:
        raise InvalidRequest(
            "invalid 'duration' parameter: the token would expire at once. Enter a duration above 0, such as 90d",
            "duration",
        )
    return lifetime

"""Options and parameter types that several commands share."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, TypeVar

import click

from acme_manager.admin_cli.local_io.files import STANDARD_STREAM
from acme_manager.admin_cli.messages.text import get_current_time, parse_time
from acme_manager.admin_cli.parsing.durations import Duration, parse_duration
from acme_manager.common.portable.key_types import normalize_key_type

Function = TypeVar("Function", bound=Callable[..., Any])

KEY_TYPES = ("ec256", "ec384", "rsa2048", "rsa3072", "rsa4096")
_DAYS_AGO_BY_WORD = {"today": 0, "yesterday": 1}
_KEY_TYPE_BY_ALGORITHM = {"ec": "ec256", "ecdsa": "ec256", "rsa": "rsa2048"}


class Limit(click.ParamType[int]):
    """A positive number. The API takes 0 for "no limit", so the error for 0 names the `--clear` setting instead."""

    name = "integer"

    def __init__(self, clear_setting: str) -> None:
        self._clear_setting = clear_setting

    def convert(self, value: str | int, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """Return the number. Raises BadParameter."""
        number: int = click.types.convert_type(int).convert(value, param, ctx)
        if number < 1:
            advice = f"To remove an existing limit, use --clear {self._clear_setting}"
            self.fail(f"a limit must be at least 1. {advice}", param, ctx)
        return number


def combine_options(*decorators: Callable[[Any], Any]) -> Callable[[Function], Function]:
    """Return one decorator for several options, which the help lists in this order."""

    def decorate(function: Function) -> Function:
        for decorator in reversed(decorators):
            function = decorator(function)
        return function

    return decorate


def list_option(*declarations: str, metavar: str, help: str, required: bool = False) -> Callable[[Function], Function]:
    """Return an option that can be repeated, and takes comma-separated values. Its value is a list."""
    return click.option(
        *declarations, metavar=metavar, help=help, required=required, multiple=True, callback=_split_values
    )


def _split_values(_ctx: click.Context, _parameter: click.Parameter, texts: tuple[str, ...]) -> list[str]:
    values = [value.strip() for text in texts for value in text.split(",")]
    if not all(values):  # an unset shell variable must not lift a restriction, or select everything
        raise click.BadParameter("a value is empty")
    return values


def parse_time_option(_ctx: click.Context, _parameter: click.Parameter, text: str | None) -> str | None:
    """Convert a date, a time, `today`, `yesterday` or an age such as `7d` to RFC 3339. The default zone is UTC."""
    return None if text is None else _convert_time(_resolve_day_word(text), direction=-1)


def parse_date_option(ctx: click.Context, parameter: click.Parameter, text: str | None) -> datetime | None:
    """Convert a date, `today` or `yesterday` to the start of that day."""
    return None if text is None else click.DateTime(["%Y-%m-%d"]).convert(_resolve_day_word(text), parameter, ctx)


def _resolve_day_word(text: str) -> str:
    """Return the date in UTC for `today` and `yesterday`, and any other text as it is."""
    days_ago = _DAYS_AGO_BY_WORD.get(text.lower())
    return text if days_ago is None else str(get_current_time().astimezone(UTC).date() - timedelta(days=days_ago))


def parse_future_time_option(_ctx: click.Context, _parameter: click.Parameter, text: str | None) -> str | None:
    """Convert a date, a time or a duration from now to RFC 3339. An empty value selects the default."""
    return _convert_time(text, direction=1) if text else None


def _convert_time(text: str, *, direction: int) -> str:
    seconds = parse_duration(text)
    try:
        time = parse_time(text) if seconds is None else get_current_time() + timedelta(seconds=direction * seconds)
    except OverflowError:
        raise click.BadParameter(f"{text!r} is too long: use a shorter duration") from None
    if time is None:
        raise click.BadParameter("use a date (2027-01-31), a time (2027-01-31T08:00:00Z) or a duration (30m, 12h, 7d)")
    return time.astimezone(UTC).isoformat(timespec="seconds").replace("+00:00", "Z")


def normalize_new_key_type(text: str) -> str:
    """Like `normalize_key_type`, but `rsa` and `ecdsa` get their usual size."""
    key_type = normalize_key_type(text)
    return _KEY_TYPE_BY_ALGORITHM.get(key_type, key_type)


def omit_unset(fields: dict[str, Any]) -> dict[str, Any]:
    """Return the fields whose options were given on the command line."""
    return {name: value for name, value in fields.items() if value is not None and value != []}


new_key_type_option = click.option(
    "--key-type", type=normalize_new_key_type, metavar="TYPE", help=f"One of {', '.join(KEY_TYPES)}. rsa means rsa2048."
)
limit_option = click.option("--limit", type=click.IntRange(min=1), metavar="N", help="List at most N items.")
expires_within_option = click.option(
    "--expires-within",
    type=Duration("days", allows_number=True, minimum=0),
    help="Only certificates that expire this soon, such as 30d.",
)
search_argument = click.argument("words", nargs=-1, metavar="[SEARCH]...")
csv_option = click.option("--csv", "as_csv", is_flag=True, help="Print the list as CSV, for a spreadsheet.")
output_option = click.option(
    "-o",
    "--output",
    type=click.Path(readable=False),
    default=STANDARD_STREAM,
    metavar="FILE",
    help="Write to this file instead of standard output.",
)
no_wait_option = click.option("--no-wait", is_flag=True, help="Exit as soon as the server has started the work.")


def reason_option(default: str | None = None) -> Callable[[Function], Function]:
    """Return the option for the reason of a revocation."""
    return click.option(
        "--reason",
        default=default,
        show_default=True,
        metavar="REASON",
        help="The revocation reason (RFC 5280), such as keyCompromise, superseded or cessationOfOperation. With "
        "keyCompromise, the CA may revoke every certificate that has the key.",
    )


def edit_domains(current: Sequence[str], added: Sequence[str], removed: Sequence[str]) -> list[str]:
    """Return a list of domains with additions and removals. Raises UsageError for an unknown or the last domain."""
    domains = {_normalize_domain(domain): domain for domain in current}
    for domain in removed:
        if domains.pop(_normalize_domain(domain), None) is None:
            raise click.UsageError(f"can't remove '{domain}', because the current names are: {', '.join(current)}")
    for domain in added:
        domains.setdefault(_normalize_domain(domain), domain)
    if not domains:
        raise click.UsageError("can't remove all names: keep or add at least one")
    return list(domains.values())


def _normalize_domain(domain: str) -> str:
    return domain.lower().removesuffix(".")

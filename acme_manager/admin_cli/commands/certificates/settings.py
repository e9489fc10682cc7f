"""The options for the names and settings of a certificate, which `request` and `update` share."""

from __future__ import annotations

import re
from typing import Any

import click

from acme_manager.admin_cli.api.client import JsonObject
from acme_manager.admin_cli.declarative.model import CERTIFICATE
from acme_manager.admin_cli.local_io.files import read_input_file
from acme_manager.admin_cli.local_io.output import (
    print_note,
)
from acme_manager.admin_cli.messages.errors import InvalidInput
from acme_manager.admin_cli.parsing.durations import DAYS, convert_day_range
from acme_manager.admin_cli.parsing.options import combine_options, list_option, new_key_type_option, omit_unset

SETTING_FIELDS = ("csr", "renewal_note", *(field.api_key for field in CERTIFICATE.fields if field.key != "owner"))
CLEARABLE_SETTINGS = ("csr", "days", "profile", "renewal-days", "dns-challenge", "http-challenge", "labels")
_ZERO_RENEWAL_DAYS_ADVICE = (
    "0 renews just before expiry, with little time for retries. To stop renewals, use 'certificate pause'."
)

skip_checks_option = click.option(
    "--skip-checks", is_flag=True, help="Order even if a check finds a problem. Default without a terminal."
)
setting_options = combine_options(
    new_key_type_option,
    click.option(
        "--csr",
        type=click.Path(readable=False),
        metavar="FILE",
        help="Your own certificate signing request, with exactly these names. The server then has no private key.",
    ),
    click.option("--dns-challenge", metavar="PROVIDER", help="Validate with DNS-01 at this provider; see 'dns show'."),
    click.option("--http-challenge", metavar="SOLVER", help="Validate with HTTP-01, such as with 'builtin'."),
    click.option("--days", type=DAYS, help="The lifetime, if the CA offers a choice."),
    click.option("--profile", metavar="PROFILE", help="One of the CA's certificate profiles."),
    click.option(
        "--renewal-days",
        type=convert_day_range,
        metavar="N|MIN-MAX",
        help=f"Renew this many days before expiry. {_ZERO_RENEWAL_DAYS_ADVICE}",
    ),
    click.option("--reuse-key/--no-reuse-key", default=None, help="Keep the private key at renewals."),
    click.option(
        "--bundle/--no-bundle",
        default=None,
        help="Include the chain in the file that agents install. Default for a new certificate.",
    ),
    list_option("--label", "labels", metavar="KEY=VALUE", help="Labels for searches and bulk operations."),
    click.option("--purpose", metavar="TEXT", help="Why you need the names, if they need an approval."),
)


def encode_names(domains: tuple[str, ...]) -> JsonObject:
    """Return the request fields for names, each of which may be a comma-separated list."""
    primary, *others = (name.strip() for text in domains for name in text.split(","))
    return {"domain": primary, "san": ",".join(others)}


def encode_settings(options: dict[str, Any]) -> JsonObject:
    """Return the request fields for the settings that the command line has."""
    fields = {name: value for name, value in omit_unset(options).items() if name in SETTING_FIELDS}
    if "labels" in fields:
        fields["labels"] = ",".join(fields["labels"])
    if "csr" in fields:
        fields["csr"] = _read_csr(fields["csr"])
    return fields


def _read_csr(file_name: str) -> str:
    """Return a CSR file in base64. A file with a private key is refused, so that the key never leaves this host."""
    import base64

    from acme_manager.admin_cli.local_io.x509 import check_csr
    from acme_manager.common.portable.pki_blocks import EncodedPkiFile

    content = read_input_file(file_name)
    file = EncodedPkiFile(content)
    if b"PRIVATE KEY" in content or file.may_contain_private_key:
        raise InvalidInput(f"{file_name} contains a private key", "Nothing was sent. Give a file with only the CSR.")
    try:
        check_csr(file.require_pem_blocks("CERTIFICATE REQUEST")[0].encode())
    except ValueError:
        raise InvalidInput(f"{file_name} is not a certificate signing request in PEM or DER format") from None
    return base64.b64encode(content).decode()


def reject_dry_run_without_checks(*, dry_run: bool, skip_checks: bool) -> None:
    """Raise UsageError for a dry run that would skip the checks."""
    if dry_run and skip_checks:
        raise click.UsageError("a dry run reports every problem: use --dry-run without --skip-checks")


def warn_about_zero_renewal_days(settings: JsonObject) -> None:
    """Print a warning if the settings have zero renewal days."""
    if re.fullmatch(r"0+(-0+)?", settings.get("renewal_days", "")):
        print_note(f"Warning: --renewal-days {_ZERO_RENEWAL_DAYS_ADVICE}", "yellow")

"""Asks an administrator to confirm the LAN addresses of an endpoint that a request adds."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from acme_manager.admin_cli.api.client import JsonObject
from acme_manager.admin_cli.local_io.output import can_prompt, confirm
from acme_manager.admin_cli.messages.errors import ApiError, CliError
from acme_manager.admin_cli.parsing.options import list_option

T = TypeVar("T")

_FIELD = "confirmed_addresses"

confirm_address_option = list_option(
    "--confirm-address", _FIELD, metavar="IP", help="As an administrator, let the server check this LAN address."
)


def send_with_address_confirmation(send: Callable[[JsonObject], T], body: JsonObject) -> T:
    """Send a request. If the server needs a confirmation, ask on the terminal, and send the request again."""
    try:
        return send(body)
    except ApiError as error:
        addresses = error.problem.get("unconfirmed_addresses")
        if not addresses:
            raise
    if not can_prompt():
        options = " ".join(f"--confirm-address {address}" for address in addresses)
        raise CliError(
            "the server checks a device on the LAN only after your confirmation",
            f"Nothing was changed. To confirm, repeat the command with: {options}",
        )
    confirm(f"Let the server connect to {', '.join(addresses)} on the LAN, only for this check and port?", yes=False)
    return send({**body, _FIELD: addresses})

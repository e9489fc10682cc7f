"""Lets an administrator confirm the LAN addresses at which automatic endpoints check a certificate's names."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from http import HTTPStatus
from shlex import quote

from acme_manager.admin_cli.client import ApiClient, JsonObject
from acme_manager.admin_cli.errors import ApiError
from acme_manager.admin_cli.output import ask_yes_or_no, can_prompt, is_terminal, print_note

_PATH = "/endpoints/lan-names"


def preview_lan_names(client: ApiClient, certificate_id: str) -> JsonObject:
    """Return a certificate's names on the LAN, and the ports that a confirmation covers."""
    preview: JsonObject = client.get(_PATH, {"certificate": certificate_id})
    return preview


def list_unconfirmed_addresses(preview: JsonObject) -> list[str]:
    """Return the addresses of the names that need a confirmation."""
    return sorted({address for name in preview["names"] if name["needs_confirmation"] for address in name["addresses"]})


def describe_lan_names(preview: JsonObject) -> str:
    """Return a line for each name, and a line with the ports."""
    lines = [f"  {name['name']} at {', '.join(name['addresses'])}" for name in preview["names"]]
    lines.append(f"  Ports, once an agent has verified them: {', '.join(map(str, preview['ports']))}")
    return "\n".join(lines)


def send_confirmation(
    client: ApiClient, certificate_id: str, preview: JsonObject, addresses: Sequence[str]
) -> JsonObject:
    """Confirm the previewed names that have one of the addresses, and return these names."""
    names = [name["name"] for name in preview["names"] if set(name["addresses"]).intersection(addresses)]
    body = {"certificate": certificate_id, "names": names, "confirmed_addresses": list(addresses)}
    confirmed: JsonObject = client.post(_PATH, body)
    return confirmed


def offer_lan_checks(client: ApiClient, certificate_id: str, addresses: Sequence[str], *, may_ask: bool) -> None:
    """As a step of another command, confirm the `addresses`. Without any, ask on a terminal, or say how to confirm."""
    try:
        preview = preview_lan_names(client, certificate_id)
    except ApiError as error:
        if addresses or error.status != HTTPStatus.NOT_FOUND:
            raise
        return  # an older server has no automatic endpoints
    if addresses:
        confirmed = send_confirmation(client, certificate_id, preview, addresses)
        print_note(f"The server may check these names on the LAN:\n{describe_lan_names(confirmed)}")
        return
    unconfirmed = list_unconfirmed_addresses(preview)
    if not unconfirmed:
        return
    print_note(f"The server can check these names on the LAN every hour:\n{describe_lan_names(preview)}")
    is_interactive = may_ask and can_prompt() and is_terminal(sys.stdout)
    if is_interactive and ask_yes_or_no("Let the server connect to these addresses?", default=False):
        send_confirmation(client, certificate_id, preview, unconfirmed)
    else:
        command = f"acme-manager endpoint confirm {quote(certificate_id)}"
        print_note(f"The names are checked only on the host until you run: {command}")

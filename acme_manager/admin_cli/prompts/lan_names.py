"""Lets an administrator confirm the LAN addresses at which automatic endpoints check a certificate's names."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from http import HTTPStatus

from acme_manager.admin_cli.api.client import ApiClient, JsonObject
from acme_manager.admin_cli.local_io.output import ask_yes_or_no, can_prompt, is_terminal, print_note
from acme_manager.admin_cli.messages.errors import ApiError
from acme_manager.admin_cli.messages.text import format_command

_PATH = "/endpoints/lan-names"


def preview_lan_names(client: ApiClient, certificate_id: str) -> JsonObject:
    """Return a certificate's names on the LAN, and the ports that a confirmation covers."""
    preview: JsonObject = client.get(_PATH, {"certificate": certificate_id})
    return preview


def list_unconfirmed_addresses(preview: JsonObject) -> list[str]:
    """Return the addresses of the names that need a confirmation."""
    return sorted({address for name in preview["names"] if name["needs_confirmation"] for address in name["addresses"]})


def describe_lan_names(*previews: JsonObject) -> str:
    """Return a line for each name, and a line with the ports."""
    lines = [f"  {name['name']} at {', '.join(name['addresses'])}" for preview in previews for name in preview["names"]]
    lines.append(f"  Ports, once an agent has verified them: {', '.join(map(str, previews[0]['ports']))}")
    return "\n".join(lines)


def send_confirmation(
    client: ApiClient, certificate_id: str, preview: JsonObject, addresses: Sequence[str]
) -> JsonObject:
    """Confirm the previewed names that have one of the addresses, and return these names."""
    names = [name["name"] for name in preview["names"] if set(name["addresses"]).intersection(addresses)]
    body = {"certificate": certificate_id, "names": names, "confirmed_addresses": list(addresses)}
    confirmed: JsonObject = client.post(_PATH, body)
    return confirmed


def confirm_given_addresses(client: ApiClient, certificate_id: str, addresses: Sequence[str]) -> None:
    """As a step of another command, confirm the addresses from the command line."""
    confirmed = send_confirmation(client, certificate_id, preview_lan_names(client, certificate_id), addresses)
    print_note(f"The server may check these names on the LAN:\n{describe_lan_names(confirmed)}")


def offer_lan_checks(client: ApiClient, certificate_ids: Sequence[str], *, may_ask: bool) -> None:
    """As a step of another command, ask once about all names on the LAN. Without a terminal, say how to confirm."""
    previews = {}
    for certificate_id in certificate_ids:
        try:
            preview = preview_lan_names(client, certificate_id)
        except ApiError as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise
            continue  # the certificate has been deleted
        if list_unconfirmed_addresses(preview):
            previews[certificate_id] = preview
    if not previews:
        return
    print_note(f"The server can check these names on the LAN every hour:\n{describe_lan_names(*previews.values())}")
    is_interactive = may_ask and can_prompt() and is_terminal(sys.stdout)
    if is_interactive and ask_yes_or_no("Let the server connect to these addresses?", default=False):
        for certificate_id, preview in previews.items():
            send_confirmation(client, certificate_id, preview, list_unconfirmed_addresses(preview))
    else:
        commands = (format_command("endpoint", "confirm", certificate_id) for certificate_id in previews)
        print_note("\n  ".join(["The names are checked only on the host until you run:", *commands]))

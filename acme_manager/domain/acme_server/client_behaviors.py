"""What each known ACME client does with the server's responses. The facts are in client_behaviors.toml."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from importlib.resources import files

import msgspec


class AcmeClientBehavior(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The behavior of an ACME client. The defaults describe an unknown client that follows RFC 8555."""

    name: str
    user_agent: str = ""  # a part of the User-Agent header that identifies the client

    # These fields are only for the manual.
    used_by: tuple[str, ...] = ()  # products that are built on the client
    source: str = ""  # the version and the files that were read
    polling: str = ""  # what the client does while an order is processing
    errors: str = ""  # what the client does after an error response

    shows_order_error: bool = True
    """The client displays the `error` field of an invalid order, and not only error responses."""
    resumes_order_until_invalid: bool = False
    """The client saves its order, and places no new order until it has seen the status `invalid`."""
    abandons_processing_order: bool = False
    """After a failed poll, the client keeps polling an order only if the status is `pending`."""
    final_error_types: tuple[str, ...] = ()
    """The error types after which the client stops trying, although the cause may be fixed outside the client."""
    gives_up_on_429: bool = False
    """The client treats the status 429 as a permanent rejection."""
    waits_for_minutes: bool = False
    """By default, the client waits at least five minutes for an order."""
    caches_profiles: bool = True
    """The client may keep the directory, and refuse to order a profile that its copy doesn't list."""


UNKNOWN_CLIENT = AcmeClientBehavior(name="Other clients")


@cache
def load_client_behaviors() -> Sequence[AcmeClientBehavior]:
    """Return the behaviors of all known clients."""
    content = files(__package__).joinpath("client_behaviors.toml").read_bytes()
    return msgspec.toml.decode(content, type=dict[str, tuple[AcmeClientBehavior, ...]])["clients"]


def identify_client(user_agent: str) -> AcmeClientBehavior:
    """Return the behavior of the client that sends a User-Agent header."""
    return next((client for client in load_client_behaviors() if client.user_agent in user_agent), UNKNOWN_CLIENT)


def waits_for_minutes(program: str) -> bool:
    """Return True if a client is known to wait for a slow order. `program` is the product in its User-Agent."""
    patient_clients = (client for client in load_client_behaviors() if client.waits_for_minutes)
    return any(client.user_agent in program or program.startswith(client.name) for client in patient_clients)

from __future__ import annotations

import dns.message
import dns.tsig
import dns.update
import pytest

from acme_manager.dns.rfc2136 import ALGORITHMS, sign, write_update
from acme_manager.util.clock import SystemClock

NAME = "_acme-challenge.www.example.test"


def theirs(ttl: int | None) -> dns.update.UpdateMessage:
    message = dns.update.UpdateMessage("example.test.")
    if ttl is None:
        message.delete(f"{NAME}.", "TXT", "value")
    else:
        message.add(f"{NAME}.", ttl, "TXT", "value")
    return message


@pytest.mark.parametrize("ttl", [120, None])
def test_an_update_is_what_dnspython_writes(ttl: int | None) -> None:
    ours, other = write_update("example.test", NAME, "value", ttl), theirs(ttl)
    other.id = int.from_bytes(ours[:2], "big")
    assert dns.message.from_wire(ours) == other
    assert str(dns.message.from_wire(ours)) == str(other)


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_dnspython_accepts_the_signature_and_so_that_of_its_response(algorithm: dns.name.Name) -> None:
    key = dns.tsig.Key("Acme.", b"secret", algorithm)
    wire, mac = sign(write_update("example.test", NAME, "value", 120), key, SystemClock().now())
    read = dns.message.from_wire(wire, keyring=key)
    assert (read.had_tsig, read.mac) == (True, mac)
    with pytest.raises(dns.tsig.BadSignature):
        dns.message.from_wire(wire, keyring=dns.tsig.Key("acme.", b"another", algorithm))

import dns.message
import pytest

from acme_manager.server.dns.rfc2136 import build_txt_update_message

NAME = "_acme-challenge.www.example.test"


@pytest.mark.parametrize(("ttl", "change"), [(120, "120 IN"), (None, "NONE")])
def test_update_adds_or_removes_exactly_one_value(ttl, change):
    wire = build_txt_update_message("example.test", NAME, "one; value", ttl).to_wire()
    update = dns.message.from_wire(wire)
    assert [str(zone.name) for zone in update.zone] == ["example.test."]
    assert [rrset.to_text().replace(" 0 ", " ") for rrset in update.update] == [f'{NAME}. {change} TXT "one; value"']

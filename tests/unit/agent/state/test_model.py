"""The record's file: versions of the agent that are older or newer can read it."""

from __future__ import annotations

import json

import attrs
import pytest

from acme_manager.agent.state.model import (
    After,
    Delivery,
    Handover,
    KnownCertificate,
    ListedCertificates,
    Notes,
    key_of,
    read_record,
    write_record,
)

ENTRY = KnownCertificate(issuer="ca", domain="www.example.com", ours=True)


def test_what_a_file_does_not_say_has_not_happened() -> None:
    said = {"web": {"issuer": "ca", "domain": "www.example.com"}}
    notes = read_record(json.dumps({"version": 1, "certificates": said, "handovers": {"nas web": {}}}))
    assert {name: value for name, value in attrs.asdict(notes.certificates["web"]).items() if value} == said["web"]
    assert {name for name, value in attrs.asdict(notes.handovers["nas web"]).items() if value} == {"stage"}
    assert not notes.deliveries
    assert not notes.configurations


def test_what_a_newer_version_has_added_is_ignored() -> None:
    notes = Notes(certificates={"web": ENTRY}, deliveries={"web": Delivery(left=frozenset({After.OWN}), tries=1)})
    notes = notes.with_deliveries({"shop": Delivery(left=frozenset(), served=True)})
    document = json.loads(write_record(notes))
    assert document["commands"] == {"web": ["own"]}  # earlier releases deliver all that is in there
    assert write_record(notes).startswith('{\n  "version": 1,\n  "cert')  # for people, too
    document["certificates"]["web"]["more"] = document["deliveries"]["web"]["more"] = document["more"] = 1
    document["commands"]["web"].append("more")
    assert read_record(json.dumps(document)) == notes
    del document["deliveries"]  # as earlier releases write it
    assert read_record(json.dumps(document)).deliveries == {"web": Delivery(left=frozenset({After.OWN}))}


def test_each_host_finds_its_own_deliveries_also_after_a_newer_version_and_a_new_one_those_of_the_last() -> None:
    failed = Delivery(left=frozenset({After.OWN}), tries=1)
    document = json.loads(write_record(Notes(host="a", certificates={"web": ENTRY}, deliveries={"web": failed})))
    document["more"] = 1
    notes = read_record(json.dumps(document), "b")
    assert notes.deliveries == {"web": failed}
    notes = notes.with_deliveries({"web": None}).with_entry("web", attrs.evolve(ENTRY, installed_at=1.0))
    for number in range(60):  # as containers are called that are made anew at each start
        notes = read_record(write_record(notes), f"new{number}")
        assert notes.deliveries == {}
    assert read_record(write_record(notes), "new20").deliveries == {}
    assert len(read_record(write_record(notes), "new20").others) == 50
    assert read_record(write_record(notes.with_entry("web", None)), "new20").deliveries == {"web": Delivery()}


@pytest.mark.parametrize(
    "text", ["", "[]", '{"version": 2, "certificates": {}}', '{"version": 1}', '{"version": 1, "certificates": [1]}']
)
def test_a_file_that_may_be_incomplete_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"Expecting|not a state file|not supported"):
        read_record(text)


def test_notes_change_in_one_place_and_forget_the_handovers_of_what_is_gone() -> None:
    notes = Notes().with_entry("web", ENTRY).with_entry("shop", ENTRY)
    assert notes == Notes(certificates={"web": ENTRY, "shop": ENTRY})
    assert notes.with_entry("web", None) == Notes(certificates={"shop": ENTRY})
    some = notes.with_deliveries({"web": Delivery(), "shop": Delivery()}).with_deliveries({"web": None})
    assert some == attrs.evolve(notes, deliveries={"shop": Delivery()})
    given = notes.with_handover(key_of("nas", "web"), Handover()).with_handover(key_of("nas", "shop"), Handover())
    assert given == attrs.evolve(notes, handovers={"nas web": Handover(), "nas shop": Handover()})
    tried = given.with_entry("web", None).with_handover("nas shop", Handover(tries=1))
    assert tried.handovers == {"nas shop": Handover(tries=1)}


def test_a_configuration_keeps_what_it_has_listed_and_takes_over_what_a_file_listed_that_is_gone() -> None:
    def listing(*certificates: str, ended: bool = False) -> ListedCertificates:
        return ListedCertificates(host="a", certificates=frozenset(certificates), ended=ended)

    notes = Notes().with_entry("web", ENTRY).with_entry("shop", ENTRY)
    web = notes.with_listing("old.yml", listing("web", ended=True))
    both = web.with_listing("old.yml", listing("shop"))
    assert both == attrs.evolve(notes, configurations={"old.yml": listing("web", "shop", ended=True)})
    assert both.with_entry("web", None).with_listing("old.yml", listing()).configurations == {
        "old.yml": listing("shop", ended=True)
    }
    assert Notes().with_listing("old.yml", listing()).configurations == {}
    all_of_it = listing("web", "shop")
    assert web.with_listing("new.yml", all_of_it, ["old.yml"]).configurations == {"new.yml": all_of_it}
    assert both.with_listing("new.yml", all_of_it, ["old.yml"]).configurations == {"new.yml": all_of_it}
    assert both.with_listing("new.yml", listing("web"), ["old.yml"]).configurations.keys() == {"old.yml", "new.yml"}
    assert both.with_listing("new.yml", all_of_it).configurations.keys() == {"old.yml", "new.yml"}

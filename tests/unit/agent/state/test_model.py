"""The state file format is compatible with older and newer agents."""

from __future__ import annotations

import json

import attrs
import pytest

from acme_manager.agent.state.local_deployments import LocalDeploymentState, PostDeployHook
from acme_manager.agent.state.model import (
    AgentState,
    CertificateStateEntry,
    ConfigListing,
    DestinationDeliveryState,
    destination_delivery_key,
    parse_state_file,
    serialize_state_file,
)

ENTRY = CertificateStateEntry(issuer="ca", domain="www.example.com", was_created_here=True)


def test_missing_fields_get_their_defaults() -> None:
    entries = {"web": {"issuer": "ca", "domain": "www.example.com"}}
    notes = parse_state_file(json.dumps({"version": 1, "certificates": entries, "handovers": {"nas web": {}}}))
    assert {name: value for name, value in attrs.asdict(notes.certificates["web"]).items() if value} == entries["web"]
    assert notes.destination_deliveries["nas web"] == DestinationDeliveryState()
    assert not notes.deployments
    assert not notes.configurations


def test_fields_of_a_newer_version_are_ignored() -> None:
    notes = AgentState(
        certificates={"web": ENTRY},
        deployments={"web": LocalDeploymentState(pending_hooks=frozenset({PostDeployHook.OWN}), attempts=1)},
    )
    notes = notes.with_deployments({"shop": LocalDeploymentState(pending_hooks=frozenset(), served=True)})
    document = json.loads(serialize_state_file(notes))
    assert document["commands"] == {"web": ["own"]}  # earlier releases deliver all that is in there
    assert serialize_state_file(notes).startswith('{\n  "version": 1,\n  "cert')  # human-readable
    document["certificates"]["web"]["more"] = document["deliveries"]["web"]["more"] = document["more"] = 1
    document["commands"]["web"].append("more")
    assert parse_state_file(json.dumps(document)) == notes
    del document["deliveries"]  # as earlier releases write it
    assert parse_state_file(json.dumps(document)).deployments == {
        "web": LocalDeploymentState(pending_hooks=frozenset({PostDeployHook.OWN}))
    }


def test_deployments_are_stored_per_host_and_a_new_host_inherits_the_latest() -> None:
    failed = LocalDeploymentState(pending_hooks=frozenset({PostDeployHook.OWN}), attempts=1)
    document = json.loads(
        serialize_state_file(AgentState(host="a", certificates={"web": ENTRY}, deployments={"web": failed}))
    )
    document["more"] = 1
    notes = parse_state_file(json.dumps(document), "b")
    assert notes.deployments == {"web": failed}
    notes = notes.with_deployments({"web": None}).with_entry("web", attrs.evolve(ENTRY, installed_at=1.0))
    for number in range(60):  # like the names of containers that are recreated at each start
        notes = parse_state_file(serialize_state_file(notes), f"new{number}")
        assert notes.deployments == {}
    assert parse_state_file(serialize_state_file(notes), "new20").deployments == {}
    assert len(parse_state_file(serialize_state_file(notes), "new20").other_hosts) == 50
    assert parse_state_file(serialize_state_file(notes.with_entry("web", None)), "new20").deployments == {
        "web": LocalDeploymentState()
    }


@pytest.mark.parametrize(
    "text", ["", "[]", '{"version": 2, "certificates": {}}', '{"version": 1}', '{"version": 1, "certificates": [1]}']
)
def test_a_file_that_may_be_incomplete_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"Expecting|not a state file|not supported"):
        parse_state_file(text)


def test_state_update_drops_destination_records_of_removed_certificates() -> None:
    notes = AgentState().with_entry("web", ENTRY).with_entry("shop", ENTRY)
    assert notes == AgentState(certificates={"web": ENTRY, "shop": ENTRY})
    assert notes.with_entry("web", None) == AgentState(certificates={"shop": ENTRY})
    some = notes.with_deployments({"web": LocalDeploymentState(), "shop": LocalDeploymentState()}).with_deployments(
        {"web": None}
    )
    assert some == attrs.evolve(notes, deployments={"shop": LocalDeploymentState()})
    given = notes.with_destination_delivery(
        destination_delivery_key("nas", "web"), DestinationDeliveryState()
    ).with_destination_delivery(destination_delivery_key("nas", "shop"), DestinationDeliveryState())
    assert given == attrs.evolve(
        notes, destination_deliveries={"nas web": DestinationDeliveryState(), "nas shop": DestinationDeliveryState()}
    )
    tried = given.with_entry("web", None).with_destination_delivery("nas shop", DestinationDeliveryState(attempts=1))
    assert tried.destination_deliveries == {"nas shop": DestinationDeliveryState(attempts=1)}


def test_config_keeps_its_certificates_and_inherits_those_of_a_deleted_config() -> None:
    def listing(*certificates: str, ended: bool = False) -> ConfigListing:
        return ConfigListing(host="a", certificates=frozenset(certificates), ended=ended)

    notes = AgentState().with_entry("web", ENTRY).with_entry("shop", ENTRY)
    web = notes.with_config_listing("old.yml", listing("web", ended=True))
    both = web.with_config_listing("old.yml", listing("shop"))
    assert both == attrs.evolve(notes, configurations={"old.yml": listing("web", "shop", ended=True)})
    assert both.with_entry("web", None).with_config_listing("old.yml", listing()).configurations == {
        "old.yml": listing("shop", ended=True)
    }
    assert AgentState().with_config_listing("old.yml", listing()).configurations == {}
    all_of_it = listing("web", "shop")
    assert web.with_config_listing("new.yml", all_of_it, ["old.yml"]).configurations == {"new.yml": all_of_it}
    assert both.with_config_listing("new.yml", all_of_it, ["old.yml"]).configurations == {"new.yml": all_of_it}
    assert both.with_config_listing("new.yml", listing("web"), ["old.yml"]).configurations.keys() == {
        "old.yml",
        "new.yml",
    }
    assert both.with_config_listing("new.yml", all_of_it).configurations.keys() == {"old.yml", "new.yml"}

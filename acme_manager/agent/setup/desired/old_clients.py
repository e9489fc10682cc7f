"""The desired state of `setup --stop-old-client`: no other client renews the replaced certificates."""

from __future__ import annotations

from acme_manager.agent.setup.desired.model import DesiredState
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.journal.changes import ChangeMetadata, CommandKind
from acme_manager.domain.text.name_lists import format_truncated_name_list


def build_state_without_old_renewals(facts: HostFacts) -> DesiredState:
    """Return the state without the renewals of each certificate for whose names the agent has a certificate."""
    replaced = facts.find_replaced_certificates(facts.valid_names)
    stops = facts.examine_stops(replaced).automatic_stops
    names = format_truncated_name_list([stop.certificate.name for stop in stops])
    return DesiredState(
        command=ChangeMetadata(
            kind=CommandKind.OLD_CLIENT_STOP, name=names, description=f"the stop of certbot's renewals of {names}"
        ),
        renewals_to_stop=replaced,
    )

"""The desired states of `sync`. One undo reverts all states of one command, which share a `group`."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from acme_manager.agent.setup.desired.model import Binding, DesiredState
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.installation.config_editor import ConfigEditor
from acme_manager.agent.setup.journal.changes import ChangeMetadata, CommandKind
from acme_manager.domain.text.name_lists import format_truncated_name_list


def build_state_with_certificates(bindings: Sequence[Binding], request_id: str, group: str) -> DesiredState:
    """Return the state in which the sites have their new, changed or restored certificates."""
    return DesiredState(
        command=build_sync_metadata([binding.enrollment.title for binding in bindings], request_id, group),
        bindings=bindings,
        replaced_certificates=[
            renewal for binding in bindings if binding.candidate for renewal in binding.candidate.renewals
        ],
    )


def build_state_without_certificates(
    facts: HostFacts,
    identities: Collection[str],
    dropped_names: Collection[str],
    request_id: str,
    group: str,
) -> DesiredState:
    """Return the state without some entries, and without the old client's renewals of the dropped names.

    Raises AcmeManagerError.
    """
    editor = ConfigEditor.load(facts.places)
    removed = [identity for identity in editor.identities if identity in identities]
    for identity in reversed(removed):  # from the end, so that the positions of the other entries stay valid
        editor.remove_item(editor.locate_entry(identity))
    return DesiredState(
        command=build_sync_metadata(sorted(identities) or sorted(dropped_names), request_id, group),
        agent_files={facts.places.config: editor.text} if removed else {},
        dropped_names=dropped_names,
    )


def build_sync_metadata(names: Sequence[str], request_id: str, group: str) -> ChangeMetadata:
    """Return the journal's description of one step of `sync`."""
    title = format_truncated_name_list(names)
    return ChangeMetadata(
        kind=CommandKind.SYNC, name=title, description=f"the sync of {title}", request_id=request_id, group=group
    )

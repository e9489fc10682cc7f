"""Removes what a host request has added for the certificates that it could not deploy, unless something uses it."""

from __future__ import annotations

from collections.abc import Sequence

from acme_manager.agent.config.model import AgentConfig
from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.setup.apply.agent_files import forget_removed_entry
from acme_manager.agent.setup.apply.model import CertificateProgress
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.installation.config_editor import ConfigEditor
from acme_manager.agent.setup.journal.changes import index_request_bindings


def remove_unused_entries(facts: HostFacts, request_id: str, failed: Sequence[CertificateProgress]) -> bool:
    """Find out whether each failed certificate is in use, and return True if an entry was removed. Raises OSError.

    An earlier run of the host request may have added the entry, and may have switched sites or services.
    """
    places = facts.places
    config = places.load_config(pull_only=True)
    recorded = index_request_bindings(facts.changes, request_id)
    removed = []
    for result in failed:
        binding = recorded[result.record.request_key]
        result.is_in_use = _is_in_use(facts, config, binding.identity)
        if binding.adds_entry and not result.is_in_use and binding.identity:
            removed.append(binding.identity)
    existing = [identity for identity in removed if identity in config.certificates_by_identity]
    for identity in existing:
        editor = ConfigEditor.load(places)
        editor.remove_item(editor.locate_entry(identity))
        places.write_config(editor.text)
    for identity in removed if places.config.exists() else ():
        forget_removed_entry(config.common, identity)
    return bool(existing)


def remove_empty_enrollment(facts: HostFacts, request_id: str) -> None:
    """Delete the configuration and the token that a host request has created, if no entry is left. Raises OSError."""
    places = facts.places
    config = places.load_config(pull_only=True)
    if not (config.certificates or config.trust_exports) and _has_created_config(facts, request_id):
        places.config.unlink(missing_ok=True)
        places.token.unlink(missing_ok=True)  # the server revokes a token without certificates


def _is_in_use(facts: HostFacts, config: AgentConfig, identity: str) -> bool:
    entry = config.certificates_by_identity.get(identity)
    if entry is None:
        return False
    if entry.exports or entry.destinations:
        return True
    return facts.find_readers(get_certificate_paths(config.common, identity).list_public_paths()).may_be_in_use


def _has_created_config(facts: HostFacts, request_id: str) -> bool:
    config_file = facts.places.config.absolute()
    return any(
        str(config_file) in record.metadata.own and record.read_saved_copies(config_file)[0] is None
        for record in facts.changes
        if record.metadata.request_id == request_id
    )

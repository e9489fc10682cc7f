"""Keeps a certificate's target at a destination when the certificate's entry changes.

A target is the object that deliveries replace, such as an ARN or a path in Vault. Some programs find the target by the
certificate's identity or domain, so the state file records both. A new entry inherits the target of a removed entry
with a common name, unless more than one entry could be meant. No entry inherits from an entry that is still configured.
"""

from __future__ import annotations

from collections.abc import Mapping

import attrs

from acme_manager.agent.config.model import AgentConfig, ConfiguredCertificate, Destination, get_certificate_names
from acme_manager.agent.state.model import AgentState, DeliveryTarget
from acme_manager.domain.certificates.keys import (
    compute_public_key_pin,
    extract_leaf_public_key,
    parse_leaf_certificate,
)
from acme_manager.domain.certificates.version import VersionIdentity

_PROGRAMS_WITH_TARGET_BY_IDENTITY = ("aws-acm",)
_PROGRAMS_WITH_TARGET_BY_DOMAIN = ("acmesh", "ansible")
_MAX_KEY_PINS = 8


def assign_targets(state: AgentState, config: AgentConfig) -> AgentState:
    """Return the state in which changed entries have their earlier targets, and deleted certificates have none."""
    targets_by_destination = dict(state.targets)
    for destination_name, recorded in targets_by_destination.items():
        targets = dict(recorded)
        entries = [entry for entry in config.certificates if destination_name in entry.destinations]
        for require_equal_names in (True, False):
            matches = [
                (entry.identity, predecessor)
                for entry in entries
                for predecessor in _list_predecessors(state, config, targets, entry)
                if not require_equal_names or set(targets[predecessor].names) == get_certificate_names(entry)
            ]
            identities = [identity for match in matches for identity in match]
            for successor, predecessor in matches:
                if identities.count(successor) == identities.count(predecessor) == 1:
                    targets[successor] = targets.pop(predecessor)
        targets_by_destination[destination_name] = {
            identity: target
            for identity, target in targets.items()
            if identity in state.certificates or identity in config.certificates_by_identity
        }
    return attrs.evolve(state, targets=targets_by_destination)


def get_target(state: AgentState, destination: Destination, configured: ConfiguredCertificate) -> DeliveryTarget:
    """Return an entry's recorded target, or the target that its first delivery creates."""
    new_target = DeliveryTarget(identity=configured.identity, domain=configured.domain)
    return state.targets.get(destination.name, {}).get(configured.identity, new_target)


def is_rename_pending(
    state: AgentState, destination: Destination, configured: ConfiguredCertificate, *, is_served: bool
) -> bool:
    """Return True if a delivery is due because the target was last written under another identity.

    If the destination already serves the certificate, only a program that stores the identity has to run.
    """
    if is_served and destination.program not in _PROGRAMS_WITH_TARGET_BY_IDENTITY:
        return False
    return get_target(state, destination, configured).identity != configured.identity


def record_delivery(
    state: AgentState, destination: Destination, configured: ConfiguredCertificate, certificate: str
) -> AgentState:
    """Return the state in which an entry's target holds this PEM certificate."""
    names = tuple(sorted(name.value for name in parse_leaf_certificate(certificate).names))
    target = get_target(state, destination, configured)
    delivery = state.get_destination_delivery(destination.name, configured.identity)
    earlier_pins = () if delivery.for_version(VersionIdentity.from_pem(certificate)).verified else target.key_pins
    pins = tuple(dict.fromkeys((*earlier_pins, compute_public_key_pin(extract_leaf_public_key(certificate)))))
    target = attrs.evolve(target, identity=configured.identity, names=names, key_pins=pins[-_MAX_KEY_PINS:])
    targets = {**state.targets.get(destination.name, {}), configured.identity: target}
    return attrs.evolve(state, targets={**state.targets, destination.name: targets})


def record_program_state(
    state: AgentState, destination: Destination, configured: ConfiguredCertificate, program_state: object
) -> AgentState:
    """Return the state in which an entry's target has what its program saved. A failed first delivery has no target."""
    targets = dict(state.targets.get(destination.name, {}))
    if configured.identity not in targets:
        return state
    targets[configured.identity] = attrs.evolve(targets[configured.identity], program_state=program_state)
    return attrs.evolve(state, targets={**state.targets, destination.name: targets})


def describe_target_conflict(
    state: AgentState, config: AgentConfig, destination: Destination, configured: ConfiguredCertificate
) -> str:
    """Return why an entry's first delivery would take or abandon another target; empty if the delivery is safe.

    `aws-acm` detects abandoned targets itself, because only AWS knows their ARNs.
    """
    targets = state.targets.get(destination.name, {})
    if configured.identity in targets:
        return ""
    entries = [entry for entry in config.certificates if destination.name in entry.destinations]
    for entry in entries:
        target = get_target(state, destination, entry)
        has_kept_this_identity = target.identity == configured.identity and entry != configured
        if destination.program in _PROGRAMS_WITH_TARGET_BY_IDENTITY and has_kept_this_identity:
            return (
                f"the target of {entry.identity} still has its earlier name {target.identity}: deliver "
                f"{entry.identity} first, or choose another 'name'"
            )
        has_kept_this_domain = target.domain == configured.domain and entry.domain != configured.domain
        if destination.program in _PROGRAMS_WITH_TARGET_BY_DOMAIN and has_kept_this_domain:
            return (
                f"the target for {target.domain} belongs to {entry.identity}, which had that domain before: choose "
                f"another 'domain', or move {entry.identity} to a destination with another name"
            )
    if destination.program not in _PROGRAMS_WITH_TARGET_BY_DOMAIN:
        return ""
    renewed_domains = {get_target(state, destination, entry).domain for entry in entries}
    for predecessor in _list_predecessors(state, config, targets, configured):
        if targets[predecessor].domain not in renewed_domains:
            return (
                f"the target for {targets[predecessor].domain} would be left without renewals, because several entries "
                f"with common names have changed: restore the entry {predecessor} and change one entry at a time, or "
                f"give up that target with 'acme-manager-client delete {predecessor}'"
            )
    return ""


def _list_predecessors(
    state: AgentState, config: AgentConfig, targets: Mapping[str, DeliveryTarget], configured: ConfiguredCertificate
) -> list[str]:
    """Return the identities of the removed entries that an entry without a target may have replaced."""
    if configured.identity in targets:
        return []
    return [
        identity
        for identity, target in targets.items()
        if identity not in config.certificates_by_identity
        and not get_certificate_names(configured).isdisjoint(target.names)
        and not _belongs_to_other_config_file(state, identity, configured)
    ]


def _belongs_to_other_config_file(state: AgentState, identity: str, configured: ConfiguredCertificate) -> bool:
    listings = [listing for listing in state.configurations.values() if identity in listing.certificates]
    return bool(listings) and not any(configured.identity in listing.certificates for listing in listings)

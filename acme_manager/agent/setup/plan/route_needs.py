"""Decides which names need the challenge route and the relay: those of installed and of awaited certificates."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

import attrs

from acme_manager.agent.setup.journal.changes import PUBLIC_RELAY, RecordedBinding


@attrs.frozen(kw_only=True)
class RouteNeeds:
    """The names whose sites keep the route, and those that have needed the route but no longer do."""

    kept_names: frozenset[str] = frozenset()
    released_names: frozenset[str] = frozenset()
    releases_port_80: bool = False


def decide_route_needs(
    recorded: Sequence[RecordedBinding],
    remaining: Sequence[RecordedBinding],
    entries: Mapping[str, Collection[str]],
    new_names: Collection[str] = (),
    wanted_names: Collection[str] | None = None,
) -> RouteNeeds:
    """Return what follows from the journal's bindings before and after a command.

    `entries` has the agent's entries after the command, each with its certificate's current names. An entry of which
    the journal doesn't know whether it needs a route keeps the routes of its names, and so do the command's
    `new_names`. A waiting name keeps its route, unless a comparison of the sites has left it out of `wanted_names`.
    """
    live = [binding for binding in remaining if binding.identity in entries]
    decided_identities = {binding.identity for binding in live if binding.needs_route is not None}
    undecided_names = {name for identity in entries.keys() - decided_identities for name in entries[identity]}
    undecided_names.update(name for binding in live if binding.needs_route is None for name in binding.names)
    undecided_names.update(new_names)
    needing = [binding for binding in live if binding.needs_route]
    released = [binding for binding in recorded if binding.needs_route and binding not in needing]

    kept_names = {
        name
        for binding in needing
        if binding.route_listener != PUBLIC_RELAY
        for name in (*binding.names, *entries[binding.identity])
    }
    waiting = _index_waiting_names(remaining, wanted_names)
    kept_names.update(name for name, listener in waiting.items() if listener != PUBLIC_RELAY)
    site_names = {name for binding in released if binding.route_listener != PUBLIC_RELAY for name in binding.names}
    kept_names |= site_names & undecided_names

    port_80_names = {name for binding in released if binding.route_listener == PUBLIC_RELAY for name in binding.names}
    needs_port_80 = any(binding.route_listener in {PUBLIC_RELAY, ""} for binding in needing)
    needs_port_80 |= PUBLIC_RELAY in waiting.values()
    return RouteNeeds(
        kept_names=frozenset(kept_names),
        released_names=frozenset(site_names - kept_names),
        releases_port_80=bool(port_80_names) and not needs_port_80 and port_80_names.isdisjoint(undecided_names),
    )


def _index_waiting_names(
    bindings: Sequence[RecordedBinding], wanted_names: Collection[str] | None
) -> Mapping[str, str]:
    """Return the route's listener for each name that still waits for its certificate. The newest binding is first."""
    listeners = dict[str, str]()
    for binding in reversed(bindings):
        for name in binding.names if binding.identity else ():
            listeners.pop(name, None)
        listeners |= dict.fromkeys(binding.waiting_names, binding.route_listener)
    return {name: listener for name, listener in listeners.items() if wanted_names is None or name in wanted_names}

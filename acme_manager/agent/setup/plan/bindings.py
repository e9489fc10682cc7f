"""Plans the entry and the sites of each certificate that a command gives to the host."""

from __future__ import annotations

from collections.abc import Sequence

import attrs

from acme_manager.agent.setup.desired.model import Binding
from acme_manager.agent.setup.enrollment.enrolled_entry import EnrolledEntry
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.sites.name_results import list_name_results
from acme_manager.agent.setup.sites.switching import AgentConfigs, SiteSwitch, SwitchOptions
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit
from acme_manager.common.errors import AcmeManagerError, Conflict


@attrs.frozen(kw_only=True, eq=False, repr=False)
class BindingPlan:
    """The entry of one certificate and a switch for each of its web servers, or else the `refusal`."""

    binding: Binding
    entry: EnrolledEntry | None = None
    switches: Sequence[SiteSwitch] = ()
    edits_sites: bool = True  # False: the web servers only get their reloads
    refusal: AcmeManagerError | None = None

    @property
    def identity(self) -> str:
        """The entry's identity; empty for a refused binding."""
        return self.entry.identity if self.entry else ""

    @property
    def reloads_web_server(self) -> bool:
        """Whether any site will use the certificate."""
        return any(switch.reloads_web_server for switch in self.switches)


@attrs.frozen(eq=False, repr=False)
class BindingsPlan:
    """Consecutive plans, each of which builds on those before it, and the agent's configuration with their entries."""

    items: Sequence[BindingPlan] = ()
    configs: AgentConfigs | None = None  # None: there is no entry

    @property
    def switches(self) -> Sequence[SiteSwitch]:
        """The switches of all bindings, in their order."""
        return [switch for item in self.items for switch in item.switches]

    @property
    def edits(self) -> Sequence[ConfigFileEdit]:
        """The consecutive edits in the files of all web servers."""
        return [edit for switch in self.switches for edit in switch.change.edits]


def plan_bindings(facts: HostFacts, bindings: Sequence[Binding], *, keeps_site_files: bool) -> BindingsPlan:
    """Plan these bindings together. Raises AcmeManagerError if the agent's configuration can't take their entries."""
    items = list[BindingPlan]()
    for binding in bindings:
        edits_sites = not (keeps_site_files or binding.only_drops_names)
        try:
            items.append(_plan_binding(facts, binding, BindingsPlan(items).switches, edits_sites=edits_sites))
        except AcmeManagerError as error:
            items.append(BindingPlan(binding=binding, refusal=error))
    identities = [item.identity for item in items if item.entry]
    configs = facts.render_configs(identities, BindingsPlan(items).switches) if identities else None
    return BindingsPlan(items, configs)


def _plan_binding(
    facts: HostFacts, binding: Binding, earlier: Sequence[SiteSwitch], *, edits_sites: bool
) -> BindingPlan:
    entry = facts.choose_entry(binding.enrollment)
    candidate = binding.candidate
    is_replacement = bool(candidate and (candidate.file or candidate.installed_uid or candidate.replaced_uid))
    options = SwitchOptions(
        replaces_exact=binding.replaces_exact,
        replaces_other_key_type=binding.replaces_other_key_type,
        redirects_to_https=binding.redirects_to_https,
        older_site_names=binding.older_site_names,
        https_results=binding.https_results,
        dropped_names=binding.dropped_names,
        skipped_names=binding.skipped_names,
        tls_aliases=binding.tls_aliases,
        keeps_site_files=not edits_sites,
    )
    switches = list[SiteSwitch]()
    for server in binding.web_servers:
        switch = facts.web_servers.predict_switch(server, binding.enrollment, entry, options, [*earlier, *switches])
        if binding.requires_all_sites and edits_sites:
            _require_all_sites(switch, is_replacement=is_replacement)
        switches.append(switch)
    return BindingPlan(binding=binding, entry=entry, switches=switches, edits_sites=edits_sites)


def _require_all_sites(switch: SiteSwitch, *, is_replacement: bool) -> None:
    """Raise Conflict if a site can't be switched. A replaced certificate may have names for other services only."""
    if switch.server is None:
        return
    outcomes = switch.change.outcomes
    working_names = {outcome.name for outcome in outcomes if outcome.was_covered and outcome.has_own_site}
    needs_all_names = not (is_replacement and switch.reloads_web_server)
    for result in list_name_results(switch, confirmed={}):
        if result.reason and (needs_all_names or result.name in working_names):
            raise Conflict(f"{switch.server.kind.name} can't be configured for {result.name}: {result.reason}")
    if not switch.reloads_web_server:
        raise Conflict(f"no site of {switch.server.kind.name} would serve the certificate")

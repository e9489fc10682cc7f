"""The planner of all setup commands: facts and a desired state in, changes, manual steps and refusals out."""

from __future__ import annotations

from collections.abc import Sequence

import attrs

from acme_manager.agent.setup.desired.model import DesiredState
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.plan.bindings import BindingsPlan, plan_bindings
from acme_manager.agent.setup.plan.renewals import RenewalsPlan, plan_renewals
from acme_manager.agent.setup.plan.restoration import Restoration, plan_restoration
from acme_manager.agent.setup.plan.retirement import Retirement, plan_retirement
from acme_manager.agent.setup.plan.routes import RoutesPlan, plan_host_routes
from acme_manager.agent.setup.web_servers.change import merge_edits
from acme_manager.common.errors import AcmeManagerError


@attrs.frozen(kw_only=True, eq=False, repr=False)
class HostPlan:
    """What a command will change. The confirmation and `--dry-run` print this value.

    A migration and `sync` print a preview, and plan again once they have obtained their certificates.
    """

    desired: DesiredState
    bindings: BindingsPlan
    restoration: Restoration
    retirement: Retirement
    routes: RoutesPlan
    renewals: RenewalsPlan

    @property
    def refusals(self) -> Sequence[AcmeManagerError]:
        """Why nothing may be changed. A refused binding that requires all its sites holds back no other binding."""
        refusals = [
            *(item.refusal for item in self.bindings.items if not item.binding.requires_all_sites),
            self.restoration.refusal,
            self.retirement.refusal,
        ]
        return [refusal for refusal in refusals if refusal]

    @property
    def is_empty(self) -> bool:
        """Whether the host already has the desired state. A binding or a service is always deployed and verified."""
        desired = self.desired
        has_changes = desired.bindings or desired.service or desired.agent_files or self.restoration.changes
        return not has_changes and self.routes.is_empty and self.renewals.is_empty

    def without_consequences(self) -> HostPlan:
        """Return the plan to show for a later step of a command, whose first step restores routes and renewals."""
        routes = attrs.evolve(self.routes, missing=None, opens_port_80=False)
        return attrs.evolve(self, routes=routes, renewals=attrs.evolve(self.renewals, resumed_files=()))


def plan_host(facts: HostFacts, desired: DesiredState, *, finds_lost_routes: bool = True) -> HostPlan:
    """Return the plan that gives the host a desired state. Raises AcmeManagerError if a fact can't be read.

    A plan that nobody sees needs no search for lost routes, because each command ends with that search.
    """
    bindings = plan_bindings(facts, desired.bindings, keeps_site_files=desired.keeps_site_files)
    retirement = plan_retirement(facts, desired.agent_files)
    restoration = plan_restoration(facts, desired, retirement.paths)
    retirement = retirement.with_readers(facts, restoration.edits, force=desired.force)
    remaining = [record for record in facts.changes if record not in desired.undone]
    renewals = plan_renewals(facts, desired, remaining, restoration.edits)
    site_edits = merge_edits([*restoration.edits, *bindings.edits])
    routes = plan_host_routes(
        facts,
        bindings,
        retirement,
        renewals,
        remaining,
        site_edits,
        desired,
        finds_lost_routes=finds_lost_routes,
    )
    if desired.keeps_site_files:
        routes = routes.without_site_edits()
    return HostPlan(
        desired=desired,
        bindings=bindings,
        restoration=restoration,
        retirement=retirement,
        routes=routes,
        renewals=renewals,
    )

"""Every principal against every route and form. The expected outcomes are in routes.py."""

from __future__ import annotations

import logging

import pytest
import structlog

from tests.unit.server.access.harness import open_scene
from tests.unit.server.access.outcomes import violations
from tests.unit.server.access.principals import OTHER_TEAM
from tests.unit.server.access.routes import LOGIN_ROUTES, ROUTES

pytestmark = pytest.mark.usefixtures("reused_alert_count")


@pytest.fixture(scope="module")
def packages(tmp_path_factory):
    folder = tmp_path_factory.mktemp("packages")
    (folder / "agent.deb").write_text("a package")
    return folder


@pytest.fixture(autouse=True)
def _without_request_log():
    """Rendering the log of thousands of requests would take a tenth of the time."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))


async def test_every_route_has_a_row_in_the_matrix(packages):
    async with open_scene(packages) as scene:
        rules = scene.acme_test_server.http.app.url_map.iter_rules()
        served = {f"{method} {rule.rule}" for rule in rules for method in rule.methods - {"HEAD", "OPTIONS"}}
    listed = {route.rule for route in ROUTES} | LOGIN_ROUTES
    assert not served - listed, f"add rows to routes.py for {sorted(served - listed)}"
    assert not listed - served, f"remove the rows of {sorted(listed - served)} from routes.py"


@pytest.mark.guarantee
@pytest.mark.parametrize("given", dict.fromkeys(route.given for route in ROUTES))
@pytest.mark.parametrize(
    "principals",
    [
        pytest.param(OTHER_TEAM, id="other team"),
        pytest.param(~OTHER_TEAM, id="everybody else", marks=pytest.mark.exhaustive),
    ],
)
async def test_reads_and_refusals_match_the_matrix(given, principals, packages):
    """These requests change nothing, so all routes with the same precondition share a node."""
    failures = []
    async with open_scene(packages, given) as scene:
        for route in ROUTES:
            if route.given is given:
                for principal in (principals & ~route.allowed) if route.is_write else principals:
                    failures += await violations(scene, route, principal)
    assert not failures, "\n".join(failures)


def allowed_writes():
    """Each write needs a node of its own, so CI takes one allowed principal for each route."""
    for route in ROUTES:
        if route.is_write:
            *_, representative = (route.allowed & ~OTHER_TEAM) or route.allowed
            for principal in route.allowed:
                marks = () if principal is representative else pytest.mark.long
                yield pytest.param(route, principal, id=f"{route.rule} as {principal.name}", marks=marks)


@pytest.mark.exhaustive
@pytest.mark.parametrize(("route", "principal"), list(allowed_writes()))
async def test_allowed_write_takes_effect(route, principal, packages):
    async with open_scene(packages, route.given) as scene:
        failures = await violations(scene, route, principal)
    assert not failures, "\n".join(failures)

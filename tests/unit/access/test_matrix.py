"""Every principal against every route and form. The expected outcomes are in routes.py."""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator
from urllib.parse import urlencode

import pytest
import structlog

from tests.unit.access.principals import EVERYBODY, KEY_READERS, OTHER_TEAM, OUTSIDERS, Principal
from tests.unit.access.routes import LOGIN_ROUTES, NO_BODY, ROUTES, Route, fill_placeholders
from tests.unit.access.scene import ACME_DOMAIN, CONFIDENTIAL, Reply, Scene, open_scene


@pytest.fixture(scope="module")
def packages(tmp_path_factory):
    folder = tmp_path_factory.mktemp("packages")
    (folder / "agent.deb").write_text("a package")
    return folder


@pytest.fixture(autouse=True)
def _without_request_log():
    """Rendering the log of thousands of requests would take a tenth of the time."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))


def is_success(route: Route, reply: Reply) -> bool:
    if route.status:
        return reply.status == route.status
    sent_to_login = reply.location.startswith("login") and "ended" not in reply.location
    return reply.status < 400 and not sent_to_login and route.shows in reply.text + reply.location


def is_refusal(route: Route, reply: Reply) -> bool:
    if is_success(route, reply):
        return route.skips_silently
    if route.acme is not NO_BODY:  # RFC 8555 answers a wrong signature with 400
        return reply.status in {400, 401, 403, 404}
    return reply.status < 400 or reply.status in {401, 403, 404, route.refused_with}


async def violations(scene: Scene, route: Route, principal: Principal) -> list[str]:
    """Send a route's request as a principal, and return how the outcome differs from the matrix."""
    path = fill_placeholders(route.path, scene.values) or route.rule.partition(" ")[2]
    if route.query:
        path += "?" + urlencode(fill_placeholders(route.query, scene.values))
    kind = next((kind for kind in ("json", "form", "acme") if getattr(route, kind) is not NO_BODY), "")
    body = fill_placeholders(getattr(route, kind), scene.values) if kind else None

    await scene.world.base.collections.flush()  # or the request would store the deferred changes of the set-up
    before = scene.snapshot()
    reply = await scene.send(principal, "HEAD" if route.head else route.method, path, kind, body)
    after = scene.snapshot()
    changed = sorted(key for key in before.keys() | after.keys() if before.get(key) != after.get(key))

    failures = [*_outcome_violations(route, principal, reply, changed)]
    failures += _disclosures(route, principal, reply, request=path + json.dumps(body))
    return [f"{route.rule} as {principal.name}: {violation}" for violation in failures]


def _outcome_violations(route: Route, principal: Principal, reply: Reply, changed: list[str]) -> Iterator[str]:
    summary = f"{reply.status} {reply.location} {reply.text[:200] if reply.text.startswith('{') else ''}"
    if principal not in route.allowed:
        if not is_refusal(route, reply):
            yield f"not refused: {summary}"
        if changed:
            yield f"not allowed, but changed {changed}"
    elif not is_success(route, reply):
        yield f"not allowed: {summary}"
    elif route.is_write and not changed:
        yield "allowed, but changed nothing"
    elif route.method == "GET" and changed:
        yield f"a GET changed {changed}"
    elif principal in OTHER_TEAM and any("/shop/" in f"{key}/" for key in changed):
        yield f"changed records of another team: {changed}"


def _disclosures(route: Route, principal: Principal, reply: Reply, request: str) -> Iterator[str]:
    if "PRIVATE KEY-----" in reply.text and principal not in KEY_READERS:
        yield "got a private key"
    if principal in OUTSIDERS and not route.discloses:
        secrets = CONFIDENTIAL if principal is Principal.ACME_ACCOUNT else (*CONFIDENTIAL, ACME_DOMAIN)
        for text in secrets:
            if text in reply.text + reply.location and text not in request:
                yield f"learned {text}"


async def test_every_route_has_a_row_in_the_matrix(packages):
    async with open_scene(packages) as scene:
        rules = scene.acme_test_server.http.app.url_map.iter_rules()
        served = {f"{method} {rule.rule}" for rule in rules for method in rule.methods - {"HEAD", "OPTIONS"}}
    listed = {route.rule for route in ROUTES} | LOGIN_ROUTES
    assert not served - listed, f"add rows to routes.py for {sorted(served - listed)}"
    assert not listed - served, f"remove the rows of {sorted(listed - served)} from routes.py"


@pytest.mark.parametrize("given", dict.fromkeys(route.given for route in ROUTES))
async def test_reads_and_refusals_match_the_matrix(given, packages):
    """These requests change nothing, so all routes with the same precondition share a node."""
    failures = []
    async with open_scene(packages, given) as scene:
        for route in ROUTES:
            if route.given is given:
                for principal in ~route.allowed if route.is_write else EVERYBODY:
                    failures += await violations(scene, route, principal)
    assert not failures, "\n".join(failures)


def allowed_writes():
    """Each write needs a node of its own, so the default run takes one allowed principal for each route."""
    for route in ROUTES:
        if route.is_write:
            *_, representative = (route.allowed & ~OTHER_TEAM) or route.allowed
            for principal in route.allowed:
                marks = () if principal is representative else pytest.mark.long
                yield pytest.param(route, principal, id=f"{route.rule} as {principal.name}", marks=marks)


@pytest.mark.parametrize(("route", "principal"), list(allowed_writes()))
async def test_allowed_write_takes_effect(route, principal, packages):
    async with open_scene(packages, route.given) as scene:
        failures = await violations(scene, route, principal)
    assert not failures, "\n".join(failures)

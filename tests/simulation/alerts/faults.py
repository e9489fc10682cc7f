"""The faults, who must learn of each, and how a person follows its alert."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from datetime import timedelta
from functools import partial

import attrs
import trio

from acme_manager.common import errors
from tests.simulation.alerts.external_systems import DNS_ZONES
from tests.simulation.alerts.installation import (
    DNS_CREDENTIALS,
    DNS_ISSUER,
    HTTP_ISSUER,
    TEAMS,
    UNTIL_RENEWAL,
    Installation,
)
from tests.simulation.full_stack.cluster import ISSUER
from tests.unit.server.web.browser import Element, Form

Script = AsyncGenerator[None, Element]
"""Injects a fault, and yields. Then gets the alert on the administrator's Overview page, and follows the alert."""

_SHOP = ("shop",)
_SHOP_AND_BLOG = ("shop", "blog")
_RENEWAL = (UNTIL_RENEWAL,)
_DEPLOYMENT = (UNTIL_RENEWAL, timedelta(hours=2))
_CONFIG_CHECK_SECONDS = 32


@attrs.frozen
class Fault:
    """A cause, and the alert that it must raise.

    - `area`: faults in different areas are unrelated. Empty if the fault affects all areas.
    - `text`: a part of the administrator's alert.
    - `teams`: the teams that see an alert. `notified_teams` also get a notification.
    - `delays`: the periods that must pass before the fault has all its effects.
    """

    script: Callable[[Installation], Script]
    area: str
    text: str
    teams: tuple[str, ...] = ()
    delays: tuple[timedelta, ...] = ()
    notified_teams: tuple[str, ...] = attrs.Factory(lambda fault: fault.teams, takes_self=True)
    notifies_administrator: bool = True
    timeout_seconds: float = 0.0  # until an order gives up
    node_count: int = 1


async def _rotate_dns_key(site: Installation) -> Script:
    site.outside.name_server.secret = "bmV3"
    alert = yield
    page = await site.click(alert.one(class_="alert-action"), "Edit DNS credentials")
    form = Form.read(page.one("form", method="post"))
    (field,) = (name for name in form.values if name.endswith("TSIG_SECRET"))
    await site.submit(form.action, form.with_({field: "bmV3"}))  # also retries the failed renewals


async def _rotate_dns_key_before_expiry(site: Installation) -> Script:
    await site.request_certificate("shop", DNS_ISSUER, "old.example.com", days_left=3)
    await site.run_agents()
    rotation = _rotate_dns_key(site)
    await anext(rotation)
    alert = yield
    assert "bad" in alert["class"].split()
    await finish_script(rotation, alert)


async def _delete_dns_credentials(site: Installation) -> Script:
    await site.call("DELETE", f"dns/credentials/{DNS_CREDENTIALS}?force=true")
    yield
    await site.add_dns_credentials()
    await _retry_remaining_renewals(site, DNS_ISSUER)


async def _break_name_server(site: Installation, *, setting: str, value: object) -> Script:
    original = getattr(site.outside.name_server, setting)
    setattr(site.outside.name_server, setting, value)
    alert = yield
    setattr(site.outside.name_server, setting, original)
    await site.click(alert, "Retry")


async def _fail_orders(
    site: Installation, *, step: str, error: type[errors.IssuanceFailed], code: str, text: str
) -> Script:
    ca = site.outside.cas[HTTP_ISSUER]
    ca.failures[step] = partial(error, text, errors.AcmeProblemDocument(f"urn:ietf:params:acme:error:{code}", text))
    alert = yield
    ca.failures.clear()
    await site.click(alert, "Retry all")


async def _fail_ca(site: Installation, *, error: Callable[[], Exception]) -> Script:
    ca = site.outside.cas[HTTP_ISSUER]
    ca.failures = dict.fromkeys(("check", "order"), error)
    yield
    ca.failures.clear()
    await site.call("POST", f"issuers/{HTTP_ISSUER}/test")
    await _retry_remaining_renewals(site, HTTP_ISSUER)


async def _issue_expired_certificates(site: Installation) -> Script:
    ca = site.outside.cas[HTTP_ISSUER]
    read_clock = ca.now
    ca.now = lambda: read_clock() - timedelta(days=365)
    alert = yield
    ca.now = read_clock
    await site.click(alert, "Retry all")


async def _retry_remaining_renewals(site: Installation, issuer: str) -> None:
    """Take the action that the API offers for the renewals that wait for their next attempt."""
    for alert in await site.call("GET", "alerts"):
        if any(f"/{issuer}/" in certificate["id"] for certificate in alert["certificates"]):
            action = alert["actions"][0]
            await site.call(action["method"], action["path"], **action["body"] or {})


async def _break_web_hosts(site: Installation, *, ability: str) -> Script:
    hosts = [site.hosts["web1"], site.hosts["web2"]]
    for host in hosts:
        setattr(host, ability, False)
    await site.run_agents()
    yield
    for host in hosts:
        setattr(host, ability, True)


async def _decommission_host(site: Installation) -> Script:
    site.hosts["wiki1"].is_running = False
    yield
    await site.call("DELETE", "hosts/wiki/wiki1")


async def _fail_storage(site: Installation, *, status: int, message: str) -> Script:
    site.outside.storage_error = (status, message)
    await trio.sleep(70)
    yield
    site.outside.storage_error = None
    await site.cluster.wait_until_healthy()


async def _set_clock(site: Installation, *, error: timedelta) -> Script:
    site.outside.clock_error = error
    await trio.sleep(30)
    await site.log_in()
    yield
    site.outside.clock_error = timedelta()
    await trio.sleep(30)
    await site.log_in()


async def _crash_node(site: Installation) -> Script:
    node = site.cluster.nodes[-1]
    site.cluster.crash(node)
    await trio.sleep(30)
    yield
    site.cluster.start(node)
    await site.cluster.wait_until_healthy()


async def _mistype_configuration(site: Installation) -> Script:
    (site.node.folder / "config.yml").write_text("common: [")
    await trio.sleep(_CONFIG_CHECK_SECONDS)
    yield
    site.cluster.write_config(site.node)
    await trio.sleep(_CONFIG_CHECK_SECONDS)


async def _remove_issuer(site: Installation) -> Script:
    issuers = site.cluster.config_overrides["issuer"]
    settings = issuers.pop(HTTP_ISSUER)
    site.cluster.write_config(site.node)
    yield
    issuers[HTTP_ISSUER] = settings
    site.cluster.write_config(site.node)
    await trio.sleep(_CONFIG_CHECK_SECONDS)


async def _delete_deployed_certificate(site: Installation) -> Script:
    await site.call("DELETE", f"certificate/{ISSUER}/static.example.edu", "shop")
    await site.run_agents()
    alert = yield
    page = await site.click(alert.one(class_="alert-action"), "Restore…")
    await site.click(page, "Restore")


async def _request_mistyped_name(site: Installation) -> Script:
    ca = site.outside.cas[ISSUER]
    problem = errors.AcmeProblemDocument("urn:ietf:params:acme:error:dns", "NXDOMAIN")
    ca.failures["validate"] = partial(errors.DomainValidationFailed, str(problem), problem)
    await site.send("POST", "certificate", "wiki", issuer=ISSUER, domain="dosc.example.edu", key_type="ec256")
    ca.failures.clear()
    alert = yield
    await site.click(alert, "Dismiss")


async def _request_protected_name(site: Installation) -> Script:
    await site.call("PUT", "team/wiki", protected_names=["login.example.edu"])
    await site.call("POST", "approvals", "blog", issuer=ISSUER, domain="login.example.edu")
    alert = yield
    page = await site.click(alert.one(class_="alert-action"), "Review")
    await site.click(page, "Approve")
    await site.request_certificate("blog", ISSUER, "login.example.edu", days_left=90)


async def _let_token_expire(site: Installation) -> Script:
    token = await site.call("POST", "token", username="monitoring", scope=["read"], duration="5d")
    yield
    await site.call("DELETE", f"token/{token['id']}")


async def finish_script(script: Script, alert: Element) -> None:
    """Run the part of a script that follows the alert."""
    with suppress(StopAsyncIteration):
        await script.asend(alert)


def _build_order_fault(step: str, error: type[errors.IssuanceFailed], code: str, text: str) -> Fault:
    script = partial(_fail_orders, step=step, error=error, code=code, text=text)
    return Fault(script, "CA", text, _SHOP_AND_BLOG, _RENEWAL)


FAULTS = {
    "dns-key-rotated": Fault(_rotate_dns_key, "DNS", "rejects the TSIG key", _SHOP_AND_BLOG, _RENEWAL),
    "config-mistyped": Fault(_mistype_configuration, "configuration", "config.yml"),
    "host-disk-full": Fault(
        partial(_break_web_hosts, ability="can_write"), "hosts", "No space left", _SHOP, _DEPLOYMENT
    ),
    "clock-ahead": Fault(partial(_set_clock, error=timedelta(days=40)), "", "clock", TEAMS),
    "storage-sealed": Fault(
        partial(_fail_storage, status=503, message="Vault is sealed"), "", "sealed", TEAMS, notified_teams=()
    ),
    "ca-unreachable": Fault(
        partial(_fail_ca, error=partial(errors.AcmeDirectoryUnavailable, "no route to the CA")),
        "CA",
        "route to the CA",
        TEAMS,
        _RENEWAL,
        notified_teams=_SHOP_AND_BLOG,
    ),
    "ca-account-deactivated": Fault(
        partial(_fail_ca, error=partial(errors.AccountRefused, "the account is deactivated")),
        "CA",
        "is deactivated",
        TEAMS,
        _RENEWAL,
        notified_teams=_SHOP_AND_BLOG,
    ),
    "ca-clock-behind": Fault(_issue_expired_certificates, "CA", "example.net", _SHOP_AND_BLOG, _RENEWAL),
    "ca-policy-changed": _build_order_fault(
        "order", errors.IssuanceFailed, "rejectedIdentifier", "Forbidden by policy"
    ),
    "caa-record-added": _build_order_fault("validate", errors.DomainValidationFailed, "caa", "CAA forbids issuance"),
    "port-80-closed": _build_order_fault("validate", errors.DomainValidationFailed, "connection", "Timeout on port 80"),
    "dns-key-rotated-before-expiry": Fault(
        _rotate_dns_key_before_expiry, "", "rejects the TSIG key", _SHOP_AND_BLOG, _RENEWAL
    ),
    "dns-credentials-deleted": Fault(_delete_dns_credentials, "", DNS_CREDENTIALS, _SHOP_AND_BLOG, _RENEWAL),
    "dns-zone-moved": Fault(
        partial(_break_name_server, setting="zones", value=DNS_ZONES[1:]),
        "DNS",
        "not authoritative",
        _SHOP_AND_BLOG,
        _RENEWAL,
    ),
    "dns-server-down": Fault(
        partial(_break_name_server, setting="accepts_updates", value=False),
        "DNS",
        "does not respond",
        _SHOP_AND_BLOG,
        _RENEWAL,
        timeout_seconds=130,
    ),
    "dns-secondary-stale": Fault(
        partial(_break_name_server, setting="stale_zones", value=DNS_ZONES[:1]),
        "DNS",
        "example.com",
        _SHOP_AND_BLOG,
        _RENEWAL,
    ),
    "host-reload-broken": Fault(partial(_break_web_hosts, ability="can_reload"), "hosts", "web1", _SHOP, _DEPLOYMENT),
    "host-service-stopped": Fault(
        partial(_break_web_hosts, ability="is_service_running"), "hosts", "web1", _SHOP, _DEPLOYMENT
    ),
    "host-decommissioned": Fault(_decommission_host, "", "wiki1", ("wiki",), (UNTIL_RENEWAL, UNTIL_RENEWAL)),
    "storage-policy-removed": Fault(
        partial(_fail_storage, status=403, message="permission denied"), "", "denied", TEAMS, notified_teams=()
    ),
    "clock-behind": Fault(partial(_set_clock, error=timedelta(hours=-2)), "", "clock"),
    "node-crashed": Fault(_crash_node, "", "node3", node_count=3),
    "issuer-removed": Fault(_remove_issuer, "", HTTP_ISSUER, _SHOP_AND_BLOG, _RENEWAL),
    "deployed-certificate-deleted": Fault(_delete_deployed_certificate, "hosts", "static.example.edu", _SHOP),
    "name-mistyped": Fault(
        _request_mistyped_name, "users", "dosc.example.edu", ("wiki",), notified_teams=(), notifies_administrator=False
    ),
    "protected-name-requested": Fault(_request_protected_name, "users", "requests approval", ("wiki",)),
    "token-expiring": Fault(_let_token_expire, "users", "token", (), _RENEWAL),
}

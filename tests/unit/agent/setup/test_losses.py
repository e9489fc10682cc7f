"""Redirects and handshakes that differ after a change."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from acme_manager.agent.setup.transaction import comparison
from acme_manager.agent.setup.transaction.losses import VisitComparer
from acme_manager.agent.setup.web_servers.key_types import SiteCertificate
from acme_manager.agent.setup.web_servers.routing import Listener, NameOutcome, compare_listeners
from acme_manager.common.tls_probe.visits import Visit


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_redirect_back_to_plain_http_is_reported_without_a_rollback(scheme: str) -> None:
    outcome = NameOutcome(name="www.a.test", address=("*", 443), before=(), after=(), gains_site=True)
    after = Visit(status=301, location=f"{scheme}://a.test/")
    comparer = VisitComparer({outcome: Visit()}, {outcome: after}, Mock(), {})
    assert not comparer.find_loss(outcome)
    assert any(comparer.list_differences(outcome)) == (scheme == "http")


def test_loop_through_the_new_redirect_names_its_cause_and_omits_addresses_without_a_redirect() -> None:
    site = {"name": "a.test", "before": (), "after": ()}
    plain = NameOutcome(**site, address=("0.0.0.0", 80), has_tls=False, has_own_site=True, changes_redirect=True)
    secure = NameOutcome(**site, address=("0.0.0.0", 443), has_own_site=True, gains_site=True)
    other_site = NameOutcome(**site, address=("::", 443))
    page = Visit(status=200)
    after = {
        plain: Visit(status=301, location="https://a.test/"),
        secure: Visit(status=301, location="http://a.test/"),
        other_site: page,
    }
    comparer = VisitComparer(dict.fromkeys(after, page), after, Mock(), {})
    assert "back to http://a.test/" in comparer.find_loss(secure)
    assert "--no-redirect" in comparer.find_loss(plain)
    assert not comparer.find_loss(other_site)


@pytest.mark.parametrize("keeps_certificate", [False, True])
def test_refused_handshake_can_be_accepted_only_if_the_plan_removes_the_certificate(keeps_certificate: bool) -> None:
    files = (SiteCertificate(path=Path("www.pem"), names=frozenset({"www.a.test"})),)
    outcome = NameOutcome(
        name="www.a.test", address=("*", 443), before=files, after=files if keeps_certificate else (), has_own_site=True
    )
    before = Visit(leaves={"TLS 1.3": Mock()}, status=200)
    after = Visit(errors={"TLS 1.3": "unrecognized name"})
    comparer = VisitComparer({outcome: before}, {outcome: after}, Mock(), {})
    assert bool(comparer.find_loss(outcome)) == keeps_certificate
    assert bool(comparer.find_rejection(outcome)) != keeps_certificate


@pytest.mark.parametrize("is_undo", [False, True])
@pytest.mark.parametrize("keeps_redirect", [False, True])
async def test_dropped_redirect_to_https_is_a_loss_except_in_an_undo(
    monkeypatch: pytest.MonkeyPatch, is_undo: bool, keeps_redirect: bool
) -> None:
    names = frozenset({"www.a.test"})
    listeners = {("*", 443): Listener(names, site_names=names), ("*", 80): Listener(frozenset(), has_tls=False)}
    outcomes = compare_listeners(listeners, listeners, ["*.a.test"])
    plain_outcomes = [outcome for outcome in outcomes if outcome.name in names and not outcome.has_tls]
    redirect = Visit(status=308, location="https://www.a.test/")
    visits = [redirect, redirect if keeps_redirect else Visit(status=200)]
    new_file = Path("new.pem")
    monkeypatch.setattr(comparison, "visit_plain_site", AsyncMock(side_effect=visits))
    monkeypatch.setattr(comparison, "read_configured_leaves", lambda _outcomes: {new_file: Mock()})
    monkeypatch.setattr(comparison, "CertificateJudge", Mock())
    monkeypatch.setattr(comparison, "RETRY_DELAYS_SECONDS", ())
    sites = comparison.SiteComparison(plain_outcomes, (), Mock(), Mock(), new_files=[] if is_undo else [new_file])
    await sites.record_baseline()
    result = await sites.compare()
    assert bool(result.losses) == (not is_undo and not keeps_redirect)


PAGE = Visit(status=200)


def redirect_to(location: str) -> Visit:
    return Visit(status=302, location=location)


@pytest.mark.parametrize(
    ("change", "before", "retries", "is_loss"),
    [
        ("route", PAGE, [redirect_to("/maintenance")] * 2, True),
        ("route", PAGE, [redirect_to("https://a.test/")] * 2, True),
        ("route", redirect_to("/login"), [redirect_to("/login")], False),
        ("route", redirect_to("/session/1"), [redirect_to("/session/2"), redirect_to("/session/3")], False),
        ("route", Visit(status=502), [redirect_to("/login")], False),
        ("certificate", redirect_to("https://b.test/"), [redirect_to("https:///")] * 2, True),
        ("certificate", PAGE, [redirect_to("https://a.test/")], False),
        ("undo", redirect_to("https:///"), [redirect_to("https://b.test/")], False),
    ],
)
async def test_new_redirect_or_target_is_a_loss_unless_it_is_expected_or_varies(
    monkeypatch: pytest.MonkeyPatch, change: str, before: Visit, retries: list[Visit], is_loss: bool
) -> None:
    new_file = Path("new.pem")
    files = () if change == "route" else (SiteCertificate(path=Path("other.pem")),)
    outcomes = [
        NameOutcome(name="a.test", address=("*", 80), before=(), after=(), has_tls=False, has_own_site=True),
        NameOutcome(name="a.test", address=("*", 443), before=(), after=files),
    ]
    monkeypatch.setattr(comparison, "visit_plain_site", AsyncMock(side_effect=[before, *retries]))
    monkeypatch.setattr(comparison, "visit_tls_site", AsyncMock(return_value=Visit()))
    monkeypatch.setattr(comparison, "read_configured_leaves", lambda _outcomes: {new_file: Mock()})
    monkeypatch.setattr(comparison, "CertificateJudge", Mock())
    monkeypatch.setattr(comparison, "RETRY_DELAYS_SECONDS", [0])
    new_files = [new_file] if change == "certificate" else []
    sites = comparison.SiteComparison(outcomes, (), Mock(), Mock(), new_files=new_files)
    await sites.record_baseline()
    assert bool((await sites.compare()).losses) == is_loss


def test_default_certificate_is_no_surprise_for_a_site_that_is_planned_to_lose_its_certificate() -> None:
    outcome = NameOutcome(
        name="a.test", address=("*", 443), before=(), after=(), has_own_site=True, loses_certificate=True
    )
    before, after = (Visit(leaves={"ECDSA": Mock(fingerprint=name)}) for name in ("own", "default"))
    judge = Mock(judge=lambda leaf, _name: Mock(is_rejected=leaf.fingerprint == "default"))
    comparer = VisitComparer({outcome: before}, {outcome: after}, judge, {})
    assert comparer.find_rejection(outcome) == ""
    assert list(comparer.list_differences(outcome)) == []

"""An error begins with the CA's own sentence, and has advice only if the premise of that advice holds."""

from __future__ import annotations

import httpx
import pytest

from acme_manager.common.errors import AcmeManagerError, IssuanceFailed
from acme_manager.domain.orders.causes import classify_issuance_error
from acme_manager.server.acme_server.problems import StoredAcmeProblem, to_acme_problem
from tests.unit.server.issuance.fake_ca import FakeCa, problem
from tests.unit.server.issuance.harness import issue, make_request, open_test_issuer

NAME = "www.example.org"
CAA_RECHECK = f"rechecking caa: While processing CAA for {NAME}: CAA record for example.org prevents issuance"
DAYS_ADVICE = ". Request no lifetime ('days' in the CLI and the API, 'cert_days' in the agent's configuration)"
PROFILE_ADVICE = ". Use the profile 'shortlived' for public IP addresses"


async def fail_order(ca, request=None):
    async with open_test_issuer(ca) as issuer:
        with pytest.raises(AcmeManagerError) as caught:
            await issue(issuer, request)
    return caught.value


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("name", "code", "status", "detail", "addition"),
    [
        (NAME, "rejectedIdentifier", 400, "The name is forbidden by policy", ""),
        ("203.0.113.9", "rejectedIdentifier", 400, "The profile does not permit IP addresses", PROFILE_ADVICE),
        (NAME, "malformed", 400, "Too many names", ""),
        (NAME, "malformed", 400, "NotBefore and NotAfter are not supported", DAYS_ADVICE),
        (NAME, "rateLimited", 429, "Too many certificates", ""),
        (NAME, "rateLimited", 503, "Service busy", " (the CA asks to wait 300 s)"),
    ],
)
async def test_refused_order_quotes_the_ca(autojump_clock, name, code, status, detail, addition):
    ca = FakeCa.like("Let's Encrypt")
    response = problem(code, status, {"Retry-After": "300"}, detail=detail)
    ca.always = lambda request: response if request.url.path == "/newOrder" else None
    assert str(await fail_order(ca, make_request(name, days=7))) == f"issuer 'ca': new order: {detail}{addition}"


@pytest.mark.parametrize("code", ["dns", "connection", "unauthorized"])
async def test_failure_at_distant_locations_has_its_own_advice(autojump_clock, code):
    failure = problem(code, detail="During secondary validation: timeout").json()
    error = await fail_order(FakeCa(failures=[failure]))
    assert classify_issuance_error(error).runbook_key == "secondary validation"


async def test_acme_client_gets_the_whole_unpause_link(autojump_clock):
    ca = FakeCa.like("Let's Encrypt")
    ca.paused[NAME] = f"https://portal.ca.test/unpause?jwt={'a' * 900}"
    stored = StoredAcmeProblem.from_problem(to_acme_problem(await fail_order(ca)))
    assert stored.detail.endswith(ca.paused[NAME])
    assert stored.subproblems[0]["detail"].endswith(ca.paused[NAME])


def make_rechecking_ca(detail, *, asynchronous=False):
    """Return a CA that refuses to finalize until an authorization has been deactivated."""
    ca = FakeCa()
    response = problem("caa", 403, detail=detail)
    if asynchronous:
        response = httpx.Response(200, json={"status": "invalid", "error": response.json()})
    ca.always = lambda request: response if request.url.path.startswith("/finalize") and not ca.given_up else None
    return ca


@pytest.mark.parametrize("asynchronous", [False, True])
async def test_reused_authorization_that_caa_forbids_is_validated_again(autojump_clock, asynchronous):
    ca = make_rechecking_ca(CAA_RECHECK, asynchronous=asynchronous)
    async with open_test_issuer(ca) as issuer:
        assert (await issue(issuer)).chain
    assert (ca.given_up, len(ca.placed)) == (["1"], 2)


async def test_all_authorizations_are_validated_again_if_the_order_does_not_list_the_forbidden_names(autojump_clock):
    detail = f'Rechecking CAA for "{NAME}" and 1 more identifiers failed. Refer to sub-problems for more information'
    ca = make_rechecking_ca(f"Error finalizing order :: {detail}", asynchronous=True)
    async with open_test_issuer(ca) as issuer:
        assert (await issue(issuer, make_request("other.example.org"))).chain
    assert (ca.given_up, len(ca.placed)) == (["1"], 2)


@pytest.mark.parametrize(
    "detail",
    [
        "CAA record for example.org prevents issuance",
        f"rechecking caa: While processing CAA for {NAME}: DNS problem: SERVFAIL",
        CAA_RECHECK.replace(NAME, "other.example.org"),
    ],
)
async def test_other_caa_errors_keep_the_authorization(autojump_clock, detail):
    ca = make_rechecking_ca(detail)
    assert classify_issuance_error(await fail_order(ca)).name == "caa"
    assert ca.given_up == []


@pytest.mark.parametrize(
    ("settings", "detail", "ending"),
    [
        ({}, "Account is deactivated", "add a second issuer on the Issuers page .*, and move the certificates there"),
        (
            {"eab": True, "kid": "a", "hmac": "A" * 44},
            "Account is deactivated",
            "a new key ID on the Issuers page .*--eab-kid.*",
        ),
        ({}, "Your address is blocked", "Your address is blocked"),
    ],
)
async def test_advice_to_replace_the_account_fits_the_stored_issuer(autojump_clock, settings, detail, ending):
    ca = FakeCa()
    async with open_test_issuer(ca, is_stored=True, **settings) as issuer:
        await issuer.check_account()
        ca.always = lambda request: problem("unauthorized", 403, detail=detail) if request.method == "POST" else None
        with pytest.raises(IssuanceFailed, match=f"{ending}$"):
            await issuer.check_account()

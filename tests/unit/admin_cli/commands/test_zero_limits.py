"""A limit of 0 would be stored as "no limit", so every form and flag refuses it, and offers another way."""

from __future__ import annotations

import pytest

from acme_manager.common.portable.limits import is_zero_or_negative_duration
from tests.unit.admin_cli.cli import build_api, open_cli, work_in_empty_folder  # noqa: F401 a fixture
from tests.unit.server.web.browser import administrator


@pytest.mark.exhaustive
async def test_team_form_refuses_zero_and_an_empty_field_lifts_the_limit():
    async with open_cli() as cli:
        await cli.run("team create lab --max-certificates 5 --max-orders-per-week 6 --max-token-days 7")
        fields = ("most_certificates", "orders_a_week", "max_token_days")
        admin = await administrator(build_api(cli))
        form = (await admin.get("team?owner=lab")).form("team")

        async def read_limits() -> list[int]:
            team = await cli.json("team show lab")
            return [team["max_certificates"], team["max_orders_per_week"], team["max_token_days"]]

        for field, text in zip(fields, ("0", "00", "0"), strict=True):
            assert "leave the field empty" in (await admin.submit(form, **{field: text})).wrong()[field]
        assert await read_limits() == [5, 6, 7]
        await admin.submit(form, **dict.fromkeys(fields, ""))
        assert await read_limits() == [0, 0, 0]


@pytest.mark.exhaustive
async def test_token_and_issuer_forms_refuse_zero():
    async with open_cli() as cli:
        token = await cli.json("token create shop/ci --scope read --rate-limit-max-requests 2")
        await cli.run("issuer create lab --ca https://ca.test/lab --max-days 90")
        admin = await administrator(build_api(cli))
        for address, action, field, text in (
            (f"token-replace?id={token['id']}", "token-replace", "rate_limit_max_requests", "0"),
            (f"token-replace?id={token['id']}", "token-replace", "rate_limit_window", "0s"),
            ("token-create", "token-create", "rate_limit_max_requests", "0"),
            ("issuer-edit?edited=lab", "issuer-edit", "max_days", "0"),
        ):
            page = await admin.submit((await admin.get(address)).form(action), **{field: text})
            assert "leave the field empty" in page.wrong()[field]


@pytest.mark.exhaustive
async def test_flags_refuse_zero_and_name_the_way_to_remove_the_limit():
    async with open_cli() as cli:
        await cli.run("team create lab")
        await cli.run("token create lab/ci --scope read")
        for command, option in (
            ("team update lab", "--max-certificates 0"),
            ("team update lab", "--max-orders-per-week 0"),
            ("token update lab/ci", "--rate-limit-max-requests 0"),
            ("token update lab/ci", "--rate-limit-window 0s"),
        ):
            error = await cli.text(f"{command} {option}", expect=2)
            setting = error.partition("--clear ")[2].split()[0].rstrip(".")
            await cli.run(f"{command} --clear {setting}")


@pytest.mark.parametrize("window", ["0", "0s", "0h0m", "0.0h", "+0ms", "-1h"])
def test_empty_windows(window):
    assert is_zero_or_negative_duration(window)


@pytest.mark.parametrize("window", ["", "10m", "0h30m", "0.5h"])
def test_other_windows(window):
    assert not is_zero_or_negative_duration(window)

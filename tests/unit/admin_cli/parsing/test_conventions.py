"""What users expect from other command-line tools: aliases, `-o json`, durations, completion and `whoami`."""

from __future__ import annotations

import json
import re
import threading
from unittest import mock

import attrs
import click
import pytest
import trio
from msgspec.structs import replace

from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.local import login
from acme_manager.admin_cli.messages.errors import NoAccess
from acme_manager.admin_cli.parsing import completion
from acme_manager.admin_cli.parsing.durations import DAYS, Duration, convert_day_range, parse_duration
from acme_manager.domain.access.token import Scope
from acme_manager.domain.health.condition import ConditionCode
from acme_manager.domain.health.health import HealthLevel
from acme_manager.domain.times import parse_prometheus_duration
from tests.support.admin_cli import run_cli
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.unit.admin_cli.cli import SHOP, list_commands, open_cli, work_in_empty_folder  # noqa: F401
from tests.unit.server.access import harness
from tests.unit.server.access.harness import DOMAIN, HOST


@pytest.fixture(autouse=True)
def wait_for_completions(monkeypatch):
    monkeypatch.setattr(completion, "_TIMEOUT_SECONDS", WAIT_TIMEOUT_SECONDS)


async def complete(line, **environ):
    environ["_ACME_MANAGER_COMPLETE"] = "bash_complete"
    environ["COMP_WORDS"] = f"acme-manager {line}"
    environ["COMP_CWORD"] = str(len(line.split(" ")))
    result = await run_cli(environ=environ)
    assert (result.exit_code, result.stderr) == (0, "")
    return [item.removeprefix("plain,") for item in result.stdout.split()]


@pytest.mark.exhaustive
async def test_aliases_output_format_and_identity():
    async with open_cli() as cli:
        for line in ("certs ls -o json", "-ojson certificates list --timeout 5m", "cert ls --output=json"):
            assert DOMAIN in [certificate["domain"] for certificate in (await cli.run(line)).json()]
        assert "Would delete" in await cli.text(f"cert rm {DOMAIN} --dry-run")
        assert "No such command" in await cli.text("token rm x", expect=2)
        assert "the owner 'shop'" in await cli.text("whoami", SHOP)
        assert (await cli.json("whoami"))["role"] == "administrator"
        await cli.run("cert create named.shop.example --name short --issuer test", SHOP)
        assert re.search("short .* named.shop.example", await cli.text("cert ls --expires-within 10y"))


@pytest.mark.exhaustive
def test_output_format_means_the_same_in_every_command():
    for title, command in list_commands():
        required = []
        for parameter in filter(lambda parameter: parameter.required, command.params):
            value = getattr(parameter.type, "choices", ["1d"])[0]
            required += [value] if isinstance(parameter, click.Argument) else [parameter.opts[0], value]
        plain = command.make_context(title, list(required), obj=Session())
        for output_format in ("json", "table"):
            context = command.make_context(title, [*required, "-o", output_format], obj=Session())
            assert context.obj.json == (output_format == "json"), title
            assert context.params.get("output") == plain.params.get("output"), title
        for output_format in ("yaml", "JSON", "csv"):
            with pytest.raises(click.UsageError):
                command.make_context(title, [*required, "-o", output_format], obj=Session())


@pytest.mark.exhaustive
async def test_secret_goes_to_a_file_named_json_only_by_its_path(tmp_path):
    async with open_cli() as cli:
        create = "token create --owner shop --scope read -o"
        assert (await cli.run(f"{create} json")).json()["token"]
        assert (await cli.run("export -o json")).json()
        assert not (tmp_path / "json").exists()
        await cli.run(f"{create} ./json")
        assert (tmp_path / "json").read_text()


@pytest.mark.exhaustive
async def test_single_labels_change_without_touching_the_others():
    async with open_cli() as cli:
        update = f"certificate update {DOMAIN}"
        await cli.run(f"{update} --label a=1,b=2,c=3", SHOP)
        assert (await cli.json(f"{update} --add-label b=9,d=4 --remove-label a", SHOP))["labels"] == "b=9,c=3,d=4"
        for options in ("x", "x=1,x=2", "x=1 --remove-label x", "x=1 --label y=2", "x=1 --remove-label c=3"):
            await cli.run(f"{update} --add-label {options}", SHOP, expect=2)
        assert "removes: b, d" in await cli.text(f"{update} --label c=5", SHOP)
        assert "has no label 'z'" in await cli.text(f"{update} --remove-label c,z", SHOP)
        assert not (await cli.json(f"certificate show {DOMAIN}"))["labels"]


@pytest.mark.parametrize("text", ["90s", "15m", "1d12h", "2w", "1y2w3d4h5m6s"])
def test_duration_means_the_same_as_in_the_api(text):
    assert parse_duration(text) == parse_prometheus_duration(text)


def test_days_are_never_rounded_and_numbers_keep_their_unit():
    assert [DAYS(text) for text in ("14", "14d", "2w", "336h")] == [14] * 4
    assert [convert_day_range(text) for text in ("2w-30d", "20-30", "")] == ["14-30", "20-30", ""]
    for text in ("", "3m", "36h", "0", "-1", "1.5d", "1h1d"):
        with pytest.raises(click.BadParameter):
            DAYS(text)
    with pytest.raises(click.BadParameter):
        Duration()("30")


@pytest.mark.exhaustive
async def test_window_in_days_is_stored_as_every_release_reads_it():
    async with open_cli() as cli:
        await cli.run("token create --owner shop --name ci --scope read --rate-limit-window 1d")
        assert (await cli.json("token show ci"))["rate_limit_window"] == "24h"
        await cli.run("token update ci --rate-limit-window 1w")
        assert (await cli.json("token show ci"))["rate_limit_window"] == "168h"


@pytest.mark.exhaustive
async def test_redeploy_explains_that_an_ordinary_host_is_no_destination():
    async with open_cli() as cli:
        reports = cli.scene.services.hosts.reports
        (host,) = reports.reports_of_host("shop", HOST)
        reports.publish_report(replace(host, report=attrs.evolve(host.report, redelivers=False)))
        assert "is not a destination" in await cli.text(f"host redeploy {HOST}", expect=1)


async def test_time_out_of_range_is_a_usage_error():
    assert (await run_cli("audit", "list", "--since", "9999y")).exit_code == 2


@pytest.mark.exhaustive
async def test_completion_offers_the_names_that_the_caller_can_see():
    async with open_cli() as cli:
        await harness.given_receiver(cli.scene)
        await harness.given_endpoint(cli.scene)
        await harness.given_paused_operation(cli.scene)
        await harness.given_approval_request(cli.scene)
        await harness.given_discovered_certificate(cli.scene)
        admin = {"ACME_MANAGER_URL": cli.url, "ACME_MANAGER_API_KEY": "admin"}
        for line, name in {
            f"cert show {DOMAIN[:5]}": DOMAIN,
            "certificate renew shop/te": f"shop/test/{DOMAIN}",
            f"host show {HOST[:2]}": HOST,
            "operation move --new-issuer t": "test",
            "certificate list --owner sh": "shop",
            "team show ": "shop",
            "receivers get ": "pager",
            "endpoint check ": f"{DOMAIN}:8443",
        }.items():
            assert name in await complete(line, **admin), line
        for group in ("token", "operation", "approval", "discovery", "alert"):
            ids = {item.get("token_name") or item["id"] for item in await cli.json(f"{group} list")}
            assert {id for id in ids if not id.startswith("-")} <= set(await complete(f"{group} show ", **admin)), group
        owner = {"ACME_MANAGER_URL": cli.url, "ACME_MANAGER_TOKEN": cli.scene.bearers[SHOP]}
        assert await complete("cert ls --owner ", **owner) == ["shop"]
        assert await complete("team show ", **owner) == []


async def test_completion_without_a_server():
    assert await complete("certificate show ") == []
    assert await complete("apply -f a") == ["file,a"]
    assert await complete("certificate list --status ") == sorted(ConditionCode)
    assert await complete("certificate list --health ") == sorted(HealthLevel)
    assert await complete("token create --scope ") == sorted(Scope)


async def test_completion_offers_nothing_that_a_shell_would_interpret(monkeypatch):
    names = ["web-1", "a;b", "$(a)", "a b", "a\nfile,", "--yes", "*.example.com", "a\x1b[2J"]
    monkeypatch.setitem(completion._SOURCE_BY_PLACEHOLDER, "HOST", lambda *_: names)
    assert await complete("host show ", ACME_MANAGER_URL="https://acme.test") == ["web-1"]


async def test_completion_gives_up_on_a_slow_server(monkeypatch):
    released = threading.Event()

    def respond_late(*_):
        released.wait(WAIT_TIMEOUT_SECONDS)
        return ["late"]

    monkeypatch.setattr(completion, "_TIMEOUT_SECONDS", 0)
    monkeypatch.setitem(completion._SOURCE_BY_PLACEHOLDER, "HOST", respond_late)
    assert await complete("host show ", ACME_MANAGER_URL="https://acme.test") == []
    released.set()


async def test_variable_selects_the_context(tmp_path):
    contexts = {name: {"urls": [f"https://{name}.test"]} for name in ("production", "staging")}
    (tmp_path / "contexts.json").write_text(json.dumps({"current": "production", "contexts": contexts}))
    environ = {"ACME_MANAGER_CONFIG_DIR": str(tmp_path), "ACME_MANAGER_CONTEXT": "staging"}
    assert "staging.test" in (await run_cli("context", "show", environ=environ)).stdout
    assert "production.test" in (await run_cli("context", "show", "--context=production", environ=environ)).stdout
    assert "'staging'" in (await run_cli("logout", environ=environ)).stdout
    assert "still uses 'staging'" in (await run_cli("context", "use", "production", environ=environ)).stderr
    for conflict in ({"ACME_MANAGER_CONTEXT": "typo"}, {"ACME_MANAGER_URL": "https://other.test"}):
        assert (await run_cli("context", "show", environ=environ | conflict)).exit_code == 2


@pytest.mark.parametrize(
    ("typed", "listening", "expected"),
    [
        ("acme.test", ["https://acme.test:8989"], "https://acme.test:8989"),
        ("acme.test", ["https://acme.test", "https://acme.test:8989"], "https://acme.test"),
        ("nginx.test", ["https://nginx.test", "https://nginx.test:8989"], "https://nginx.test:8989"),
        ("https://acme.test", ["https://acme.test:8989"], "https://acme.test"),
    ],
)
async def test_login_tries_the_default_port_only_for_a_bare_host(monkeypatch, typed, listening, expected):
    connect = mock.Mock(side_effect=NoAccess("refused"))
    monkeypatch.setattr(login, "_accepts_connection", listening.__contains__)
    monkeypatch.setattr(login, "_is_other_website", lambda url: "nginx" in url)
    monkeypatch.setattr(login, "Connection", connect)
    await run_cli("login", typed)
    assert connect.call_args.args[0] == expected


@pytest.mark.exhaustive
async def test_login_reads_no_secret_for_another_website(monkeypatch):
    async with open_cli() as cli:
        assert not await trio.to_thread.run_sync(login._is_other_website, cli.url)
        monkeypatch.setattr(login, "parse_server_urls", lambda *_: (f"{cli.url}/blog",))
        monkeypatch.setattr(login, "_accepts_connection", lambda url: url.endswith("/blog"))
        assert "port 8989 accepts no" in (await run_cli("login", "localhost")).stderr

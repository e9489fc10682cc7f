from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import attrs
import pytest
import trio
import trio.testing

from acme_manager.common.config.model import CommonConfig, Config, IssuerConfig, VaultConfig
from acme_manager.common.errors import (
    ConfigInvalid,
    InvalidRequest,
    IssuanceFailed,
    StorageUnavailable,
    ValidationError,
)
from acme_manager.common.ports.challenges import ChallengeSolver
from acme_manager.common.ports.issuance import Issuer
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.server.services.issuers.issuers import IssuerPool, IssuerRegistry
from acme_manager.server.services.issuers.solvers import BuiltinHttpSolver
from tests.fakes.ca import MemoryCa
from tests.fakes.single_node import SingleNode

VAULT = VaultConfig(url="https://v", role_id="r", secret_id="s", secret_engine="kv", certificate_prefix="c")


def config(*names: str, **settings: Any) -> Config:
    """Issuers of these names; `contact` is a setting of all of them."""
    contact, environ = settings.pop("contact", ""), settings.pop("environ", {})
    issuers = {name: IssuerConfig(name=name, ca_dir_url=f"https://{name}/dir", contact=contact) for name in names}
    return Config(common=CommonConfig(**settings), issuers=issuers, vault=VAULT, environ=environ)


@attrs.define
class Stage:
    """An issuer reloader, with a record of the issuers that it opened and closed."""

    issuers: IssuerRegistry
    keeper: IssuerPool
    open: list[str]
    replaced: list[str]
    closed: list[str]

    async def change(self, old: Config, new: Config) -> None:
        async with self.keeper.prepare_reconfiguration(old, new) as step:
            step()


def _no_dns(_name: str, _owner: str) -> ChallengeSolver:
    raise AssertionError("no certificate of these tests is proven by DNS")


@asynccontextmanager
async def stage() -> AsyncIterator[Stage]:
    alive: list[str] = []

    @asynccontextmanager
    async def opener(issuer_config: IssuerConfig, _whole: Config) -> AsyncIterator[Issuer]:
        await trio.lowlevel.checkpoint()
        if issuer_config.contact == "wrong":
            raise ConfigInvalid("config", [ValidationError(f"issuer.{issuer_config.name}", "wrong")])
        alive.append(issuer_config.name)
        yield MemoryCa(partial(before, issuer_config.contact))
        alive.remove(issuer_config.name)

    async def before(contact: str, _step: str) -> None:
        await trio.lowlevel.checkpoint()
        if contact == "unreadable":
            raise IssuanceFailed("the account can't be read")
        if contact == "away":
            raise StorageUnavailable("Vault is sealed; unseal it")
        if contact == "silent":
            await trio.sleep_forever()

    issuers = IssuerRegistry(
        {}, http_solver=lambda _name, _store: BuiltinHttpSolver(SingleNode(), bool), dns_solver=_no_dns
    )
    replaced: list[str] = []
    closed: list[str] = []
    async with run_in_background() as nursery:
        keeper = IssuerPool(nursery, issuers, opener, on_replaced=replaced.append, on_closed=closed.append)
        yield Stage(issuers, keeper, alive, replaced, closed)


async def test_adding_or_removing_an_issuer_leaves_others_unchanged(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with stage() as here:
        first, second, third = config("a", "b"), config("a", "c"), config("a", cert_timeout=500.0)
        await here.keeper.start(first)
        a, b = here.issuers.get("a"), here.issuers.get("b")
        await here.change(first, second)
        assert here.issuers.names() == ["a", "c"]
        assert here.issuers.get("a") is a
        assert not here.issuers.is_current("b", b)
        with pytest.raises(InvalidRequest, match="issuer"):
            here.issuers.get("b")
        await here.change(second, third)
        assert (here.issuers.names(), sorted(here.replaced)) == (["a"], ["b", "c", "c"])


async def test_removed_issuer_finishes_its_orders_before_closing(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with stage() as here:
        before = config("a", "b", cert_timeout=300.0)
        await here.keeper.start(before)
        await here.change(before, config("a", cert_timeout=10.0))
        await trio.sleep(300)
        assert (sorted(here.open), here.closed) == (["a", "b"], [])
        await trio.sleep(2)
        assert (here.open, here.closed) == (["a"], ["b"])


async def test_changed_issuer_is_reopened_beside_the_old_instance(autojump_clock: trio.testing.MockClock) -> None:
    async with stage() as here:
        before, after = config("a"), config("a", contact="new@example.com")
        await here.keeper.start(before)
        old = here.issuers.get("a")
        await here.change(before, after)
        assert not here.issuers.is_current("a", old)
        assert here.open == ["a", "a"]
        await trio.sleep(242)
        assert (here.open, here.closed) == (["a"], [])  # the close callback gets only removed names


@pytest.mark.parametrize("storage", ["away", "silent"])
async def test_temporarily_unreadable_account_does_not_block_a_change(
    storage: str, autojump_clock: trio.testing.MockClock
) -> None:
    async with stage() as here:
        await here.keeper.start(config("a", contact="unreadable"))  # errors at startup are reported by the health check
        with trio.fail_after(10):  # however many there are
            await here.change(config("a", contact="unreadable"), config(*"abcdef", contact=storage))
        assert sorted(here.open) == [*"aabcdef"]


@pytest.mark.parametrize(
    ("settings", "reopened"),
    [
        ({"environ": {"HTTPS_PROXY": "http://proxy"}}, True),
        ({"environ": {"no_proxy": "*"}}, True),
        ({"environ": {"LEGO_CA_CERTIFICATES": "/roots.pem"}}, True),
        ({"environ": {"RFC2136_TSIG_SECRET": "other"}}, False),
        ({"http_client_debug": True}, True),
        ({"http_client_retry_max": 7}, True),
        ({"api_key_hash": "other", "cert_timeout": 7.0}, False),
    ],
)
async def test_issuer_is_reopened_only_for_relevant_settings(settings: dict[str, Any], *, reopened: bool) -> None:
    async with stage() as here:
        await here.keeper.start(config("a"))
        old = here.issuers.get("a")
        await here.change(config("a"), config("a", **settings))
        assert here.issuers.is_current("a", old) is not reopened


async def test_issuer_that_fails_to_open_leaves_the_configuration_unchanged(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with stage() as here:
        await here.keeper.start(config("a", "b"))
        a = here.issuers.get("a")
        with pytest.raises(ConfigInvalid, match="wrong"):
            await here.change(config("a", "b"), config("a", "c", "d", contact="wrong"))
        with pytest.raises(ConfigInvalid, match=r"issuer\.c: the account can't be read"):
            await here.change(config("a", "b"), config("c", contact="unreadable"))
        async with here.keeper.prepare_reconfiguration(config("a", "b"), config("c", "d")):
            assert sorted(here.open) == ["a", "b", "c", "d"]
        await trio.testing.wait_all_tasks_blocked()
        assert sorted(here.open) == ["a", "b"]
        assert here.issuers.names() == ["a", "b"]
        assert here.issuers.is_current("a", a)
        assert here.replaced == []

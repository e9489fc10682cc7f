"""Sealed sessions: which cookies open, what the key is, and what becomes of it when storage is away or it is gone."""

from __future__ import annotations

import json
from datetime import timedelta

import attrs
import pytest
import trio
from cryptography.fernet import Fernet
from trio.testing import MockClock

from acme_manager.config.model import ApiKey, CommonConfig
from acme_manager.config.ui import OidcConfig, UiConfig
from acme_manager.domain.session import LoginMethod, LoginPermissions, session_to_json
from acme_manager.domain.times import format_go_time
from acme_manager.domain.token import Scope, encode_bearer_token, hash_secret
from acme_manager.errors import LoginDenied, NotAuthenticated, RateLimited, StorageDenied, StorageUnavailable
from acme_manager.services.access.owners import OwnerDirectory
from acme_manager.services.access.sessions import WebSessions
from acme_manager.services.access.tokens import Tokens
from acme_manager.services.settings import Settings
from acme_manager.services.state.state import ClusterState
from acme_manager.storage.keys import SESSION_KEY
from acme_manager.util.concurrency import run_in_background
from tests.fakes.single_node import SingleNode
from tests.fakes.storage import MemoryStorage
from tests.unit.services.world import ALICE, NOW, MovableClock, base_of, settings_with

KEY = SESSION_KEY.build_path("certificates")
GROUND_OF_LAST_RELEASE = "e3d24ee5ae7ee2d16d8ae1331bbe534e"  # of logins by the provider in the test that uses it


class Slow(MemoryStorage):
    """One that answers after a minute, while `slow`."""

    slow = True

    async def get(self, key: str, version: int | None = None) -> object:  # type: ignore[override]
        await trio.sleep(60 if self.slow else 0)
        return await super().get(key, version)


@attrs.frozen
class Node:
    storage: MemoryStorage
    cluster: SingleNode
    state: ClusterState
    settings: Settings
    clock: MovableClock
    sessions: WebSessions


def node(storage: MemoryStorage | None = None, cluster: SingleNode | None = None) -> Node:
    storage, cluster, clock = storage or MemoryStorage(MovableClock()), cluster or SingleNode(), MovableClock()
    settings, state = settings_with(CommonConfig(api_key_hash=hash_secret("admin"))), ClusterState(cluster)
    base = base_of(storage, cluster, clock, settings, state)
    sessions = WebSessions(base, Tokens(base, OwnerDirectory(state, settings)))
    return Node(storage, cluster, state, settings, clock, sessions)


def configure(one: Node, **ui: object) -> None:
    one.settings.apply_config(attrs.evolve(one.settings.config, ui=UiConfig(**ui)))  # type: ignore[arg-type]


async def test_what_one_node_seals_another_opens_though_both_make_the_key_at_once() -> None:
    storage = MemoryStorage(MovableClock())
    nodes, cookies = [node(storage) for _ in range(4)], list[str]()

    async def seal(one: Node) -> None:
        cookies.append(await one.sessions.encrypt_session(one.sessions.log_in_with_api_key("admin")))

    async with trio.open_nursery() as nursery:
        for one in nodes:
            nursery.start_soon(seal, one)
    assert len(storage._histories[KEY]) == 1
    for one in nodes:
        for cookie in cookies:
            assert (await one.sessions.load_session(cookie) or pytest.fail("not opened")).admin


async def test_each_log_in_is_a_session_of_its_own() -> None:
    one = node()
    first, second = (one.sessions.log_in_with_api_key("admin") for _ in range(2))
    assert first.id != second.id
    assert await one.sessions.compute_csrf_token(first.id) != await one.sessions.compute_csrf_token(second.id)
    assert await one.sessions.encrypt_session(first) != await one.sessions.encrypt_session(first)


async def test_only_a_cookie_as_it_was_sealed_opens() -> None:
    one, other = node(), node()
    session = one.sessions.log_in_with_api_key("admin")
    cookie = await one.sessions.encrypt_session(session)
    assert await one.sessions.load_session(cookie) == session
    last = "A" if cookie[-5] != "A" else "B"
    for wrong in (
        "", "x", cookie[:-1], cookie[1:], cookie[:-5] + last + cookie[-4:], "A" * 10**6,
        "\udcff", "ä\0", cookie * 20,
        await other.sessions.encrypt_session(session),
        Fernet(Fernet.generate_key()).encrypt(b"{}").decode(),
        await one.sessions.encrypt_cookie({}),
        await one.sessions.encrypt_cookie({"id": "x", "proof": "faith", "ground": "x", "name": "x", "ends": 1}),
        await one.sessions.encrypt_cookie({"state": "x", "nonce": "x", "verifier": "x", "next": "", "until": 9**15}),
    ):  # fmt: skip
        assert await one.sessions.load_session(wrong) is None, wrong[:60]


async def test_only_sessions_that_no_cookie_would_hold_are_compressed() -> None:
    one = node()
    short, long = ({"groups": ["certificates of a team"] * count} for count in (117, 120))
    plain, packed = await one.sessions.encrypt_cookie(short), await one.sessions.encrypt_cookie(long)
    opener = Fernet(str(((await one.storage.get(KEY)).value or {})["key"]))
    assert json.loads(opener.decrypt(plain)) == short, "which is what nodes of earlier releases do"
    assert len(packed) < len(plain) / 2
    assert len(plain) > 4000, "close to the longest that browsers keep"
    assert await one.sessions.decrypt_cookie(packed) == long


async def test_a_key_that_was_destroyed_ends_all_sessions_within_ten_minutes(autojump_clock: MockClock) -> None:
    one = node()
    async with run_in_background(one.sessions.run_key_refresh_loop):
        cookie = await one.sessions.encrypt_session(one.sessions.log_in_with_api_key("admin"))
        await one.storage.purge(KEY)
        await trio.sleep(599)
        assert await one.sessions.load_session(cookie) is not None
        await trio.sleep(2)
        assert await one.sessions.load_session(cookie) is None
        again = await one.sessions.encrypt_session(one.sessions.log_in_with_api_key("admin"))
    assert await node(one.storage).sessions.load_session(again) is not None


async def test_who_never_was_here_gets_in_while_storage_is_away(autojump_clock: MockClock) -> None:
    one = node()
    one.storage.down = StorageUnavailable("sealed")
    async with run_in_background(one.sessions.run_key_refresh_loop):
        await trio.sleep(60)
        one.storage.down = None
        await trio.sleep(6)
        one.storage.down = StorageUnavailable("sealed")
        await trio.sleep(700)
        assert (
            await one.sessions.load_session(
                await one.sessions.encrypt_session(one.sessions.log_in_with_api_key("admin"))
            )
            is not None
        )


async def test_what_is_no_key_is_replaced() -> None:
    one = node()
    await one.storage.put(KEY, {"key": "no key"}, expected=0)
    assert (
        await one.sessions.load_session(await one.sessions.encrypt_session(one.sessions.log_in_with_api_key("admin")))
        is not None
    )
    assert len(one.storage._histories[KEY]) == 2


@pytest.mark.parametrize("error", [StorageUnavailable("sealed"), StorageDenied("no policy")])
async def test_a_node_without_a_key_lets_nobody_in_until_storage_is_back(error: Exception) -> None:
    one = node()
    one.storage.down = error
    with pytest.raises(type(error)):
        await one.sessions.encrypt_session(one.sessions.log_in_with_api_key("admin"))
    one.storage.down = None
    assert (
        await one.sessions.load_session(await one.sessions.encrypt_session(one.sessions.log_in_with_api_key("admin")))
        is not None
    )


async def test_storage_that_does_not_answer_is_not_waited_for_long(autojump_clock: MockClock) -> None:
    storage = Slow(MovableClock())
    one, began = node(storage), trio.current_time()
    with pytest.raises(StorageUnavailable, match="5 s"):
        await one.sessions.compute_csrf_token("x")
    assert trio.current_time() - began == 5
    storage.slow = False
    known = await one.sessions.compute_csrf_token("x")
    storage.slow = True
    async with run_in_background(one.sessions.run_key_refresh_loop):
        await trio.sleep(700)
        assert await one.sessions.compute_csrf_token("x") == known  # it goes on with the key that it has


async def test_who_logs_in_without_end_has_to_wait_and_others_do_not(autojump_clock: MockClock) -> None:
    one = node()
    keys = (ApiKey(hash=hash_secret("second"), purpose="second"),)
    common = CommonConfig(api_key_hash=hash_secret("admin"), api_keys=keys)
    one.settings.apply_config(attrs.evolve(one.settings.config, common=common))
    for _ in range(500):
        one.sessions.log_in_with_api_key("admin")
    with pytest.raises(RateLimited, match="too often"):
        one.sessions.log_in_with_api_key("admin")
    assert one.sessions.log_in_with_api_key("second").admin
    await trio.sleep(30)
    assert one.sessions.log_in_with_api_key("admin").admin


async def test_people_of_a_provider_are_let_in_as_long_as_it_is_configured_as_it_was() -> None:
    one = node()
    with pytest.raises(NotAuthenticated):
        one.sessions.log_in_with_oidc("alice", LoginPermissions(owner="web", scope=(Scope.READ,)))
    oidc = OidcConfig(issuer_url="https://login.example", client_id="x", client_secret="one")
    configure(one, oidc=oidc)
    session = one.sessions.log_in_with_oidc("alice", LoginPermissions(owner="web", scope=(Scope.READ,)))
    cookie = await one.sessions.encrypt_session(session)
    assert await one.sessions.load_session(cookie) == session
    assert session.proof is LoginMethod.OIDC
    configure(one, oidc=attrs.evolve(oidc, client_secret="another"))
    assert await one.sessions.load_session(cookie) == session  # a new secret takes nobody's rights
    configure(one, oidc=attrs.evolve(oidc, admin_groups=("root",)))
    assert await one.sessions.load_session(cookie) is None
    configure(one)
    assert await one.sessions.load_session(cookie) is None


async def test_a_user_who_is_locked_out_is_out_at_once_and_nobody_else() -> None:
    one = node()
    oidc = OidcConfig(issuer_url="https://login.example", client_id="x")
    configure(one, oidc=oidc)
    anna, ben = [one.sessions.log_in_with_oidc(name, LoginPermissions(admin=True)) for name in ("anna", "ben")]
    cookies = [await one.sessions.encrypt_session(session) for session in (anna, ben)]
    configure(one, oidc=attrs.evolve(oidc, locked_users=("Anna",)))
    assert [await one.sessions.load_session(cookie) for cookie in cookies] == [None, ben]
    with pytest.raises(LoginDenied, match="locked_users"):
        one.sessions.log_in_with_oidc("anna", LoginPermissions(admin=True))


async def test_nodes_of_the_last_release_keep_logins_and_take_no_auditor_for_an_administrator() -> None:
    one = node()
    keys = (ApiKey(hash=hash_secret("looks"), purpose="Auditor", read_only=True),)
    one.settings.apply_config(attrs.evolve(one.settings.config, common=CommonConfig(api_keys=keys)))
    auditor = one.sessions.log_in_with_api_key("looks")
    assert auditor.auditor
    assert session_to_json(auditor).keys() & {"admin", "owner", "scope"} == set(), "that is what they read"
    configure(one, oidc=OidcConfig(issuer_url="https://login.example", client_id="x", admin_groups=("root",)))
    session = one.sessions.log_in_with_oidc("alice", LoginPermissions(admin=True))
    assert session.ground == GROUND_OF_LAST_RELEASE


async def test_a_node_that_has_not_read_the_tokens_yet_takes_none_for_revoked() -> None:
    one = node()
    one.state.loaded.set()
    one.state.tokens.put(ALICE.id, ALICE)
    cookie = await one.sessions.encrypt_session(one.sessions.log_in_with_token(encode_bearer_token(ALICE.id, "s")))
    with pytest.raises(StorageUnavailable):
        await node(one.storage).sessions.load_session(cookie)


async def test_a_session_lasts_as_configured_and_never_longer_than_its_token() -> None:
    one = node()
    configure(one, session_duration=600.0)
    assert one.sessions.log_in_with_api_key("admin").ends == NOW + timedelta(seconds=600)
    one.state.loaded.set()
    one.state.tokens.put(ALICE.id, attrs.evolve(ALICE, expires=format_go_time(NOW + timedelta(minutes=5))))
    session = one.sessions.log_in_with_token(encode_bearer_token(ALICE.id, "s"))
    assert session.ends == NOW + timedelta(minutes=5)
    cookie = await one.sessions.encrypt_session(session)
    one.clock.at = NOW + timedelta(minutes=5)
    assert await one.sessions.load_session(cookie) is None
    with pytest.raises(NotAuthenticated):
        one.sessions.log_in_with_api_key("wrong")

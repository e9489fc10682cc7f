"""Sealed sessions: cookie validation, the session key, and behavior when storage or the key is unavailable."""

from __future__ import annotations

import json
from datetime import timedelta

import attrs
import pytest
import trio
from cryptography.fernet import Fernet
from trio.testing import MockClock

from acme_manager.common.config.model import ApiKey, CommonConfig
from acme_manager.common.config.ui import OidcConfig, UiConfig
from acme_manager.common.errors import (
    LoginDenied,
    NotAuthenticated,
    OutcomeUnknown,
    RateLimited,
    StateNotCurrent,
    StorageDenied,
    StorageUnavailable,
)
from acme_manager.common.storage.keys import SESSION_KEY
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.access.session import LoginMethod, LoginPermissions, session_to_json
from acme_manager.domain.access.token import Scope, encode_bearer_token, hash_secret
from acme_manager.domain.times import format_go_time
from acme_manager.server.services.access.freshness import AccessFreshness
from acme_manager.server.services.access.offboarding.offboarded_users import OffboardedUsers
from acme_manager.server.services.access.sessions.service import WebSessions
from acme_manager.server.services.access.teams.owners import OwnerDirectory
from acme_manager.server.services.access.teams.store import TeamStore
from acme_manager.server.services.access.tokens.service import Tokens
from acme_manager.server.services.settings import Settings
from acme_manager.server.services.state.state import ClusterState
from tests.fakes.single_node import SingleNode
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.harness import ALICE, NOW, MovableClock, make_partial_deps, settings_with

KEY = SESSION_KEY.build_path("certificates")
GROUND_OF_LAST_RELEASE = "e3d24ee5ae7ee2d16d8ae1331bbe534e"  # of logins by the provider in the test that uses it


class Slow(MemoryStorage):
    """Storage that responds after a minute while `slow` is set."""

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
    base = make_partial_deps(storage, cluster, clock, settings, state)
    if cluster.is_leader():
        state.announce_access_loaded(cluster.get_latest_stamp())
    owners = OwnerDirectory(state, settings)
    users = OffboardedUsers(base)
    tokens = Tokens(base, owners, users)
    sessions = WebSessions(base, tokens, AccessFreshness(base, tokens, TeamStore(base, owners)), users)
    return Node(storage, cluster, state, settings, clock, sessions)


def configure(instance: Node, **ui: object) -> None:
    instance.settings.apply_config(attrs.evolve(instance.settings.config, ui=UiConfig(**ui)))  # type: ignore[arg-type]


async def test_nodes_creating_the_key_concurrently_accept_each_others_cookies() -> None:
    storage = MemoryStorage(MovableClock())
    nodes, cookies = [node(storage) for _ in range(4)], list[str]()

    async def seal(instance: Node) -> None:
        cookies.append(await instance.sessions.encrypt_session(instance.sessions.log_in_with_api_key("admin")))

    async with trio.open_nursery() as nursery:
        for instance in nodes:
            nursery.start_soon(seal, instance)
    assert len(storage._histories[KEY]) == 1
    for peer in nodes:
        for cookie in cookies:
            assert (await peer.sessions.load_session(cookie) or pytest.fail("not opened")).admin


async def test_each_login_creates_a_separate_session() -> None:
    instance = node()
    first, second = (instance.sessions.log_in_with_api_key("admin") for _ in range(2))
    assert first.id != second.id
    assert await instance.sessions.compute_csrf_token(first.id) != await instance.sessions.compute_csrf_token(second.id)
    assert await instance.sessions.encrypt_session(first) != await instance.sessions.encrypt_session(first)


async def test_modified_cookie_is_rejected() -> None:
    server, other = node(), node()
    session = server.sessions.log_in_with_api_key("admin")
    cookie = await server.sessions.encrypt_session(session)
    assert await server.sessions.load_session(cookie) == session
    last = "A" if cookie[-5] != "A" else "B"
    for invalid in (
        "", "x", cookie.rstrip("=")[:-1], cookie[1:], cookie[:-5] + last + cookie[-4:], "A" * 10**6,
        "\udcff", "ä\0", cookie * 20,
        await other.sessions.encrypt_session(session),
        Fernet(Fernet.generate_key()).encrypt(b"{}").decode(),
        await server.sessions.encrypt_cookie({}),
        await server.sessions.encrypt_cookie({"id": "x", "proof": "faith", "ground": "x", "name": "x", "ends": 1}),
        await server.sessions.encrypt_cookie({"state": "x", "nonce": "x", "verifier": "x", "next": "", "until": 9**15}),
    ):  # fmt: skip
        assert await server.sessions.load_session(invalid) is None, invalid[:60]


async def test_only_oversized_sessions_are_compressed() -> None:
    instance = node()
    short, long = ({"groups": ["certificates of a team"] * count} for count in (117, 120))
    plain, packed = await instance.sessions.encrypt_cookie(short), await instance.sessions.encrypt_cookie(long)
    opener = Fernet(str(((await instance.storage.get(KEY)).value or {})["key"]))
    assert json.loads(opener.decrypt(plain)) == short, "which is what nodes of earlier releases do"
    assert len(packed) < len(plain) / 2
    assert len(plain) > 4000, "close to the longest that browsers keep"
    assert await instance.sessions.decrypt_cookie(packed) == long


async def test_destroying_the_key_ends_all_sessions_within_ten_minutes(autojump_clock: MockClock) -> None:
    instance = node()
    async with run_in_background(instance.sessions.run_key_refresh_loop):
        cookie = await instance.sessions.encrypt_session(instance.sessions.log_in_with_api_key("admin"))
        await instance.storage.purge(KEY)
        await trio.sleep(599)
        assert await instance.sessions.load_session(cookie) is not None
        await trio.sleep(2)
        assert await instance.sessions.load_session(cookie) is None
        again = await instance.sessions.encrypt_session(instance.sessions.log_in_with_api_key("admin"))
    assert await node(instance.storage).sessions.load_session(again) is not None


async def test_first_login_works_during_a_storage_outage(autojump_clock: MockClock) -> None:
    instance = node()
    instance.storage.down = StorageUnavailable("sealed")
    async with run_in_background(instance.sessions.run_key_refresh_loop):
        await trio.sleep(60)
        instance.storage.down = None
        await trio.sleep(6)
        instance.storage.down = StorageUnavailable("sealed")
        await trio.sleep(700)
        assert (
            await instance.sessions.load_session(
                await instance.sessions.encrypt_session(instance.sessions.log_in_with_api_key("admin"))
            )
            is not None
        )


async def test_invalid_session_key_is_replaced() -> None:
    instance = node()
    await instance.storage.put(KEY, {"key": "no key"}, expected=0)
    assert (
        await instance.sessions.load_session(
            await instance.sessions.encrypt_session(instance.sessions.log_in_with_api_key("admin"))
        )
        is not None
    )
    assert len(instance.storage._histories[KEY]) == 2


@pytest.mark.parametrize("error", [StorageUnavailable("sealed"), StorageDenied("no policy")])
async def test_node_without_a_key_rejects_logins_until_storage_recovers(error: Exception) -> None:
    instance = node()
    instance.storage.down = error
    with pytest.raises(type(error)):
        await instance.sessions.encrypt_session(instance.sessions.log_in_with_api_key("admin"))
    instance.storage.down = None
    assert (
        await instance.sessions.load_session(
            await instance.sessions.encrypt_session(instance.sessions.log_in_with_api_key("admin"))
        )
        is not None
    )


async def test_unresponsive_storage_times_out_quickly(autojump_clock: MockClock) -> None:
    storage = Slow(MovableClock())
    instance, began = node(storage), trio.current_time()
    with pytest.raises(StorageUnavailable, match="5 s"):
        await instance.sessions.compute_csrf_token("x")
    assert trio.current_time() - began == 5
    storage.slow = False
    csrf_token = await instance.sessions.compute_csrf_token("x")
    storage.slow = True
    async with run_in_background(instance.sessions.run_key_refresh_loop):
        await trio.sleep(700)
        assert await instance.sessions.compute_csrf_token("x") == csrf_token  # the node keeps using its cached key


async def test_excessive_logins_are_throttled_per_user(autojump_clock: MockClock) -> None:
    instance = node()
    keys = (ApiKey(hash=hash_secret("second"), purpose="second"),)
    common = CommonConfig(api_key_hash=hash_secret("admin"), api_keys=keys)
    instance.settings.apply_config(attrs.evolve(instance.settings.config, common=common))
    for _ in range(500):
        instance.sessions.log_in_with_api_key("admin")
    with pytest.raises(RateLimited, match="too often"):
        instance.sessions.log_in_with_api_key("admin")
    assert instance.sessions.log_in_with_api_key("second").admin
    await trio.sleep(30)
    assert instance.sessions.log_in_with_api_key("admin").admin


async def test_sso_sessions_stay_valid_while_provider_configuration_is_unchanged() -> None:
    instance = node()
    with pytest.raises(NotAuthenticated):
        instance.sessions.log_in_with_oidc("alice", LoginPermissions(owner="web", scope=(Scope.READ,)))
    oidc = OidcConfig(issuer_url="https://login.example", client_id="x", client_secret="one")
    configure(instance, oidc=oidc)
    session = instance.sessions.log_in_with_oidc("alice", LoginPermissions(owner="web", scope=(Scope.READ,)))
    cookie = await instance.sessions.encrypt_session(session)
    assert await instance.sessions.load_session(cookie) == session
    assert session.proof is LoginMethod.OIDC
    configure(instance, oidc=attrs.evolve(oidc, client_secret="another"))
    assert await instance.sessions.load_session(cookie) == session  # a new client secret changes no permissions
    configure(instance, oidc=attrs.evolve(oidc, admin_groups=("root",)))
    assert await instance.sessions.load_session(cookie) is None
    configure(instance)
    assert await instance.sessions.load_session(cookie) is None


async def test_lockout_immediately_affects_only_that_user() -> None:
    instance = node()
    oidc = OidcConfig(issuer_url="https://login.example", client_id="x")
    configure(instance, oidc=oidc)
    anna, ben = [instance.sessions.log_in_with_oidc(name, LoginPermissions(admin=True)) for name in ("anna", "ben")]
    cookies = [await instance.sessions.encrypt_session(session) for session in (anna, ben)]
    configure(instance, oidc=attrs.evolve(oidc, locked_users=("Anna",)))
    assert [await instance.sessions.load_session(cookie) for cookie in cookies] == [None, ben]
    with pytest.raises(LoginDenied, match="locked_users"):
        instance.sessions.log_in_with_oidc("anna", LoginPermissions(admin=True))


async def test_nodes_of_the_last_release_keep_logins_and_take_no_auditor_for_an_administrator() -> None:
    instance = node()
    keys = (ApiKey(hash=hash_secret("looks"), purpose="Auditor", read_only=True),)
    instance.settings.apply_config(attrs.evolve(instance.settings.config, common=CommonConfig(api_keys=keys)))
    auditor = instance.sessions.log_in_with_api_key("looks")
    assert auditor.auditor
    assert session_to_json(auditor).keys() & {"admin", "owner", "scope"} == set(), "that is what they read"
    configure(instance, oidc=OidcConfig(issuer_url="https://login.example", client_id="x", admin_groups=("root",)))
    session = instance.sessions.log_in_with_oidc("alice", LoginPermissions(admin=True))
    assert session.ground == GROUND_OF_LAST_RELEASE


async def test_session_is_not_treated_as_revoked_before_tokens_are_loaded() -> None:
    instance = node()
    instance.state.loaded.set()
    instance.state.tokens.put(ALICE.id, ALICE)
    cookie = await instance.sessions.encrypt_session(
        await instance.sessions.log_in_with_token(encode_bearer_token(ALICE.id, "s"))
    )
    with pytest.raises(StorageUnavailable):
        await node(instance.storage).sessions.load_session(cookie)


async def test_a_session_lasts_as_configured_and_never_longer_than_its_token() -> None:
    instance = node()
    configure(instance, session_duration=600.0)
    assert instance.sessions.log_in_with_api_key("admin").expires_at == NOW + timedelta(seconds=600)
    instance.state.loaded.set()
    instance.state.tokens.put(ALICE.id, attrs.evolve(ALICE, expires=format_go_time(NOW + timedelta(minutes=5))))
    session = await instance.sessions.log_in_with_token(encode_bearer_token(ALICE.id, "s"))
    assert session.expires_at == NOW + timedelta(minutes=5)
    cookie = await instance.sessions.encrypt_session(session)
    instance.clock.at = NOW + timedelta(minutes=5)
    assert await instance.sessions.load_session(cookie) is None
    with pytest.raises(NotAuthenticated):
        instance.sessions.log_in_with_api_key("wrong")


async def test_majority_confirms_a_session_while_a_dead_leaders_lease_runs(autojump_clock, monkeypatch) -> None:
    instance = node()
    cookie = await instance.sessions.encrypt_session(instance.sessions.log_in_with_api_key("admin"))
    instance.storage.down = StorageUnavailable("unreachable")
    instance.cluster.leading = False
    instance.cluster.is_replica_current = False
    monkeypatch.setattr(instance.cluster, "get_leader_name", lambda: "other")
    with pytest.raises(StateNotCurrent):
        await instance.sessions.load_session(cookie)
    monkeypatch.setattr(instance.cluster, "is_leader_silent", lambda: True)
    assert await instance.sessions.load_session(cookie) is not None


async def test_isolated_node_accepts_only_the_sessions_that_it_has_created_since(autojump_clock, monkeypatch) -> None:
    instance = node()
    earlier = await instance.sessions.encrypt_session(instance.sessions.log_in_with_api_key("admin"))
    instance.storage.down = StorageUnavailable("unreachable")
    instance.cluster.leading = False
    instance.cluster.is_replica_current = False
    assert await instance.sessions.load_session(earlier) is not None, "the majority would know of a logout"

    async def fail_to_sync() -> bool:
        return False

    monkeypatch.setattr(instance.sessions._freshness, "_sync_with_majority", fail_to_sync)
    await trio.sleep(10)
    later = await instance.sessions.encrypt_session(instance.sessions.log_in_with_api_key("admin"))
    with pytest.raises(StateNotCurrent):
        await instance.sessions.load_session(earlier)
    session = await instance.sessions.load_session(later)
    assert session is not None

    monkeypatch.setattr(instance.cluster, "sync_with_majority", fail_to_sync)
    with pytest.raises(OutcomeUnknown, match="logged out only on this node"):
        await instance.sessions.revocations.revoke_session(session)
    assert await instance.sessions.load_session(later) is None

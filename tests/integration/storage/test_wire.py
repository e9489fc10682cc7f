"""The HTTP requests of the storage client, as a fake Vault sees them."""

from __future__ import annotations

import re
import ssl
from functools import partial
from pathlib import Path

import attrs
import pytest
import trio
import trio.testing
import trustme
from cryptography import x509
from prometheus_client import CollectorRegistry
from structlog.testing import capture_logs

from acme_manager.common.config.model import CommonConfig, Config
from acme_manager.common.errors import StorageDenied, StorageUnavailable
from acme_manager.common.ports.storage import VersionedValue
from acme_manager.common.storage.vault import VaultStorage, open_vault
from tests.integration.site import eventually
from tests.integration.storage.wire import Reply, fake_vault
from tests.support.program import WAIT_TIMEOUT_SECONDS

KEY = "certificates/o/le/*.example.com"
SECRET_REPLY = Reply(200, {"data": {"data": {"n": 1}, "metadata": {"version": 4}}})


async def test_namespace_token_and_check_and_set_are_sent(registry: CollectorRegistry) -> None:
    async with fake_vault() as fake, open_vault(fake.config(namespace="team/a"), registry) as storage:
        fake.replies.append(Reply(200, {"data": {"version": 8}}))
        assert await storage.put(KEY, {"n": 1}, expected=7) == 8
    login, put, goodbye = fake.requests
    assert {request.headers["x-vault-namespace"] for request in (login, put, goodbye)} == {"team/a"}
    assert "x-vault-token" not in login.headers
    assert login.body == {"role_id": "role", "secret_id": "secret"}
    assert put.headers["x-vault-token"] == goodbye.headers["x-vault-token"] == "s.fake-token-1"
    assert put.body == {"options": {"cas": 7}, "data": {"n": 1}}


async def test_concurrently_rejected_tasks_share_one_login(registry: CollectorRegistry) -> None:
    values: list[VersionedValue] = []
    async with fake_vault() as fake, open_vault(fake.config(), registry, max_connections=5) as storage:
        await storage.get(KEY)
        fake.logins_open = trio.Event()
        fake.replies += [Reply(403, {"errors": ["permission denied"]})] * 4 + [SECRET_REPLY] * 4

        async def read() -> None:
            values.append(await storage.get(KEY))

        async with trio.open_nursery() as nursery:
            for _ in range(4):
                nursery.start_soon(read)
            while len(fake.replies) > 4:  # noqa: ASYNC110
                await trio.sleep(0.005)
            await trio.testing.wait_all_tasks_blocked(0.1)
            fake.logins_open.set()
        assert values == [VersionedValue({"n": 1}, 4)] * 4
        assert len(fake.requests_to("/v1/auth/approle/login")) == 2
        assert fake.requests_to("/v1/secret")[-1].headers["x-vault-token"] == "s.fake-token-2"


async def test_a_renewal_that_gives_less_than_a_login_leads_to_a_login(registry: CollectorRegistry) -> None:
    async with fake_vault() as fake:
        fake.lease = 1
        fake.replies.append(Reply(200, {"auth": {"client_token": "s.fake-token-1", "lease_duration": 0}}))
        async with open_vault(fake.config(), registry) as storage:
            with trio.fail_after(WAIT_TIMEOUT_SECONDS):
                while len(fake.requests_to("/v1/auth/approle/login")) < 2:  # noqa: ASYNC110
                    await trio.sleep(0.02)
            await storage.get(KEY)
    assert [request.target for request in fake.requests[:3]] == [
        "/v1/auth/approle/login",
        "/v1/auth/token/renew-self",
        "/v1/auth/approle/login",
    ]


@pytest.mark.parametrize(
    "reply",
    [
        *(Reply(200, body) for body in ({}, {"auth": None}, {"auth": {"client_token": "x"}}, b"<html>")),
        *(Reply(status, b"<html>Blocked by the proxy") for status in (400, 403)),
    ],
)
async def test_a_login_that_grants_nothing_is_a_failure_like_others(registry: CollectorRegistry, reply: Reply) -> None:
    async with fake_vault() as fake:
        fake.login = reply
        async with open_vault(fake.config(retry_wait_min=0.0, retry_wait_max=0.0), registry) as storage:
            with pytest.raises(StorageUnavailable, match=r"is this Vault|the URL points to Vault"):
                await storage.get(KEY)
            await trio.sleep(0.1)
            assert 2 <= len(fake.requests) < 10
            fake.login = None
            await eventually(partial(answers, storage))  # a login may be under way, or have just failed


async def test_ambient_vault_variables_are_not_used(
    registry: CollectorRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {"VAULT_TOKEN": "ambient", "VAULT_NAMESPACE": "ambient", "VAULT_ADDR": "http://x"}.items():
        monkeypatch.setenv(name, value)
    async with fake_vault() as fake, open_vault(fake.config(), registry) as storage:
        await storage.get(KEY)
    assert "ambient" not in str(fake.requests)
    assert "x-vault-namespace" not in fake.requests[0].headers


async def test_retry_after_is_honoured_but_not_without_bound(
    registry: CollectorRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    naps: list[float] = []

    async def nap(seconds: float) -> None:
        naps.append(seconds)
        await trio.lowlevel.checkpoint()

    async with fake_vault() as fake, open_vault(fake.config(), registry) as storage:
        await storage.get(KEY)
        monkeypatch.setattr("acme_manager.common.storage.vault.trio.sleep", nap)
        fake.replies += [
            Reply(503, {"errors": ["busy"]}, {"Retry-After": "3"}),
            Reply(503, {"errors": ["busy"]}, {"Retry-After": "86400"}),
            Reply(500, {"errors": []}, {"Retry-After": "Fri, 31 Dec 1999 23:59:59 GMT"}),
            SECRET_REPLY,
        ]
        assert await storage.get(KEY) == VersionedValue({"n": 1}, 4)
    assert naps == [3.0, 30.0, 0.01]


@pytest.mark.parametrize("status", [400, 405, 501])
async def test_permanent_errors_are_not_retried(registry: CollectorRegistry, status: int) -> None:
    async with fake_vault() as fake, open_vault(fake.config(), registry) as storage:
        fake.replies.append(Reply(status, {"errors": ["no way"]}))
        with pytest.raises(StorageUnavailable, match="no way"):
            await storage.put(KEY, {}, expected=0)
    assert len(fake.requests_to("/v1/secret")) == 1


async def test_a_standby_node_may_redirect(registry: CollectorRegistry) -> None:
    async with fake_vault() as active, fake_vault() as standby, open_vault(standby.config(), registry) as storage:
        onward = f"http://127.0.0.1:{active.port}/v1/secret/data/certificates/o"
        standby.replies.append(Reply(307, None, {"Location": onward}))
        active.replies.append(Reply(200, {"data": {"version": 1}}))
        assert await storage.put(KEY, {"n": 1}, expected=0) == 1
        assert active.requests[0].body == {"options": {"cas": 0}, "data": {"n": 1}}
        assert active.requests[0].headers["x-vault-token"] == "s.fake-token-1"


async def test_non_vault_responses_are_diagnosed(registry: CollectorRegistry) -> None:
    async with fake_vault() as fake, open_vault(fake.config(retry_max=0), registry) as storage:
        fake.replies += [Reply(200, b"<html>welcome</html>"), Reply(200, []), Reply(404, b"<html>nope</html>")]
        for _ in range(3):
            with pytest.raises(StorageUnavailable, match="is this Vault"):
                await storage.get(KEY)
        fake.replies.append(Reply(403, b"<html>Blocked"))
        with pytest.raises(StorageUnavailable, match="status 403 is not JSON; check that the URL points to Vault"):
            await storage.get(KEY)
        fake.replies += [Reply(503, b"<html>No server is available"), Reply(504, b"")]
        for _ in range(2):
            with pytest.raises(StorageUnavailable, match="a load balancer or proxy answered"):
                await storage.get(KEY)


async def test_oversized_response_is_reported_and_not_retried(
    registry: CollectorRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("acme_manager.common.storage.transport._MAX_RESPONSE_BYTES", 2**20)
    async with fake_vault() as fake, open_vault(fake.config(), registry) as storage:
        fake.replies.append(Reply(200, b" " * (2**20 + 1)))
        with pytest.raises(StorageUnavailable, match="the response is larger than 1 MiB"):
            await storage.get(KEY)
    assert len(fake.requests_to("/v1/secret")) == 1


@attrs.frozen
class Tls:
    server: ssl.SSLContext
    ca_file: Path


@pytest.fixture
def tls(tmp_path: Path) -> Tls:
    authority = trustme.CA()
    server = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert("127.0.0.1").configure_cert(server)
    authority.cert_pem.write_to_path(str(tmp_path / "ca.pem"))
    return Tls(server, tmp_path / "ca.pem")


async def test_https_trusts_the_ca_file_and_never_leaves_tls(registry: CollectorRegistry, tls: Tls) -> None:
    async with fake_vault(tls.server) as fake:
        config = fake.config("https", ca_file=tls.ca_file, retry_max=0)
        async with open_vault(config, registry) as storage:
            fake.replies += [SECRET_REPLY, Reply(307, None, {"Location": "http://127.0.0.1:1/v1/elsewhere"})]
            assert await storage.get(KEY) == VersionedValue({"n": 1}, 4)
            assert (
                x509.load_pem_x509_certificate(storage.get_server_certificate()).issuer
                == x509.load_pem_x509_certificate(tls.ca_file.read_bytes()).subject
            )
            with pytest.raises(StorageUnavailable, match="without TLS"):
                await storage.get(KEY)


async def test_untrusted_ca_fails_before_any_request(registry: CollectorRegistry, tls: Tls) -> None:
    async with fake_vault(tls.server) as fake, open_vault(fake.config("https", retry_max=0), registry) as storage:
        with pytest.raises(StorageUnavailable, match=r"not trusted \(.* or a TLS proxy, .*ca_file \(restart if"):
            await storage.get(KEY)
        assert fake.requests == []


async def test_hostname_mismatch_error_reveals_no_address(registry: CollectorRegistry, tls: Tls) -> None:
    async with fake_vault(tls.server) as fake:
        config = fake.config(url=f"https://localhost:{fake.port}", ca_file=tls.ca_file, retry_max=0)
        async with open_vault(config, registry) as storage:
            with pytest.raises(StorageUnavailable, match=r"not trusted \(Hostname mismatch\)$"):
                await storage.get(KEY)
        assert fake.requests == []


async def test_the_proxy_of_the_environment_is_used_except_for_hosts_that_bypass_it(
    registry: CollectorRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with fake_vault() as proxy:
        monkeypatch.setenv("HTTP_PROXY", f"http://user:pass@127.0.0.1:{proxy.port}")
        monkeypatch.setenv("NO_PROXY", "127.0.0.1")
        config = proxy.config(url="http://vault.invalid:8200")
        async with open_vault(config, registry) as storage:
            proxy.replies.append(SECRET_REPLY)
            assert await storage.get(KEY) == VersionedValue({"n": 1}, 4)
        assert proxy.requests[1].target.startswith("http://vault.invalid:8200/v1/secret/data/certificates/o/le/")
        assert proxy.requests[1].headers["proxy-authorization"] == "Basic dXNlcjpwYXNz"
        async with fake_vault() as direct, open_vault(direct.config(), CollectorRegistry()) as storage:
            await storage.get(KEY)
            assert direct.requests_to("/v1/secret")[0].target.startswith("/v1/")
        monkeypatch.setenv("HTTP_PROXY", "socks5://user:pass@127.0.0.1:1")
        async with open_vault(config, CollectorRegistry()) as storage:
            with pytest.raises(StorageUnavailable, match=r"can't be reached \(HTTP_PROXY specifies a SOCKS proxy"):
                await storage.get(KEY)


async def answers(storage: VaultStorage) -> bool:
    try:
        await storage.get(KEY)
    except StorageUnavailable:
        return False
    return True


async def test_a_redirect_that_leads_nowhere_is_a_failure_and_the_log_names_where_it_led(
    registry: CollectorRegistry,
) -> None:
    async with fake_vault() as standby, open_vault(standby.config(retry_max=0), registry) as storage:
        standby.replies += 9 * [Reply(307, None, {"Location": "/v1/secret/data/certificates/o"})]
        with pytest.raises(StorageUnavailable, match="redirects too many times"):
            await storage.delete(KEY)
        standby.replies[:] = [Reply(307, None, {"Location": "http://127.0.0.1:1/v1/secret"})]
        with (
            capture_logs() as events,
            pytest.raises(
                StorageUnavailable, match=r"^Vault is unavailable: it can't be reached \(Connection refused\)$"
            ),
        ):
            await storage.delete(KEY)
        assert re.match(r"127.0.0.1:1, to which 127.0.0.1:\d+ redirects, can't be reached", events[0]["reason"])


async def test_a_performance_standby_that_is_behind_is_asked_again_until_it_is_not(registry: CollectorRegistry) -> None:
    """As Vault Enterprise does it unless `allow_forwarding_via_header` is set."""
    index = {"X-Vault-Index": "djE6YzE6Nzow"}
    async with fake_vault() as fake, open_vault(fake.config(retry_max=0), registry) as storage:
        fake.replies += [
            Reply(200, {"data": {"version": 1}}, index),
            Reply(400, {"errors": ["forwarding via header X-Vault-Inconsistent disabled"]}),
            Reply(412, {"errors": ["required index state not present"]}),
            Reply(412, {"errors": ["required index state not present"]}),
            SECRET_REPLY,
        ]
        assert await storage.put(KEY, {"n": 1}, expected=0) == 1
        assert await storage.get(KEY) == VersionedValue({"n": 1}, 4)
        reads = fake.requests_to("/v1/secret/data")[1:]
        assert [request.headers["x-vault-index"] for request in reads] == 4 * [index["X-Vault-Index"]]
        assert ["x-vault-inconsistent" in request.headers for request in reads] == [True, False, False, False]


async def test_a_quota_is_waited_for_longer_than_a_server_that_fails(registry: CollectorRegistry) -> None:
    async with fake_vault() as fake, open_vault(fake.config(retry_max=1), registry) as storage:
        fake.replies += [*(9 * [Reply(429, {"errors": ["rate limit quota exceeded"]})]), SECRET_REPLY]
        assert await storage.get(KEY) == VersionedValue({"n": 1}, 4)


async def test_standbys_that_answer_late_and_know_no_index_are_avoided(registry: CollectorRegistry) -> None:
    async with fake_vault() as active, fake_vault() as standby:
        standby.health = {"version": "2.6.2"}
        standby.replies.append(Reply(200, {"leader_address": f"http://127.0.0.1:{active.port}"}))
        active.replies.append(SECRET_REPLY)
        async with open_vault(standby.config(), registry) as storage:
            assert await storage.get(KEY) == VersionedValue({"n": 1}, 4)
        assert [request.target for request in standby.requests] == ["/v1/sys/leader"]


async def test_a_policy_without_destroy_costs_one_login_and_no_read(registry: CollectorRegistry) -> None:
    denied = Reply(403, {"errors": ["permission denied"]})
    async with fake_vault() as fake, open_vault(fake.config(), registry) as storage:
        fake.replies += [denied, denied, SECRET_REPLY, SECRET_REPLY]
        for _ in range(2):
            assert await storage.get_consistent(KEY) == VersionedValue({"n": 1}, 4)
        assert [len(fake.requests_to(path)) for path in ("/v1/auth/approle/login", "/v1/secret/destroy")] == [2, 2]


async def test_recent_write_replaces_the_consistency_barrier(
    registry: CollectorRegistry,
) -> None:
    async with fake_vault() as fake, open_vault(fake.config(), registry) as storage:
        fake.replies += [
            Reply(204, None),
            SECRET_REPLY,
            Reply(200, {"data": {"version": 5}}),
            SECRET_REPLY,
            Reply(204, None),
            SECRET_REPLY,
        ]
        await storage.get_consistent(KEY, max_age=3600.0)
        await storage.put(KEY, {}, expected=4)
        await storage.get_consistent(KEY, max_age=3600.0)
        assert len(fake.requests_to("/v1/secret/destroy")) == 1
        await storage.get_consistent(KEY)
        assert len(fake.requests_to("/v1/secret/destroy")) == 2


@pytest.mark.parametrize(
    ("health", "warning_count"),
    [
        ({"version": "2.0.1", "enterprise": False}, 1),
        ({"version": "1.13.2"}, 1),
        ({"version": "2.0.1+ent", "enterprise": True}, 0),
        ({"version": "2.7.2"}, 0),  # OpenBao
    ],
)
async def test_ignored_namespace_is_logged_once(
    health: dict[str, object], warning_count: int, registry: CollectorRegistry
) -> None:
    with capture_logs() as events:
        async with fake_vault() as fake, open_vault(fake.config(namespace="team"), registry) as storage:
            fake.health = health
            for _ in range(3):
                await storage.get(KEY)
    assert len([event for event in events if "has no namespaces" in event["event"]]) == warning_count


async def test_refused_login_is_not_mistaken_for_a_missing_capability(registry: CollectorRegistry) -> None:
    async with fake_vault() as fake:
        fake.login = Reply(400, {"errors": ["invalid role or secret ID"]})
        async with open_vault(fake.config(), registry) as storage:
            with pytest.raises(StorageDenied, match="role_id"):
                await storage.get_consistent(KEY)
            fake.login = None
            new = Config(common=CommonConfig(), issuers={}, vault=fake.config(secret_id="right"))
            async with storage.prepare_reconfiguration(new, new) as step:
                step()
            fake.replies += [Reply(204, None), SECRET_REPLY]
            assert await storage.get_consistent(KEY) == VersionedValue({"n": 1}, 4)
            assert len(fake.requests_to("/v1/secret/destroy")) == 1

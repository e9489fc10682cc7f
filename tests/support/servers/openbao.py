"""Runs OpenBao with AppRole and the shipped policy, and optionally its PKI engine as an ACME CA.

To test with another `bao`, or with HashiCorp's `vault`, set ACME_MANAGER_TEST_VAULT to its path. A server may be reused
from earlier tests (tests/support/server_pool.py), and is emptied first. It uses a Shamir seal with one share, because a
sealed server with auto-unseal can't be unsealed without a restart.
"""

from __future__ import annotations

import json
import os
import re
import secrets
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import cache
from pathlib import Path
from typing import Any

import attrs
import httpx

from acme_manager.server.embedded_storage.program import find_openbao_binary
from tests.support import storage_program
from tests.support.network_location import trusting
from tests.support.program import LOOPBACK, WAIT_TIMEOUT_SECONDS, Address, Program, free_port, new_folder
from tests.support.server_pool import lent

ENGINE = "secret"
CERTIFICATES = "certificates"
TOKENS = "tokens"
POLICY = Path(__file__).parents[3] / "config" / "vault-policy.hcl"  # the shipped policy
_ROLE = "acme-manager"
# A write below the first paths can outlast `_emptied`, unless it is also below one of the second.
_SERVER_SETTINGS_PATHS = ("sys/", "identity/", "cubbyhole/", "auth/token/create", "auth/token/roles")
_REVERSIBLE_SETTINGS_PATHS = ("sys/mounts/", f"sys/policies/acl/{_ROLE}", "sys/seal")


@attrs.frozen
class Product:
    """The storage program under test, and the differences between OpenBao and Vault that tests must know."""

    binary: str
    disk: str = "pebbledb"  # storage for a server of its own
    namespaces: bool = True
    counts_strings: bool = True  # and refuses a request with thousands of them
    standbys_read: bool = True  # rather than pass each request to the active server
    # Vault 2.0.1 deadlocks in StopAutopilot if an autopilot interval elapses just as a seal or a restore begins.
    allows_fast_autopilot: bool = True


@cache
def product() -> Product:
    """Return HashiCorp Vault if selected, otherwise OpenBao. Raises EmbeddedStorageUnusable if it is not installed."""
    if Path(storage_program.selected_path).name == "vault":
        return Product(
            storage_program.selected_path,
            disk="file",
            namespaces=False,
            counts_strings=False,
            standbys_read=False,
            allows_fast_autopilot=False,
        )
    return Product(storage_program.selected_path or find_openbao_binary())


@attrs.frozen(kw_only=True)
class Eab:
    """EAB credentials. `hmac` is base64url, as CAs provide it."""

    kid: str
    hmac: str = attrs.field(repr=False)


@attrs.frozen(kw_only=True)
class OpenBao:
    """A running server. Everything but `role_id` and `secret_id` is the administrator's view."""

    url: str
    role_id: str
    secret_id: str = attrs.field(repr=False)
    root_token: str = attrs.field(repr=False)
    unseal_key: str = attrs.field(repr=False)
    program: Program
    own: frozenset[str] = frozenset()  # the mounts and policies of a new server

    @property
    def directory(self) -> str:
        """Return the ACME directory URL of a server that was started with `pki_acme`."""
        return f"{self.url}/v1/pki/acme/directory"

    async def api(self, method: str, path: str, body: object = None) -> dict[str, Any]:
        """Call `/v1/{path}` as root; an empty answer gives `{}`. Raises httpx.HTTPStatusError."""
        is_lasting = path.startswith(_SERVER_SETTINGS_PATHS) and not path.startswith(_REVERSIBLE_SETTINGS_PATHS)
        if is_lasting and method not in {"GET", "LIST"}:
            self.program.disturbed = True  # it has settings that the next test would not expect
        return await self.ask(method, path, body)

    async def ask(self, method: str, path: str, body: object = None) -> dict[str, Any]:
        """Like `api`, for a call that leaves the server reusable by the next test."""
        return await call(self.url, method, path, body, self.root_token)

    async def read(self, key: str) -> dict[str, Any] | None:
        """Return the latest version of a KV secret, by its path below `secret/`."""
        try:
            answer = await self.api("GET", f"{ENGINE}/data/{key}")
        except httpx.HTTPStatusError as error:
            if error.response.status_code == httpx.codes.NOT_FOUND:
                return None
            raise
        secret: dict[str, Any] = answer["data"]["data"]
        return secret

    async def write(self, key: str, value: dict[str, Any]) -> None:
        """Write a secret, bypassing the program under test."""
        await self.api("POST", f"{ENGINE}/data/{key}", {"data": value})

    async def keys(self, prefix: str) -> list[str]:
        """Return the names directly below a prefix. Folders end with a slash."""
        try:
            answer = await self.api("LIST", f"{ENGINE}/metadata/{prefix}")
        except httpx.HTTPStatusError as error:
            if error.response.status_code == httpx.codes.NOT_FOUND:
                return []
            raise
        return list(answer["data"]["keys"])

    async def seal(self) -> None:
        """Seal the server, which then responds with 503."""
        await self.api("PUT", "sys/seal")

    async def unseal(self) -> None:
        """Unseal the server, and wait until it is active or a standby."""
        await call(self.url, "PUT", "sys/unseal", {"key": self.unseal_key})
        await self.program.ready(lambda: call(self.url, "GET", "sys/health?standbyok=true"))

    async def stop(self, number: signal.Signals = signal.SIGTERM) -> None:
        """Stop the process and keep its data."""
        await self.program.stop(number)

    async def start(self, *, unsealed: bool = True) -> None:
        """Start the server again, with the same port and data."""
        self.program.start()
        await self.program.ready(lambda: call(self.url, "GET", "sys/seal-status"))
        if unsealed:
            await self.unseal()

    def freeze(self) -> None:
        """Freeze the server: it accepts connections but never responds."""
        self.program.freeze()

    def thaw(self) -> None:
        """Resume a frozen server."""
        self.program.thaw()

    async def new_eab(self) -> Eab:
        """Create EAB credentials for the ACME CA. They are valid for one account only."""
        made = (await self.api("POST", "pki/acme/new-eab"))["data"]
        return Eab(kid=made["id"], hmac=made["key"])


@asynccontextmanager
async def openbao(
    folder: Path,
    *,
    token_ttl: str = "1h",
    token_max_ttl: str = "24h",
    pki_acme: bool = False,
    dns_resolver: Address | None = None,
    eab_policy: str = "not-required",
) -> AsyncIterator[OpenBao]:
    """Start a persistent server: KV v2 at `secret`, an AppRole role under the policy that we ship.

    `pki_acme` adds an ACME CA that validates http-01 on port 80 and dns-01 through `dns_resolver`; `eab_policy` is
    `not-required`, `new-account-required` or `always-required`.
    """

    async def attempt(folder: Path) -> OpenBao:
        where = new_folder(folder, "openbao")
        url = f"http://{LOOPBACK}:{free_port()}"
        program = Program(argv=(product().binary, "server", f"-config={_config(where, url)}"), folder=where)
        program.start()
        await program.ready(lambda: call(url, "GET", "sys/seal-status"))
        try:
            bao = await initialized(url, program)
            await bao.unseal()
            await _remove_templates_from_default_policy(bao)
            return attrs.evolve(bao, own=await _list_mounts_and_policies(bao))
        except BaseException:
            program.kill()
            raise

    async with lent("openbao", folder, attempt, _emptied) as bao:
        await prepare_store(bao, token_ttl, token_max_ttl)
        if pki_acme:
            await _prepare_ca(bao, dns_resolver, eab_policy)
        yield bao
        if bao.program.alive:
            os.kill(bao.program.pid, signal.SIGSTOP)  # its timers would use CPU time while it waits in the pool


async def _remove_templates_from_default_policy(bao: OpenBao) -> None:
    """Save a third of the server's CPU time: OpenBao parses a policy with templates again for each request.

    The templates only let a token read its own identity, which the product never does.
    """
    path = "sys/policies/acl/default"
    policy = (await bao.ask("GET", path))["data"]["policy"]
    await bao.ask("POST", path, {"policy": re.sub(r"\{\{identity\..*?\}\}", "nobody", policy)})


async def _emptied(bao: OpenBao) -> bool:
    """Resume a pooled server, and remove all added mounts and policies. Return True if the server is then like new."""
    os.kill(bao.program.pid, signal.SIGCONT)
    try:
        for path in sorted(await _list_mounts_and_policies(bao) - bao.own):
            await bao.ask("DELETE", path)
        return await _list_mounts_and_policies(bao) == bao.own
    except httpx.HTTPError:  # a test has sealed the server
        return False


async def _list_mounts_and_policies(bao: OpenBao) -> frozenset[str]:
    """Return the API paths of all secrets engines, login methods and policies."""
    policies = (await bao.ask("LIST", "sys/policies/acl"))["data"]["keys"]
    paths = {f"sys/policies/acl/{policy}" for policy in policies}
    for kind in ("mounts", "auth"):
        mounts = (await bao.ask("GET", f"sys/{kind}"))["data"]
        paths.update(f"sys/{kind}/{mount.removesuffix('/')}" for mount in mounts)
    return frozenset(paths)


async def initialized(url: str, program: Program) -> OpenBao:
    """Initialize a new server. It is sealed afterwards."""
    made = await call(url, "PUT", "sys/init", {"secret_shares": 1, "secret_threshold": 1})
    return OpenBao(
        url=url,
        role_id=f"role-{secrets.token_hex(8)}",
        secret_id=secrets.token_hex(16),
        root_token=made["root_token"],
        unseal_key=made["keys_base64"][0],
        program=program,
    )


async def prepare_store(bao: OpenBao, token_ttl: str, token_max_ttl: str) -> None:
    """Enable KV v2 and AppRole, with one role under the policy that we ship."""
    role = f"auth/approle/role/{_ROLE}"
    limits = {"token_policies": [_ROLE], "token_ttl": token_ttl, "token_max_ttl": token_max_ttl}
    await bao.ask("POST", f"sys/mounts/{ENGINE}", {"type": "kv", "options": {"version": "2"}})
    await bao.ask("POST", "sys/auth/approle", {"type": "approle"})
    await bao.ask("POST", f"sys/policies/acl/{_ROLE}", {"policy": POLICY.read_text()})
    await bao.ask("POST", role, limits)
    await bao.ask("POST", f"{role}/role-id", {"role_id": bao.role_id})
    await bao.ask("POST", f"{role}/custom-secret-id", {"secret_id": bao.secret_id})


async def _prepare_ca(bao: OpenBao, dns_resolver: Address | None, eab_policy: str) -> None:
    here = f"{bao.url}/v1/pki"
    headers = {
        "max_lease_ttl": "87600h",
        "passthrough_request_headers": ["If-Modified-Since"],
        "allowed_response_headers": ["Last-Modified", "Replay-Nonce", "Link", "Location"],
    }
    root = {"common_name": "Test Root", "key_type": "ec", "key_bits": 256, "ttl": "87600h"}
    await bao.api("POST", "sys/mounts/pki", {"type": "pki", "config": headers})
    await bao.api("POST", "pki/root/generate/internal", root)
    await bao.api("POST", "pki/config/cluster", {"path": here, "aia_path": here})
    await bao.api("POST", "pki/config/urls", {"crl_distribution_points": f"{here}/crl"})
    await bao.api(
        "POST", "pki/roles/acme", {"allow_any_name": True, "key_type": "any", "max_ttl": "720h", "no_store": False}
    )
    acme = {
        "enabled": True,
        "dns_resolver": "{}:{}".format(*dns_resolver) if dns_resolver else "",
        "default_directory_policy": "role:acme",
        "allowed_roles": ["acme"],
        "eab_policy": eab_policy,
    }
    await bao.api("POST", "pki/config/acme", acme)


def _config(folder: Path, url: str) -> Path:
    config = {
        "storage": {product().disk: {"path": str(folder / "data")}},
        "disable_mlock": True,
        "listener": [{"tcp": {"address": url.removeprefix("http://"), "tls_disable": True}}],
        "api_addr": url,
        "disable_clustering": True,  # otherwise the server would also bind the next port
        "log_level": "warn",
    }
    path = folder / "config.json"
    path.write_text(json.dumps(config))
    return path


async def call(url: str, method: str, path: str, body: object = None, token: str = "") -> dict[str, Any]:
    """Call `/v1/{path}` of a server; an empty answer gives `{}`. Raises httpx.HTTPStatusError."""
    headers = {"X-Vault-Token": token} if token else {}
    async with httpx.AsyncClient(verify=trusting(), trust_env=False, timeout=WAIT_TIMEOUT_SECONDS) as client:
        answer = await client.request(method, f"{url}/v1/{path}", json=body, headers=headers)
    answer.raise_for_status()
    return dict(answer.json()) if answer.content else {}

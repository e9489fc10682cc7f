"""Runs the server as a real process, configured for the test servers around it."""

from __future__ import annotations

import hashlib
import ssl
import sys
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

import attrs
import httpx
import yaml

from tests.support import closing_check
from tests.support.fork_server import A_DAY_LATER, OurProgram
from tests.support.network_location import here, trusting
from tests.support.priority import get_node_niceness
from tests.support.program import Program, free_port, new_folder, on_free_ports
from tests.support.servers.dns_server import DnsServer
from tests.support.servers.openbao import CERTIFICATES, ENGINE, TOKENS, OpenBao

API_KEY = "the administrator's key"
COMMAND = (sys.executable, "-m", "acme_manager")
_ENVIRONMENT = {"PYTHONPATH": str(Path(__file__).parents[2])}
_ALONE = ("--ring.instance-id=node", "--ring.instance-addr=127.0.0.1", "--ring.instance-port=0")
AS_ADMINISTRATOR = {"X-API-Key": API_KEY}


@attrs.define(kw_only=True, eq=False)
class Node:
    """A running server. `restart` keeps its folder, and so its configuration and accounts."""

    url: str
    folder: Path
    program: Program
    name: str = "node"  # its instance id
    token: str = attrs.field(default="", repr=False)

    def client(self, token: str | None = None) -> httpx.AsyncClient:
        """Return a client with a bearer token, by default the token with all scopes that `node` created."""
        return self.anonymous(Authorization=f"Bearer {self.token if token is None else token}")

    def anonymous(self, **headers: str) -> httpx.AsyncClient:
        """Return a client without a token on the node's own host, so that network faults don't affect it."""
        wire = self.program.place.wire()
        return httpx.AsyncClient(base_url=self.url, headers=headers, transport=wire, trust_env=False, timeout=120)

    @contextmanager
    def open_sync_client(self, tls: ssl.SSLContext | None = None) -> Iterator[httpx.Client]:
        """Yield an administrator's blocking client on the node's own host."""
        client = httpx.Client(
            base_url=self.url, headers=AS_ADMINISTRATOR, verify=tls or trusting(), trust_env=False, timeout=120
        )
        with self.program.place.entered(), client:
            yield client

    def read_api(self, path: str) -> Any:
        """Return the JSON that an administrator gets for a path below /api/v1. Blocks the thread."""
        with self.open_sync_client() as client:
            return client.get(f"/api/v1{path}").raise_for_status().json()

    async def new_token(self, username: str = "alice", **params: Any) -> str:
        """Create a token as the administrator, with all scopes unless `scope` is given."""
        body = {"username": username, "scope": ["create", "read", "update", "delete"], **params}
        async with self.anonymous(**AS_ADMINISTRATOR) as client:
            answer = await client.post("/api/v1/token", json=body)
        return str(answer.raise_for_status().json()["token"])

    def use(self, bao: OpenBao) -> None:
        """Change the storage in the node's configuration."""
        path = self.folder / "config.yml"
        config = yaml.safe_load(path.read_text())
        config["storage"]["vault"] |= {"url": bao.url, "role_id": bao.role_id, "secret_id": bao.secret_id}
        path.write_text(yaml.safe_dump(config))

    async def start(self, *, ready: bool = True) -> None:
        """Start the node, and wait until it responds. With `ready`, wait until `/ready` succeeds."""
        self.program.start()
        await self.answering(ready=ready)

    async def answering(self, *, ready: bool = True) -> None:
        """Wait until a started node responds."""

        async def answers() -> None:
            async with self.anonymous() as client:
                answer = await client.get("/ready" if ready else "/health", timeout=5)
            if not answer.is_success:
                raise ConnectionError(answer.text)

        await self.program.ready(answers)


def new_node(
    folder: Path,
    *,
    bao: OpenBao | None = None,
    issuers: Mapping[str, Mapping[str, Any]],
    dns: DnsServer | None = None,
    common: Mapping[str, Any] | None = None,
    vault: Mapping[str, Any] | None = None,
    environ: Mapping[str, str] | None = None,
    flags: tuple[str, ...] = (),
    port: int | None = None,
    name: str = "",
    sections: Mapping[str, Any] | None = None,
    storage: Mapping[str, Any] | None = None,
    command: tuple[str, ...] = (),
    a_day_later: bool = False,
) -> Node:
    """Configure a node at the current place without starting it. Storage is `bao`; issuers are as in `config.yml`.

    `storage` replaces that section of the file, and `sections` adds other sections. dns-01 records are written to
    `dns`. A node with a `name` needs ring flags; without a name, the node is a cluster of one. `command` starts the
    node, like COMMAND; by default the node is forked (tests/support/fork_server.py). With `a_day_later`, the node
    destroys expired data as if it had run for a day.
    """
    where = new_folder(folder, "node")
    address = f"{here().address}:{port or free_port()}"
    config = {
        "common": {
            "api_key_hash": hashlib.sha256(API_KEY.encode()).hexdigest(),
            "rootpath_certificate": str(where / "certificates"),
            **(common or {}),
        },
        **(sections or {}),
        "issuer": {name: dict(settings) for name, settings in issuers.items()},
        "storage": storage or {"vault": {**_vault(bao), **(vault or {})}},
    }
    (where / "config.yml").write_text(yaml.safe_dump(config))
    (where / ".env").write_text(dotenv({**(dns_environment(dns) if dns else {}), **(environ or {})}))
    made = node_in(where, address, flags if name else (*_ALONE, *flags), name=name or "node", command=command)
    made.program.env = {**made.program.env, **({A_DAY_LATER: "1"} if a_day_later else {})}
    return made


def node_in(folder: Path, address: str, flags: tuple[str, ...], *, name: str, command: tuple[str, ...] = ()) -> Node:
    """Return a node for the files in a folder, without starting it."""
    argv = (*(command or COMMAND), f"--server.listen-address={address}", *flags)
    kind = Program if command else OurProgram
    program = kind(argv=argv, folder=folder, env=_ENVIRONMENT, niceness=get_node_niceness())
    section = yaml.safe_load((folder / "config.yml").read_text()).get("tls") or {}
    tls_settings = section.keys() & {"secret", "cert_file"}
    scheme = "https" if tls_settings or any(flag.startswith("--server.tls-cert-file=") for flag in flags) else "http"
    return Node(url=f"{scheme}://{address}", folder=folder, program=program, name=name)


@asynccontextmanager
async def node(folder: Path, *, ready: bool = True, **options: Any) -> AsyncIterator[Node]:
    """Start a node. `options` are passed to `new_node`."""

    async def attempt() -> Node:
        made = new_node(folder, **options)
        await made.start(ready=ready)
        return made

    running = await on_free_ports(attempt)
    try:
        if ready:
            running.token = await running.new_token()
        async with closing_check.at_exit(running.read_api):
            yield running
    finally:
        running.program.kill()


def read_cluster_api(nodes: Sequence[Node], path: str) -> Any:
    """Like `Node.read_api`, with the first node that is running."""
    return next((member for member in nodes if member.program.alive), nodes[0]).read_api(path)


def _vault(bao: OpenBao | None) -> dict[str, Any]:
    assert bao, "without `bao`, `storage` is needed"
    return {
        "url": bao.url,
        "role_id": bao.role_id,
        "secret_id": bao.secret_id,
        "secret_engine": ENGINE,
        "certificate_prefix": CERTIFICATES,
        "token_prefix": TOKENS,
        "mount_path": "approle",
        **({} if bao.url.startswith(("https:", "http://127.")) else {"allow_plain_http": True}),
    }


def dns_environment(dns: DnsServer) -> dict[str, str]:
    """Return the environment variables with which the server updates and queries a name server."""
    return {
        "RFC2136_NAMESERVER": f"{dns.address}:{dns.port}",
        "RFC2136_TSIG_KEY": dns.key.name,
        "RFC2136_TSIG_SECRET": dns.key.secret,
        "RFC2136_TSIG_ALGORITHM": dns.key.algorithm,
        "ACME_MANAGER_DNS_RESOLVERS": f"{dns.address}:{dns.port}",
        "ACME_MANAGER_DNS_AUTHORITATIVE_PORT": str(dns.port),
    }


def dotenv(environ: Mapping[str, str]) -> str:
    """Return the text of an `.env` file."""
    return "".join(f"{name}='{value}'\n" for name, value in environ.items())

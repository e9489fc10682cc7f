"""Runs real ACME clients against three nodes, with requests spread over the nodes and the leader failing."""

from __future__ import annotations

import itertools
import json
import os
import shutil
import ssl
import sys
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import attrs
import httpx
import pytest
import trio
from cryptography import x509

from acme_manager.domain.certificates.keys import compute_ari_certificate_id
from tests.integration.cluster.acme_recipes import LARGE, Recipes, run_client
from tests.integration.site import case, eventually
from tests.support.agent import agent_of
from tests.support.cluster import ZONE, Cluster, open_cluster
from tests.support.faults import Forward, Hold, HungUp, Reply, Request
from tests.support.node import AS_ADMINISTRATOR, Node
from tests.support.preloaded_script import preloaded
from tests.support.program import free_port
from tests.unit.server.acme_server.harness import Client, csr_for

CERTBOT = Path(sys.executable).with_name("certbot")
Run = Callable[[], Awaitable[x509.Certificate]]
PLACED, FINALIZE = "POST /order-plz", "POST /finalize-order/"


@attrs.define(eq=False)
class Balancer:
    """Simulates a name with several addresses: each connection goes to the next node."""

    url: str
    port: int
    _next: Any = attrs.field(factory=lambda: itertools.cycle(()))

    def lead_to(self, nodes: Sequence[Node]) -> None:
        self._next = itertools.cycle([httpx.URL(node.url).host for node in nodes])

    async def serve(self, stream: trio.SocketStream) -> None:
        with suppress(OSError, trio.BrokenResourceError, trio.ClosedResourceError):
            other = await trio.open_tcp_stream(next(self._next), self.port)
            async with stream, other, trio.open_nursery() as nursery:
                nursery.start_soon(self._pass, stream, other)
                await self._pass(other, stream)
                nursery.cancel_scope.cancel()

    async def _pass(self, source: trio.SocketStream, target: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            async for data in source:
                await target.send_all(data)


@asynccontextmanager
async def balancer() -> AsyncIterator[Balancer]:
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    load_balancer = Balancer(f"https://127.0.0.1:{listener.socket.getsockname()[1]}", free_port())
    async with trio.open_nursery() as nursery:
        await nursery.start(trio.serve_listeners, load_balancer.serve, [listener])
        yield load_balancer
        nursery.cancel_scope.cancel()


class Anywhere:
    """Sends each request over a new connection, and so to another node."""

    def __init__(self, url: str, trust: ssl.SSLContext) -> None:
        self.url, self._trust = url, trust

    async def head(self, path: str) -> Any:
        return await self._send("HEAD", path)

    async def get(self, path: str) -> Any:
        return await self._send("GET", path)

    async def post(self, path: str, data: bytes, headers: dict[str, str]) -> Any:
        return await self._send("POST", path, content=data, headers=headers)

    async def _send(self, method: str, path: str, **options: Any) -> Any:
        async with httpx.AsyncClient(verify=self._trust, trust_env=False, timeout=45) as client:
            answer = await client.request(method, self.url + path, **options)

        async def get_data(*, as_text: bool) -> str:
            return answer.text

        answer.get_data = get_data  # type: ignore[attr-defined]  # as Quart's responses have it
        return answer


@attrs.frozen(kw_only=True)
class AcmeCluster:
    cluster: Cluster
    way: Balancer
    token: str
    eab: dict[str, str]
    folder: Path
    root: Path
    certbot_program: Path  # for our Python

    async def run(self, *command: str) -> str:
        """Run a client as a process, and return its output. Raises CalledProcessError."""
        environ = {"PATH": os.environ["PATH"], "HOME": str(self.folder)}
        trusted = {"REQUESTS_CA_BUNDLE": str(self.root), "LEGO_CA_CERTIFICATES": str(self.root)}
        return await run_client(["timeout", "120", *command], environ | trusted)

    def client(self) -> Client:
        """A client whose steps the test decides on."""
        trust = ssl.create_default_context(cafile=str(self.root))
        return Client(http=Anywhere(self.way.url, trust), url=self.way.url)

    async def certbot(self, name: str, *more: str) -> x509.Certificate:
        own = [f"--{kind}-dir={self.folder / 'certbot'}" for kind in ("config", "work", "logs")]
        eab = [f"--eab-kid={self.eab['kid']}", f"--eab-hmac-key={self.eab['hmac_key']}"]
        arguments = ["certonly", "-n", "--agree-tos", "-m", "a@example.test", "--standalone", "-d", name]
        await self.run(
            sys.executable, str(self.certbot_program), *arguments, "--server", self.eab["directory"], *eab, *own, *more
        )
        return x509.load_pem_x509_certificate((self.folder / f"certbot/live/{name}/cert.pem").read_bytes())

    async def lego(self, name: str) -> x509.Certificate:
        eab = ["--eab", "--kid", self.eab["kid"], "--hmac", self.eab["hmac_key"]]
        own = ["--path", str(self.folder / "lego"), "--accept-tos", "-m", "a@example.test", "--http"]
        await self.run("lego", "--server", self.eab["directory"], *eab, *own, "-d", name, "run")
        return x509.load_pem_x509_certificate((self.folder / f"lego/certificates/{name}.crt").read_bytes())


@asynccontextmanager
async def open_acme_cluster(folder: Path) -> AsyncIterator[AcmeCluster]:
    async with balancer() as way, open_cluster(folder, acme=(way.url, way.port)) as cluster:
        way.lead_to(cluster.nodes)
        token = await cluster.nodes[0].new_token("web", domains=["*.example.test"])
        output = await agent_of(folder, cluster.nodes[0].url, token).run("eab", "--json")
        assert output.returncode == 0, output.stderr
        root = folder / "root.pem"
        root.write_bytes(await cluster.ca.root())
        trust = ssl.create_default_context(cafile=str(root))

        async def answers() -> bool:  # each of them, with the certificate that one of them has ordered
            with suppress(httpx.TransportError):
                for _ in cluster.nodes:
                    await Anywhere(way.url, trust).head("/acme/new-nonce")
                return True
            return False

        await eventually(answers)
        eab = json.loads(output.stdout)
        with preloaded(folder, CERTBOT, "import certbot._internal.main") as certbot:
            yield AcmeCluster(
                cluster=cluster, way=way, token=token, eab=eab, folder=folder, root=root, certbot_program=certbot
            )


@attrs.frozen(kw_only=True)
class Stop(Hold):
    """Holds a request, whose sender then dies: the CA never gets it, or the answer is lost."""

    async def apply(self, forward: Forward) -> Reply:
        if self.after:
            await forward()
        self.reached.set()
        await self.release.wait()
        raise HungUp


async def lose_the_leader(
    acme_cluster: AcmeCluster, step: str, *, elsewhere: Run, there: Run, after: bool = False
) -> tuple[int, int]:
    """Kill the leader at a step of two orders. Returns how many the CA then got, and how many certificates it issued.

    The client `elsewhere` talks to another node, and does not notice. The one `there` has to be run again.
    """
    cluster, answered, done = acme_cluster.cluster, Counter[str](), list[x509.Certificate]()
    leader, stops = await cluster.wait_for_leader(), [Stop(after=after), Stop(after=after)]

    def observe(request: Request, reply: Reply) -> None:
        answered[next((step for step in (PLACED, FINALIZE) if request.line.startswith(step)), "")] += reply.status < 400

    async def succeed() -> None:
        done.append(await elsewhere())

    async def fail() -> None:
        with pytest.raises(AssertionError):
            await there()

    cluster.to_ca.observe = observe
    async with trio.open_nursery() as nursery:
        for client, nodes, stop in ((succeed, cluster.others(leader), stops[0]), (fail, [leader], stops[1])):
            acme_cluster.way.lead_to(nodes)
            cluster.to_ca.plan(stop, on=step)
            nursery.start_soon(client)
            with trio.fail_after(60):
                await stop.reached.wait()
        leader.program.kill()
        acme_cluster.way.lead_to(cluster.others(leader))
        for stop in stops:
            stop.release.set()
    done.append(await there())
    for result in done:
        assert await cluster.ca.status(result.serial_number) == "Valid"
    return answered[PLACED], answered[FINALIZE]


async def replace_the_token(acme_cluster: AcmeCluster, client: str) -> None:
    """Register a client with the EAB credentials of another token, as the manual describes."""
    old = await acme_cluster.cluster.nodes[0].new_token("web", domains=["*.example.test"])
    async with acme_cluster.cluster.nodes[0].client(old) as api:
        eab = (await api.post("/api/v1/token/self/acme-key")).raise_for_status().json()
    before = attrs.evolve(acme_cluster, eab=eab, folder=acme_cluster.folder / f"before-{client}")
    clients: dict[str, Callable[[AcmeCluster], Awaitable[object]]] = {
        "certbot": lambda setup: setup.certbot("f.example.test", "--force-renewal"),
        "lego": lambda setup: setup.lego("e.example.test"),
    }
    ask = clients[client]
    await ask(before)
    async with acme_cluster.cluster.nodes[0].anonymous(**AS_ADMINISTRATOR) as api:
        (await api.delete(f"/api/v1/token/{eab['kid']}")).raise_for_status()
    after = attrs.evolve(before, eab=acme_cluster.eab)
    with pytest.raises(AssertionError, match=r"saved\s+account\s+and\s+register\s+again"):
        await ask(after)
    shutil.rmtree(after.folder / client / "accounts")
    await ask(after)


async def get_certificates_from_any_node(acme_cluster: AcmeCluster) -> None:
    cluster, placed = acme_cluster.cluster, acme_cluster.cluster.to_ca.count(PLACED)

    with case("every request goes to another node"):
        client = acme_cluster.client()
        answer, account = await client.register(acme_cluster.eab)
        assert answer.status_code == 201, account
        _, chain = await client.certificate("a.example.test", csr=csr_for("a.example.test"))
        assert await cluster.ca.status(x509.load_pem_x509_certificate(chain.encode()).serial_number) == "Valid"
        assert cluster.to_ca.count(PLACED) == placed + 1

    with case("every node says when to renew a certificate whose record was deleted"):
        ari_path = f"/acme/renewal-info/{compute_ari_certificate_id(chain)}"
        before = (await client.http.get(ari_path)).json()
        # Ask the leader, because the other nodes lag briefly.
        async with (await cluster.wait_for_leader()).client(acme_cluster.token) as api:
            (record,) = (await api.get("/api/v1/certificate/metadata")).json()
            deleted = await api.delete(f"/api/v1/certificate/{record['name']}")
            assert deleted.is_success, deleted.text
        for _ in cluster.nodes:  # each request goes to the next one
            assert (await client.http.get(ari_path)).json() == before
            assert (await client.http.get("/acme/renewal-info/AAAA.AAAA")).status_code == 404
        assert before["suggestedWindow"]

    with case("two clients want the same wildcard at once"):
        certificates: list[x509.Certificate] = []

        async def keep(result: Any) -> None:
            certificates.append(await result)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep, acme_cluster.lego("b.example.test"))
            nursery.start_soon(keep, acme_cluster.certbot("b.example.test"))
        assert len({certificate.serial_number for certificate in certificates}) == 2
        assert cluster.to_ca.count(PLACED) == placed + 3

    with case("each client shows why it is refused"):
        for ask in (acme_cluster.certbot, acme_cluster.lego):
            with pytest.raises(AssertionError, match=r"may\s+not\s+request\s+www\.example\.org"):
                await ask("www.example.org")

    with case("a client whose token has ended registers with another once it has forgotten its account"):
        await replace_the_token(acme_cluster, "lego")


LIBRARY_CHECKS = {  # a command that fails if the client's library is missing, and how to install the library
    "Ansible": (
        "ansible-galaxy collection list | grep -q community.crypto",
        "install the Debian package ansible, which has the collection community.crypto",
    ),
    "acme-client": (
        "node --require acme-client --eval ''",
        "run `npm install acme-client`, and set NODE_PATH to the folder node_modules",
    ),
}


async def test_clients_with_large_installations_work_as_documented(tmp_path: Path) -> None:
    skip_reasons = []
    async with (
        open_acme_cluster(tmp_path) as acme_cluster,
        acme_cluster.cluster.nodes[0].client(acme_cluster.token) as api,
    ):
        recipes = Recipes(api=api, key=acme_cluster.eab, root=acme_cluster.root.read_bytes(), folder=tmp_path / "hosts")
        for client, program in LARGE.items():
            command, advice = LIBRARY_CHECKS[client]
            check = await trio.run_process(["timeout", "60", "sh", "-c", command], check=False, capture_stderr=True)
            if check.returncode:
                skip_reasons.append(advice)
                continue
            with case(client):
                left_out = await recipes.follow_all({client: program})
            if left_out:
                skip_reasons.append(left_out)
    if skip_reasons:
        pytest.skip("; ".join(skip_reasons))


@pytest.mark.parametrize("turn", [1, pytest.param(-1, marks=pytest.mark.long)])
async def test_clients_get_certificates_from_any_node_and_through_the_death_of_the_leader(
    tmp_path: Path, turn: int
) -> None:
    async with open_acme_cluster(tmp_path) as acme_cluster:
        await get_certificates_from_any_node(acme_cluster)

        for number, (step, after, expected) in enumerate(
            (
                (PLACED, False, (2, 2)),
                (PLACED, True, (4, 2)),  # two that no other node knows; Let's Encrypt would return them again
                ("POST /authZ/", False, (4, 2)),  # likewise
                ("POST /chalZ/", False, (2, 2)),
                ("POST /chalZ/", True, (2, 2)),
                (FINALIZE, False, (2, 2)),
                (FINALIZE, True, (3, 3)),  # one for a key that died with its client
                ("POST /certZ/", False, (3, 3)),
            )
        ):
            with case(f"{step}, after: {after}"):
                runs = [
                    partial(acme_cluster.certbot, f"a{number}.{ZONE}"),
                    partial(acme_cluster.lego, f"b{number}.{ZONE}"),
                ]
                elsewhere, there = runs[::turn]
                assert (
                    await lose_the_leader(acme_cluster, step, elsewhere=elsewhere, there=there, after=after) == expected
                )
                await acme_cluster.cluster.start(
                    *(cluster_node for cluster_node in acme_cluster.cluster.nodes if not cluster_node.program.alive)
                )
                await acme_cluster.cluster.wait_until_formed()

        with case("the token has ended"):
            await replace_the_token(acme_cluster, "certbot")

        with case("each client does what the manual says"):
            acme_cluster.way.lead_to(acme_cluster.cluster.nodes)
            async with acme_cluster.cluster.nodes[0].client(acme_cluster.token) as api:
                recipes = Recipes(
                    api=api, key=acme_cluster.eab, root=acme_cluster.root.read_bytes(), folder=tmp_path / "hosts"
                )
                left_out = await recipes.follow_all()

        with case("the leader has just answered the new order"):
            leader, client = await acme_cluster.cluster.wait_for_leader(), acme_cluster.client()
            acme_cluster.way.lead_to([leader])
            await client.register(acme_cluster.eab)
            _, order = await client.order(f"c.{ZONE}")
            leader.program.kill()
            acme_cluster.way.lead_to(acme_cluster.cluster.others(leader))
            _, order = await client.post(order["finalize"], {"csr": csr_for(f"c.{ZONE}")})
            assert order["status"] == "valid", order
    if left_out:
        pytest.skip(f"all else works, but {left_out}")

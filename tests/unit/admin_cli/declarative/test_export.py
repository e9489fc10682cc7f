"""Whatever the API has accepted, `diff` finds no difference between the server and its export."""

from __future__ import annotations

import random
from urllib.parse import quote

import pytest
from msgspec.structs import replace

from tests.unit.admin_cli.declarative.site import open_site
from tests.unit.server.api.harness import ADMIN

pytestmark = pytest.mark.exhaustive

FRAGMENTS = [
    *(
        "",
        " ",
        "a",
        "B",
        "${STAGE}",
        "{{ x }}",
        "<<",
        "no",
        "null",
        "~",
        "1e3",
        "007",
        "*",
        "&a",
        "!x",
        "#",
        ": ",
        "- ",
    ),
    *("---", "'", '"', "\\", "\\ud83d", "\u201c", "\xa0", "\u3000", "\u202e", "\u2028", "\x85", "\x1b", "\x7f", "\t"),
    *("\n", "\r", "\ufeff", "\uffff", "ü", "\U0001f512", ",", "=", "[", "%", "@", "|"),
]
PATTERNS = ["*.a.example", " B.example. ", "bücher.example", "", " ", "*", "10.0.0.0/8", "a.example, b.example"]
ISSUERS = ["test", " test", "TEST", "*", ""]


def generate_requests(generator, number):
    def text():
        return "".join(generator.choices(FRAGMENTS, k=generator.choice([1, 1, 2, 3])))

    def some(**values):
        return {key: value for key, value in values.items() if generator.random() < 0.5}

    def pick(values):
        return generator.choices(values, k=generator.randint(0, 2))

    owner = generator.choice([f"team{number}", text()])
    team = some(groups=[text(), text()], contact=text(), approved_names=[text()], names=pick(PATTERNS))
    yield "PUT", f"/team/{quote(text() + str(number), safe='')}", team | some(issuers=pick(ISSUERS))
    token = some(purpose=text(), domains=pick(PATTERNS), issuers=pick(ISSUERS), duration="36h", renewable_for="1y")
    token |= some(rate_limit_window=generator.choice(["1h", "60m", " 1h"]), rate_limit_max_requests=3)
    yield "POST", "/token", {"username": owner, "token_name": f"t{number}", "scope": ["read", "read"], **token}
    labels = f"{generator.choice(['a', ' a ', 'no', text()])}={text()}{generator.choice(['', ',', ', b = c'])}"
    san = generator.choice(["b.example", "B.example, c.example", "b.example;c.example,", "bücher.example c.example"])
    certificate = some(name=text(), labels=labels, san=san, key_type="EC256", renewal_days="10-20", reuse_key=True)
    query = f"?owner={quote(owner, safe='')}"
    yield "POST", f"/certificate{query}", {"issuer": "test", "domain": f"N{number}.example", **certificate}


@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.long)])
async def test_every_export_matches_its_server(seed):
    generator = random.Random(seed)
    async with open_site() as site:
        requests = [
            ("PUT", "/team/wiki", {"groups": [""], "contact": "{{ x }}"}),
            ("POST", "/certificate?owner=shop", {"issuer": "test", "domain": "a.example", "labels": "env=${STAGE}"}),
            *(request for number in range(40) for request in generate_requests(generator, number)),
        ]
        for method, path, body in requests:
            await site.server.api.client.open(f"/api/v1{path}", method=method, json=body, headers=ADMIN)
        document = (await site.run("export", None, "--json")).json()
        assert all(len(document[section]) > 5 for section in ("teams", "tokens", "certificates"))
        for options in ((), ("--json",)):
            exported = (await site.run("export", None, *options)).stdout
            result = await site.run("diff", exported, "--prune")
            assert result == (0, "No changes.\n", ""), result.stdout + result.stderr


async def test_export_warns_about_a_moved_certificate() -> None:
    async with open_site() as site:
        await site.apply("{version: 1, certificates: [{owner: web, name: www, issuer: test, domain: a.example}]}")
        certificates = site.server.api.harness.state.certificates
        certificates.put("web/www", replace(certificates.get("web/www"), moved_to="other"))
        assert "web/www was moved, and is renewed by 'other'" in (await site.run("export")).stderr

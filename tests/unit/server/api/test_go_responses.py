"""Replays requests recorded against the Go program, and compares our responses with the recorded responses.

`MEANT` lists each intended difference with its reason. These differences apply everywhere:

- An error is a problem document (RFC 9457) that also has the fields of the Go program.
- The key of a certificate begins with its owner: `certificate 'ops/…'`, not `certificate 'certificate/ops/…'`.
- A response may have more fields than in the Go program.
- A validation error may have a remedy after the Go program's text.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import attrs
import pytest

from acme_manager.domain.access.token import encode_bearer_token
from acme_manager.server.services.issuers.issuers import ConfiguredIssuer
from tests.integration.site import csr_for
from tests.unit.server.api.harness import ADMIN, Api, open_api
from tests.unit.server.services.harness import unreachable_dns

RECORDED = json.loads((Path(__file__).parents[3] / "data/go-answers.json").read_text())
OPTIONAL_FIELDS = {"[]", "name", "labels", "days", "renewal_days", "csr"}  # lists are unordered
OF_ANOTHER_NAME = {
    "create again, other SAN": ["a.example.test"],
    "create, SAN not in the CSR": ["d.example.test"],
    "create, CSR of another domain": ["d.example.test"],
}
"""Requests whose CSR is not for the names that they ask for."""

EMPTY, NON_EMPTY = "200 application/json, 0 entries", "200 application/json"
MEANT: Mapping[str, Mapping[str, str]] = {
    "a list is a list, also when it is empty": {"list, empty": EMPTY, "list, another owner": EMPTY},
    "names are the same in capitals and small letters": {
        "create in capitals": "201 application/json",
        "get in capitals": NON_EMPTY,
    },
    "a request may leave the key to the server": {
        "create without a CSR": "201 application/json",
        "update, no CSR": NON_EMPTY,
    },
    "so there are two certificates more": {
        "list": "200 application/json, 10 entries",
        "list by issuer": "200 application/json, 10 entries",
        "list at the end": "200 application/json, 7 entries",
    },
    "who misspells that a certificate is to be revoked is told, and it stays": {
        "delete, revoke=nonsense": "400 'revoke' must be true or false",
    },
    "a name that is refused is refused with what to do": {
        "create, bad domain": '400 invalid \'domain\' parameter: domain "a b" contains an invalid label "a b": '
        "enter a single domain name",
    },
    "a CSR with other names gets the Go program's sentence, then the difference and the remedy": {
        "create again, other SAN": "400 CSR Domains should match 'SAN' parameter. "
        "SAN: [z.example.test] - CSR domains: []. The request has names that the CSR lacks: z.example.test. "
        "Correct 'san', or generate a CSR with exactly the names in 'domain' and 'san'",
        "create, SAN not in the CSR": "400 CSR Domains should match 'SAN' parameter. "
        "SAN: [e.example.test] - CSR domains: []. The request has names that the CSR lacks: e.example.test. "
        "Correct 'san', or generate a CSR with exactly the names in 'domain' and 'san'",
    },
    "labels that would have no effect are refused, so the next request is the first for its name": {
        "create, bad labels": "400 'labels' must be like app=web,env=prod: 'env' is not a key=value pair",
        "create, unknown field": "201 application/json",
    },
    "each filter applies, also alone": {
        "list by domain": "200 application/json, 1 entries",
        "list by name": "200 application/json, 1 entries",
        "list, nothing found": EMPTY,
        "list, unknown issuer": EMPTY,
    },
    "who lacks the scope is not told what exists": {
        "update, read-only token": "403 invalid scope, missing 'update' scope",
        "delete, read-only token": "403 invalid scope, missing 'delete' scope",
    },
    "what is deleted is gone, and can be created again at once": {
        "delete again": "404 certificate 'ops/pebble/b.example.test' not found",
        "revoke a token again": "404 token ID '{id}' not found",
    },
    "the caller can correct it, so it is no error of the server": {
        "create, unknown DNS provider": "400 DNS provider 'nobody' does not exist; "
        "available providers: dnsupdate, rfc2136",
    },
    "the words of Go's decoders are ours, and say what would be right": {
        "create, CSR isn't base64": "400 invalid 'csr' parameter, bad format: the text is not base64. "
        "Send the whole CSR, from its BEGIN line to its END line, encoded in base64",
        "create, bad renewal_days": "400 invalid value in 'cert_days_renewal': "
        "'soon' must be whole numbers of days, as in '30' or '20-30'",
        "create, days as text": "400 'days' must be a whole number, not a string",
        "create, bundle as text": "400 'bundle' must be true or false, not a string",
        "create, not JSON": "400 the body is not valid JSON: "
        "Expecting property name enclosed in double quotes at line 1, column 2",
        "create, empty body": "400 the body is empty (EOF): it must be a JSON object",
        "create, a list": "400 the body must be a JSON object, not a list",
        "token, bad duration": "400 invalid 'duration' parameter: 'later' is not a valid duration: "
        "use whole numbers with units from long to short, such as 30d or 1d12h",
        "token, duration in days as a number": "400 'duration' must be a string, not 30",
        "token, scope as text": "400 'scope' must be a list of strings, not a string",
    },
    "the list of valid scopes includes the new scopes `report` and `view`": {
        "token, bad scope": "400 invalid scope value 'write', must be in [create read update delete report view]"
    },
    "the owner is needed only if there are several, which are listed": {
        "token, no username": "400 missing 'username': there are several owners, so specify one of new, ops, web"
    },
    "the parameter that is missing is the one that is named": {
        "token, no scope": "400 missing/empty 'scope' parameter: "
        "list at least one of create, read, update, delete, report, view"
    },
    "a token that doesn't exist is told in the same words everywhere": {
        "show a token, unknown": "404 token ID 'none' not found",
    },
    "people have pages of their own, below /ui": {
        "page /": "303",
        "page /ring": NON_EMPTY,
        "page /memberlist": NON_EMPTY,
    },
    "a token on an administrator route is told why it is refused": {
        "token, with a token": "401 X-API-Key Header is missing or empty: this route is for administrators, and "
        "accepts no API token. Send an admin API key in X-API-Key"
    },
    "JSON is called JSON": {"page /ring/leader": NON_EMPTY},
    "who sees data has to say who they are": {
        "page /certificates": "401 log in first",
        "page /tokens": "401 log in first",
        "page /ratelimits": "401 authorization Header is missing or empty",
    },
    "an address without anything is told in our words": {
        "page /api/v1/none": "404 There is nothing at this address",
        "page /none": "404 There is nothing at this address",
        "a path with a slash at the end": (
            "404 There is nothing at this address: remove the trailing slash, or add the missing last part of the path"
        ),
    },
    "a wrong method is told the right ones": {"PATCH": "405 This URL does not support the HTTP method"},
    "repeated slashes mean one, without a redirect": {"two slashes": "200 application/json, 7 entries"},
}
"""Our answers that differ on purpose, by the reason."""


@attrs.frozen
class RecordedResponse:
    status: int
    type: str
    text: str | None  # None if the body was too long to record
    members: Mapping[str, str] = attrs.field(factory=dict)

    @property
    def document(self) -> Any:
        try:
            return json.loads(self.text or "")
        except ValueError:
            return None

    def __str__(self) -> str:
        """Summarize the parts of the response that a client acts on."""
        document = self.document
        if self.status >= 400:
            message = document.get("err") or document["error"] if isinstance(document, dict) else self.text
            return f"{self.status} {message}".strip().replace("'certificate/", "'")
        entries = self.members.get("[]", len(document) if isinstance(document, list) else None)
        return f"{self.status} {self.type}".strip() + (f", {entries} entries" if entries is not None else "")


def members_of(document: Any) -> dict[str, Any]:
    first = document[0] if isinstance(document, list) and document else document
    return {name: type(value).__name__ for name, value in first.items()} if isinstance(first, dict) else {}


@attrs.frozen
class Client:
    """Replays recorded requests with our own credentials and CSRs."""

    api: Api
    callers: Mapping[str | None, Mapping[str, str]]
    csrs: dict[tuple[str, ...], str] = attrs.field(factory=dict)

    @classmethod
    async def of(cls, api: Api) -> Client:
        async def token(username: str, *scope: str) -> str:
            token_params = {"username": username, "scope": scope, "duration": "1d"}
            return str(
                (await (await api.client.post("/api/v1/token", json=token_params, headers=ADMIN)).get_json())["token"]
            )

        everything, reading = await token("ops", "read", "create", "update", "delete"), await token("web", "read")
        callers = {
            None: {},
            "all": {"Authorization": f"Bearer {everything}"},
            "read": {"Authorization": f"Bearer {reading}"},
            "wrong": {"Authorization": f"Bearer {encode_bearer_token('nobody', 'x')}"},
            "bare": {"Authorization": everything},
            "small": {"Authorization": f"bearer {everything}"},
            "admin": ADMIN,
            "badadmin": {"X-API-Key": "wrong"},
        }
        return cls(api, callers)

    async def send(self, recorded: Mapping[str, Any], token_id: str) -> RecordedResponse:
        body = recorded.get("body")
        if isinstance(body, dict):
            csr = {"csr": self._csr(recorded["name"], body)} if body.get("csr") == "(a CSR)" else {}
            body = json.dumps(body | csr).replace("{id}", token_id)
        response = await self.api.client.open(
            recorded["path"].replace("{id}", token_id),
            method=recorded["method"],
            data=None if body is None else (body if isinstance(body, str) else json.dumps(body)).encode(),
            headers=self.callers[recorded["who"]],
        )
        text = await response.get_data(as_text=True)
        # The test client invents a content type for an empty body.
        kind = response.headers["Content-Type"].partition(";")[0] if text else ""
        return RecordedResponse(response.status_code, kind, text)

    def _csr(self, name: str, body: Mapping[str, str]) -> str:
        names = OF_ANOTHER_NAME.get(name) or [body.get("domain", "d.example.test"), *body.get("san", "").split(",")]
        domains = tuple(filter(None, names)) if " " not in names[0] else ("d.example.test",)
        if name in {"update, new CSR", "update, revoke the old one"} or domains not in self.csrs:
            self.csrs[domains] = csr_for(*domains)
        return self.csrs[domains]


def with_issuer(api: Api, name: str) -> None:
    """Configure a single dns-01 issuer with this name, and only its DNS provider."""
    settings, issuers = api.services.settings, api.harness.base.issuers
    config = attrs.evolve(settings.issuers["test"], name=name, http_challenge="", dns_challenge="memory")
    settings.apply_config(attrs.evolve(settings.config, issuers={name: config}))
    issuers.replace_all({name: ConfiguredIssuer(config, api.harness.ca)})
    original_solver, others = issuers._dns_solver, unreachable_dns()
    issuers._dns_solver = lambda provider, owner: (
        original_solver(provider, owner) if provider == "memory" else others.create_solver(provider, owner)
    )


@pytest.mark.exhaustive
async def test_responses_match_go_version_except_for_intended_differences() -> None:
    intended = {name: answer for answers in MEANT.values() for name, answer in answers.items()}
    async with open_api() as api:
        with_issuer(api, "pebble")
        client, token_id, differing = await Client.of(api), "", dict[str, str]()
        for recorded in RECORDED:
            name = recorded["name"]
            theirs = RecordedResponse(
                recorded["status"], recorded["type"], recorded.get("text"), recorded.get("fields") or {}
            )
            ours = await client.send(recorded, token_id)
            if name == "token":
                token_id = ours.document["id"]
            adds_remedy = ours.status == 400 and str(ours).startswith(str(theirs)) and name not in intended
            if str(ours) != str(theirs) and not adds_remedy:
                differing[name] = str(ours).replace(token_id or "{id}", "{id}")
            elif recorded["path"] != "/swagger/doc.json":  # ours is OpenAPI 3
                expected, there = theirs.members or members_of(theirs.document), members_of(ours.document)
                assert {field for field in expected if there.get(field) != expected[field]} <= OPTIONAL_FIELDS, name
                if ours.status < 400 and theirs.type == "text/plain" and theirs.text is not None:
                    assert ours.text == theirs.text
                elif ours.status >= 400 and theirs.document:
                    about = theirs.document.keys() - {"err", "error"}
                    assert {field: ours.document[field] for field in about} == {
                        field: theirs.document[field] for field in about
                    }
        assert differing == intended

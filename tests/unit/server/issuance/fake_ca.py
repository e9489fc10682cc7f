"""An in-process ACME CA as an httpx transport. It verifies signatures, issues real certificates and fails on demand."""

from __future__ import annotations

import base64
import hmac
import json
import math
from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta
from itertools import count
from ssl import PEM_cert_to_DER_cert
from typing import Any

import attrs
import httpx
import trio
from cryptography import x509
from josepy.b64 import b64encode
from josepy.jwa import JWASignature
from josepy.jwk import JWK

from acme_manager.common.errors import IssuerRateLimited
from acme_manager.domain.certificates.keys import describe_public_key
from acme_manager.domain.times import format_rfc3339
from tests.fakes.clock import elapsed
from tests.fakes.limits import LetsEncrypt
from tests.unit.server.issuance.ca_quirks import CAS, Answer, CaQuirks
from tests.unit.server.issuance.chains import certify

BASE = "https://ca.test"
NOW = datetime(2026, 1, 2, tzinfo=UTC)
KID = "kid-1"
HMAC = b"the hmac of an external account"
Fault = Callable[[httpx.Request], httpx.Response | Exception | None]


def problem(code: str, status: int = 400, headers: Mapping[str, str] | None = None, **members: Any) -> httpx.Response:
    document = {"type": f"urn:ietf:params:acme:error:{code}", **members}
    return httpx.Response(status, json=document, headers=dict(headers or {}))


@attrs.define
class FakeCa(httpx.AsyncBaseTransport):
    """A fake ACME CA. Tests set the fields to inject faults and quirks."""

    quirks: CaQuirks = attrs.field(factory=CaQuirks)
    failures: list[dict[str, Any]] = attrs.field(factory=list)  # the errors of the next validations
    paused: dict[str, str] = attrs.field(factory=dict)  # names, and the links that unpause them
    # Each is called for one request, and may return a response or error instead.
    faults: list[Fault] = attrs.field(factory=list)
    always: Fault = lambda _: None  # called for every request; its responses have no nonce
    lost: list[str] = attrs.field(factory=list)  # paths whose next request is processed but loses its response
    order_overrides: dict[str, Any] = attrs.field(factory=dict)  # merged into every order
    missing: tuple[str, ...] = ()  # members of orders and challenges that are null until set
    unanswered: str = "pending"  # the status of a challenge before the client responds
    failed_order_overrides: dict[str, Any] = attrs.field(factory=dict)  # merged into failed orders
    order_headers: dict[str, str] = attrs.field(factory=dict)
    certificate_headers: dict[str, str] = attrs.field(factory=dict)
    meta: dict[str, Any] = attrs.field(factory=dict)
    renewal_info: httpx.Response | None = None  # the response to every ARI request; None: no ARI support
    revoked: list[dict[str, Any]] = attrs.field(factory=list)  # with the `kid` that signed, empty for the key itself
    token: str = "dG9rZW4tb2YtdGhlLXRlc3QtY2EtZm9yLWEtY2hhbGxlbmdl"
    foreign_key: bool = False
    today: datetime = NOW  # the start of the certificates' validity
    depth: int = 1  # certificates in a chain
    public: bool = False  # certificates have the policy of a public CA
    turn: Callable[[list[str]], list[str]] = lambda blocks: blocks  # reorders the blocks of a chain
    old_nonce: httpx.Response = attrs.field(factory=lambda: httpx.Response(500, html="<html>HTTP Status 500</html>"))
    validates: bool = True
    relative: bool = False  # `Location` has only a path
    answered: int = 0
    too_many: int = 0  # requests beyond `quirks.rate`
    placed: list[dict[str, Any]] = attrs.field(factory=list)
    requests: list[tuple[str, str]] = attrs.field(factory=list)
    given_up: list[str] = attrs.field(factory=list)
    _nonces: dict[str, float] = attrs.field(factory=dict)  # when each was issued
    _numbers: Any = attrs.field(factory=count)
    _keys: dict[str, JWK] = attrs.field(factory=dict)
    _orders: dict[str, dict[str, Any]] = attrs.field(factory=dict)
    _certificates: dict[str, list[str]] = attrs.field(factory=dict)
    _contacts: dict[str, list[str]] = attrs.field(factory=dict)
    _bound: bool = False
    _limits: LetsEncrypt = attrs.field(factory=LetsEncrypt)
    _validated: set[str] = attrs.field(factory=set)
    _poll_counts: dict[str, int] = attrs.field(factory=dict)
    _this_second: tuple[float, int] = (0.0, 0)

    @classmethod
    def like(cls, name: str) -> FakeCa:
        """Return a CA with the quirks of the named real CA."""
        quirks = CAS[name]
        ca = cls(quirks=quirks, meta=dict(quirks.meta))
        if quirks.renewal_info:
            window = {
                "start": format_rfc3339(NOW + timedelta(days=60)),
                "end": format_rfc3339(NOW + timedelta(days=62)),
            }
            ca.renewal_info = httpx.Response(200, json={"suggestedWindow": window})
        return ca

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        await request.aread()
        self.requests.append((request.method, request.url.path))
        if isinstance(response := self.always(request), httpx.Response):
            return _unread(response)
        fault = self.faults.pop(0)(request) if self.faults else None
        if isinstance(fault, Exception):
            raise fault
        if fault is not None:
            return self._with_nonce(fault)
        response = self._route_request(request)
        response = _unread(response) if response is self.old_nonce else self._with_nonce(response)
        if self.relative and "location" in response.headers:
            response.headers["Location"] = response.headers["Location"].removeprefix(BASE)
        lost = next((path for path in self.lost if request.url.path.startswith(path)), None)
        if lost is not None:
            self.lost.remove(lost)
            raise httpx.ReadTimeout("the answer got lost", request=request)
        return response

    def _with_nonce(self, answer: httpx.Response) -> httpx.Response:
        # Base64url whose last character has stray bits: a client that decodes nonces sends another one back.
        nonce = f"nonce{next(self._numbers):05d}z"
        if "html" not in answer.headers.get("content-type", ""):  # an HTML page comes from a proxy in front of the CA
            self._nonces[nonce] = trio.current_time()
            answer.headers["Replay-Nonce"] = nonce
        return _unread(answer)

    def _route_request(self, request: httpx.Request) -> httpx.Response:
        path = request.url.path
        if self.quirks.rate and self._too_fast():
            return httpx.Response(429, html="<html>429 Too Many Requests</html>")
        if request.url.raw_path.decode() == self.quirks.directory:
            return httpx.Response(200, json=self._directory())
        if path == "/newNonce":
            return httpx.Response(200)
        if path.startswith("/renewalInfo/") and self.renewal_info is not None:
            return self.renewal_info
        return self._handle_signed_request(request)

    def _handle_signed_request(self, request: httpx.Request) -> httpx.Response:
        path = request.url.path
        quirks = self.quirks
        message = json.loads(request.content)
        protected = json.loads(_decode(message["protected"]))
        issued = self._nonces.pop(protected["nonce"], None)
        if quirks.nonces_last and (issued is None or trio.current_time() - issued > quirks.nonces_last):
            return self.old_nonce
        if issued is None:
            return problem("badNonce")
        if protected["url"] != str(request.url):
            return problem("unauthorized", 401)
        if "jwk" in protected:
            key: Any = JWK.from_json(protected["jwk"])
        elif protected["kid"] in self._keys:
            key = self._keys[protected["kid"]]
        else:
            return self._fixed_response("unknown account") or problem("accountDoesNotExist", quirks.unknown_account)
        # josepy would decode the nonce and write it back another way: the signature is over what was sent.
        signed = f"{message['protected']}.{message['payload']}".encode()
        algorithm = JWASignature.from_json(protected["alg"])
        if not algorithm.verify(key.key, signed, _decode(message["signature"])):
            return problem("malformed", detail="bad signature")
        payload = json.loads(_decode(message["payload"]) or b"null")
        return self._resource(path, payload, key, protected.get("kid", ""))

    def _directory(self) -> dict[str, Any]:
        names = ["newNonce", "newAccount", "newOrder", "revokeCert", "keyChange"]
        names += ["renewalInfo"] if self.renewal_info is not None else []
        directory = {name: f"{BASE}/{name}" for name in names} | {"meta": self.meta}
        return {name: directory[name] for name in directory if name not in self.quirks.lacks}

    def _too_fast(self) -> bool:
        second = int(trio.current_time())
        count = self._this_second[1]
        self._this_second = (second, count + 1 if self._this_second[0] == second else 1)
        self.too_many += self._this_second[1] > self.quirks.rate
        return self._this_second[1] > self.quirks.rate

    def _fixed_response(self, to: str) -> httpx.Response | None:
        """Return the CA's fixed response to an action, if it has one."""
        return as_response(self.quirks.canned_responses[to]) if to in self.quirks.canned_responses else None

    def _missing_field_response(self, doing: str, given: Mapping[str, Any]) -> httpx.Response | None:
        """Return the error response if the request lacks a field that this CA requires for the action."""
        required = ((need.partition(" ")[2], response) for need, response in self.quirks.needs.items() if doing in need)
        return next((as_response(response) for field, response in required if not given.get(field)), None)

    def _resource(self, path: str, payload: Any, key: JWK, kid: str) -> httpx.Response:
        _, kind, *rest = path.split("/")
        number = rest[0] if rest else ""
        match kind:
            case "newAccount":
                return self._new_account(payload, key)
            case "account" if rest[1:2] == ["orders"]:
                return self._list(kid, int("".join(rest[2:]) or 0))
            case "account":
                return self._account(payload, kid)
            case "keyChange":
                return self._fixed_response(kind) or self._change_key(payload, kid)
            case "newOrder":
                return self._refused_order(payload) or self._new_order(payload, kid)
            case "revokeCert":
                leaf = _decode(payload["certificate"])
                for order_number, (cert, *_) in self._certificates.items():
                    if kid not in {"", self._orders[order_number]["kid"]} and PEM_cert_to_DER_cert(cert) == leaf:
                        return problem("unauthorized", 403, detail="another account has ordered it")
                self.revoked.append({**payload, "kid": kid})
                return httpx.Response(200)
        self._poll_counts[path] = self._poll_counts.get(path, 0) + 1
        lags = kind in {"authz", "order", "certificate"} and self._poll_counts[path] <= self.quirks.lags
        if lags or number not in self._orders:
            return problem("malformed", 404, detail="not found")
        return self._part_of_an_order(kind, number, payload)

    def _change_key(self, payload: Any, kid: str) -> httpx.Response:
        new_key: Any = JWK.from_json(json.loads(_decode(payload["protected"]))["jwk"])
        self._keys[kid] = new_key
        return httpx.Response(200, json={"status": "valid"})

    def _part_of_an_order(self, kind: str, number: str, payload: Any) -> httpx.Response:
        match kind:
            case "order":
                return self._order(number)
            case "authz":
                return self._authorization(number, payload)
            case "challenge":
                return self._challenge(number)
            case "finalize":
                return self._finalize(number, payload)
            case "certificate":
                chain = "".join(self.turn(self._certificates[number]))
                return httpx.Response(200, text=chain, headers=self.certificate_headers)
        return problem("malformed", 404)

    def _refused_order(self, payload: Any) -> httpx.Response | None:
        refused = next((response for field in payload if (response := self._fixed_response(field)) is not None), None)
        paused = [name for name in _names(payload) if self.quirks.limited and name in self.paused]
        if refused is not None:
            return refused
        if paused:  # boulder, wfe2/wfe.go: NewOrder
            detail = f"Your account is temporarily prevented from requesting certificates for {', '.join(paused)}"
            link = f"{detail} and possibly others. Please visit: {self.paused[paused[0]]}"
            return problem("rateLimited", 429, detail=link)
        if self.quirks.limited:
            try:
                self._limits.new_order(_names(payload), self._now(), replaces="replaces" in payload)
            except IssuerRateLimited as error:
                wait = {"Retry-After": str(math.ceil(error.retry_after or 0))}
                return problem("rateLimited", 429, wait, detail=str(error))
        return None

    def _list(self, kid: str, page: int) -> httpx.Response:
        if not self.quirks.lists:
            return problem("malformed", 404)
        pending = [f"{BASE}/order/{number}" for number, order in self._orders.items() if order["status"] == "pending"]
        if self.quirks.lists == "array":
            return httpx.Response(200, json=pending)
        more = {"Link": f'<{kid}/orders/{page + 1}>;rel="next"'} if page + 1 < len(pending) else {}
        return httpx.Response(200, json={"orders": pending[page : page + 1]}, headers=more)

    def _new_order(self, payload: Any, kid: str) -> httpx.Response:
        for existing_number, order in self._orders.items():
            same = sorted(_names(order)) == sorted(_names(payload)) and order["status"] in {"pending", "ready"}
            if same and self.quirks.reuses:
                return self._order(existing_number, 201)
        self.placed.append(payload)
        number = str(len(self.placed))
        already_validated = set(_names(payload)) <= self._validated and self.quirks.remembers
        status = "ready" if self.quirks.validated or already_validated else "pending"
        self._orders[number] = {"status": status, "identifiers": payload["identifiers"], "kid": kid}
        return self._order(number, 201)

    def _new_account(self, payload: Any, key: JWK) -> httpx.Response:
        held = (url for url, account_key in self._keys.items() if account_key == key)
        url = next(held, f"{BASE}/account/{b64encode(key.thumbprint()).decode()}")
        only_find = payload.get("onlyReturnExisting")
        binding = payload.get("externalAccountBinding")
        missing = self._missing_field_response("find" if only_find else "register", payload)
        if binding and self.quirks.needs and not _is_bound(binding, key):
            return problem("unauthorized", 403, detail="External Account Binding JWS verification failed")
        if not only_find and binding and self.quirks.binding_used:
            if self._bound:
                return as_response(self.quirks.binding_used)
            self._bound = True  # even if the registration is refused for another reason
        if missing is not None:
            return missing
        if only_find and url not in self._keys:
            return problem("accountDoesNotExist", self.quirks.unknown_account)
        status = 200 if url in self._keys else 201
        if status == 201:
            self._keys[url], self._contacts[url] = key, payload.get("contact", [])
        body = {"status": "valid", "contact": self._contacts[url]}
        content = {"text": ""} if self.quirks.silent else {"json": body}
        return httpx.Response(status, headers={"Location": url}, **content)  # type: ignore[arg-type]

    def _account(self, payload: Any, kid: str) -> httpx.Response:
        updates = bool(payload and "contact" in payload)
        refused = self._fixed_response("update account" if updates else "" if payload else "read account")
        if refused is not None:
            return refused
        if payload and payload.get("status") == "deactivated":
            del self._keys[kid]
        listed = {"orders": f"{kid}/orders"} if self.quirks.lists else {}
        return httpx.Response(200, json={"status": "valid", **(payload or {}), **listed})

    @property
    def accounts(self) -> int:
        return len(self._keys)

    def count(self, kind: str) -> int:
        """Return how many requests there were for a kind of resource."""
        return sum(path.split("/")[1] == kind for _, path in self.requests)

    def _now(self) -> datetime:
        return self.today + timedelta(seconds=elapsed())

    def forget_accounts(self) -> None:
        self._keys.clear()

    def _order(self, number: str, status: int = 200) -> httpx.Response:
        self._validate(number)
        if self._orders[number]["status"] == "processing" and trio.current_time() >= self._orders[number]["issued"]:
            self._orders[number]["status"] = "valid"
        links = {"authorizations": [f"{BASE}/authz/{number}"], "finalize": f"{BASE}/finalize/{number}"}
        order = self._orders[number] | links
        if number in self._certificates and order["status"] == "valid":
            order["certificate"] = f"{BASE}/certificate/{number}"
        if order["status"] == "invalid":
            order |= self.failed_order_overrides
        headers = {"Location": f"{BASE}/order/{number}", **self.order_headers}
        if order["status"] == "processing" and self.quirks.retry_after:
            headers["Retry-After"] = self.quirks.retry_after
        return httpx.Response(status, json=dict.fromkeys(self.missing) | order | self.order_overrides, headers=headers)

    def _validate(self, number: str) -> None:
        """Finish the validation of an order's name if its time has come."""
        order = self._orders[number]
        if order["status"] == "pending" and trio.current_time() >= order.get("validated", math.inf):
            order["status"] = "ready"
            self._validated |= {identifier["value"] for identifier in order["identifiers"]}

    def _authorization(self, number: str, payload: Any) -> httpx.Response:
        self._validate(number)
        order = self._orders[number]
        if payload:
            self.given_up.append(number)
        status = order["status"] if order["status"] in {"pending", "invalid"} else "valid"
        error = {"error": order["failure"]} if "failure" in order else {}
        challenge_status = "processing" if status == "pending" and "validated" in order else status
        challenge_status = self.unanswered if challenge_status == "pending" else challenge_status
        challenges = [
            dict.fromkeys(self.missing)
            | {
                "type": kind,
                "url": f"{BASE}/challenge/{number}",
                "token": self.token,
                "status": challenge_status,
                **error,
            }
            for kind in self.quirks.challenges
        ]
        identifier = order["identifiers"][0]
        return httpx.Response(200, json={"status": status, "identifier": identifier, "challenges": challenges})

    def _challenge(self, number: str) -> httpx.Response:
        order = self._orders[number]
        if order["status"] != "pending":
            return problem("malformed", detail="the authorization is not pending")
        self.answered += 1
        if self.failures:
            order["failure"] = self.failures.pop(0)
            self._limits.failed(_names(order)[0], self._now())
            order["status"] = "pending" if self.quirks.once else "invalid"
        elif self.validates:
            order.pop("failure", None)
            order["validated"] = trio.current_time() + self.quirks.validating
            self._validate(number)
        if self.quirks.silent:
            return httpx.Response(200)
        challenge = self._authorization(number, None).json()["challenges"][0]
        return httpx.Response(
            200, json=challenge if self.quirks.once else challenge | {"status": "processing", "error": None}
        )

    def _finalize(self, number: str, payload: Any) -> httpx.Response:
        order = self._orders[number]
        if order["status"] != "ready":
            return problem("orderNotReady", 403)
        missing = self._missing_field_response("finalize", {"contact": self._contacts.get(order["kid"])})
        order_payload = self.placed[int(number) - 1]
        refused = next(
            (
                response
                for field in order_payload
                if (response := self._fixed_response(f"finalize {field}")) is not None
            ),
            missing,
        )
        if refused is not None:
            return refused
        csr = x509.load_der_x509_csr(_decode(payload["csr"]))
        if self.quirks.keys and describe_public_key(csr.public_key()) not in self.quirks.keys:
            return problem("badCSR", detail="unsupported key type")
        self._certificates[number] = certify(
            csr, self.today, foreign_key=self.foreign_key, depth=self.depth, public=self.public
        )
        self._limits.issued(_names(order), self._now())
        order["status"] = "processing" if self.quirks.processing else "valid"
        order["issued"] = trio.current_time() + self.quirks.processing
        return self._order(number)


def _decode(text: str) -> bytes:
    return base64.urlsafe_b64decode(text + "=" * (-len(text) % 4))


def _names(order: Mapping[str, Any]) -> list[str]:
    return [identifier["value"] for identifier in order["identifiers"]]


def as_response(answer: Answer) -> httpx.Response:
    status, body = answer
    return httpx.Response(status, text=body) if isinstance(body, str) else httpx.Response(status, json=body)


def _is_bound(binding: Mapping[str, str], key: JWK) -> bool:
    """Check an external account binding (RFC 8555 section 7.3.4)."""
    protected, bound = (json.loads(_decode(binding[part])) for part in ("protected", "payload"))
    signed = hmac.digest(HMAC, f"{binding['protected']}.{binding['payload']}".encode(), "sha256")
    mine = protected["kid"] == KID and JWK.from_json(bound) == key.public_key()
    return mine and protected["url"] == f"{BASE}/newAccount" and signed == _decode(binding["signature"])


def _unread(answer: httpx.Response) -> httpx.Response:
    """Return a copy of the response with an unread body, as if it came from the network."""
    return httpx.Response(answer.status_code, headers=answer.headers, stream=httpx.ByteStream(answer.content))

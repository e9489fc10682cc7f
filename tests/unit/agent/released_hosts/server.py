"""The part of the server's HTTP API that a setup uses. The state is JSON, for the recordings."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from typing import Any

import httpx
import trustme

from acme_manager.domain.access.token import encode_bearer_token
from acme_manager.domain.certificates.keys import hash_pem_text, parse_leaf_certificate
from acme_manager.domain.times import format_go_time

URL = "https://acme.test"
ISSUER = "le"
OWNER = "web"
NOT_BEFORE = datetime(2026, 1, 1, tzinfo=UTC)
NOT_AFTER = datetime(2126, 1, 1, tzinfo=UTC)
_SECRET_FIELDS = {"cert", "ca_issuer", "private_key"}
_ABANDONED_OUTCOMES = {"not_migrated", "undone"}

Document = dict[str, Any]


class FakeServer:
    """Issues each certificate at once, and confirms every proposal. Certificates are by their only name."""

    def __init__(self, state: Document) -> None:
        self.state = state
        self.offered_name = ""  # the next install command is for this certificate
        self.authority = trustme.CA.from_pem(state["ca"].encode(), state["ca_key"].encode())

    @classmethod
    def create(cls) -> FakeServer:
        authority = trustme.CA()
        keys = {"ca": authority.cert_pem.bytes().decode(), "ca_key": authority.private_key_pem.bytes().decode()}
        return cls({**keys, "certificates": {}, "granted": {}, "selected": {}, "results": {}})

    @property
    def granted_names(self) -> set[str]:
        """The certificates that the host may download."""
        return {name for name, is_granted in self.state["granted"].items() if is_granted}

    def find_certificate(self, name: str) -> str | None:
        """Return the current version of a certificate, in PEM."""
        return self.state["certificates"].get(name, {}).get("cert")

    def issue(self, name: str) -> tuple[str, str]:
        """Return a new certificate and its key, in PEM."""
        leaf = self.authority.issue_cert(name, common_name=name, not_before=NOT_BEFORE, not_after=NOT_AFTER)
        return leaf.cert_chain_pems[0].bytes().decode(), leaf.private_key_pem.bytes().decode()

    def renew(self, name: str) -> None:
        """Store the first or the next version of a certificate."""
        certificate, key = self.issue(name)
        previous = self.state["certificates"].get(name, {"issued_at": int(NOT_BEFORE.timestamp() * 1000)})
        self.state["certificates"][name] = {
            **_build_entry(name),
            "owner": OWNER,
            "uid": f"uid-{name}",
            "encryption": "ECDSA-256",
            "expires": format_go_time(NOT_AFTER),
            "issued_at": previous["issued_at"] + 1,
            "fingerprint": hash_pem_text(certificate + self.state["ca"]),
            "serial": parse_leaf_certificate(certificate).serial,
            "cert": certificate + self.state["ca"],
            "ca_issuer": self.state["ca"],
            "private_key": key,
        }

    def respond(self, request: httpx.Request) -> httpx.Response:
        body = json.loads(request.content or "{}")
        new_token = "" if "Authorization" in request.headers else encode_bearer_token("id", "secret")
        document = self._build_document(request.url.path.split("/")[3:], body, new_token)
        if document is None:
            return httpx.Response(404, json={"error": f"{request.url.path} was not found"})
        return httpx.Response(200, json=document)

    def _build_document(self, path: list[str], body: Document, new_token: str) -> object:
        certificates = self.state["certificates"]
        match path:
            case ["invitation", "host"]:
                return self._enroll(body, new_token)
            case ["invitation", "migration"]:
                return self._receive_proposal(body)
            case ["invitation", "migration", step] if self.state["selected"]:
                return self._continue_migration(step, body, new_token)
            case ["certificate", "metadata"]:
                return [_strip_secrets(certificates[name]) for name in sorted(self.granted_names)]
            case ["certificate", "report"] | ["findings"] | ["discovery"]:
                return {}
            case ["certificate", "renew", "check", "agent"]:
                return {"failures": []}
            case ["certificate", _, name] if name in self.granted_names:
                return certificates[name]
            case ["token", "self", "release"]:
                self.state["granted"] |= {uid.removeprefix("uid-"): False for uid in body["uids"]}
                return {}
        return None

    def _order(self, name: str) -> None:
        if name not in self.state["certificates"]:
            self.renew(name)

    def _enroll(self, body: Document, new_token: str) -> Document:
        name = self.offered_name
        self._order(name)
        is_redeemed = bool(body["host"]) and not body["trouble"]
        if is_redeemed:
            self.state["granted"][name] = True
        return {
            "owner": OWNER,
            "names": [name],
            "certificate": _build_entry(name),
            "token": new_token if is_redeemed else "",
            "key_type": "ec256",
            "uid": f"uid-{name}",
            "needs_route": True,
        }

    def _receive_proposal(self, body: Document) -> Document:
        if not body.get("proposal"):
            return _build_status("waiting_for_host")
        self.state["selected"] = {
            proposed["key"]: {"key": proposed["key"], "names": proposed["names"], "route_names": proposed["names"]}
            for proposed in body["proposal"]["certificates"]
        }
        return _build_status("proposed")

    def _continue_migration(self, step: str, body: Document, new_token: str) -> Document:
        selected = self.state["selected"]
        if step == "orders":
            for key in body["keys"]:
                (name,) = selected[key]["names"]
                self._order(name)
                selected[key] |= {"order": "issued", "uid": f"uid-{name}", "key_type": "ec256", "needs_route": True}
                selected[key]["entry"] = _build_entry(name)
        elif step == "token":
            issued = [selection for selection in selected.values() if "entry" in selection]
            self.state["granted"] |= {selection["names"][0]: True for selection in issued}
        elif step == "results":
            for result in body["results"]:
                (name,) = selected[result["key"]]["names"]
                self.state["results"][name] = result["outcome"]
                if result["outcome"] in _ABANDONED_OUTCOMES:
                    self.state["granted"][name] = False
        token = new_token if step == "token" else ""
        return {**_build_status("confirmed"), "certificates": list(selected.values()), "token": token}


def _build_entry(name: str) -> Document:
    return {"domain": name, "issuer": ISSUER, "bundle": True, "http_challenge": "builtin", "key_type": "ec256"}


def _build_status(state: str) -> Document:
    return {"id": "migration", "state": state, "owner": OWNER, "issuer": ISSUER}


def _strip_secrets(certificate: Document) -> Document:
    return {field: value for field, value in certificate.items() if field not in _SECRET_FIELDS}

"""The access matrix: for every route and form, a valid request and the principals that may send it.

To add a route, add a `Route` with its method and rule as Quart has them. All other principals must be refused.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import attrs

from tests.unit.domain.discovery.samples import make_certificate, pem
from tests.unit.server.access import harness
from tests.unit.server.access.harness import ACME_DOMAIN, DOMAIN, HOST, LABEL, PROTECTED_DOMAIN, PURPOSE, Scene
from tests.unit.server.access.principals import (
    ACME_ACCOUNTS,
    ADMINISTRATOR,
    ALL_TOKENS,
    EDITORS,
    EVERYBODY,
    KEY_DOWNLOADERS,
    LOGGED_IN,
    LOGIN_TOKENS,
    MANAGERS,
    MEMBERS,
    OVERSEERS,
    READING_TOKENS,
    VIEWERS,
    WRITING_TOKENS,
    Principal,
)
from tests.unit.server.access.private_cas import ROOT

NO_BODY: Any = object()


@attrs.frozen
class Route:
    """A request for a route. Texts can have `{placeholders}` from `Scene.values`."""

    rule: str  # method and rule
    allowed: Principal
    path: str = ""  # if the rule has parameters
    query: Mapping[str, str] = {}
    json: Any = NO_BODY
    form: Any = NO_BODY
    acme: Any = NO_BODY  # the payload of a signed request; None: POST-as-GET
    given: Callable[[Scene], Awaitable[None]] | None = None
    shows: str = ""  # for lists: the allowed get this text; others may get the list without it
    status: int = 0  # for the allowed, if it is not a success or a redirect
    refused_with: int = 0  # a status that counts as a refusal, besides 401, 403, 404 and the login page
    changes: bool | None = None  # whether an allowed request changes a record; None: unless it is a GET
    discloses: bool = False  # whether the response is meant to tell outsiders about the certificate
    sends_keys: bool = False  # whether a response can contain a private key or a backup
    skips_silently: bool = False  # whether it leaves out what the sender may not change, and still reports success
    head: bool = False  # send HEAD, because the response is an endless stream

    @property
    def method(self) -> str:
        return self.rule.partition(" ")[0]

    @property
    def is_write(self) -> bool:
        return self.method != "GET" if self.changes is None else self.changes


PLAIN = Principal.PLAIN_TOKEN
VIEW = Principal.VIEW_TOKEN
CERTIFICATE = {"issuer": "test", "domain": DOMAIN}
NEW_CERTIFICATE = {"issuer": "test", "domain": "new.shop.example"}
OF_SHOP = {"owner": "shop", **CERTIFICATE}
NEW_OF_SHOP = {"owner": "shop", **NEW_CERTIFICATE}
FAILED_REQUEST = {"issuer": "test", "domain": "failed.shop.example"}
FAILED_OF_SHOP = {"owner": "shop", **FAILED_REQUEST}
BOUGHT = {"name": "bought"}
BOUGHT_OF_SHOP = {"owner": "shop", **BOUGHT}
HOST_OF_SHOP = {"owner": "shop", "host": HOST}
RECEIVER = {"url": "json://127.0.0.1:1", "min_severity": "critical"}
SILENCE = {"duration": "1h", "reason": "known"}
COMPROMISED = {"reason": "keyCompromise"}
SELECTION = {"owners": ["shop"]}
TOKEN = {"id": "{token}"}
TOKEN_FIELDS = {"username": "shop", "scope": ["read"], "duration": "1d"}
OPERATION = {"id": "{operation}"}
FOREIGN_PEM = pem(make_certificate("found.example", "found.example", by="Another CA"))
ACME_ORDER = {"identifiers": [{"type": "dns", "value": ACME_DOMAIN}]}

SHOP = {"owner": "shop"}
WRITERS = ADMINISTRATOR | PLAIN
READERS = OVERSEERS | READING_TOKENS
API_CALLERS = OVERSEERS | LOGIN_TOKENS
NAMED = "/api/v1/certificate/web"

CERTIFICATE_API = (
    Route("POST /api/v1/certificate", WRITERS, query=SHOP, json=NEW_CERTIFICATE, sends_keys=True),
    Route(
        "PUT /api/v1/certificate", WRITERS, query=SHOP, json=CERTIFICATE | {"san": "more.shop.example"}, sends_keys=True
    ),
    Route(
        "POST /api/v1/certificate/update/check",
        WRITERS,
        query=SHOP,
        json=CERTIFICATE | {"san": "more.shop.example"},
        shows="findings",
        changes=False,
    ),
    Route(
        "POST /api/v1/certificate/forget-copy",
        WRITERS,
        query=SHOP,
        json={**CERTIFICATE, "place": "NAS"},
        given=harness.given_downloaded_copy,
    ),
    Route(
        "POST /api/v1/certificate/move-key",
        WRITERS,
        query=SHOP,
        json={**CERTIFICATE, "to": "server"},
        given=harness.given_host_key,
    ),
    Route("POST /api/v1/certificate/pause", WRITERS, query=SHOP, json=CERTIFICATE),
    Route("POST /api/v1/certificate/resume", WRITERS, query=SHOP, json=CERTIFICATE, changes=False),
    Route("POST /api/v1/certificate/renew", WRITERS, query=SHOP, json=CERTIFICATE, sends_keys=True),
    Route(
        "POST /api/v1/certificate/renew/check",
        WRITERS,
        query=SHOP,
        json=CERTIFICATE,
        shows="version check",
        changes=False,
    ),
    Route(
        "POST /api/v1/certificate/renew/check/agent",
        Principal.HOST_TOKEN,
        json=CERTIFICATE,
        shows="failures",
        changes=False,
    ),
    Route(
        "POST /api/v1/certificate/restore",
        WRITERS,
        query=SHOP,
        json=CERTIFICATE,
        given=harness.given_deletion,
        sends_keys=True,
    ),
    Route(
        "POST /api/v1/certificate/rename", ADMINISTRATOR, json={"id": f"shop/test/{DOMAIN}", "new_id": "shop/renamed"}
    ),
    Route(
        "POST /api/v1/certificate/cancel-order",
        WRITERS,
        query=SHOP,
        json=CERTIFICATE,
        given=harness.given_running_order,
    ),
    Route(
        "POST /api/v1/certificate/revoke-deleted",
        WRITERS,
        query=SHOP,
        json={**CERTIFICATE, "deletion_id": "{deletion_id}"},
        given=harness.given_deletion,
    ),
    Route(
        "POST /api/v1/certificate/revoke-earlier", WRITERS, query=SHOP, json=CERTIFICATE, given=harness.given_renewal
    ),
    Route(
        "POST /api/v1/certificate/dismiss", WRITERS, query=SHOP, json=FAILED_REQUEST, given=harness.given_failed_request
    ),
    Route(
        "POST /api/v1/certificate/check",
        WRITERS,
        query=SHOP,
        json=NEW_CERTIFICATE,
        shows="you may request these names",
        changes=False,
    ),
    Route(
        "POST /api/v1/certificate/prepare",
        WRITERS | Principal.RESTRICTED_TOKEN,  # gets no DNS checks for names that it may not request
        query=SHOP,
        json=NEW_CERTIFICATE,
        shows="blockers",
        changes=False,
    ),
    # A token names another owner.
    Route("POST /api/v1/certificate/replace-key", WRITERS, json=OF_SHOP, refused_with=400),
    Route(
        "POST /api/v1/certificate/import",
        WRITERS,
        query=SHOP,
        json=BOUGHT | {"files": [{"base64": "{encoded_chain}"}]},
        given=harness.given_signed_csr,
        refused_with=409,
    ),
    Route(
        "POST /api/v1/certificate/automate",
        WRITERS,
        query=SHOP,
        json=BOUGHT | {"issuer": "test"},
        given=harness.given_imported_certificate,
    ),
    Route("POST /api/v1/csrs", WRITERS, query=SHOP, json=BOUGHT | {"domain": "new.shop.example"}),
    Route(
        "GET /api/v1/csrs", OVERSEERS | PLAIN | Principal.READ_TOKEN, given=harness.given_pending_csr, shows="bought"
    ),
    Route("POST /api/v1/csrs/cancel", WRITERS, query=SHOP, json=BOUGHT, given=harness.given_pending_csr),
    Route("GET /api/v1/certificate/metadata", READERS, shows=DOMAIN),
    Route("GET /api/v1/certificate/attempts", READERS, query=OF_SHOP),
    Route(
        "GET /api/v1/certificate/<issuer>/<domain>",
        READERS,
        path=f"/api/v1/certificate/test/{DOMAIN}",
        query=SHOP,
        sends_keys=True,
    ),
    Route(
        "GET /api/v1/certificate/<name>",
        OVERSEERS | PLAIN | Principal.READ_TOKEN,
        path=NAMED,
        query=SHOP,
        given=harness.given_named_certificate,
        sends_keys=True,
    ),
    Route(
        "DELETE /api/v1/certificate/<issuer>/<domain>", WRITERS, path=f"/api/v1/certificate/test/{DOMAIN}", query=SHOP
    ),
    Route("DELETE /api/v1/certificate/<name>", WRITERS, path=NAMED, query=SHOP, given=harness.given_named_certificate),
    Route("GET /api/v1/search", READERS, query={"q": "store.sh"}, shows=DOMAIN),
    Route("GET /api/v1/certificates", READERS, shows=DOMAIN),
    Route("GET /api/v1/certificates/deleted", OVERSEERS | READING_TOKENS, given=harness.given_deletion, shows=DOMAIN),
    Route("GET /api/v1/certificates/details", READERS, query=OF_SHOP, shows=LABEL),
    Route("GET /api/v1/certificates/download", READERS, query=OF_SHOP, shows="BEGIN CERTIFICATE"),
    Route(
        "POST /api/v1/certificates/download",
        ADMINISTRATOR | PLAIN | Principal.READ_TOKEN,
        query=SHOP,
        json={"name": "printer", "place": "Printer"},
        given=harness.given_certificate_for_csr,
        changes=False,
    ),
    Route("GET /api/v1/certificates/options", OVERSEERS | WRITING_TOKENS),
    Route("GET /api/v1/certificates/key-access", READERS, query=OF_SHOP),
    Route(
        "POST /api/v1/certificates/key",
        ADMINISTRATOR | READING_TOKENS,
        query=SHOP,
        json=CERTIFICATE,
        changes=False,
        sends_keys=True,
    ),
    Route(
        "POST /api/v1/certificates/pkcs12",
        ADMINISTRATOR | READING_TOKENS,
        query=SHOP,
        json=CERTIFICATE | {"password": "a password of some length"},
        changes=False,
        sends_keys=True,
    ),
    Route("GET /api/v1/rate-limits", READERS, shows=DOMAIN),
    Route("GET /api/v1/events", READING_TOKENS, query={"wait": "0"}, shows=DOMAIN),
    Route("GET /api/v1/forecast", OVERSEERS | LOGIN_TOKENS),
    Route("GET /certificates", VIEWERS, shows=DOMAIN),
    Route("GET /ratelimits", OVERSEERS | READING_TOKENS, shows=DOMAIN),
    Route("GET /api/v1/issuers", OVERSEERS | LOGIN_TOKENS),
)

ALERT_READERS = OVERSEERS | PLAIN | Principal.READ_TOKEN
STATUS_API = (
    Route("GET /api/v1/whoami", OVERSEERS | ALL_TOKENS),
    Route("GET /api/v1/status", API_CALLERS),
    Route("GET /api/v1/health", READERS, shows=DOMAIN, given=harness.given_failing_renewal),
    Route("GET /api/v1/cluster", API_CALLERS),
    Route("GET /api/v1/dns", API_CALLERS),
    Route("GET /api/v1/reports/inventory", READERS, shows=LABEL),
    Route("GET /api/v1/reports/compliance", OVERSEERS),
    *(
        attrs.evolve(route, given=harness.given_failed_request)
        for route in (
            Route("GET /api/v1/alerts", ALERT_READERS, shows="failed.shop.example"),
            Route("GET /api/v1/alerts/<id>", ALERT_READERS, path="/api/v1/alerts/{alert}"),
            Route("POST /api/v1/alerts/<id>/retry", WRITERS, path="/api/v1/alerts/{alert}/retry"),
            Route("POST /api/v1/alerts/<id>/dismiss", WRITERS, path="/api/v1/alerts/{alert}/dismiss"),
            Route("POST /api/v1/alerts/<id>/silence", WRITERS, path="/api/v1/alerts/{alert}/silence", json=SILENCE),
        )
    ),
    Route("GET /api/v1/silences", ALERT_READERS, shows="failed.shop.example", given=harness.given_silence),
    Route("DELETE /api/v1/silences/<id>", WRITERS, path="/api/v1/silences/{silence}", given=harness.given_silence),
)

DISCOVERY_READERS = READERS & ~Principal.HOST_TOKEN
DISCOVERY_API = (
    Route("POST /api/v1/discovery/import", ADMINISTRATOR | ALL_TOKENS, json={"text": FOREIGN_PEM}),
    *(
        attrs.evolve(route, given=harness.given_discovered_certificate)
        for route in (
            Route("GET /api/v1/discovery", DISCOVERY_READERS, shows="Another CA"),
            Route("GET /api/v1/discovery/<id>", DISCOVERY_READERS, path="/api/v1/discovery/{discovered}"),
            Route("DELETE /api/v1/discovery/<id>", WRITERS, path="/api/v1/discovery/{discovered}"),
            Route(
                "PUT /api/v1/discovery/<id>/owner",
                ADMINISTRATOR,
                path="/api/v1/discovery/{discovered}/owner",
                json={"owner": "blog"},
            ),
            Route(
                "POST /api/v1/discovery/<id>/ignore",
                WRITERS,
                path="/api/v1/discovery/{discovered}/ignore",
                json={"reason": "known"},
            ),
        )
    ),
)

HOST_PATH = f"/api/v1/hosts/shop/{HOST}"
HOST_API = (
    Route("POST /api/v1/certificate/report", LOGIN_TOKENS, json={"host": "new-host", "certificates": []}),
    Route("GET /api/v1/certificate/reports", READERS, query=OF_SHOP, given=harness.given_loaded_reports),
    Route(
        "POST /api/v1/discovery",
        ALL_TOKENS,
        json={"by": "scanner", "found": [{"certificate": FOREIGN_PEM, "place": "found.example:443"}]},
    ),
    # The code is the credential. A host that sends a token has to send a valid one.
    Route(
        "POST /api/v1/invitation/host",
        ~(ACME_ACCOUNTS | Principal.REPORT_TOKEN | VIEW),
        json={"code": "{code}"},
        given=harness.given_install_code,
        changes=False,
        discloses=True,
    ),
    Route("GET /api/v1/hosts", READERS, shows=HOST),
    Route("GET /api/v1/hosts/<owner>/<name>", READERS, path=HOST_PATH),
    Route("DELETE /api/v1/hosts/<owner>/<name>", WRITERS, path=HOST_PATH, given=harness.given_departed_host),
    Route("POST /api/v1/hosts/<owner>/<name>/redeploy", WRITERS, path=f"{HOST_PATH}/redeploy"),
    Route(
        "POST /api/v1/hosts/<owner>/<name>/move-keys",
        ADMINISTRATOR,
        path=f"{HOST_PATH}/move-keys",
        json={},
        given=harness.given_host_with_server_keys,
    ),
    Route("GET /api/v1/hosts/sync-issuers", OVERSEERS),
    Route(
        "PUT /api/v1/hosts/<owner>/<name>/sync-permission",
        ADMINISTRATOR,
        path=f"{HOST_PATH}/sync-permission",
        json={"allow_sync": True, "issuer": "test"},
    ),
    Route(
        "PUT /api/v1/token/<token_id>/sync-permission",
        ADMINISTRATOR,
        path="/api/v1/token/{host_token}/sync-permission",
        json={"allow_sync": True, "issuer": "test"},
    ),
    Route("POST /api/v1/hosts/dismiss-offline", WRITERS, given=harness.given_offline_host),
    Route("GET /api/v1/hosts/tokens-without-host", OVERSEERS),
    Route("GET /api/v1/hosts/unreported", OVERSEERS),
    Route("GET /api/v1/hosts/upgrade", API_CALLERS),
    Route("POST /api/v1/enrollments", ADMINISTRATOR, query=SHOP, json=CERTIFICATE),
    Route("GET /api/v1/enrollments", OVERSEERS, given=harness.given_install_code, shows=DOMAIN),
    Route(
        "DELETE /api/v1/enrollments/<id>",
        ADMINISTRATOR,
        path="/api/v1/enrollments/{command}",
        given=harness.given_install_code,
    ),
    Route("GET /api/v1/enrollments/progress", OVERSEERS, query=OF_SHOP, shows=HOST),
    Route("POST /api/v1/migrations", ADMINISTRATOR, json={"owner": "shop", "issuer": "test"}),
    Route("GET /api/v1/migrations", OVERSEERS, given=harness.given_proposal),
    Route(
        "GET /api/v1/migrations/<id>", OVERSEERS, path="/api/v1/migrations/{migration}", given=harness.given_proposal
    ),
    Route(
        "POST /api/v1/migrations/<id>/confirm",
        ADMINISTRATOR,
        path="/api/v1/migrations/{migration}/confirm",
        json={"keys": [DOMAIN]},
        given=harness.given_proposal,
    ),
    Route(
        "POST /api/v1/migrations/<id>/decline",
        ADMINISTRATOR,
        path="/api/v1/migrations/{migration}/decline",
        given=harness.given_proposal,
    ),
    # The code is the credential of a migrating host, and later the secret. A token adds no rights.
    Route(
        "POST /api/v1/invitation/migration",
        ~(ACME_ACCOUNTS | Principal.REPORT_TOKEN | VIEW),
        json={"code": "{code}"},
        given=harness.given_proposal,
        changes=False,
        discloses=True,
    ),
    *(
        Route(
            f"POST /api/v1/invitation/migration/{step}",
            allowed,
            json={"id": "{migration}", "secret": "{migration_secret}", **body},
            given=harness.given_confirmed_migration,
            changes=step != "status",
            discloses=True,
        )
        for step, allowed, body in [
            ("status", EVERYBODY, {}),
            ("orders", EVERYBODY, {"keys": ["second"]}),
            ("results", EVERYBODY, {"results": [{"key": DOMAIN, "outcome": "migrated"}]}),
        ]
    ),
    Route(
        "POST /api/v1/invitation/migration/token",
        ~EVERYBODY,
        json={"id": "{migration}", "secret": "another secret"},
        given=harness.given_confirmed_migration,
        changes=False,
        refused_with=429,
    ),
    Route(
        "POST /api/v1/host-csr",
        Principal.HOST_TOKEN,
        json={"uid": "{uid}", "serial": "{serial}", "csr": "{csr}", "host": HOST},
        given=harness.given_host_key,
    ),
    Route("POST /api/v1/sync/challenge", Principal.HOST_TOKEN, json={}, changes=False),
    Route("POST /api/v1/sync/verification", Principal.HOST_TOKEN, json={"names": ["*.new.example"]}, changes=False),
    Route("POST /api/v1/sync/redirect-loops", Principal.HOST_TOKEN, changes=False),
    Route("POST /api/v1/sync/examination", Principal.HOST_TOKEN, json={"removed_uids": ["{uid}"]}, changes=False),
    Route(
        "POST /api/v1/sync",
        Principal.HOST_TOKEN,
        json={
            "id": "5" * 32,
            "secret": "s" * 32,
            "host": HOST_OF_SHOP["host"],
            "proposal": {"certificates": [{"key": "new", "names": [DOMAIN]}]},
        },
    ),
    Route("GET /api/v1/targets", OVERSEERS),
    Route("GET /api/v1/targets/setup", OVERSEERS, query=OF_SHOP),
    Route("POST /api/v1/hosts/lock-out", ADMINISTRATOR, json=HOST_OF_SHOP),
    Route("GET /install/<code>", EVERYBODY, path="/install/{code}", given=harness.given_install_code),
    Route("GET /install/packages/<path:name>", EVERYBODY, path="/install/packages/agent.deb"),
    Route(
        "POST /api/v1/invitation/<id>",
        EVERYBODY,
        path="/api/v1/invitation/{invitation}",
        given=harness.given_node_invitation,
    ),
)

ACCESS_API = (
    Route("POST /api/v1/token", ADMINISTRATOR, json=TOKEN_FIELDS),
    Route("PUT /api/v1/token", ADMINISTRATOR, json=TOKEN | TOKEN_FIELDS),
    Route("GET /api/v1/token", OVERSEERS, shows=PURPOSE),
    Route("GET /tokens", OVERSEERS, shows=PURPOSE),
    Route("GET /api/v1/token/self", ALL_TOKENS),
    Route("POST /api/v1/token/self/renew", ALL_TOKENS, changes=False),
    Route(
        "POST /api/v1/token/self/release",
        Principal.HOST_TOKEN,
        json={"host": harness.HOST, "uids": ["{uid}"]},
        refused_with=409,
    ),
    Route("GET /api/v1/token/<token_id>/usage", OVERSEERS, path="/api/v1/token/{token}/usage"),
    Route("GET /api/v1/token/<token_id>", OVERSEERS, path="/api/v1/token/{token}"),
    Route("DELETE /api/v1/token/<token_id>", ADMINISTRATOR, path="/api/v1/token/{token}"),
    Route("POST /api/v1/token/<token_id>/rotate", ADMINISTRATOR, path="/api/v1/token/{token}/rotate"),
    Route(
        "PUT /api/v1/token/<token_id>/renewal",
        ADMINISTRATOR,
        path="/api/v1/token/{token}/renewal",
        json={"renewable_for": "1y"},
    ),
    Route(
        "POST /api/v1/token/<token_id>/extend",
        ADMINISTRATOR,
        path="/api/v1/token/{token}/extend",
        json={"duration": ""},
    ),
    Route(
        "POST /api/v1/token/<token_id>/acme-key",
        ADMINISTRATOR,
        path="/api/v1/token/{token}/acme-key",
        given=harness.given_acme_accounts,
        changes=False,
    ),
    Route(
        "GET /api/v1/token/<token_id>/acme-accounts",
        OVERSEERS,
        path="/api/v1/token/{acme_token}/acme-accounts",
        given=harness.given_acme_certificate,
        shows=ACME_DOMAIN,
    ),
    Route(
        "GET /api/v1/token/<token_id>/acme-accounts/active",
        OVERSEERS,
        path="/api/v1/token/{acme_token}/acme-accounts/active",
        given=harness.given_acme_certificate,
        shows="origin",
    ),
    Route(
        "POST /api/v1/token/<token_id>/restrict-reading",
        ADMINISTRATOR,
        path="/api/v1/token/{token}/restrict-reading",
        given=harness.given_legacy_token,
    ),
    Route("GET /api/v1/known-cas", OVERSEERS),
    Route("GET /api/v1/issuer-settings", OVERSEERS),
    Route("GET /api/v1/dns/provider-forms", OVERSEERS),
    Route("GET /api/v1/dns/credentials", OVERSEERS),
    Route("GET /api/v1/issuers/<name>", OVERSEERS, path="/api/v1/issuers/stored", given=harness.given_stored_issuer),
    Route("PUT /api/v1/issuers/<name>", ADMINISTRATOR, path="/api/v1/issuers/stored", json=harness.STORED_ISSUER),
    Route(
        "DELETE /api/v1/issuers/<name>", ADMINISTRATOR, path="/api/v1/issuers/stored", given=harness.given_stored_issuer
    ),
    Route(
        "POST /api/v1/issuers/<name>/inherit",
        ADMINISTRATOR,
        path="/api/v1/issuers/test/inherit",
        given=harness.given_successor_issuer,
    ),
    Route("PUT /api/v1/issuers/<name>/default", ADMINISTRATOR, path="/api/v1/issuers/test/default"),
    Route(
        "DELETE /api/v1/issuers/<name>/default",
        ADMINISTRATOR,
        path="/api/v1/issuers/test/default",
        given=harness.given_default_issuer,
    ),
    Route(
        "POST /api/v1/issuers/<name>/test",
        ADMINISTRATOR,
        path="/api/v1/issuers/stored/test",
        given=harness.given_stored_issuer,
        changes=False,
    ),
    Route(
        "GET /api/v1/dns/credentials/<name>",
        OVERSEERS,
        path="/api/v1/dns/credentials/stored",
        given=harness.given_stored_dns_credentials,
    ),
    Route(
        "PUT /api/v1/dns/credentials/<name>",
        ADMINISTRATOR,
        path="/api/v1/dns/credentials/stored",
        json=harness.STORED_DNS_CREDENTIALS,
    ),
    Route(
        "DELETE /api/v1/dns/credentials/<name>",
        ADMINISTRATOR,
        path="/api/v1/dns/credentials/stored",
        given=harness.given_stored_dns_credentials,
    ),
    Route(
        "POST /api/v1/dns/credentials/<name>/test",
        ADMINISTRATOR,
        path="/api/v1/dns/credentials/stored/test",
        given=harness.given_stored_dns_credentials,
    ),
    Route("GET /api/v1/receivers", OVERSEERS),
    Route("GET /api/v1/receivers/<name>", OVERSEERS, path="/api/v1/receivers/chat"),
    Route("PUT /api/v1/receivers/<name>", ADMINISTRATOR, path="/api/v1/receivers/pager", json=RECEIVER),
    Route(
        "DELETE /api/v1/receivers/<name>", ADMINISTRATOR, path="/api/v1/receivers/pager", given=harness.given_receiver
    ),
    Route(
        "POST /api/v1/receivers/<name>/pause",
        ADMINISTRATOR,
        path="/api/v1/receivers/pager/pause",
        given=harness.given_receiver,
    ),
    Route(
        "POST /api/v1/receivers/<name>/resume",
        ADMINISTRATOR,
        path="/api/v1/receivers/pager/resume",
        given=harness.given_paused_receiver,
    ),
    Route("POST /api/v1/receivers/<name>/test", ADMINISTRATOR, path="/api/v1/receivers/chat/test", changes=False),
    Route("GET /api/v1/access-review", OVERSEERS, query={"team": "shop"}, shows=DOMAIN),
    Route("GET /api/v1/users", OVERSEERS, given=harness.given_invited_user, shows="newcomer"),
    Route("POST /api/v1/users", ADMINISTRATOR, json={"name": "anna"}),
    Route(
        "POST /api/v1/users/<id>/demote",
        ADMINISTRATOR,
        path="/api/v1/users/{user}/demote",
        json={},
        given=harness.given_invited_administrator,
    ),
    Route(
        "PUT /api/v1/users/<id>/role",
        ADMINISTRATOR,
        path="/api/v1/users/{user}/role",
        json={"role": "administrator"},
        given=harness.given_invited_user,
    ),
    Route(
        "POST /api/v1/users/<id>/reinvite",
        ADMINISTRATOR,
        path="/api/v1/users/{user}/reinvite",
        given=harness.given_invited_user,
    ),
    Route("POST /api/v1/users/offboard", ADMINISTRATOR, json={"user": "leaver", "force": True}),
    Route("GET /api/v1/users/offboarded", OVERSEERS, given=harness.given_offboarded_user, shows="leaver"),
    Route("POST /api/v1/users/readmit", ADMINISTRATOR, json={"user": "leaver"}, given=harness.given_offboarded_user),
    Route("GET /api/v1/backups", OVERSEERS),
    Route("DELETE /api/v1/backups/job", ADMINISTRATOR, given=harness.given_backup_job),
    Route("POST /api/v1/backups/download", ADMINISTRATOR, status=409, changes=False, sends_keys=True),
    Route("GET /api/v1/get-started", OVERSEERS),
    Route("POST /api/v1/get-started", ADMINISTRATOR, json={"steps": ["dns"]}),
    Route("GET /api/v1/restore-review", OVERSEERS, given=harness.given_restore),
    Route("POST /api/v1/restore-review/complete", ADMINISTRATOR, given=harness.given_restore),
    Route("GET /api/v1/team", OVERSEERS),
    Route(
        "POST /api/v1/impact",
        READERS,
        json={"action": "revoke", "certificates": [f"shop/test/{DOMAIN}"]},
        shows=HOST,
        changes=False,
        discloses=True,  # the response repeats the ID from the request
    ),
    Route("POST /api/v1/declarations/check", OVERSEERS, json={"teams": [{"owner": "shop"}]}, changes=False),
    Route("GET /api/v1/team/<owner>", OVERSEERS, path="/api/v1/team/shop", shows="shop-staff"),
    Route("PUT /api/v1/team/<owner>", ADMINISTRATOR, path="/api/v1/team/shop", json={"contact": "a@shop.example"}),
    Route("DELETE /api/v1/team/<owner>", ADMINISTRATOR, path="/api/v1/team/shop"),
    Route("GET /api/v1/acme-account/pending", OVERSEERS),
    Route("DELETE /api/v1/acme-account/pending", ADMINISTRATOR, given=harness.given_pending_account),
    Route(
        "POST /api/v1/acme-account/approve",
        ADMINISTRATOR,
        json={"account": "{pending_account}", "token": "{token}"},
        given=harness.given_pending_account,
    ),
    Route(
        "POST /api/v1/acme-account/refuse",
        ADMINISTRATOR,
        json={"account": "{pending_account}"},
        given=harness.given_pending_account,
    ),
    Route("GET /api/v1/audit", OVERSEERS | READING_TOKENS, given=harness.given_audit_entry, shows=DOMAIN),
    Route("GET /api/v1/audit/export", OVERSEERS | READING_TOKENS, given=harness.given_audit_entry, shows=DOMAIN),
    Route("GET /api/v1/audit/verify", OVERSEERS),
)

ADMINISTRATION_API = (
    Route("POST /api/v1/operations/replace", ADMINISTRATOR, json=SELECTION),
    Route("POST /api/v1/operations/renew", ADMINISTRATOR, json=SELECTION),
    Route("POST /api/v1/operations/revoke", ADMINISTRATOR, json=SELECTION),
    Route("POST /api/v1/operations/move", ADMINISTRATOR, json=SELECTION | {"to": "other", "allow_in_use": True}),
    Route("POST /api/v1/operations/labels", ADMINISTRATOR, json=SELECTION | {"add": ["b=c"]}),
    Route("POST /api/v1/operations/transfer", ADMINISTRATOR, json=SELECTION | {"to": "heir"}, given=harness.given_heir),
    Route("GET /api/v1/operations", OVERSEERS),
    Route(
        "GET /api/v1/operations/<id>", OVERSEERS, path="/api/v1/operations/{operation}", given=harness.given_operation
    ),
    Route(
        "POST /api/v1/operations/<id>/pause",
        ADMINISTRATOR,
        path="/api/v1/operations/{operation}/pause",
        given=harness.given_operation,
    ),
    Route(
        "POST /api/v1/operations/<id>/resume",
        ADMINISTRATOR,
        path="/api/v1/operations/{operation}/resume",
        given=harness.given_paused_operation,
    ),
    Route(
        "POST /api/v1/operations/<id>/abort",
        ADMINISTRATOR,
        path="/api/v1/operations/{operation}/abort",
        given=harness.given_operation,
    ),
    Route("GET /api/v1/operations/cleanup", OVERSEERS),
    Route("POST /api/v1/operations/resync", ADMINISTRATOR, changes=False),
    Route("GET /api/v1/operations/accept-storage", OVERSEERS),
    Route("POST /api/v1/operations/accept-storage", ADMINISTRATOR),
    Route("GET /api/v1/plugins", OVERSEERS),
    Route("GET /api/v1/workers", OVERSEERS),
    Route("DELETE /api/v1/cluster/nodes/<name>", ADMINISTRATOR, path="/api/v1/cluster/nodes/{dead_node}"),
    # The provider has no credentials, so the test ends before it sends anything.
    Route(
        "POST /api/v1/dns/test", ADMINISTRATOR, json={"domain": "shop.example", "provider": "rfc2136"}, changes=False
    ),
    Route("POST /ring", ADMINISTRATOR, form={"forget": "{dead_node}"}),
)

PUBLIC = (
    *(
        Route(f"GET {path}", EVERYBODY)
        for path in (
            *("/", "/health", "/ready", "/ready/rollout", "/ring", "/ring/leader", "/memberlist", "/problems"),
            *("/swagger", "/swagger/", "/swagger/index.html", "/swagger/doc.json"),
            *("/ui", "/ui/login", "/acme/directory", "/acme/new-nonce"),
        )
    ),
    Route("GET /ui/manual", EVERYBODY),
    Route("GET /ui/manual/", EVERYBODY),
    Route("GET /crl/<key_id>.crl", EVERYBODY, path="/crl/{key_id}.crl", given=harness.given_crl),
    Route("GET /install/agent/upgrade", EVERYBODY),
    Route("GET /install/acme-manager.pyz", EVERYBODY),
    Route("GET /metrics", EVERYBODY),
    Route("GET /problems/<slug>", EVERYBODY, path="/problems/name-not-allowed"),
    Route("GET /swagger/<file>", EVERYBODY, path="/swagger/start.js"),
    Route("GET /ui/static/<name>", EVERYBODY, path="/ui/static/icon.svg"),
    Route("GET /ui/manual/<path:name>", EVERYBODY, path="/ui/manual/unknown.html", status=404),
    Route("GET /.well-known/acme-challenge", EVERYBODY, status=400),
    Route("GET /.well-known/acme-challenge/", EVERYBODY, status=400),
    Route("GET /.well-known/acme-challenge/<token>", EVERYBODY, path="/.well-known/acme-challenge/unknown", status=404),
    Route("GET /acme/<issuer>/directory", EVERYBODY, path="/acme/test/directory"),
    Route(
        'GET /acme/manual/<any("acme-server.md", "acme-clients.md"):page>',
        EVERYBODY,
        path="/acme/manual/acme-server.md",
    ),
    Route(
        "GET /acme/renewal-info/<certificate_id>",
        EVERYBODY,
        path="/acme/renewal-info/{ari_id}",
        given=harness.given_acme_certificate,
    ),
    *(
        Route(f"{method} /acme/<path:rest>", EVERYBODY, path="/acme/unknown", status=404, changes=False)
        for method in ("GET", "POST", "PUT", "PATCH", "DELETE")
    ),
)

ACME_ACCOUNT = Principal.ACME_ACCOUNT
ACME_SERVER = (
    Route("POST /acme/directory", ACME_ACCOUNTS, acme=None, given=harness.given_acme_accounts, changes=False),
    Route(
        "POST /acme/<issuer>/directory",
        ACME_ACCOUNTS,
        path="/acme/test/directory",
        acme=None,
        given=harness.given_acme_accounts,
        changes=False,
    ),
    Route("POST /acme/new-nonce", ACME_ACCOUNTS, acme=None, given=harness.given_acme_accounts, changes=False),
    Route(
        "POST /acme/account/<id>",
        ACME_ACCOUNT,
        path="/acme/account/{account}",
        acme={"status": "deactivated"},
        given=harness.given_acme_accounts,
    ),
    Route(
        "POST /acme/account/<id>/orders",
        ACME_ACCOUNT,
        path="/acme/account/{account}/orders",
        acme=None,
        given=harness.given_acme_order,
        changes=False,
    ),
    Route(
        "POST /acme/key-change",
        ACME_ACCOUNT,
        acme={"protected": "{protected}", "payload": "{payload}", "signature": "{signature}"},
        given=harness.given_key_change,
    ),
    Route("POST /acme/new-order", ACME_ACCOUNT, acme=ACME_ORDER, given=harness.given_acme_accounts),
    Route(
        "POST /acme/<issuer>/new-order",
        ACME_ACCOUNT,
        path="/acme/test/new-order",
        acme=ACME_ORDER,
        given=harness.given_acme_accounts,
    ),
    Route(
        "POST /acme/order/<id>",
        ACME_ACCOUNT,
        path="/acme/order/{order}",
        acme=None,
        given=harness.given_acme_order,
        changes=False,
    ),
    Route(
        "POST /acme/order/<id>/finalize",
        ACME_ACCOUNT,
        path="/acme/order/{order}/finalize",
        acme={"csr": "{csr}"},
        given=harness.given_acme_order,
    ),
    Route(
        "POST /acme/order/<id>/certificate",
        ACME_ACCOUNT,
        path="/acme/order/{order}/certificate",
        acme=None,
        given=harness.given_acme_certificate,
        changes=False,
    ),
    Route(
        "POST /acme/authz/<order_id>/<int:number>",
        ACME_ACCOUNT,
        path="/acme/authz/{order}/0",
        acme=None,
        given=harness.given_acme_order,
        changes=False,
    ),
    Route(
        "POST /acme/challenge/<order_id>/<int:number>/<kind>",
        ACME_ACCOUNT,
        path="/acme/challenge/{order}/0/http-01",
        acme={},
        given=harness.given_acme_order,
        changes=False,
    ),
    Route("POST /acme/revoke-cert", ACME_ACCOUNT, acme={"certificate": "{der}"}, given=harness.given_acme_certificate),
)

CERTIFICATE_PAGES = (
    Route("GET /ui/", LOGGED_IN),
    Route("GET /ui/events", LOGGED_IN, head=True),
    Route("GET /ui/find", VIEWERS, query={"q": "store.sh"}, shows=DOMAIN),
    Route("GET /ui/certificates", VIEWERS, shows=DOMAIN),
    Route("GET /ui/certificates-deleted", VIEWERS, given=harness.given_deletion, shows=DOMAIN),
    Route("GET /ui/certificates-csv", VIEWERS, shows=DOMAIN),
    Route("GET /ui/health", VIEWERS, shows=DOMAIN, given=harness.given_failing_renewal),
    Route("GET /ui/inventory", LOGGED_IN),
    Route("GET /ui/inventory-csv", LOGGED_IN),
    Route("GET /ui/fleet", LOGGED_IN),
    Route("GET /ui/fleet-part", VIEWERS, query={"first": "0", "last": "0"}, shows=DOMAIN),
    Route("GET /ui/issuers", LOGGED_IN),
    Route("GET /ui/issuer", LOGGED_IN, query={"name": "test"}),
    Route("GET /ui/ratelimits", VIEWERS, shows=DOMAIN),
    Route("GET /ui/dns", LOGGED_IN),
    Route("GET /ui/certificate", VIEWERS, query=OF_SHOP, shows=LABEL),
    Route("GET /ui/certificate-file", VIEWERS, query=OF_SHOP | {"part": "leaf"}),
    Route("GET /ui/certificate-copy", KEY_DOWNLOADERS & ~Principal.HOST_TOKEN, query=OF_SHOP),
    Route(
        "POST /ui/certificate-copy",
        KEY_DOWNLOADERS & ~Principal.HOST_TOKEN,
        form={**SHOP, "name": "printer"},
        given=harness.given_certificate_for_csr,
        changes=False,
    ),
    Route("POST /ui/certificate-key", KEY_DOWNLOADERS, form=OF_SHOP, changes=False, sends_keys=True),
    Route("GET /ui/certificate-key", KEY_DOWNLOADERS, query=OF_SHOP),
    Route("GET /ui/certificate-pkcs12", KEY_DOWNLOADERS, query=OF_SHOP),
    Route(
        "POST /ui/certificate-pkcs12",
        KEY_DOWNLOADERS,
        form=OF_SHOP | {"password": "a password of some length"},
        changes=False,
        sends_keys=True,
    ),
    Route("GET /ui/certificate-request", ADMINISTRATOR | MEMBERS | WRITING_TOKENS),
    Route("POST /ui/certificate-request", EDITORS, form=NEW_OF_SHOP),
    Route("POST /ui/certificate-check", EDITORS | Principal.RESTRICTED_TOKEN, form=NEW_OF_SHOP, changes=False),
    Route("GET /ui/certificate-update", EDITORS, query=OF_SHOP),
    Route("POST /ui/certificate-update", EDITORS, form=OF_SHOP | {"labels": "b=c"}),
    Route("POST /ui/certificate-update-check", EDITORS, form=OF_SHOP | {"labels": "b=c"}, changes=False),
    Route("POST /ui/certificate-renew-check", EDITORS, form=OF_SHOP, changes=False),
    Route(
        "POST /ui/certificate-forget-copy",
        EDITORS,
        form={**OF_SHOP, "place": "NAS"},
        given=harness.given_downloaded_copy,
    ),
    Route("POST /ui/certificate-pause", EDITORS, form=OF_SHOP),
    Route("POST /ui/certificate-resume", EDITORS, form=OF_SHOP, changes=False),
    Route("POST /ui/certificate-renew", EDITORS, form=OF_SHOP),
    Route("GET /ui/certificate-revoke-earlier", EDITORS, query=OF_SHOP, given=harness.given_renewal),
    Route(
        "POST /ui/certificate-revoke-earlier", EDITORS, form=OF_SHOP | {"typed": DOMAIN}, given=harness.given_renewal
    ),
    Route("GET /ui/certificate-import", EDITORS | Principal.RESTRICTED_TOKEN, query=SHOP),
    Route(
        "POST /ui/certificate-import",
        EDITORS,
        form=BOUGHT_OF_SHOP | {"text": "{chain}"},
        given=harness.given_signed_csr,
        refused_with=409,
    ),
    Route("GET /ui/certificate-automate", EDITORS, query=BOUGHT_OF_SHOP, given=harness.given_imported_certificate),
    Route(
        "POST /ui/certificate-automate",
        EDITORS,
        form=BOUGHT_OF_SHOP | {"new_issuer": "test"},
        given=harness.given_imported_certificate,
    ),
    Route("GET /ui/csr-create", EDITORS | Principal.RESTRICTED_TOKEN, query=SHOP),
    Route("POST /ui/csr-create", EDITORS, form=BOUGHT_OF_SHOP | {"domain": "new.shop.example"}),
    Route("GET /ui/csrs", VIEWERS & ~Principal.HOST_TOKEN, given=harness.given_pending_csr, shows="bought"),
    Route("GET /ui/csr", VIEWERS & ~Principal.HOST_TOKEN, query=BOUGHT_OF_SHOP, given=harness.given_pending_csr),
    Route("POST /ui/csr-cancel", EDITORS, form=BOUGHT_OF_SHOP | {"typed": "bought"}, given=harness.given_pending_csr),
    Route("GET /ui/certificate-replace-key", EDITORS, query=OF_SHOP),
    Route("POST /ui/certificate-replace-key", EDITORS, form=OF_SHOP | COMPROMISED),
    Route("GET /ui/certificate-revoke", EDITORS, query=OF_SHOP),
    Route("POST /ui/certificate-revoke", EDITORS, form=OF_SHOP | {"reason": "superseded", "confirm": DOMAIN}),
    Route("GET /ui/certificate-delete", EDITORS, query=OF_SHOP),
    Route("POST /ui/certificate-delete", EDITORS, form=OF_SHOP | {"confirm": DOMAIN}),
    Route("POST /ui/certificate-restore", EDITORS, form=OF_SHOP, given=harness.given_deletion),
    Route("GET /ui/alert-silence", EDITORS, query={"id": "{alert}"}, given=harness.given_failed_request),
    Route("POST /ui/alert-silence", EDITORS, form=SILENCE | {"id": "{alert}"}, given=harness.given_failed_request),
    Route("POST /ui/alert-dismiss", ADMINISTRATOR, form={"id": "{alert}"}, given=harness.given_follow_up),
    Route("POST /ui/silence-end", EDITORS, form={"id": "{silence}"}, given=harness.given_silence),
    Route("POST /ui/certificate-cancel-order", EDITORS, form=OF_SHOP, given=harness.given_running_order),
    Route("POST /ui/certificate-dismiss", EDITORS, form=FAILED_OF_SHOP, given=harness.given_failed_request),
    Route(
        "POST /ui/certificates-dismiss",
        EDITORS,
        form=FAILED_OF_SHOP,
        given=harness.given_failed_request,
        skips_silently=True,
    ),
    Route(
        "POST /ui/certificates-retry",
        EDITORS,
        form=FAILED_OF_SHOP,
        given=harness.given_failed_request,
        skips_silently=True,
    ),
)

DISCOVERY_VIEWERS = VIEWERS & ~Principal.HOST_TOKEN  # a host token reaches only its own certificate
HOST_PAGES = (
    Route("GET /ui/hosts", VIEWERS, shows=HOST),
    Route("GET /ui/host", VIEWERS, query=HOST_OF_SHOP),
    Route("GET /ui/hosts-dismiss", EDITORS, query=HOST_OF_SHOP, given=harness.given_departed_host),
    Route("POST /ui/hosts-dismiss", EDITORS, form=HOST_OF_SHOP, given=harness.given_departed_host),
    Route("POST /ui/hosts-redeliver", EDITORS, form=HOST_OF_SHOP),
    Route("GET /ui/host-add", MANAGERS | Principal.AUDITOR, query={"certificate": f"shop/test/{DOMAIN}"}),
    Route("POST /ui/host-add", MANAGERS, form={"certificate": f"shop/test/{DOMAIN}"}),
    Route(
        "POST /ui/host-grants", MANAGERS, form={**HOST_OF_SHOP, "grant_zones": "example.com", "grant_issuer": "test"}
    ),
    Route("POST /ui/host-sync-permission", MANAGERS, form={**HOST_OF_SHOP, "allow_sync": "on", "issuer": "test"}),
    Route("GET /ui/host-move-keys", MANAGERS, query=HOST_OF_SHOP, given=harness.given_host_with_server_keys),
    Route("POST /ui/host-move-keys", MANAGERS, form=HOST_OF_SHOP, given=harness.given_host_with_server_keys),
    Route("GET /ui/host-migrate", MANAGERS | Principal.OTHER_MEMBER),
    Route("POST /ui/host-migrate", MANAGERS, form={"owner": "shop", "issuer": "test"}),
    Route(
        "GET /ui/host-migration",
        MANAGERS | Principal.AUDITOR,
        query={"id": "{migration}"},
        given=harness.given_proposal,
    ),
    Route(
        "POST /ui/host-migration", MANAGERS, form={"id": "{migration}", "keys": DOMAIN}, given=harness.given_proposal
    ),
    Route("POST /ui/host-migration-decline", MANAGERS, form={"id": "{migration}"}, given=harness.given_proposal),
    Route("GET /ui/install-commands", MANAGERS | Principal.AUDITOR, given=harness.given_install_code, shows=DOMAIN),
    Route("POST /ui/install-command-cancel", MANAGERS, form={"id": "{command}"}, given=harness.given_install_code),
    Route("GET /ui/host-lock-out", MANAGERS, query=HOST_OF_SHOP),
    Route(
        "POST /ui/host-lock-out",
        MANAGERS,
        form=HOST_OF_SHOP | COMPROMISED | {"known": "{known}", "typed": HOST},
        given=harness.given_lock_out_form,
    ),
    Route("GET /ui/host-remove", MANAGERS, query={"id": "{host_token}"}),
    Route("POST /ui/host-remove", MANAGERS, form={"machine": "{host_token}:{host_token_mark}", "typed": "shop"}),
    Route("GET /ui/findings", DISCOVERY_VIEWERS, given=harness.given_discovered_certificate, shows="Another CA"),
    Route(
        "GET /ui/finding", DISCOVERY_VIEWERS, query={"id": "{discovered}"}, given=harness.given_discovered_certificate
    ),
    Route(
        "POST /ui/finding",
        EDITORS,
        form={"id": "{discovered}", "why": "known", "until": "2027-01-01"},
        given=harness.given_discovered_certificate,
    ),
    Route("GET /ui/findings-csv", DISCOVERY_VIEWERS, given=harness.given_discovered_certificate, shows="Another CA"),
    Route("GET /ui/finding-delete", EDITORS, query={"id": "{discovered}"}, given=harness.given_discovered_certificate),
    Route("POST /ui/finding-delete", EDITORS, form={"id": "{discovered}"}, given=harness.given_discovered_certificate),
    Route(
        "POST /ui/finding-owner",
        ADMINISTRATOR,
        form={"id": "{discovered}", "owner": "blog"},
        given=harness.given_discovered_certificate,
    ),
    Route("GET /ui/findings-add", LOGGED_IN),
    Route("POST /ui/findings-add", LOGGED_IN & ~Principal.AUDITOR, form={"text": FOREIGN_PEM}),
)

ENDPOINT = {"id": "{endpoint}"}
NEW_ENDPOINT = {"owner": "shop", "address": "new.shop.example", "agent": HOST}
ADDRESS_LIST = {"owner": NEW_ENDPOINT["owner"], "text": NEW_ENDPOINT["address"]}
MONITORED_CERTIFICATE = {"certificate": f"shop/test/{DOMAIN}", "agent": HOST}
LAN_CERTIFICATE = {"certificate": f"shop/test/{DOMAIN}"}
ENDPOINT_ROUTES = (
    Route("GET /api/v1/endpoints/lan-names", OVERSEERS, query=LAN_CERTIFICATE),
    Route(
        "POST /api/v1/endpoints/lan-names",
        ADMINISTRATOR,
        json=LAN_CERTIFICATE | {"names": [DOMAIN], "confirmed_addresses": [harness.LAN_ADDRESS]},
        given=harness.given_name_on_lan,
    ),
    Route("GET /ui/endpoints-lan", ADMINISTRATOR, query=LAN_CERTIFICATE),
    Route(
        "POST /ui/endpoints-lan",
        ADMINISTRATOR,
        form=LAN_CERTIFICATE | {"names": DOMAIN, "confirmed_addresses": harness.LAN_ADDRESS},
        given=harness.given_name_on_lan,
    ),
    Route("POST /api/v1/endpoints/import", WRITERS, json=ADDRESS_LIST),
    Route("GET /ui/endpoints-import", ADMINISTRATOR | MEMBERS | WRITING_TOKENS),
    Route("POST /ui/endpoints-import", EDITORS, form=ADDRESS_LIST | {"confirmed": "on"}),
    Route("POST /api/v1/endpoints", WRITERS, json=NEW_ENDPOINT),
    Route("POST /api/v1/endpoints/from-certificate", WRITERS, json=MONITORED_CERTIFICATE),
    Route(
        "GET /api/v1/endpoint-checks",
        Principal.HOST_TOKEN,
        query={"host": HOST},
        given=harness.given_due_endpoint,
        shows=DOMAIN,
    ),
    Route("POST /ui/endpoint-form", EDITORS, form=NEW_ENDPOINT),
    Route("GET /ui/endpoints-of-certificate", EDITORS, query=MONITORED_CERTIFICATE),
    Route("POST /ui/endpoints-of-certificate", EDITORS, form=MONITORED_CERTIFICATE | {"port": "443"}),
    *(
        attrs.evolve(route, given=harness.given_endpoint)
        for route in (
            Route("GET /api/v1/endpoints", DISCOVERY_READERS, shows=DOMAIN),
            Route("GET /api/v1/endpoints/<id>", DISCOVERY_READERS, path="/api/v1/endpoints/{endpoint}"),
            Route("POST /api/v1/endpoints/<id>/check", WRITERS, path="/api/v1/endpoints/{endpoint}/check"),
            Route("DELETE /api/v1/endpoints/<id>", WRITERS, path="/api/v1/endpoints/{endpoint}"),
            Route(
                "POST /api/v1/endpoint-checks/<id>",
                Principal.HOST_TOKEN,
                path="/api/v1/endpoint-checks/{endpoint}",
                json={"error": "no answer"},
            ),
            Route("GET /ui/endpoints", DISCOVERY_VIEWERS, shows="DNS is down"),
            Route("GET /ui/endpoint", DISCOVERY_VIEWERS, query=ENDPOINT),
            Route("POST /ui/endpoint", EDITORS, form=ENDPOINT),
            Route("GET /ui/endpoint-form", EDITORS, query=ENDPOINT),
            Route("GET /ui/endpoint-remove", EDITORS, query=ENDPOINT),
            Route("POST /ui/endpoint-remove", EDITORS, form=ENDPOINT),
        )
    ),
)

ACCESS_PAGES = (
    Route("POST /ui/logout", LOGGED_IN, form={}),
    Route("POST /ui/login-owner", Principal.MEMBER, form={"owner": "shop"}, changes=False),
    Route("GET /ui/tokens", OVERSEERS | Principal.MEMBER, shows=PURPOSE),
    Route("GET /ui/token", OVERSEERS | Principal.MEMBER, query=TOKEN, shows=PURPOSE),
    Route("POST /ui/token-check", ADMINISTRATOR | MEMBERS, form=TOKEN_FIELDS, changes=False),
    Route("GET /ui/token-create", ADMINISTRATOR | MEMBERS),
    Route("POST /ui/token-create", ADMINISTRATOR | MEMBERS, form=TOKEN_FIELDS),  # members: for their own team
    Route("GET /ui/agent-token-create", ADMINISTRATOR | MEMBERS),
    Route("POST /ui/agent-token-create", ADMINISTRATOR | MEMBERS, form={"username": "shop"}),
    Route("GET /ui/acme-client-create", ADMINISTRATOR | MEMBERS),
    Route(
        "POST /ui/acme-client-create",
        ADMINISTRATOR | MEMBERS,
        form={"username": "shop", "domains": "new.example"},
        given=harness.given_acme_accounts,
    ),
    Route("GET /ui/token-extend", ADMINISTRATOR, query=TOKEN),
    Route("POST /ui/token-extend", ADMINISTRATOR, form=TOKEN | {"duration": "never"}),
    Route("GET /ui/token-replace", MANAGERS, query=TOKEN),
    Route("POST /ui/token-replace", MANAGERS, form=TOKEN | TOKEN_FIELDS),
    Route("GET /ui/token-rotate", MANAGERS, query=TOKEN),
    Route("POST /ui/token-rotate", MANAGERS, form=TOKEN),
    Route("GET /ui/token-limit", MANAGERS, query=TOKEN, given=harness.given_legacy_token),
    Route("POST /ui/token-limit", MANAGERS, form=TOKEN, given=harness.given_legacy_token),
    Route("POST /ui/token-renewal", MANAGERS, form=TOKEN),
    Route("GET /ui/token-revoke", MANAGERS, query=TOKEN),
    Route("POST /ui/token-revoke", MANAGERS, form=TOKEN | {"typed": "shop"}),
    Route("POST /ui/acme-key", MANAGERS, form=TOKEN, given=harness.given_acme_accounts, changes=False),
    Route("GET /ui/users", OVERSEERS, given=harness.given_invited_user, shows="newcomer"),
    Route("POST /ui/users", ADMINISTRATOR, form={"name": "anna", "role": "viewer"}),
    Route(
        "POST /ui/user-role",
        ADMINISTRATOR,
        form={"id": "{user}", "role": "administrator"},
        given=harness.given_invited_user,
    ),
    Route("GET /ui/user-demote", ADMINISTRATOR, query={"id": "{user}"}, given=harness.given_invited_administrator),
    Route("POST /ui/user-demote", ADMINISTRATOR, form={"id": "{user}"}, given=harness.given_invited_administrator),
    Route("POST /ui/user-reinvite", ADMINISTRATOR, form={"id": "{user}"}, given=harness.given_invited_user),
    Route("GET /ui/offboarding", OVERSEERS, given=harness.given_offboarded_user, shows="leaver"),
    Route("GET /ui/access-review", OVERSEERS, query={"team": "shop"}, shows=DOMAIN),
    Route("GET /ui/user-offboard", OVERSEERS, query={"user": "leaver"}),
    Route("POST /ui/user-offboard", ADMINISTRATOR, form={"user": "leaver", "typed": "leaver", "force": "on"}),
    Route("POST /ui/user-readmit", ADMINISTRATOR, form={"user": "leaver"}, given=harness.given_offboarded_user),
    Route("GET /ui/restore-review", OVERSEERS, given=harness.given_restore),
    Route("POST /ui/restore-review", ADMINISTRATOR, form={}, given=harness.given_restore),
    Route("GET /ui/teams", OVERSEERS | Principal.MEMBER, shows="shop-staff"),
    Route("GET /ui/team-details", OVERSEERS | Principal.MEMBER, query={"owner": "shop"}),
    Route("GET /ui/team", ADMINISTRATOR, query={"owner": "shop"}),
    Route("POST /ui/team", ADMINISTRATOR, form={"owner": "shop", "edited": "shop", "contact": "a@shop.example"}),
    Route("POST /ui/team-contact", MEMBERS, form={"contact": "a@shop.example"}),  # each for their own team
    Route("GET /ui/team-remove", ADMINISTRATOR, query={"owner": "shop"}),
    Route("POST /ui/team-remove", ADMINISTRATOR, form={"owner": "shop", "typed": "shop"}),
    Route("GET /ui/acme-clients", OVERSEERS),
    Route(
        "POST /ui/acme-client-approve",
        ADMINISTRATOR,
        form={"account": "{pending_account}", "token": "{token}"},
        given=harness.given_pending_account,
    ),
    Route(
        "POST /ui/acme-client-refuse",
        ADMINISTRATOR,
        form={"account": "{pending_account}"},
        given=harness.given_pending_account,
    ),
    Route(
        "GET /ui/acme-client-refuse",
        ADMINISTRATOR,
        query={"account": "{pending_account}"},
        given=harness.given_pending_account,
    ),
    Route("GET /ui/acme-clients-clear", ADMINISTRATOR, given=harness.given_pending_account),
    Route("POST /ui/acme-clients-clear", ADMINISTRATOR, form={}, given=harness.given_pending_account),
    Route("GET /ui/audit", VIEWERS, given=harness.given_audit_entry, shows=DOMAIN),
    Route("GET /ui/audit-csv", VIEWERS, given=harness.given_audit_entry, shows=DOMAIN),
    Route("GET /ui/audit-verify", OVERSEERS),
)

RENEW_SHOP = {"kind": "renew", "owners": "shop"}
STORED = {"name": "stored"}
DNS_CREDENTIALS_FORM = {"provider": "rfc2136", "zones": "stored.example"} | {
    f"fields.{name}": value for name, value in harness.STORED_DNS_CREDENTIALS["fields"].items()
}
ADMINISTRATION_PAGES = (
    Route("GET /ui/issuer-edit", ADMINISTRATOR, query={"edited": "stored"}, given=harness.given_stored_issuer),
    Route("POST /ui/issuer-edit", ADMINISTRATOR, form=STORED | harness.STORED_ISSUER),
    Route("POST /ui/issuer-inherit", ADMINISTRATOR, given=harness.given_successor_issuer, form={"name": "test"}),
    Route("POST /ui/issuer-default", ADMINISTRATOR, form={"name": "test"}),
    Route("POST /ui/issuer-test", ADMINISTRATOR, form=STORED, given=harness.given_stored_issuer, changes=False),
    Route("GET /ui/issuer-delete", ADMINISTRATOR, query=STORED, given=harness.given_stored_issuer),
    Route(
        "POST /ui/issuer-delete", ADMINISTRATOR, form=STORED | {"typed": "stored"}, given=harness.given_stored_issuer
    ),
    Route("GET /ui/dns-credentials-edit", ADMINISTRATOR, query={"provider": "rfc2136"}),
    Route("POST /ui/dns-credentials-edit", ADMINISTRATOR, form=DNS_CREDENTIALS_FORM),
    Route("POST /ui/dns-credentials-test", ADMINISTRATOR, form=STORED, given=harness.given_stored_dns_credentials),
    Route("GET /ui/dns-credentials-delete", ADMINISTRATOR, query=STORED, given=harness.given_stored_dns_credentials),
    Route(
        "POST /ui/dns-credentials-delete",
        ADMINISTRATOR,
        form=STORED | {"typed": "stored"},
        given=harness.given_stored_dns_credentials,
    ),
    Route("GET /ui/cluster", LOGGED_IN),
    Route("GET /ui/cluster-forget", ADMINISTRATOR, query={"name": "{dead_node}"}),
    Route("POST /ui/cluster-forget", ADMINISTRATOR, form={"name": "{dead_node}", "typed": "{dead_node}"}),
    Route("POST /ui/cluster-resync", ADMINISTRATOR, form={}, changes=False),
    # The provider has no credentials, so the test ends before it sends anything.
    Route("POST /ui/dns-test", ADMINISTRATOR, form={"domain": "shop.example", "provider": "rfc2136"}, changes=False),
    Route("GET /ui/backups", OVERSEERS),
    Route("POST /ui/backup-job-remove", ADMINISTRATOR, form={}, given=harness.given_backup_job),
    Route("POST /ui/backup-download", ADMINISTRATOR, form={}, status=409, changes=False, sends_keys=True),
    Route("POST /ui/get-started", ADMINISTRATOR, form={"steps": "dns"}),
    Route("GET /ui/notifications", OVERSEERS),
    Route("POST /ui/notifications-test", ADMINISTRATOR, form={"name": "chat"}, changes=False),
    Route("GET /ui/receiver-edit", ADMINISTRATOR, query={"edited": "pager"}, given=harness.given_receiver),
    Route("POST /ui/receiver-edit", ADMINISTRATOR, form=RECEIVER | {"name": "pager", "delay_seconds": "60"}),
    Route("POST /ui/receiver-pause", ADMINISTRATOR, form={"name": "pager"}, given=harness.given_receiver),
    Route("POST /ui/receiver-resume", ADMINISTRATOR, form={"name": "pager"}, given=harness.given_paused_receiver),
    Route("GET /ui/receiver-delete", ADMINISTRATOR, query={"name": "pager"}, given=harness.given_receiver),
    Route("POST /ui/receiver-delete", ADMINISTRATOR, form={"name": "pager"}, given=harness.given_receiver),
    Route("GET /ui/readiness", OVERSEERS),
    Route("GET /ui/readiness-csv", OVERSEERS),
    Route("GET /ui/readiness-cyclonedx", OVERSEERS),
    Route("GET /ui/operations", OVERSEERS),
    Route("GET /ui/operation", OVERSEERS, query=OPERATION, given=harness.given_operation),
    Route("GET /ui/operation-new", ADMINISTRATOR),
    Route("POST /ui/operation-new", ADMINISTRATOR, form=RENEW_SHOP, changes=False),
    Route("POST /ui/operation-preview", ADMINISTRATOR, form=RENEW_SHOP, changes=False),
    Route("POST /ui/operation-start", ADMINISTRATOR, form=RENEW_SHOP | {"typed": "1"}),
    Route("POST /ui/operation-pause", ADMINISTRATOR, form=OPERATION, given=harness.given_operation),
    Route("POST /ui/operation-resume", ADMINISTRATOR, form=OPERATION, given=harness.given_paused_operation),
    Route("GET /ui/operation-abort", ADMINISTRATOR, query=OPERATION, given=harness.given_operation),
    Route(
        "POST /ui/operation-abort", ADMINISTRATOR, form=OPERATION | {"typed": "abort"}, given=harness.given_operation
    ),
    Route("POST /ui/certificates-labels", ADMINISTRATOR, form=SELECTION, changes=False),
    Route("POST /ui/certificates-label", ADMINISTRATOR, form=SELECTION | {"add": "b=c"}),
    Route("POST /ui/certificates-owner", ADMINISTRATOR, form=SELECTION, changes=False),
    Route("POST /ui/certificates-transfer", ADMINISTRATOR, form=SELECTION | {"to": "heir"}, given=harness.given_heir),
)

APPROVAL = {"id": "{approval}"}
APPROVAL_READERS = OVERSEERS | PLAIN | Principal.READ_TOKEN | Principal.OTHER_TOKEN  # `blog` is the requester
REQUESTERS = ADMINISTRATOR | Principal.OTHER_MEMBER | Principal.OTHER_TOKEN
APPROVALS = (
    Route(
        "POST /api/v1/approvals",
        Principal.OTHER_TOKEN,
        json={"issuer": "test", "domain": PROTECTED_DOMAIN},
        shows="pending",
    ),
    *(
        attrs.evolve(route, given=harness.given_approval_request)
        for route in (
            Route("GET /api/v1/approvals", APPROVAL_READERS, shows=PROTECTED_DOMAIN),
            Route("GET /api/v1/approvals/<id>", APPROVAL_READERS, path="/api/v1/approvals/{approval}"),
            Route(
                "POST /api/v1/approvals/<id>/approve",
                ADMINISTRATOR | PLAIN,
                path="/api/v1/approvals/{approval}/approve",
            ),
            Route("POST /api/v1/approvals/<id>/deny", ADMINISTRATOR | PLAIN, path="/api/v1/approvals/{approval}/deny"),
            Route(
                "POST /api/v1/approvals/<id>/withdraw",
                ADMINISTRATOR | Principal.OTHER_TOKEN,
                path="/api/v1/approvals/{approval}/withdraw",
            ),
            Route("GET /api/v1/approvals/queued", OVERSEERS | Principal.OTHER_TOKEN, shows=PROTECTED_DOMAIN),
            Route(
                "DELETE /api/v1/approvals/queued",
                ADMINISTRATOR | Principal.OTHER_TOKEN,
                query={"owner": "blog", "issuer": "test", "domain": PROTECTED_DOMAIN},
            ),
            Route("GET /ui/approvals", APPROVAL_READERS | MEMBERS, shows=PROTECTED_DOMAIN),
            Route("POST /ui/approval-approve", EDITORS, form=APPROVAL),
            Route("GET /ui/approval-deny", EDITORS, query=APPROVAL, shows=PROTECTED_DOMAIN),
            Route("POST /ui/approval-deny", EDITORS, form=APPROVAL),
            Route("GET /ui/approval-withdraw", REQUESTERS, query=APPROVAL, shows=PROTECTED_DOMAIN),
            Route("POST /ui/approval-withdraw", REQUESTERS, form=APPROVAL),
            Route("POST /ui/approval-dismiss", REQUESTERS, form={"key": f"blog/test/{PROTECTED_DOMAIN}"}),
        )
    ),
)

ROOT_OF_TEST = {"issuer": "test", "fingerprint": ROOT.fingerprint}
PRIVATE_CA = tuple(
    attrs.evolve(route, path=route.rule.partition(" ")[2].replace("<name>", "test"), given=harness.given_private_ca)
    for route in (
        Route("GET /api/v1/issuers/<name>/trust", EVERYBODY),
        Route("GET /api/v1/issuers/<name>/root.crt", EVERYBODY),
        Route("GET /api/v1/issuers/<name>/crl.pem", EVERYBODY),
        Route("POST /api/v1/issuers/<name>/revocations", ADMINISTRATOR, json={"serial": "01"}),
        Route(
            "POST /api/v1/issuers/<name>/revocations/restore",
            ADMINISTRATOR | LOGIN_TOKENS,
            json={"serials": ["01"]},
            changes=False,
        ),
        Route("GET /api/v1/issuers/<name>/roots", OVERSEERS),
        Route("POST /api/v1/issuers/<name>/roots", ADMINISTRATOR),
        Route("POST /api/v1/issuers/<name>/roots/retire", ADMINISTRATOR, json={"fingerprint": ROOT.fingerprint}),
        Route("GET /ui/private-ca", ADMINISTRATOR, query={"issuer": "test"}),
        Route("GET /ui/private-ca-revoke", ADMINISTRATOR, query={"issuer": "test"}),
        Route("POST /ui/private-ca", ADMINISTRATOR, form={"issuer": "test", "serial": "01"}),
        Route("GET /ui/root-add", ADMINISTRATOR, query={"issuer": "test"}),
        Route("POST /ui/root-add", ADMINISTRATOR, form={"issuer": "test"}),
        Route("GET /ui/root-retire", ADMINISTRATOR, query=ROOT_OF_TEST),
        Route("POST /ui/root-retire", ADMINISTRATOR, form=ROOT_OF_TEST | {"typed": "retire"}),
    )
)

VIEW_RULES = {
    "GET /api/v1/alerts",
    "GET /api/v1/alerts/<id>",
    "GET /api/v1/certificate/metadata",
    "GET /api/v1/certificates",
    "GET /api/v1/certificates/details",
    "GET /api/v1/certificates/key-access",
    "GET /api/v1/cluster",
    "GET /api/v1/discovery",
    "GET /api/v1/discovery/<id>",
    "GET /api/v1/dns",
    "GET /api/v1/endpoints",
    "GET /api/v1/endpoints/<id>",
    "GET /api/v1/events",
    "GET /api/v1/forecast",
    "GET /api/v1/health",
    "GET /api/v1/hosts",
    "GET /api/v1/hosts/<owner>/<name>",
    "GET /api/v1/hosts/upgrade",
    "GET /api/v1/issuers",
    "GET /api/v1/rate-limits",
    "GET /api/v1/reports/inventory",
    "GET /api/v1/search",
    "GET /api/v1/silences",
    "GET /api/v1/status",
    "GET /api/v1/token/self",
    "GET /api/v1/whoami",
    "GET /certificates",
    "GET /ratelimits",
    "GET /ui/",
    "GET /ui/certificate",
    "GET /ui/certificates",
    "GET /ui/certificates-csv",
    "GET /ui/cluster",
    "GET /ui/dns",
    "GET /ui/endpoint",
    "GET /ui/endpoints",
    "GET /ui/events",
    "GET /ui/find",
    "GET /ui/finding",
    "GET /ui/findings",
    "GET /ui/findings-add",
    "GET /ui/findings-csv",
    "GET /ui/fleet",
    "GET /ui/fleet-part",
    "GET /ui/health",
    "GET /ui/host",
    "GET /ui/hosts",
    "GET /ui/inventory",
    "GET /ui/inventory-csv",
    "GET /ui/issuer",
    "GET /ui/issuers",
    "GET /ui/ratelimits",
    "POST /api/v1/impact",
    "POST /api/v1/token/self/renew",
    "POST /ui/logout",
}
"""All that a token with the scope `view` may do, besides the public routes."""

_ROWS = (
    *APPROVALS,
    *PRIVATE_CA,
    *CERTIFICATE_API,
    *STATUS_API,
    *DISCOVERY_API,
    *ENDPOINT_ROUTES,
    *HOST_API,
    *ACCESS_API,
    *ADMINISTRATION_API,
    *PUBLIC,
    *ACME_SERVER,
    *CERTIFICATE_PAGES,
    *HOST_PAGES,
    *ACCESS_PAGES,
    *ADMINISTRATION_PAGES,
)
ROUTES = tuple(attrs.evolve(row, allowed=row.allowed | VIEW) if row.rule in VIEW_RULES else row for row in _ROWS)

LOGIN_ROUTES = {
    "POST /ui/login",
    "GET /ui/login-oidc",
    "GET /ui/login-callback",
    "POST /acme/new-account",
    "GET /ui/invitation",
    "POST /ui/invitation",
    "POST /api/v1/users/accept",
}
"""The routes by which somebody becomes a principal. The tests of the login, users and the ACME server cover them."""


def fill_placeholders(template: Any, values: dict[str, str]) -> Any:
    if isinstance(template, str):
        return template.format_map(values)
    if isinstance(template, dict):
        return {key: fill_placeholders(value, values) for key, value in template.items()}
    if isinstance(template, list):
        return [fill_placeholders(item, values) for item in template]
    return template

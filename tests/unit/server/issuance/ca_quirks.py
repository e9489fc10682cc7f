"""The quirks of real CAs, as data for FakeCa. Each fact cites its source."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import attrs

Answer = tuple[int, str | Mapping[str, Any]]
"""A status, and a body: a document, or text that is no JSON."""

ALL_THREE = ("http-01", "dns-01", "tls-alpn-01")


def refusal(code: str, detail: str, status: int = 400) -> Answer:
    return status, {"type": f"urn:ietf:params:acme:error:{code}", "detail": detail, "status": status}


@attrs.frozen(kw_only=True)
class CaQuirks:
    """A CA's deviations from RFC 8555. The defaults follow the RFC."""

    directory: str = "/dir"
    lacks: tuple[str, ...] = ()  # members that the directory lacks
    meta: Mapping[str, Any] = attrs.field(factory=dict)
    challenges: tuple[str, ...] = ("http-01", "dns-01")
    renewal_info: bool = False

    needs: Mapping[str, Answer] = attrs.field(factory=dict)
    """The answer to a request without `contact` or `externalAccountBinding`: by what it is for (`find`, `register`,
    `finalize`) and the field, as in `find contact`."""
    binding_used: Answer | None = None  # the answer to a second registration with a binding, even for the same key
    canned_responses: Mapping[str, Answer] = attrs.field(factory=dict)
    """Fixed answers: to `read account`, `update account`, `keyChange`, an order with `notAfter` or `replaces`, or
    its CSR (`finalize notAfter`), and to all that an `unknown account` asks for."""
    unknown_account: int = 400
    silent: bool = False  # the answers about an account and to a challenge have no body

    validated: bool = False  # domains are validated in the CA's portal: authorizations are valid from the start
    remembers: bool = False  # a domain that has been validated needs no further challenge
    once: bool = False  # a challenge that has failed stays pending, with its error, until it is posted again
    validating: float = 0.0  # seconds from the challenge to its validation
    processing: float = 0.0  # seconds from finalize to the certificate
    retry_after: str = ""  # the Retry-After header while processing
    lags: int = 0  # how often something new is unknown at first: replicas of the database are behind
    reuses: bool = False  # returns a pending order again for the same names
    lists: str = ""  # accounts have a list of their pending orders: an `object`, as in the RFC, or an `array`
    limited: bool = False  # has the rate limits of Let's Encrypt
    rate: int = 0  # requests per second; beyond that, nginx answers 429 with a page
    nonces_last: float = 0.0  # seconds; an older nonce is answered with 500 and a page
    keys: tuple[str, ...] = ()  # the kinds of keys that certificates may have; empty: any


_NO_BINDING = refusal("externalAccountRequired", 'The request must include a value for the "externalAccountBinding"')

CAS: Mapping[str, CaQuirks] = {
    "Let's Encrypt": CaQuirks(
        # https://letsencrypt.org/docs/profiles/ and boulder, wfe2/wfe.go: NewOrder
        meta={
            "caaIdentities": ["letsencrypt.org"],
            "profiles": dict.fromkeys(("classic", "shortlived", "tlsserver"), "https://letsencrypt.org/docs/profiles"),
        },
        challenges=ALL_THREE,
        renewal_info=True,
        canned_responses={"notAfter": refusal("malformed", "NotBefore and NotAfter are not supported")},
        reuses=True,  # boulder, ra/ra.go: NewOrder
        limited=True,  # https://letsencrypt.org/docs/rate-limits/
        lags=1,  # cert-manager issue 8939
        keys=("RSA-2048", "RSA-3072", "RSA-4096", "ECDSA-256", "ECDSA-384"),  # boulder, goodkey/good_key.go
    ),
    "ZeroSSL": CaQuirks(
        # community.crypto pull request 100: without a contact, it complains about the binding, though that is there
        meta={"externalAccountRequired": True},
        needs={
            "find contact": _NO_BINDING,
            "register contact": _NO_BINDING,
            "register externalAccountBinding": _NO_BINDING,
        },
        # acme.sh pull request 7080.
        canned_responses={"keyChange": refusal("serverInternal", "Not yet implemented", 500)},
        processing=14,
        retry_after="15",  # acme.sh issue 3802
        rate=7,  # lego, certificate/certificates.go; the page: node-acme-client issue 89
    ),
    "HARICA": CaQuirks(
        # community.crypto issue 918 (the binding), 923 (an account that can't be read: a JSON string)
        meta={"externalAccountRequired": True},
        needs={
            "find externalAccountBinding": refusal("externalAccountRequired", "external account binding required"),
            "register externalAccountBinding": refusal("externalAccountRequired", "external account binding required"),
        },
        canned_responses={"read account": (400, '"Invalid request"')},
        validated=True,  # simple-acme issue 547
    ),
    "SwissSign": CaQuirks(
        canned_responses={"read account": (403, "<html>Sorry, invitees only</html>")},  # mod_md issue 409
    ),
    "Sectigo": CaQuirks(
        meta={"externalAccountRequired": True},
        needs={"register externalAccountBinding": _NO_BINDING},
        # docs.sectigo.com, Certbot connector, Troubleshooting
        binding_used=refusal("unauthorized", "The account is not awaiting external account binding", 401),
        validated=True,
        challenges=("sectigo-dns-01",),  # acme.sh pull request 4150
    ),
    "SSL.com": CaQuirks(
        # https-dev/docs pull request 5: the directory says false, registrations without a binding fail
        meta={"externalAccountRequired": False, "caaIdentities": ["ssl.com"]},
        needs={
            "register externalAccountBinding": _NO_BINDING,
            "finalize contact": refusal("badCSR", "The CSR is unacceptable"),  # Posh-ACME, ACME-CA-Comparison.md
        },
        canned_responses={  # Posh-ACME issues 372 and 483
            "read account": refusal("serverInternal", "Please try again later or contact support@ssl.com", 500),
            "update account": refusal("serverInternal", "Please try again later or contact support@ssl.com", 500),
            "keyChange": (403, {"message": "Missing Authentication Token"}),
        },
        once=True,  # Posh-ACME, ACME-CA-Comparison.md: "Client must request retry"
    ),
    "DigiCert": CaQuirks(
        meta={"externalAccountRequired": True},
        needs={"register externalAccountBinding": _NO_BINDING},
        canned_responses={"read account": (405, "")},  # Posh-ACME issue 394
        unknown_account=404,  # community.crypto, module_utils/_acme/account.py
        silent=True,  # community.crypto issue 614
        validated=True,  # cert-manager issue 2700
    ),
    "Google Trust Services": CaQuirks(
        meta={"externalAccountRequired": True, "caaIdentities": ["pki.goog"]},  # acme.sh issue 4082
        renewal_info=True,
        needs={  # simple-acme issue 109; the binding is used up by the refusal: acme-companion issue 1218
            "register contact": refusal("malformed", "Accounts must have at least one contact."),
            "register externalAccountBinding": _NO_BINDING,
        },
        binding_used=refusal("unauthorized", "Unknown external account binding (EAB) key.", 403),  # certimate issue 588
    ),
    "GlobalSign": CaQuirks(
        # docs.globalsign.com, ACME, FAQ: a domain validated once needs no challenge for 398 days, nor its subdomains
        meta={"externalAccountRequired": True},
        needs={"register externalAccountBinding": _NO_BINDING},
        remembers=True,
    ),
    "Actalis": CaQuirks(
        meta={"externalAccountRequired": True},
        needs={"register externalAccountBinding": _NO_BINDING},
        renewal_info=True,
        canned_responses={  # acme.sh issue 6964
            "replaces": refusal("malformed", "Cannot find any certificate to replace for given AKI and Serial Number")
        },
    ),
    "Dogtag": CaQuirks(
        nonces_last=60,  # dogtagpki issue 5418; how long is our choice
    ),
    "step-ca": CaQuirks(
        lacks=("keyChange", "meta"),  # smallstep/certificates issue 209; community.crypto issue 220
        challenges=ALL_THREE,
        once=True,  # smallstep/certificates, acme/challenge.go: storeError
        lists="array",  # smallstep/certificates, acme/api/account.go: GetOrdersByAccountID
        # smallstep/certificates, acme/order.go: Finalize; a lifetime beyond the provisioner's limit
        canned_responses={
            "finalize notAfter": refusal("serverInternal", "The server experienced an internal error", 500),
            "unknown account": (500, {}),  # smallstep/certificates issue 1472
        },
    ),
    "EJBCA": CaQuirks(
        directory="/ejbca/acme/directory?configurationId=web",  # doc.primekey.com, ACME, URL Endpoints and Aliases
        renewal_info=True,  # docs.keyfactor.com/ejbca/9.6.2/acme, Supported Operations
    ),
    "AD CS behind acme2certifier": CaQuirks(
        # acme2certifier: issue 211 (the status of an unknown account), 108 (a certificate after 40 s)
        unknown_account=403,
        processing=40,
    ),
    "AD CS behind ACME-Server-ADCS": CaQuirks(
        # glatzert/ACME-Server-ADCS, docfx/docs: topics-profiles.md, topics-ari-planned-renewals.md
        challenges=ALL_THREE,
        renewal_info=True,
    ),
}
"""Buypass is missing: it has issued nothing since October 2025 (acme.sh issue 6480)."""

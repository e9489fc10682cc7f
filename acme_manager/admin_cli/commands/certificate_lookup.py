"""Finds the certificate that a command line names."""

from __future__ import annotations

from typing import NamedTuple

import click

from acme_manager.admin_cli.client import ApiClient, JsonObject, build_path
from acme_manager.admin_cli.errors import CliError, InvalidInput
from acme_manager.admin_cli.options import combine_options

_MAX_CANDIDATES = 10

certificate_argument = combine_options(
    click.argument("certificate"),
    click.option("--owner", metavar="OWNER", help="The owner, if several certificates match."),
    click.option("--issuer", metavar="ISSUER", help="The issuer, if several certificates match."),
)


class CertificateRef(NamedTuple):
    """The identity of a certificate: its owner, and either its name or its issuer and domain."""

    owner: str
    issuer: str = ""
    domain: str = ""
    name: str = ""

    @classmethod
    def from_json(cls, record: JsonObject) -> CertificateRef:
        """Return the identity of a certificate in a response."""
        if record.get("name"):
            return cls(record["owner"], name=record["name"])
        return cls(record["owner"], record["issuer"], record["domain"])

    @property
    def id(self) -> str:
        """`OWNER/NAME` or `OWNER/ISSUER/DOMAIN`."""
        return "/".join(filter(None, self))

    @property
    def body(self) -> JsonObject:
        """The fields that name the certificate in a request body."""
        return {"name": self.name} if self.name else {"issuer": self.issuer, "domain": self.domain}

    @property
    def query(self) -> JsonObject:
        """The query parameters that name the certificate."""
        return {"owner": self.owner, **self.body}

    @property
    def path(self) -> str:
        """The path for GET and DELETE, which also need `query`. With a name, the path is ignored."""
        return build_path("certificate", self.issuer or "-", self.domain or "-")


def parse_certificate_id(text: str) -> CertificateRef | None:
    """Parse `OWNER/NAME` or `OWNER/ISSUER/DOMAIN`. Return None for any other text, such as a domain."""
    parts = text.split("/", 2)
    if len(parts) == 1 or not all(parts):
        return None
    return CertificateRef(parts[0], name=parts[1]) if len(parts) == 2 else CertificateRef(*parts)


def find_certificate(client: ApiClient, certificate: str, owner: str | None, issuer: str | None) -> CertificateRef:
    """Return the certificate with this ID, name or primary domain. Raises CliError unless exactly one matches."""
    if not certificate.strip():
        raise InvalidInput("CERTIFICATE is empty")
    reference = parse_certificate_id(certificate)
    if reference is not None:
        if owner not in {None, reference.owner} or (reference.issuer and issuer not in {None, reference.issuer}):
            raise InvalidInput(f"--owner or --issuer contradicts the ID {reference.id}")
        return reference
    filters = {"owner": owner, "issuer": issuer}
    matches = {
        match["id"]: match
        for field in ("name", "domain")
        for match in client.get_all("/certificates", {**filters, field: certificate}, limit=_MAX_CANDIDATES)
    }
    if len(matches) == 1:
        return CertificateRef.from_json(*matches.values())
    if matches:
        raise InvalidInput(
            f"several certificates match '{certificate}'", "\n  ".join(["Use one of these IDs:", *matches])
        )
    similar = client.get_all("/certificates", {**filters, "q": certificate}, limit=_MAX_CANDIDATES)
    advice = "Run 'acme-manager certificate list'. For running and failed requests, run 'acme-manager status'."
    if similar:
        advice = "\n  ".join(["Did you mean one of these?", *(match["id"] for match in similar)])
    raise CliError(f"no certificate has the name or primary domain '{certificate}'", advice)

"""Applies a target to a certificate: fills in the target's guides, and explains why the two don't fit together."""

from __future__ import annotations

import json
import shlex
from collections.abc import Mapping, Sequence
from urllib.parse import quote

import msgspec
from msgspec.structs import replace

from acme_manager.domain.acme_server.client_guides import find_acme_client_guide
from acme_manager.domain.certificates.certificate import Certificate, is_server_certificate
from acme_manager.domain.certificates.chain import build_download_file_name
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.keys import encryption_to_key_type
from acme_manager.domain.certificates.names import quote_domain_for_api_path
from acme_manager.domain.hosts.service_snippets import (
    AGENT_CERTIFICATE_FOLDER,
    build_agent_config_entry,
    format_config_entry_as_yaml,
    get_entry_file_stem,
)
from acme_manager.domain.hosts.sharing import explain_unshareable
from acme_manager.domain.targets.model import Guide, Target, TargetGroup, fill_template

TOKEN_PLACEHOLDER = "TOKEN"  # noqa: S105 not a secret


class GuideContext(msgspec.Struct, frozen=True, kw_only=True):
    """The certificate that a guide installs, and how a host reaches the server."""

    certificate: Certificate
    server_url: str
    curl_options: str
    agent_flags: Sequence[str]
    is_from_private_ca: bool
    token: str


def is_installable(certificate: Certificate) -> bool:
    """Return False for an ACME client's certificate, which the client installs, and for the server's own."""
    return certificate.renewer is not Renewer.CLIENT and not is_server_certificate(certificate)


def explain_obstacle(target: Target, certificate: Certificate) -> str:
    """Return why a target can't get a certificate, and what to do; empty if the target can."""
    if target.group is TargetGroup.TRUST:
        return (
            f"the target '{target.id}' gets an issuer's roots and CRLs, and no certificate: run `acme-manager host add "
            f"--target {target.id} --issuer ISSUER`. For the service's own certificate, choose another target"
        )
    needs_key = target.has_install_command or target.token_kind == "agent"  # noqa: S105 not a secret
    sharing_advice = explain_unshareable(certificate) if needs_key else ""
    return sharing_advice or explain_key_mismatch(target, certificate)


def explain_key_mismatch(target: Target, certificate: Certificate) -> str:
    """Return how to get a key that the target supports; empty if the certificate has such a key."""
    key_type = encryption_to_key_type(certificate.encryption)
    if target.accepts_key_type(key_type):
        return ""
    recommended_type = target.key_types[0]
    reason = f"{target.name} needs a key such as {recommended_type}, but this certificate's key is {key_type}"
    if certificate.renewer is Renewer.PERSON:
        return f"{reason}. Get a certificate with such a key from your CA, and import the certificate with its key"
    return (
        f"{reason}. Request a separate certificate with that key type, or change the key on all hosts of this "
        f"certificate: `acme-manager certificate update {shlex.quote(certificate.key)} --key-type {recommended_type}`"
    )


def build_guides(target: Target, context: GuideContext) -> Sequence[Guide]:
    """Return the manual steps for a target. A target with an install command has none."""
    certificate = context.certificate
    if target.group is TargetGroup.ACME:
        return build_acme_guides(target)
    conditions = {"always", "key-on-server" if certificate.is_key_on_server else "key-on-host"}
    if context.is_from_private_ca:
        conditions.add("private-ca")
    values = _build_placeholder_values(context)
    return [
        replace(guide, steps=tuple(replace(step, text=fill_template(step.text, values)) for step in guide.steps))
        for guide in target.guides
        if guide.only_if in conditions
    ]


def build_acme_guides(target: Target) -> Sequence[Guide]:
    """Return the setup of a target's ACME client, with placeholders for the credentials and the domain."""
    client = find_acme_client_guide(target.name)
    return [Guide(name=f"Configure {client.name}", steps=client.steps)] if client else []


def _build_placeholder_values(context: GuideContext) -> Mapping[str, str]:
    """Return the values for download.toml. URLs and paths are quoted for a shell; file names lack their extension."""
    certificate = context.certificate
    api_url = f"{context.server_url}/api/v1"
    certificate_url = (
        f"{api_url}/certificate/{quote(certificate.issuer, safe='')}/{quote_domain_for_api_path(certificate.domain)}"
    )
    if certificate.name:
        certificate_url += f"?name={quote(certificate.name, safe='')}"
    entry_name = get_entry_file_stem(build_agent_config_entry(certificate))
    agent_file = f"{AGENT_CERTIFICATE_FOLDER}{entry_name}"
    file = build_download_file_name(certificate, "")
    return {
        "token": context.token,
        "curl_options": context.curl_options,
        "api_url": shlex.quote(api_url),
        "certificate_url": shlex.quote(certificate_url),
        "root_url": shlex.quote(f"{api_url}/issuers/{quote(certificate.actual_issuer, safe='')}/root.crt"),
        "file": file,
        "jq_commands": _build_jq_commands(certificate, file),
        "agent_flags": shlex.quote(" ".join(context.agent_flags)),
        "agent_folder": AGENT_CERTIFICATE_FOLDER,
        "agent_entry": format_config_entry_as_yaml({"install": entry_name, "formats": ["fullchain"]}),
        "agent_file": shlex.quote(agent_file),
        "escaped_agent_file": json.dumps(agent_file, ensure_ascii=False)[1:-1],  # for use between double quotes
    }


def _build_jq_commands(certificate: Certificate, file: str) -> str:
    """Return the commands that extract the full chain, and the key if the server has it, from the API's response."""
    chain_filter = ".cert" if certificate.bundle else ".cert, .ca_issuer"
    commands = [f"jq -r '{chain_filter}' {file}.json > {file}.fullchain.pem"]
    if certificate.is_key_on_server:
        commands.append(f"jq -r .private_key {file}.json > {file}.key")
    return " &&\n".join(commands)

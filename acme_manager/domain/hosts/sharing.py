"""Decides whether further hosts can install a certificate, and explains how to make that possible."""

from __future__ import annotations

import shlex

from acme_manager.domain.alerts.advice import Steps, fill_argument
from acme_manager.domain.certificates.certificate import SERVER_OWNER, Certificate
from acme_manager.domain.certificates.custody import CertificateAction, Renewer


def is_shareable(certificate: Certificate) -> bool:
    """Return True if the server has the certificate's private key, and may send the key to hosts."""
    return certificate.permits(CertificateAction.SHARE) and certificate.owner != SERVER_OWNER


def adapt_steps_to_host_keys(steps: Steps, owner: str) -> Steps:
    """Return the steps with install commands that name no certificate, so that the host orders for its own keys."""
    return fill_argument(steps, "host add CERTIFICATE", f"host add --owner {shlex.quote(owner)}")


def format_key_move_advice(certificate: Certificate) -> str:
    """Return how to return a certificate whose key an agent holds to a key on the server."""
    return (
        "To reissue the certificate with a key on the server, run "
        f"`acme-manager certificate move-key {shlex.quote(certificate.key)} --to server`"
    )


def explain_unshareable(certificate: Certificate) -> str:
    """Return why no host can be added to a certificate, and what to do; empty if a host can be added."""
    if is_shareable(certificate):
        return ""
    if certificate.owner == SERVER_OWNER:
        return (
            f"the certificate '{certificate.key}' belongs to this server, and its private key is never sent to a "
            "host: request a separate certificate for another owner"
        )
    reason = "the server does not have this certificate's private key, so no other host can install the certificate"
    if certificate.key_token:
        return (
            f"{reason}. To give another host its own certificate, run `acme-manager host add` without a certificate. "
            f"{format_key_move_advice(certificate)}"
        )
    owner = shlex.quote(certificate.owner)
    if certificate.renewer is Renewer.CLIENT:
        names = shlex.join(name.value for name in certificate.identifiers)
        return (
            f"{reason}. An ACME client keeps the key. Request a separate certificate with `acme-manager certificate "
            f"request {names} --owner {owner} --issuer {shlex.quote(certificate.issuer)} --name NEW_NAME`"
        )
    if certificate.renewer is Renewer.PERSON:
        return (
            f"{reason}. Import the certificate with its chain and key under another name, with `acme-manager "
            f"certificate import FULLCHAIN_FILE KEY_FILE --owner {owner} --name NEW_NAME`"
        )
    entry_name = certificate.key.removeprefix(f"{certificate.owner}/")
    return (
        f"{reason}. If an agent requests the certificate, first replace the request fields of that agent's entry with "
        f"`install: {entry_name}`. Then reissue the certificate with a key that the server generates: "
        f"`acme-manager certificate update {shlex.quote(certificate.key)} --clear csr`"
    )

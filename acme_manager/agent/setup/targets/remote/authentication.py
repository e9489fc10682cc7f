"""Authenticates another system by its SSH host key or TLS certificate, before that system gets a login."""

from __future__ import annotations

import hashlib
import socket
import ssl
from base64 import b64decode, b64encode
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import trio

from acme_manager.agent.setup.targets.dialogue import TargetDialogue
from acme_manager.common.cli.prompts import parse_yes_or_no
from acme_manager.common.errors import Conflict
from acme_manager.common.installation.host_commands import HostCommandFailed, run_host_command
from acme_manager.common.tls_probe.handshake import fetch_served_certificate
from acme_manager.common.tls_probe.starttls import ProbeInconclusive, TlsUnavailable
from acme_manager.common.tls_probe.target import ProbeTarget
from acme_manager.domain.certificates.keys import compute_public_key_pin, extract_leaf_public_key
from acme_manager.domain.targets.destination_questions import FINGERPRINT

SSH_PORT = 22
_CONNECT_TIMEOUT_SECONDS = 20
_CONNECTION_ADVICE = "Check the address, the port and the network path from this host"


def confirm_host_key(dialogue: TargetDialogue, host: str, port: int, known_hosts_files: Iterable[Path]) -> str:
    """Return the `known_hosts` line for one key that is already known, or that the user confirms. Raises Conflict."""
    address = host if port == SSH_PORT else f"[{host}]:{port}"
    offered = _scan_host_keys(host, port)
    known = _find_known_host_keys(address, known_hosts_files)
    expected = dialogue.answers[FINGERPRINT.name]
    fingerprint = max(offered, key=lambda key: (key == expected, key in known, "ssh-ed25519" in offered[key]))
    key_type, key = offered[fingerprint]
    if expected or fingerprint not in known:
        description = f"The SSH server {address} has an {key_type} host key"
        if known and fingerprint not in known:
            description = f"WARNING: the host key differs from the key in known_hosts.\n{description}"
        advice = "Compare it with the output of `ssh-keygen -l -f HOST_KEY.pub` on that system."
        _confirm_fingerprint(dialogue, description, fingerprint, advice, is_expected=fingerprint == expected)
    return f"{address} {key_type} {key}"


def confirm_device_certificate(dialogue: TargetDialogue, host: str, port: int, known_pins: Collection[str]) -> str:
    """Return the key pin of a certificate that is known or trusted, or that the user confirms. Raises Conflict."""
    address = ProbeTarget(host=host, port=port, min_timeout=_CONNECT_TIMEOUT_SECONDS)
    expected = dialogue.answers[FINGERPRINT.name]
    pem = "" if expected else _fetch_trusted_certificate(host, port)
    if not pem:
        try:
            leaf = trio.run(fetch_served_certificate, address, host)
        except (TlsUnavailable, ProbeInconclusive) as error:
            raise Conflict(f"the TLS connection to {address} failed: {error}. {_CONNECTION_ADVICE}") from None
        pin = compute_public_key_pin(extract_leaf_public_key(leaf.pem))
        if pin in known_pins and not expected:
            return pin
        _confirm_fingerprint(
            dialogue,
            f"{address} has a certificate from {leaf.issuer!r}",
            leaf.fingerprint.hex(":").upper(),
            "Compare it with the SHA-256 fingerprint that the device shows for its certificate.",
            is_expected=expected.replace(":", "").replace(" ", "").lower() == leaf.fingerprint.hex(),
        )
        return pin
    return compute_public_key_pin(extract_leaf_public_key(pem))


def _confirm_fingerprint(
    dialogue: TargetDialogue, description: str, fingerprint: str, advice: str, *, is_expected: bool
) -> None:
    """Raise Conflict unless the flag or the user confirms this fingerprint. `--yes` confirms no fingerprint."""
    if is_expected:
        return
    flag = f"--{FINGERPRINT.flag}"
    notice = f"{description} with this fingerprint:\n    {fingerprint}\n{advice}"
    if dialogue.answers[FINGERPRINT.name]:
        raise Conflict(f"{notice}\nThe login was not sent, because {flag} has another value.")
    if not dialogue.prompter.is_interactive:
        raise Conflict(f"{notice}\nIf the fingerprint is correct, run the command again with {flag}={fingerprint}")
    if not dialogue.prompter.ask_setting(flag, f"{notice}\nIs the fingerprint correct?", parse_yes_or_no, default="no"):
        raise Conflict("the login was not sent, because the fingerprint was not confirmed")


def _scan_host_keys(host: str, port: int) -> Mapping[str, Sequence[str]]:
    keys: Mapping[str, Sequence[str]] = {}
    with suppress(HostCommandFailed):
        command = ["ssh-keyscan", "-T", str(_CONNECT_TIMEOUT_SECONDS), "-p", str(port), "--", host]
        keys = _parse_host_keys(run_host_command(command))
    if not keys:
        raise Conflict(f"no SSH server answers at {host}, port {port}. {_CONNECTION_ADVICE}")
    return keys


def _find_known_host_keys(address: str, files: Iterable[Path]) -> set[str]:
    """Return the fingerprints of a host's keys in `known_hosts` files."""
    fingerprints = set[str]()
    for file in filter(Path.is_file, files):
        with suppress(HostCommandFailed, ValueError):  # the file has no valid key for the host
            fingerprints.update(_parse_host_keys(run_host_command(["ssh-keygen", "-F", address, "-f", str(file)])))
    return fingerprints


def _parse_host_keys(known_hosts: str) -> Mapping[str, Sequence[str]]:
    """Return the type and the text of each key by fingerprint. Lines for CAs and revoked keys are skipped."""
    keys = {}
    for line in known_hosts.splitlines():
        if not line.startswith(("#", "@")):
            _, key_type, key, *_ = line.split()
            digest = b64encode(hashlib.sha256(b64decode(key)).digest()).decode()
            keys[f"SHA256:{digest.rstrip('=')}"] = (key_type, key)
    return keys


def _fetch_trusted_certificate(host: str, port: int) -> str:
    """Return a server's certificate in PEM if the system's CAs vouch for it; otherwise an empty string."""
    with (
        suppress(OSError, UnicodeError),
        socket.create_connection((host, port), timeout=_CONNECT_TIMEOUT_SECONDS) as connection,
        ssl.create_default_context().wrap_socket(connection, server_hostname=host) as tls,
    ):
        return ssl.DER_cert_to_PEM_cert(tls.getpeercert(binary_form=True) or b"")
    return ""

"""Formats the labels of metric samples, and decides which label values a scrape without a credential may see.

A value is public only if its label is listed here. Other values become opaque IDs, so a new label leaks nothing.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Mapping

from acme_manager.common.portable.labels import split_labels
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.versions.model import IssuingCa
from acme_manager.server.services.issuers.ca_identity import is_known_public_ca, parse_ca_id

_LABEL_NAME_PATTERN = re.compile(r"[a-zA-Z_][a-zA-Z0-9_]*")
_RESERVED_LABEL_NAMES = frozenset({"job", "instance", "le", "quantile"})  # have a special meaning in Prometheus
_ESCAPES = str.maketrans(
    {"\\": r"\\", '"': r"\"", "\n": r"\n"} | {chr(n): "\ufffd" for n in (*range(10), *range(11, 32))}
)
_MAX_LABEL_VALUE_CHARACTERS = 256
_MAX_USER_LABELS = 32  # per certificate

_OPAQUE_ID_PREFIX = "hidden-"
_OPAQUE_ID_BYTES = 8
# These labels have constants, versions and dates, or the names of issuers, DNS providers, plugins and programs.
_PUBLIC_LABELS = frozenset(
    {
        "action", "caller", "cause", "change", "client", "encryption", "event", "exit_code", "expires", "generation",
        "issuer", "kind", "le", "level", "limit", "method", "outcome", "part", "plugin", "provider", "queue",
        "result", "secret_type", "setting", "state", "status", "status_code", "worker",
    }
)  # fmt: skip
# These labels have different meanings in different metrics. The keys are prefixes of metric names.
_PUBLIC_LABELS_BY_METRIC: Mapping[str, frozenset[str]] = {
    "acme_manager_build_info": frozenset({"branch", "goarch", "goos", "goversion", "revision", "version"}),
    "acme_manager_embedded_storage_": frozenset({"path", "reason"}),
    "acme_manager_http_request": frozenset({"path"}),  # the route's pattern
    "acme_manager_kv_keys": frozenset({"type"}),
    "acme_manager_lifecycler_read_only": frozenset({"name"}),
    "acme_manager_manual_info": frozenset({"url"}),
    "acme_manager_memberlist_client_kv_store_value_tombstones": frozenset({"key"}),
    "acme_manager_rate_limit_blocked": frozenset({"operation"}),
    "acme_manager_ring_": frozenset({"name"}),
    "acme_manager_server_build_info": frozenset({"branch", "goarch", "goos", "goversion", "revision", "version"}),
    "acme_manager_vault_secret_operations": frozenset({"operation"}),
    "python_info": frozenset({"implementation", "major", "minor", "patchlevel", "version"}),
}
_CERTIFICATE_TRANSPARENCY_LABELS = frozenset({"domain", "serial"})


def format_prometheus_labels(labels: Mapping[str, str]) -> str:
    """Return the text between the braces of a sample: names unchanged, values escaped and truncated."""
    return ",".join(
        f'{name}="{value[:_MAX_LABEL_VALUE_CHARACTERS].translate(_ESCAPES)}"' for name, value in labels.items()
    )


def merge_user_labels(builtin_labels: Mapping[str, str], user_labels: str) -> dict[str, str]:
    """Return the built-in labels plus those in a certificate's `labels` text.

    Names that are built in or reserved by Prometheus get the prefix `label_`, so that they neither hide nor break
    anything. Invalid names, which records of other programs may have, are left out.
    """
    usable = {name: value for name, value in split_labels(user_labels).items() if _LABEL_NAME_PATTERN.fullmatch(name)}
    free = {name: value for name, value in usable.items() if not _is_reserved_label_name(name, builtin_labels)}
    prefixed = {
        f"label_{name}": value for name, value in usable.items() if _is_reserved_label_name(name, builtin_labels)
    }
    return {**builtin_labels, **dict(list((prefixed | free).items())[:_MAX_USER_LABELS])}


def _is_reserved_label_name(name: str, builtin_labels: Mapping[str, str]) -> bool:
    return name in builtin_labels or name in _RESERVED_LABEL_NAMES or name.startswith("__")


def list_public_labels(metric_name: str) -> frozenset[str]:
    """Return the labels of a metric whose values everybody may see."""
    return _PUBLIC_LABELS.union(
        *(labels for prefix, labels in _PUBLIC_LABELS_BY_METRIC.items() if metric_name.startswith(prefix))
    )


class LabelFormatter:
    """Formats labels for a caller who may see everything."""

    shows_tokens = True

    def is_public(self, certificate: Certificate) -> bool:  # noqa: ARG002 for the subclass
        """Return whether the caller may see the certificate's domain and serial number."""
        return True

    def format(self, labels: Mapping[str, str], *, is_public: bool = False, user_labels: str = "") -> str:  # noqa: ARG002
        """Return the text between the braces of a sample. The keyword arguments describe the sample's certificate."""
        return format_prometheus_labels(merge_user_labels(labels, user_labels) if user_labels else labels)


class RedactingLabelFormatter(LabelFormatter):
    """Formats labels for a caller without a credential. Without `key`, nobody can compute the ID of a guessed value."""

    shows_tokens = False

    def __init__(self, key: bytes, find_ca: Callable[[str], IssuingCa | None]) -> None:
        self._key = key
        self._find_ca = find_ca

    def is_public(self, certificate: Certificate) -> bool:
        """Return whether a public CA has issued the certificate, which is then in Certificate Transparency logs."""
        if certificate.imported:
            return False
        issuer = certificate.actual_issuer
        ca = parse_ca_id(certificate.ca, issuer) if certificate.ca else self._find_ca(issuer)
        return ca is not None and is_known_public_ca(ca)

    def format(self, labels: Mapping[str, str], *, is_public: bool = False, user_labels: str = "") -> str:  # noqa: ARG002
        """Return the text between the braces of a sample, with opaque IDs, and without the user's labels."""
        public_labels = _PUBLIC_LABELS | _CERTIFICATE_TRANSPARENCY_LABELS if is_public else _PUBLIC_LABELS
        return format_prometheus_labels(self.redact(labels, public_labels))

    def redact(self, labels: Mapping[str, str], public_labels: frozenset[str]) -> dict[str, str]:
        """Replace the values of all other labels than `public_labels` with opaque IDs. Empty values stay empty."""
        return {
            name: self._compute_opaque_id(name, value) if value and name not in public_labels else value
            for name, value in labels.items()
        }

    def _compute_opaque_id(self, name: str, value: str) -> str:
        message = f"{name}={value}".encode(errors="backslashreplace")
        return _OPAQUE_ID_PREFIX + hashlib.blake2b(message, key=self._key, digest_size=_OPAQUE_ID_BYTES).hexdigest()

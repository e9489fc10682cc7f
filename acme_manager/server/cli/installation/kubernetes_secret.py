"""`acme-manager-server kubernetes-secret SECRET CONFIGMAP`: the Helm chart's replacement for `init`."""

from __future__ import annotations

import re
from collections.abc import Sequence

import attrs

from acme_manager.common.cli.goflags import parse_flags_or_exit, split_arguments_and_flags
from acme_manager.common.cli.prompts import run_and_print_errors
from acme_manager.common.config.flag_types import flag
from acme_manager.common.errors import make_flag_error
from acme_manager.server.setup.kubernetes_secret import (
    ensure_api_key_secret,
    ensure_cluster_secret,
    open_namespace_client,
)

_OBJECT_NAME = re.compile(r"[a-z0-9]([-.a-z0-9]{0,251}[a-z0-9])?")


@attrs.frozen(kw_only=True, eq=False, repr=False)
class KubernetesSecretFlags:
    """The flags of the command."""

    metrics_secret: str = flag("metrics-secret", "", "Also create this Secret, with an API key for Prometheus.")


def main(words: Sequence[str]) -> int:
    """Run the command, and return its exit code."""
    names, flag_words = split_arguments_and_flags(KubernetesSecretFlags, words)
    flags = parse_flags_or_exit(KubernetesSecretFlags, "acme-manager-server kubernetes-secret", flag_words)
    return run_and_print_errors(lambda: _create_or_keep_secret(flags, *names))


def _create_or_keep_secret(flags: KubernetesSecretFlags, secret_name: str, config_map_name: str) -> int:
    names = {"SECRET": secret_name, "CONFIGMAP": config_map_name}
    if flags.metrics_secret:
        names["--metrics-secret"] = flags.metrics_secret
    for argument, name in names.items():
        if not _OBJECT_NAME.fullmatch(name):
            raise make_flag_error(argument, f"'{name}' is not a valid name: use lowercase letters, digits, '-' and '.'")
    with open_namespace_client() as client:
        is_new = ensure_cluster_secret(client, secret_name, config_map_name)
        if flags.metrics_secret:
            ensure_api_key_secret(client, flags.metrics_secret)
    if is_new:
        print(f"Created the Secret {secret_name}. Its key api-key contains the administrator's API key.")
    else:
        print(f"The Secret {secret_name} already exists, and was not changed.")
    print(f"The ConfigMap {config_map_name} contains the nodes' CA certificate and public key pin.")
    if flags.metrics_secret:
        print(f"The Secret {flags.metrics_secret} contains the API key for Prometheus.")
    return 0

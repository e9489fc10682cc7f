"""`acme-manager-server kubernetes-secret SECRET CONFIGMAP`: the Helm chart's replacement for `init`."""

from __future__ import annotations

import re
from collections.abc import Sequence

import attrs

from acme_manager.common.cli.goflags import parse_flags_or_exit, split_arguments_and_flags
from acme_manager.common.cli.prompts import run_and_print_errors
from acme_manager.common.errors import make_flag_error
from acme_manager.server.setup.kubernetes_secret import ensure_cluster_secret, open_namespace_client

_OBJECT_NAME = re.compile(r"[a-z0-9]([-.a-z0-9]{0,251}[a-z0-9])?")


@attrs.frozen(kw_only=True, eq=False, repr=False)
class KubernetesSecretFlags:
    """The command has no flags."""


def main(words: Sequence[str]) -> int:
    """Run the command, and return its exit code."""
    names, flag_words = split_arguments_and_flags(KubernetesSecretFlags, words)
    parse_flags_or_exit(KubernetesSecretFlags, "acme-manager-server kubernetes-secret", flag_words)
    return run_and_print_errors(lambda: _create_or_keep_secret(*names))


def _create_or_keep_secret(secret_name: str, config_map_name: str) -> int:
    for argument, name in (("SECRET", secret_name), ("CONFIGMAP", config_map_name)):
        if not _OBJECT_NAME.fullmatch(name):
            raise make_flag_error(argument, f"'{name}' is not a valid name: use lowercase letters, digits, '-' and '.'")
    with open_namespace_client() as client:
        is_new = ensure_cluster_secret(client, secret_name, config_map_name)
    if is_new:
        print(f"Created the Secret {secret_name}. Its key api-key contains the administrator's API key.")
    else:
        print(f"The Secret {secret_name} already exists, and was not changed.")
    print(f"The ConfigMap {config_map_name} contains the nodes' CA certificate and public key pin.")
    return 0

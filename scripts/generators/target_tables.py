"""Generates the manual's tables of targets from the catalogue in acme_manager/domain/targets."""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Mapping

from acme_manager.domain.targets.catalogue import list_offered_targets
from acme_manager.domain.targets.model import Target, TargetGroup, list_placeholders
from scripts.support.markdown_pages import Rows, Table

# The products of the targets that serve several products, or that share a product. Otherwise, the name is the product.
_PRODUCTS_BY_TARGET: Mapping[str, tuple[str, ...]] = {
    "web-server": ("nginx", "Apache", "HAProxy", "Caddy"),
    "container": ("Docker", "Podman"),
    "mail": ("Postfix", "Dovecot"),
    "files": ("Any Linux program that reads files",),
    "nginx-mtls": ("nginx",),
    "windows": ("Windows and IIS",),
    "windows-import": ("Windows and IIS",),
    "simple-acme": ("Windows and IIS",),
    "kubernetes": ("Kubernetes",),
    "cert-manager": ("Kubernetes",),
    "ansible": ("Ansible",),
    "fortigate-admin": ("FortiGate",),
    "certbot-for-nginx": ("certbot",),
    "certbot-for-haproxy": ("certbot",),
    "lego-4": ("lego",),
}
# The products that have no target of their own, and the manual's example for each.
_EXAMPLES_BY_PRODUCT: Mapping[str, str] = {
    "PostgreSQL": "install.md#postgresql-and-other-programs-that-read-files",
    "MariaDB": "../reference/agent-configuration.md#mariadb",
    "Redis": "../reference/agent-configuration.md#redis",
    **dict.fromkeys(("Exim", "MySQL", "RabbitMQ", "Valkey"), "../reference/agent-configuration.md#other-services"),
}
_TESTED_LABELS = {"yes": "tested", "mock": "mock", "no": "untested"}


def _list_all_targets() -> list[Target]:
    return [target for group in TargetGroup for target in list_offered_targets(group)]


def _build_product_rows(_present: Rows) -> Rows:
    lines_by_product = defaultdict(list)
    for target in _list_all_targets():
        for product in _PRODUCTS_BY_TARGET.get(target.id, (target.name,)):
            lines_by_product[product].append(_describe_target(target))
    for product, example in _EXAMPLES_BY_PRODUCT.items():
        lines_by_product[product].append(f"`files`: service, with [these settings]({example})")
    rows = [[product, "<br>".join(lines_by_product[product])] for product in sorted(lines_by_product, key=str.casefold)]
    return [["Product", "Targets"], *rows]


def _describe_target(target: Target) -> str:
    """Return a line with a target's ID, its kind of deployment, how far it is tested, and its limits."""
    line = f"`{target.id}`: {_link_to_instructions(target)}"
    if target.group is not TargetGroup.DOWNLOAD:
        line += f", {_TESTED_LABELS[target.tested]}"
    sentences = [line]
    if target.summary and len(_PRODUCTS_BY_TARGET.get(target.id, ())) <= 1:  # otherwise, it describes other rows too
        sentences.append(target.summary)
    limits = _format_limits(target)
    if limits and target.group is not TargetGroup.TRUST:  # those limits are too long for a table
        sentences.append(f"Limits: {limits}")
    return ". ".join(sentences)


def _link_to_instructions(target: Target) -> str:
    match target.group:
        case TargetGroup.LOCAL:
            anchor = "web-servers" if target.id == "web-server" else "other-services"
            return f"[service](install.md#{anchor})"
        case TargetGroup.REMOTE:
            anchor = "hooks-of-acmesh" if target.acmesh_hook else target.program
            return f"[destination](../reference/destination-programs.md#{anchor})"
        case TargetGroup.TRUST:
            return "[service](../certificates/mutual-tls.md#configure-the-server)"
        case TargetGroup.ACME:
            anchor = re.sub(r"[^\w -]", "", target.name).lower().replace(" ", "-")
            return f"[ACME client](acme-clients.md#{anchor})" if target.steps else "ACME client"
        case TargetGroup.DOWNLOAD:
            return "manual steps"


def _build_flag_rows(_present: Rows) -> Rows:
    rows = []
    for target in _list_all_targets():
        flags = ", ".join(f"`--{question.flag}`" for question in target.questions if question.asked)
        if flags:
            rows.append([f"`{target.id}`", flags])
    return [["Target", "Flags"], *rows]


def _build_acmesh_hook_rows(_present: Rows) -> Rows:
    rows = [
        [f"`{target.id}`", f"`{target.acmesh_hook}`", _format_variables(target), target.side_effects]
        for target in list_offered_targets(TargetGroup.REMOTE)
        if target.acmesh_hook
    ]
    return [["Target", "`ACMESH_HOOK`", "Variables", "Each delivery"], *rows]


def _format_limits(target: Target) -> str:
    key_types = f"key types: {', '.join(target.key_types)}" if target.key_types else ""
    return "; ".join(filter(None, (target.limitations, key_types)))


def _format_variables(target: Target) -> str:
    """Return a target's variables, with the values that don't depend on an answer."""
    return ", ".join(
        f"`{name}`" if list_placeholders(value) else f"`{name}: {json.dumps(value)}`"
        for name, value in target.env.items()
    )


TABLES: Mapping[str, Mapping[str, Table]] = {
    "docs/deployment/systems.md": {"Products": _build_product_rows},
    "docs/reference/agent-rules.md": {"Flags of each target": _build_flag_rows},
    "docs/reference/destination-programs.md": {"Hooks of acme.sh": _build_acmesh_hook_rows},
}

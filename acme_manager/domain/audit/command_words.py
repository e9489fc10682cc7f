"""Translates the words of `acme-manager` commands to audit actions, whose names are older and never change."""

from __future__ import annotations

from functools import lru_cache

_GROUPS_BY_COMMAND_GROUP = {
    "acme_client": ("acme_account", "acme_order"),
    "alert": ("problem",),
    "cluster": ("ring", "storage"),
    "discovery": ("finding",),
    "dns": ("dns_credentials",),
}
_ACTIONS_BY_COMMAND = {
    "acme_client.add": ("token.create",),
    "acme_client.deny": ("acme_account.refuse",),
    "acme_client.eab": ("token.acme_key",),
    "alert.close": ("problem.end",),
    "alert.dismiss": ("certificate.dismiss", "problem.dismiss"),
    "alert.open": ("problem.begin",),
    "alert.retry": ("certificate.renew", "certificate.request"),
    "approval.cancel": ("certificate.dismiss",),
    "backup.download": ("storage.download",),
    "certificate.download": ("certificate.download", "key.download", "key.read"),
    "certificate.revoke_deleted_clients": ("certificate.revoke",),
    "cluster.accept_storage": ("storage.accept",),
    "cluster.remove_node": ("ring.forget",),
    "cluster.review_restore": ("storage.review",),
    "discovery.ignore": ("finding.leave",),
    "discovery.import": ("finding.add",),
    "dns.create": ("dns_credentials.change",),
    "dns.update": ("dns_credentials.change",),
    "endpoint.add": ("endpoint.change",),
    "endpoint.add_certificate": ("endpoint.monitor_certificate",),
    "endpoint.import": ("endpoint.change",),
    "host.add": ("host.invite", "host.join"),
    "host.cancel_install": ("host.cancel_invitation",),
    "host.prune": ("host.dismiss",),
    "host.redeploy": ("host.redeliver",),
    "host.remove": ("host.dismiss",),
    "issuer.create": ("issuer.change",),
    "issuer.inherit": ("issuer.change",),
    "issuer.update": ("issuer.change",),
    "operation.label": ("certificate.label",),
    "operation.move": ("operation.start",),
    "operation.renew": ("operation.start",),
    "operation.replace": ("operation.start",),
    "operation.revoke": ("operation.start",),
    "operation.transfer": ("certificate.transfer",),
    "receiver.create": ("receiver.change",),
    "receiver.test": ("notification.test",),
    "receiver.update": ("receiver.change",),
    "team.create": ("team.change",),
    "team.delete": ("team.remove",),
    "team.update": ("team.change",),
    "token.update": ("token.replace", "token.allow_renewal", "token.allow_sync", "token.limit"),
    "user.remove": ("user.offboard",),
}


@lru_cache(maxsize=32)  # a search asks for each entry
def expand_action_filter(text: str) -> tuple[str, ...]:
    """Return the actions and groups that a filter such as `dns`, `team delete` or `host.lock-out` stands for.

    Each result ends with a dot.
    """
    name = ".".join(text.replace("-", "_").split())
    group, dot, verb = name.partition(".")
    in_other_groups = (other + dot + verb for other in _GROUPS_BY_COMMAND_GROUP.get(group, ()))
    return tuple(f"{action}." for action in (text, name, *in_other_groups, *_ACTIONS_BY_COMMAND.get(name, ())))

"""The table of what each action on an object does to each relation (domain/relations.py) to that object."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cache

import attrs

from acme_manager.domain.hosts.sites import SYNC_COMMAND
from acme_manager.domain.refs import ObjectKind
from acme_manager.domain.relations import Relation
from acme_manager.server.services.impact.model import ImpactAction


@attrs.frozen
class Outage:
    """A host, client or endpoint stops working: immediately, or else when its certificate expires.

    `recovery` replaces the outage for a dependent that gets a new certificate without anybody's help.
    """

    text: str
    is_immediate: bool = False
    recovery: str = ""


@attrs.frozen
class Notice:
    """A warning that lists the affected records after `text`. With `counts_as_use`, the object is then in use."""

    text: str
    counts_as_use: bool = False


@attrs.frozen
class Indirect:
    """The dependent has no line of its own in a preview. `handling` says how the preview covers the dependent."""

    handling: str


@attrs.frozen
class Unaffected:
    """The dependent keeps working."""


Effect = Outage | Notice | Indirect | Unaffected

_DELETE = ImpactAction.DELETE
_REVOKE = ImpactAction.REVOKE
_REPLACE = ImpactAction.REPLACE
_REPLACE_KEEPING_ACCOUNTS = ImpactAction.REPLACE_KEEPING_ACCOUNTS
_ON_EARLIER_VERSIONS = (ImpactAction.REVOKE_EARLIER, ImpactAction.RETIRE)
_MOVES = (ImpactAction.RENAME, ImpactAction.TRANSFER)

ACTIONS: Mapping[ObjectKind, Sequence[ImpactAction]] = {
    ObjectKind.ACME_ACCOUNT: (_REVOKE,),
    ObjectKind.CERTIFICATE: (_DELETE, _REVOKE, _REPLACE, *_ON_EARLIER_VERSIONS, *_MOVES),
    ObjectKind.DNS_CREDENTIALS: (_DELETE,),
    ObjectKind.HOST: (_REVOKE,),
    ObjectKind.ISSUER: (_DELETE,),
    ObjectKind.TEAM: (_DELETE,),
    ObjectKind.TOKEN: (_DELETE, _REVOKE, _REPLACE, _REPLACE_KEEPING_ACCOUNTS),
    ObjectKind.USER: (_REVOKE,),
}
"""The destructive actions on each kind. The effect of an update depends on its values, and is in `updates.py`."""


@attrs.frozen
class TeamDependent:
    """The effect of a team's deletion. `leftover` is the noun for records that can outlive the team, or else None."""

    effect: Effect
    leftover: str | None


_TEAM_DEPENDENTS: Mapping[Relation, TeamDependent] = {
    Relation.CERTIFICATE_OF_TEAM: TeamDependent(Unaffected(), leftover="certificates"),
    Relation.DELETED_CERTIFICATE_OF_TEAM: TeamDependent(Unaffected(), leftover="deleted certificates"),
    Relation.PENDING_CSR_OF_TEAM: TeamDependent(Unaffected(), leftover="pending CSRs"),
    Relation.DNS_CREDENTIALS_RESERVED_FOR_TEAM: TeamDependent(
        Notice("These DNS credentials stay reserved for the team's name:"), leftover="reserved DNS credentials"
    ),
    Relation.TOKEN_OF_TEAM: TeamDependent(
        Indirect("The impact includes the revocation of the token"), leftover="tokens"
    ),
    Relation.ENDPOINT_OF_TEAM: TeamDependent(Unaffected(), leftover="endpoints"),
    Relation.ACCOUNT_OF_TEAM: TeamDependent(Indirect("The account ends with its token"), leftover=None),
    Relation.INSTALL_COMMAND_OF_TEAM: TeamDependent(Notice("These install commands are cancelled:"), leftover=None),
    Relation.APPROVAL_OF_TEAM: TeamDependent(
        Notice("The team's approvals and approval requests are removed:"), leftover=None
    ),
    Relation.APPROVAL_DECIDED_BY_TEAM: TeamDependent(
        Notice("These requests no longer need the team's approval:"), leftover=None
    ),
}
TEAM_LEFTOVERS: Mapping[Relation, str] = {
    relation: dependent.leftover for relation, dependent in _TEAM_DEPENDENTS.items() if dependent.leftover
}
"""The nouns for the dependents that pass to the next team with a deleted team's name."""

_REVOKED = Outage("It keeps the revoked certificate, which peers refuse if they check revocation.", is_immediate=True)
REVOKED_WITHOUT_TOKEN = Outage(
    "The host keeps the revoked certificate, because its agent has no valid token to get a new certificate. "
    "To end the outage, run a new install command on the host.",
    is_immediate=True,
)
REVOKED_UNTIL_NEXT_RUN = Outage(
    "The agent is not known to be connected, so the host keeps the revoked certificate until the agent's next run.",
    is_immediate=True,
)
WAITS_FOR_CLONES = (
    "The host keeps the current certificate until no clone has its key. That certificate stays valid meanwhile, unless "
    "you revoke it without waiting."
)
_REVOKED_AT_ENDPOINT = Outage(
    "The endpoint serves the revoked certificate until a new certificate is deployed there.", is_immediate=True
)
_LOST_VERSION: Mapping[ImpactAction, Effect] = {
    _REVOKE: _REVOKED,
    _REPLACE: _REVOKED,
    ImpactAction.REVOKE_EARLIER: _REVOKED,
    ImpactAction.RETIRE: Outage("Hosts refuse its certificate once they have removed the root.", is_immediate=True),
}
_HOST_WITHOUT_TOKEN = Outage("The host gets no renewed certificate until it has a valid token.")
_CLIENT_WITHOUT_ACCOUNT = Outage("The client can't renew until it registers again.")
_OFFBOARDED = Indirect("The access review lists the credential, with the impact of its revocation")
BLOCKING_SETTINGS = Notice("'{name}' can't be deleted until you change", counts_as_use=True)


def _when_id_ends(effect: Effect) -> Mapping[ImpactAction, Effect]:
    return dict.fromkeys((_DELETE, *_MOVES), effect)


def _when_certificate_is_gone(effect: Effect) -> Mapping[ImpactAction, Effect]:
    return {**_when_id_ends(effect), _REVOKE: effect, **dict.fromkeys((_REPLACE, *_ON_EARLIER_VERSIONS), Unaffected())}


def _when_secret_ends(effect: Effect) -> Mapping[ImpactAction, Effect]:
    return dict.fromkeys((_DELETE, _REVOKE, _REPLACE, _REPLACE_KEEPING_ACCOUNTS), effect)


EFFECTS: Mapping[ObjectKind, Mapping[Relation, Mapping[ImpactAction, Effect]]] = {
    ObjectKind.CERTIFICATE: {
        Relation.HOST_HAS_CERTIFICATE: {
            **_LOST_VERSION,
            _DELETE: Outage(
                "The agent keeps the installed files, and requests no new certificate. To retire a site, remove the "
                f"site from the web server, and run `{SYNC_COMMAND}` on the host. For any other service, run "
                "`acme-manager-client delete NAME --remove-entry` there once the service no longer uses the files.",
                recovery="The agent will request a new certificate while its token is valid.",
            ),
            ImpactAction.TRANSFER: Outage(
                "The agent keeps the installed files, and requests no new certificate.",
                recovery="The agent will request a new certificate while its token is valid.",
            ),
            ImpactAction.RENAME: Outage(
                "The host gets no further version. Only a current agent with an 'install' entry follows a rename.",
                recovery="The agent will request a new certificate while its token is valid.",
            ),
            _REVOKE: attrs.evolve(
                _REVOKED, recovery="The agent will request a new certificate, with a new key, while its token is valid."
            ),
            _REPLACE: attrs.evolve(
                _REVOKED,
                recovery="The host has the revoked certificate until its agent installs the new certificate, usually "
                "within seconds.",
            ),
        },
        Relation.ACME_CLIENT_HAS_CERTIFICATE: {
            **_LOST_VERSION,
            **dict.fromkeys(_MOVES, Indirect("The move is refused")),
            _DELETE: Outage(
                "The client may not order the certificate again, so its copy expires.",
                recovery="The client orders a new certificate at its next renewal.",
            ),
        },
        Relation.API_CLIENT_HAS_CERTIFICATE: {
            **_LOST_VERSION,
            **_when_id_ends(Outage("Downloads fail, and the downloaded certificate is not renewed.")),
        },
        Relation.PERSON_HAS_CERTIFICATE: {
            **_LOST_VERSION,
            _DELETE: Outage("The downloaded file expires without a new version, and without a reminder."),
            ImpactAction.TRANSFER: Outage("Only the new owner is reminded, and can download the next version."),
            ImpactAction.RENAME: Unaffected(),
        },
        Relation.ENDPOINT_SERVES_CERTIFICATE: {
            **_LOST_VERSION,
            **dict.fromkeys(_MOVES, Indirect("The host or client that deploys the certificate is listed")),
            _DELETE: Outage("The served certificate expires, unless another certificate is deployed to the endpoint."),
            _REVOKE: _REVOKED_AT_ENDPOINT,
            _REPLACE: _REVOKED_AT_ENDPOINT,
        },
        Relation.ENDPOINT_EXPECTS_CERTIFICATE: _when_certificate_is_gone(
            Notice("These monitored endpoints lose their expected certificate:")
        ),
        Relation.REQUEST_EDITS_CERTIFICATE: _when_certificate_is_gone(
            Notice("These edits wait for approval, and can no longer be applied:")
        ),
        Relation.TOKEN_BOUND_TO_CERTIFICATE: _when_certificate_is_gone(
            Indirect("The token's host is listed once it has downloaded the certificate")
        ),
    },
    ObjectKind.TOKEN: {
        Relation.HOST_REPORTS_WITH_TOKEN: _when_secret_ends(_HOST_WITHOUT_TOKEN),
        Relation.HOST_ENROLLED_WITH_TOKEN: _when_secret_ends(_HOST_WITHOUT_TOKEN),
        Relation.ACCOUNT_BOUND_TO_TOKEN: {
            **_when_secret_ends(_CLIENT_WITHOUT_ACCOUNT),
            _REPLACE_KEEPING_ACCOUNTS: Unaffected(),
        },
        Relation.API_CLIENT_USES_TOKEN: _when_secret_ends(
            Outage("Its requests fail until it has a valid token.", is_immediate=True)
        ),
        Relation.REQUEST_SENT_WITH_TOKEN: _when_secret_ends(
            Notice("These requests wait for approval, and must be sent again with a valid token:")
        ),
    },
    ObjectKind.TEAM: {relation: {_DELETE: dependent.effect} for relation, dependent in _TEAM_DEPENDENTS.items()},
    ObjectKind.ISSUER: {
        Relation.SETTING_NAMES_ISSUER: {_DELETE: BLOCKING_SETTINGS},
        Relation.CERTIFICATE_RENEWED_BY_ISSUER: {_DELETE: Indirect("`RenewalComparison` evaluates the renewal")},
        Relation.ACME_CLIENT_ORDERS_FROM_ISSUER: {
            _DELETE: Notice("ACME clients order under this issuer's name, even after a move:", counts_as_use=True)
        },
        Relation.CERTIFICATE_SIGNED_BY_ISSUER: {
            _DELETE: Notice("These certificates can't be revoked without the issuer:", counts_as_use=True)
        },
        Relation.HOST_INSTALLS_CRLS_OF_ISSUER: {
            _DELETE: Notice("These hosts get no new CRLs, and then refuse all clients:", counts_as_use=True)
        },
        Relation.OPERATION_MOVES_TO_ISSUER: {_DELETE: Notice("These bulk operations move certificates to the issuer:")},
        Relation.REQUEST_FOR_ISSUER: {_DELETE: Notice("These requests wait for approval, and will fail:")},
        Relation.APPROVAL_FOR_ISSUER: {_DELETE: Notice("These approvals apply to no other issuer:")},
        Relation.TEAM_LIMITED_TO_ISSUER: {_DELETE: Notice("These teams lose an allowed issuer:")},
        Relation.TOKEN_LIMITED_TO_ISSUER: {_DELETE: Notice("These tokens lose an allowed issuer:")},
    },
    ObjectKind.DNS_CREDENTIALS: {Relation.SETTING_NAMES_DNS_CREDENTIALS: {_DELETE: BLOCKING_SETTINGS}},
    ObjectKind.ACME_ACCOUNT: {
        Relation.CERTIFICATE_ORDERED_BY_ACCOUNT: {_REVOKE: Indirect("The client is listed once for each certificate")}
    },
    ObjectKind.HOST: {
        Relation.ENDPOINT_CHECKED_BY_HOST: {_REVOKE: Notice("These monitored endpoints are no longer checked:")}
    },
    ObjectKind.USER: {
        Relation.ACCOUNT_OBTAINED_BY_USER: {_REVOKE: _OFFBOARDED},
        Relation.TOKEN_OBTAINED_BY_USER: {_REVOKE: _OFFBOARDED},
    },
}


@cache
def get_outages(kind: ObjectKind, action: ImpactAction) -> Mapping[Relation, Outage]:
    """Return the relations whose dependents can stop working after an action."""
    effects = {relation: by_action[action] for relation, by_action in EFFECTS[kind].items()}
    return {relation: effect for relation, effect in effects.items() if isinstance(effect, Outage)}

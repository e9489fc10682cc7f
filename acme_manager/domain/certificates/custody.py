"""Who renews a certificate, who holds its private key, and which actions each combination permits.

`Certificate.renewer` and `Certificate.key_holder` derive both from the record. Neither is stored.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping


class Renewer(enum.Enum):
    """Who obtains the next version of a certificate."""

    SERVER = enum.auto()
    CLIENT = enum.auto()  # an ACME client, on its own schedule
    PERSON = enum.auto()  # by importing the next version


class KeyHolder(enum.Enum):
    """Who has the private key of a certificate, and supplies the next key."""

    SERVER = enum.auto()
    AGENT = enum.auto()  # an agent that sends a CSR whenever the server asks for one (`Certificate.key_token`)
    HOST = enum.auto()  # an agent, script or person that has sent a CSR, and decides when to send another
    CLIENT = enum.auto()  # the client that also renews the certificate


class CertificateAction(enum.Enum):
    """An action that depends on who renews a certificate or holds its key."""

    RENEW = enum.auto()  # order the next version from a CA now
    PAUSE = enum.auto()
    MOVE = enum.auto()  # to another issuer
    REISSUE = enum.auto()  # request another version, which a person may have to import
    IMPORT = enum.auto()
    AUTOMATE = enum.auto()  # switch to automatic renewal
    TRANSFER = enum.auto()  # to another owner
    RESTORE_UNDER_NEW_NAME = enum.auto()
    RENAME = enum.auto()
    SHARE = enum.auto()  # install on further hosts
    DECLARE = enum.auto()  # manage in a declarative file


MANAGED_KEY_HOLDERS = frozenset({KeyHolder.SERVER, KeyHolder.AGENT})
"""The holders for whose keys the server decides the type and the time of replacement."""
_ANY_KEY_HOLDER = set(KeyHolder)
_PERMITTED_FOR: Mapping[CertificateAction, tuple[set[Renewer], set[KeyHolder]]] = {
    CertificateAction.RENEW: ({Renewer.SERVER}, _ANY_KEY_HOLDER),
    CertificateAction.PAUSE: ({Renewer.SERVER}, _ANY_KEY_HOLDER),
    CertificateAction.MOVE: ({Renewer.SERVER}, _ANY_KEY_HOLDER),
    CertificateAction.REISSUE: ({Renewer.SERVER, Renewer.PERSON}, _ANY_KEY_HOLDER),
    CertificateAction.IMPORT: ({Renewer.SERVER, Renewer.PERSON}, _ANY_KEY_HOLDER - {KeyHolder.AGENT}),
    CertificateAction.AUTOMATE: ({Renewer.PERSON}, _ANY_KEY_HOLDER),
    CertificateAction.TRANSFER: ({Renewer.SERVER, Renewer.PERSON}, _ANY_KEY_HOLDER),
    CertificateAction.RESTORE_UNDER_NEW_NAME: ({Renewer.SERVER, Renewer.PERSON}, _ANY_KEY_HOLDER),
    CertificateAction.RENAME: ({Renewer.SERVER, Renewer.PERSON}, set(MANAGED_KEY_HOLDERS)),
    CertificateAction.SHARE: ({Renewer.SERVER, Renewer.PERSON}, {KeyHolder.SERVER}),
    CertificateAction.DECLARE: ({Renewer.SERVER}, set(MANAGED_KEY_HOLDERS)),
}


def is_action_permitted(action: CertificateAction, renewer: Renewer, key_holder: KeyHolder) -> bool:
    """Return True if an action applies to a certificate with this renewer and key holder."""
    renewers, key_holders = _PERMITTED_FOR[action]
    return renewer in renewers and key_holder in key_holders

"""Finds credentials that were pasted into texts which other users can read."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from contextlib import suppress

from acme_manager.common.config.model import ApiKey
from acme_manager.common.errors import InvalidRequest, NotAuthenticated
from acme_manager.common.util.concurrency import PeriodicYielder
from acme_manager.domain.access.invitation_code import InvitationCode
from acme_manager.domain.access.token import (
    decode_bearer_token,
    hash_secret,
)
from acme_manager.server.services.runtime.dependencies import NodeDeps

# A line of a certificate that contains a URL is the base64 of a text with a colon, like a bearer value.
_PEM_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----[A-Za-z0-9+/=\s]*-----END CERTIFICATE-----")
# Shorter words can resemble a token by chance, and longer words are something else. Host names have dots.
_WORD = re.compile(r"(?<![\w.+/-])[\w+/-]{16,200}={0,2}(?![\w.+/=-])")
_MIN_SECRET_CHARACTERS = 43  # a token's secret is this long, and hardly any other word


class CredentialScanner:
    """Recognizes API keys, tokens and enrollment codes."""

    def __init__(self, deps: NodeDeps, authenticate_api_key: Callable[[str], ApiKey]) -> None:
        self._state = deps.state
        self._authenticate_api_key = authenticate_api_key

    def is_credential(self, text: str) -> bool:
        """Return whether a text is the API key, a bearer value, the secret of a token, or a code for a host or node."""
        with suppress(NotAuthenticated):
            decode_bearer_token(text)
            return True
        with suppress(NotAuthenticated):
            self._authenticate_api_key(text)
            return True
        with suppress(InvalidRequest):
            return InvitationCode.parse(text).text == text
        secret = text.rpartition(":")[2]
        if len(secret) < _MIN_SECRET_CHARACTERS:
            return False
        return self._state.token_index.has_secret_hash(hash_secret(secret))

    def reject_embedded_credentials(self, text: str, field: str) -> None:
        """Raise InvalidRequest if a short text, such as a query parameter, contains a credential."""
        if any(map(self.is_credential, _list_possible_secrets(text))):
            reason = (
                "the value contains an API key, a token or an enrollment code, which other users could read. Remove "
                "the secret from the request, and rotate the secret if anyone has seen it"
            )
            raise InvalidRequest(f"invalid '{field}' parameter: {reason}", field)

    async def reject_credentials_in_fields(self, fields: Mapping[str, object]) -> None:
        """Raise InvalidRequest if a field of a request body (a text or a tuple of texts) contains a credential.

        Yields to other tasks, because a body can have 60,000 words, and each word is hashed several times.
        """
        yielder = PeriodicYielder()
        for field, value in fields.items():
            for element in value if isinstance(value, tuple) else (value,):
                if isinstance(element, str):
                    for word in _list_possible_secrets(element):
                        self.reject_embedded_credentials(word, field)
                        await yielder.yield_if_due()


def _list_possible_secrets(text: str) -> list[str]:
    """Return the words of a text that have the form of a secret, except for the lines of PEM certificates."""
    return _WORD.findall(_PEM_CERTIFICATE.sub("", text))

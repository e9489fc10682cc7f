"""The parts of an HTTP-01 request on which the server, the relay and the web servers' routes agree."""

ACME_CHALLENGE_PATH = "/.well-known/acme-challenge/"  # CAs fetch this without TLS (RFC 8555 section 8.3)
PROBE_TOKEN = "is-this-acme-manager"  # noqa: S105 not a secret
"""No CA issues this token, so every node answers with its own not-found error."""
RELAY_WITHOUT_SERVER = b"the relay has no answer from the server\n"
"""The body of the relay's 502 response, by which the server recognizes a relay that can't reach it."""
PASS_MARKER = "acme-manager=pass"  # noqa: S105 not a secret
"""The query of a challenge request that a route leaves to the site, instead of sending the request to the relay."""
NAME_CHALLENGE_PREFIX = "acme-manager-host-"
"""Starts the tokens with which the server verifies that a name reaches one host. Relays never pass on such a token."""

"""The principals of the access matrix, and the groups of them that the route table uses."""

from __future__ import annotations

import enum


class Principal(enum.Flag):
    """Who sends a request. Every request is about something of the team `shop`; `blog` is another team."""

    ANONYMOUS = enum.auto()
    ADMINISTRATOR = enum.auto()
    AUDITOR = enum.auto()
    MEMBER = enum.auto()  # of `shop`, logged in with single sign-on
    PLAIN_TOKEN = enum.auto()  # all scopes, no restrictions
    RESTRICTED_TOKEN = enum.auto()  # all scopes, but for other names than the requests are about
    READ_TOKEN = enum.auto()
    HOST_TOKEN = enum.auto()  # enrolled for the certificate that the requests are about
    REPORT_TOKEN = enum.auto()
    VIEW_TOKEN = enum.auto()  # its routes are in VIEW_RULES
    ACME_ACCOUNT = enum.auto()
    OTHER_MEMBER = enum.auto()  # of `blog`
    OTHER_TOKEN = enum.auto()
    OTHER_ACME_ACCOUNT = enum.auto()


EVERYBODY = ~Principal(0)
ADMINISTRATOR = Principal.ADMINISTRATOR
OVERSEERS = Principal.ADMINISTRATOR | Principal.AUDITOR
MEMBERS = Principal.MEMBER | Principal.OTHER_MEMBER
OTHER_TEAM = Principal.OTHER_MEMBER | Principal.OTHER_TOKEN | Principal.OTHER_ACME_ACCOUNT
ACME_ACCOUNTS = Principal.ACME_ACCOUNT | Principal.OTHER_ACME_ACCOUNT

READING_TOKENS = Principal.PLAIN_TOKEN | Principal.READ_TOKEN | Principal.HOST_TOKEN
"""The tokens that can read the certificate."""
WRITING_TOKENS = Principal.PLAIN_TOKEN | Principal.RESTRICTED_TOKEN | Principal.OTHER_TOKEN
"""The tokens with all scopes, each for its own certificates."""
LOGIN_TOKENS = READING_TOKENS | WRITING_TOKENS
ALL_TOKENS = LOGIN_TOKENS | Principal.REPORT_TOKEN

LOGGED_IN = OVERSEERS | MEMBERS | LOGIN_TOKENS
VIEWERS = OVERSEERS | Principal.MEMBER | READING_TOKENS
"""Who sees the certificate in the web UI."""
EDITORS = ADMINISTRATOR | Principal.MEMBER | Principal.PLAIN_TOKEN
"""Who changes the certificate in the web UI."""
MANAGERS = ADMINISTRATOR | Principal.MEMBER
"""Who manages the tokens and hosts of `shop`."""
KEY_READERS = Principal.MEMBER | READING_TOKENS
"""Who may get the certificate's private key."""
KEY_DOWNLOADERS = KEY_READERS | ADMINISTRATOR
"""Who may get the key from an explicit download. The scene has `admin_key_downloads`."""
OUTSIDERS = ~(VIEWERS | Principal.VIEW_TOKEN)
"""Who must learn nothing about the certificate."""

"""The self-signed certificates that distributions install as placeholders."""

PLACEHOLDER_FILE_NAMES = frozenset({"ssl-cert-snakeoil.pem", "localhost.crt"})  # from Debian's and Red Hat's packages

"""The HTTP-01 relay, `acme-manager-client relay`: passes a CA's challenge requests to the server's responder.

The relay faces the internet. It is therefore a separate, unprivileged process without the agent's token and keys, which
systemd starts on the first connection. The agent publishes the few public values that the relay needs (`settings.py`).
"""

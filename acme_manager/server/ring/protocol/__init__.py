"""The memberlist wire protocol: messages, encoding and encryption. Performs no I/O."""

"""Questions and confirmations that several commands share."""

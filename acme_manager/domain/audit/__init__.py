"""The audit log: its entries, their text, and the hash chain in which they are stored."""

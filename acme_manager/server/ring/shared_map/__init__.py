"""The replicated map and its anti-entropy sync. Performs no I/O."""

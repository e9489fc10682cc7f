"""General-purpose helpers: Trio primitives, backoff, atomic files, the system clock and systemd notifications."""

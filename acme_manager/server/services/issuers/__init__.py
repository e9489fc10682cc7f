"""The configured CAs, their health, and the solvers for their challenges."""

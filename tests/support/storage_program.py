"""Selects the program that test servers run instead of the installed OpenBao."""

import os

selected_path = os.environ.get("ACME_MANAGER_TEST_VAULT", "")  # read before tests remove the variable
"""The path of `vault` or of another `bao`. The test runner sets it in the worker that repeats tests on Vault."""

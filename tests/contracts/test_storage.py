"""Runs the contract of the Storage port against every adapter."""

from tests.contracts.storage_contract import *  # noqa: F403 the tests of the contract

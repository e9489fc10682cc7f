"""Loads the configuration of an installation for a command that sets up the server."""

from __future__ import annotations

import os

from acme_manager.common.config import dotenv
from acme_manager.common.config.load import load_config
from acme_manager.common.config.model import Config
from acme_manager.common.installation.files import ServerInstallationPaths


def load_installed_config(places: ServerInstallationPaths) -> Config:
    """Load the configuration as the service would, which has none of this shell's variables. Raises ConfigInvalid.

    Only `from_env` may use the shell's variables, because the service may get those from elsewhere.
    """
    variables = places.read_env_variables()
    return load_config(places.config, variables, secret_variables=dotenv.merge_environment(os.environ, variables))

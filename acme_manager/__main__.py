"""`python -m acme_manager` runs the server."""

import sys

from acme_manager.common.cli.start import server

sys.exit(server())

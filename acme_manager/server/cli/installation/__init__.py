"""Commands that create an installation, add nodes to it and rotate its API keys."""

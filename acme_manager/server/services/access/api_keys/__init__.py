"""The admin API keys from the configuration, and their rotation."""

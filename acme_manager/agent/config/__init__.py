"""The values of the agent's configuration, and the services that they define. `config_file` reads the file."""
